package etcdapi

import (
	"encoding/json"
	"fmt"
	"net/http"

	gateway "github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
)

// etcd 3.6 changed the JSON of its errors, but most clients were written for 3.4 or 3.5, and recognize an error only by the older
// fields. An error therefore has the fields of both formats:
//
//	             etcd 3.6 and later     only up to etcd 3.5
//	unary call   code, message          error
//	stream       code, message          grpc_code, http_code, http_status
//
// In both formats, a stream wraps its error in an object with the one field "error".

// statusMessage is the message google.rpc.Status.
type statusMessage interface {
	proto.Message
	GetCode() int32
	GetMessage() string
}

// Marshal implements gateway.Marshaler. The gateway passes a status for the error of a unary call, and a map for that of a stream.
func (c jsonCodec) Marshal(v any) ([]byte, error) {
	switch v := v.(type) {
	case statusMessage:
		message, _ := json.Marshal(v.GetMessage()) // a string cannot fail
		return withFields(v, fmt.Sprintf(`"error":%s`, message))
	case map[string]proto.Message:
		if s, ok := v["error"].(statusMessage); ok {
			code := gateway.HTTPStatusFromCode(codes.Code(s.GetCode()))
			text, err := withFields(s, fmt.Sprintf(`"grpc_code":%d,"http_code":%d,"http_status":%q`, s.GetCode(), code, http.StatusText(code)))
			return fmt.Appendf(nil, `{"error":%s}`, text), err
		}
	}
	return c.JSONPb.Marshal(v)
}

// withFields returns the JSON of an error, with further fields at its end. The code of an error is not 0, so its object is not empty.
func withFields(s statusMessage, fields string) ([]byte, error) {
	text, err := jsonFormat.Marshal(s)
	if err != nil {
		return nil, err
	}
	return fmt.Appendf(text[:len(text)-1], ",%s}", fields), nil
}
