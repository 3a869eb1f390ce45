package nodetls

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"

	"github.com/shardd/shardd/internal/rpc"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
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
	s := status.Convert(err)
	details, _ := proto.Marshal(s.Proto()) // a client without them has the code and the message
	var out, block bytes.Buffer
	enc, f := hpack.NewEncoder(&block), http2.NewFramer(&out, nil)
	for _, h := range []hpack.HeaderField{
		{Name: ":status", Value: "200"}, {Name: "content-type", Value: "application/grpc"},
		{Name: "grpc-status", Value: strconv.Itoa(int(s.Code()))}, {Name: "grpc-message", Value: messageHeader(s.Message())},
		{Name: "grpc-status-details-bin", Value: base64.RawStdEncoding.EncodeToString(details)},
	} {
		_ = enc.WriteField(h) // a buffer takes everything
	}
	_ = f.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: block.Bytes(), EndStream: true, EndHeaders: true})
	_ = f.WriteGoAway(stream, http2.ErrCodeNo, nil)
	return out.Bytes()
}

// messageHeader encodes a message as gRPC has it in a header: printable ASCII without percent signs stays.
func messageHeader(text string) string {
	var out strings.Builder
	for _, c := range []byte(text) {
		if c < ' ' || c > '~' || c == '%' {
			fmt.Fprintf(&out, "%%%02X", c)
		} else {
			out.WriteByte(c)
		}
	}
	return out.String()
}
