package nodetls

import (
	"bytes"
	"io"
	"net"

	"github.com/shardd/shardd/internal/rpc"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
)

// respondToPlain tells a gRPC client that speaks plain why it is not served: its first request is answered, as any other that
// cannot be served. Nothing that it sends is kept. The deadline of the connection ends it.
func respondToPlain(c net.Conn, why string) {
	preface := make([]byte, len(http2.ClientPreface))
	if _, err := io.ReadFull(c, preface); err != nil || string(preface) != http2.ClientPreface {
		return
	}
	f := http2.NewFramer(c, c)
	f.SetMaxReadFrameSize(16 << 10) // what a client may send that has been told nothing else
	f.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	f.MaxHeaderListSize = 16 << 10
	if f.WriteSettings() != nil {
		return
	}
	refused := rpc.WithOutcome(codes.Unavailable, rpc.NotDone, why)
	for {
		frame, err := f.ReadFrame()
		if err != nil {
			return // the client has closed the connection, or taken too long
		}
		switch frame := frame.(type) {
		case *http2.SettingsFrame:
			if !frame.IsAck() {
				err = f.WriteSettingsAck()
			}
		case *http2.PingFrame:
			if !frame.IsAck() {
				err = f.WritePing(true, frame.Data)
			}
		case *http2.MetaHeadersFrame:
			_, err = c.Write(LastResponse(frame.StreamID, refused))
		}
		if err != nil {
			return
		}
	}
}

// LastResponse returns the frames of HTTP/2 by which a request ends with the status of err, and its connection with it. They are
// for connections that no gRPC server has answered on.
func LastResponse(stream uint32, err error) []byte {
	out := bytes.NewBuffer(rpc.StatusFrame(stream, err, true))
	_ = http2.NewFramer(out, nil).WriteGoAway(stream, http2.ErrCodeNo, nil) // a buffer takes everything
	return out.Bytes()
}
