package rpc

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"strconv"
	"strings"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// StatusFrame returns the HTTP/2 frame that ends a call with the status of err, for code below the gRPC server. first says that the
// response has no other headers. The frame leaves the connection's table of headers unchanged, so it can go between the server's own.
func StatusFrame(stream uint32, err error, first bool) []byte {
	s := status.Convert(err)
	details, _ := proto.Marshal(s.Proto()) // a client without them has the code and the message
	var out, block bytes.Buffer
	enc := hpack.NewEncoder(&block)
	add := func(name, value string) {
		_ = enc.WriteField(hpack.HeaderField{Name: name, Value: value, Sensitive: true}) // a buffer takes everything
	}
	if first {
		add(":status", "200")
		add("content-type", "application/grpc")
	}
	add("grpc-status", strconv.Itoa(int(s.Code())))
	add("grpc-message", messageHeader(s.Message()))
	add("grpc-status-details-bin", base64.RawStdEncoding.EncodeToString(details))
	frame := http2.HeadersFrameParam{StreamID: stream, BlockFragment: block.Bytes(), EndStream: true, EndHeaders: true}
	_ = http2.NewFramer(&out, nil).WriteHeaders(frame)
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
