package etcdapi

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"github.com/shardd/shardd/node/internal/call/inproc"
)

// etcd sends each message of a stream as one HTTP chunk, and clients such as etcd3gw decode the chunks one by one. net/http makes one
// chunk of each write. That is not enough for a large message, which needs several writes: each part has its own deadline, and the
// message may not fit in memory. The port frames such a message itself, and writes it to the connection between two flushes.

// responseWriter ends a request whose client does not read. It reports no error, because the gateway would print it to stderr.
type responseWriter struct {
	http.ResponseWriter
	request *http.Request
	control *http.ResponseController
	fail    func(error)
	local   *inproc.Conn
}

// Write implements http.ResponseWriter. The gateway calls it once for each message, and once for the line end in a stream.
func (w *responseWriter) Write(text []byte) (int, error) {
	write, spooled := messageWriter(w.local, text)
	var err error
	if (spooled || len(text) > writeChunk) && w.sendsChunks() {
		err = w.writeAsOneChunk(write)
	} else {
		err = write(timedWriter{w, w.ResponseWriter})
	}
	if err != nil {
		w.fail(err)
	}
	return len(text), nil
}

// sendsChunks reports whether the response is a stream in HTTP/1.1. Other versions of HTTP have no chunks.
func (w *responseWriter) sendsChunks() bool {
	return w.request.ProtoMajor == 1 && w.request.ProtoMinor >= 1 && w.Header().Get("Transfer-Encoding") == "chunked"
}

// writeAsOneChunk sends all that write writes as one chunk. It calls write twice, because a chunk begins with its size.
func (w *responseWriter) writeAsOneChunk(write func(io.Writer) error) (err error) {
	conn := connOf(w.request.Context())
	defer func() {
		if err != nil {
			_ = conn.Close() // nothing may follow a part of a chunk
		}
	}()
	var size byteCounter
	if err := write(&size); err != nil {
		return err
	}
	if err := w.timed(w.control.Flush); err != nil {
		return err
	}
	out := timedWriter{w, conn}
	if _, err := fmt.Fprintf(out, "%x\r\n", int64(size)); err != nil {
		return err
	}
	if err := write(out); err != nil {
		return err
	}
	_, err = io.WriteString(out, "\r\n")
	return err
}

// byteCounter counts what is written to it.
type byteCounter int64

// Write implements io.Writer.
func (c *byteCounter) Write(b []byte) (int, error) {
	*c += byteCounter(len(b))
	return len(b), nil
}

// messageWriter returns a function that writes the gateway's text for the last response of a connection. If that response is in a
// file, the gateway has encoded an empty message, and the content of the file takes the place of that message.
func messageWriter(local *inproc.Conn, text []byte) (write func(io.Writer) error, inFile bool) {
	spooled, kind := local.TakeSpooled()
	return func(w io.Writer) error {
		rest := text
		if spooled != nil {
			var before []byte
			before, rest, _ = bytes.Cut(text, []byte("{}"))
			if _, err := w.Write(before); err != nil {
				return err
			}
			if err := spooled.(*spooledResponse).writeJSON(w, kind); err != nil {
				return err
			}
		}
		_, err := w.Write(rest)
		return err
	}, spooled != nil
}

// Flush implements http.Flusher.
func (w *responseWriter) Flush() {
	if err := w.timed(w.control.Flush); err != nil {
		w.fail(err)
	}
}

// timed bounds the time of one write. It then removes the deadline, which in HTTP/2 would also end an idle stream.
func (w *responseWriter) timed(write func() error) error {
	_ = w.control.SetWriteDeadline(time.Now().Add(transferTimeout)) // if it fails, so does the write
	defer w.control.SetWriteDeadline(time.Time{})
	return write()
}

// timedWriter writes to the client in parts that each have a deadline, and reports errors.
type timedWriter struct {
	w  *responseWriter
	to io.Writer // the response, or its connection
}

// Write implements io.Writer.
func (t timedWriter) Write(b []byte) (int, error) {
	for part := range slices.Chunk(b, writeChunk) {
		err := t.w.timed(func() error {
			_, err := t.to.Write(part)
			return err
		})
		if err != nil {
			return 0, err
		}
	}
	return len(b), nil
}
