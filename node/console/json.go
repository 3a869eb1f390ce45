package console

import (
	"encoding/json"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

type object = map[string]any

// toObject returns a message with the field names of admin.proto. Unlike protojson it keeps numbers as numbers, and shows
// bytes as keys: in the answers that the console passes on, all bytes are routing keys.
func toObject(message proto.Message) object {
	m := message.ProtoReflect()
	out := object{}
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		switch v := m.Get(f); {
		case f.IsList():
			list := make([]any, v.List().Len())
			for j := range list {
				list[j] = toValue(v.List().Get(j))
			}
			out[f.TextName()] = list
		case f.IsMap():
			pairs := object{}
			for key, value := range v.Map().Range {
				pairs[key.String()] = toValue(value)
			}
			out[f.TextName()] = pairs
		case f.Message() == nil || m.Has(f):
			out[f.TextName()] = toValue(v)
		}
	}
	return out
}

func toValue(v protoreflect.Value) any {
	switch x := v.Interface().(type) {
	case protoreflect.Message:
		return toObject(x.Interface())
	case []byte:
		return keyText(x)
	default:
		return x
	}
}

// maxKey is how many bytes of a key are shown.
const maxKey = 128

// keyText shows a routing key as shardctl does: in quotes with Go's escapes unless it is plain text. An open end is empty.
func keyText(key []byte) string {
	if len(key) <= 1 {
		return ""
	}
	text := string(key[1:])
	if len(text) > maxKey {
		return strconv.Quote(text[:maxKey]) + "…"
	}
	if quoted := strconv.Quote(text); len(quoted) != len(text)+2 || strings.Contains(text, " ") {
		return quoted
	}
	return text
}

// part returns one of several answers in a view, or its error: the others are still worth showing.
func part(m proto.Message, err error) object {
	if err != nil {
		return errorObject(err)
	}
	return toObject(m)
}

func errorObject(err error) object {
	s := status.Convert(err)
	text := s.Message()
	if s.Code() == codes.Unimplemented {
		text += ": the responding node runs an older release; upgrade it"
	}
	return object{"error": text, "code": s.Code().String()}
}

func errorJSON(err error) []byte {
	body, _ := json.Marshal(errorObject(err)) // strings always encode
	return body
}
