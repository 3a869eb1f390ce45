package clienttest

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"io"
	"net"
	"sync"

	"golang.org/x/net/http2"

	"github.com/shardd/shardd/internal/wire"
)

const (
	frameHeaderSize   = 9 // of HTTP/2: u24 length, u8 type, u8 flags, u32 stream
	messageHeaderSize = 5 // of gRPC: u8 compressed, u32 length
	// greeting starts the first message in each direction of a stream of operations; see package rpc.
	greeting = "SHARDOPS"
)

// direction is one half of a client's connection.
type direction int

const (
	toNode direction = iota
	toClient
)

// losses counts the writes and the responses that have yet to be lost.
type losses struct {
	mu   sync.Mutex
	left [2]int // by direction
}

func (l *losses) set(dir direction, n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.left[dir] = n
}

// take reports whether bytes that complete n writes, or n responses, are lost.
func (l *losses) take(dir direction, n int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if n == 0 || l.left[dir] <= 0 {
		return false
	}
	l.left[dir] -= n
	return true
}

// lossyConn is the client's end of a connection. It breaks instead of carrying a write or a response that has to be lost.
type lossyConn struct {
	net.Conn
	losses *losses
	writes *writeWatcher
}

func (c *lossyConn) Write(b []byte) (int, error) {
	if c.losses.take(toNode, c.writes.count(toNode, b)) {
		return len(b), c.Close()
	}
	return c.Conn.Write(b)
}

func (c *lossyConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.losses.take(toClient, c.writes.count(toClient, b[:n])) {
		return 0, cmp.Or(c.Close(), io.EOF)
	}
	return n, err
}

// writeWatcher finds writes and their responses in the bytes of a client's connection. So lossyConn can lose exactly those,
// and neither the client nor the node needs a hook for tests.
type writeWatcher struct {
	mu      sync.Mutex
	preface int       // bytes of HTTP/2's client preface that have yet to pass
	partial [2][]byte // by direction: the start of a frame
	streams map[uint32]*opStream
}

// opStream is a stream of operations.
type opStream struct {
	partial [2][]byte       // by direction: the start of a message
	writes  map[uint64]bool // request ids without a response
}

func newWriteWatcher() *writeWatcher {
	return &writeWatcher{preface: len(http2.ClientPreface), streams: map[uint32]*opStream{}}
}

// count takes the next bytes of a direction. It returns how many writes, or responses to successful writes, they complete.
func (w *writeWatcher) count(dir direction, data []byte) (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if dir == toNode {
		skip := min(w.preface, len(data))
		data, w.preface = data[skip:], w.preface-skip
	}
	b := append(w.partial[dir], data...)
	for len(b) >= frameHeaderSize {
		end := frameHeaderSize + int(binary.BigEndian.Uint32(b)>>8)
		if len(b) < end {
			break
		}
		id, payload := binary.BigEndian.Uint32(b[5:]), b[frameHeaderSize:end]
		switch kind, s := http2.FrameType(b[3]), w.streams[id]; {
		case kind == http2.FrameRSTStream:
			delete(w.streams, id)
		case kind != http2.FrameData:
		case s != nil:
			n += s.count(dir, payload)
		case dir == toClient && len(payload) > messageHeaderSize && bytes.HasPrefix(payload[messageHeaderSize:], []byte(greeting)):
			// The client sends no operation before it has the node's greeting.
			w.streams[id] = &opStream{writes: map[uint64]bool{}}
		}
		b = b[end:]
	}
	w.partial[dir] = b
	return n
}

func (s *opStream) count(dir direction, data []byte) (n int) {
	b := append(s.partial[dir], data...)
	for len(b) >= messageHeaderSize {
		end := messageHeaderSize + int(binary.BigEndian.Uint32(b[1:]))
		if len(b) < end {
			break
		}
		if dir == toNode {
			n += s.countWrites(b[messageHeaderSize:end])
		} else {
			n += s.countResponses(b[messageHeaderSize:end])
		}
		b = b[end:]
	}
	s.partial[dir] = b
	return n
}

func (s *opStream) countWrites(message []byte) (n int) {
	for len(message) > 0 {
		var op wire.Op
		_, rest, err := wire.DecodeOp(message, &op)
		if err != nil {
			break
		}
		if op.Code.IsWrite() {
			s.writes[op.Req] = true
			n++
		}
		message = rest
	}
	return n
}

func (s *opStream) countResponses(message []byte) (n int) {
	for len(message) > 0 {
		var resp wire.Response
		rest, err := wire.DecodeResponse(message, &resp)
		if err != nil {
			break
		}
		if s.writes[resp.Req] && resp.Code == wire.OK {
			n++
		}
		delete(s.writes, resp.Req)
		message = rest
	}
	return n
}
