package decoding

import (
	"errors"
	"math"
	"reflect"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// What an element takes once it is decoded, in bytes. The figures include the spare capacity of a growing slice.
const (
	// messageOverhead comes on top of the struct. It covers the pointer to it, and the wrapper of a oneof.
	messageOverhead = 32
	mapEntryBytes   = 96
	listItemBytes   = 48
	// packedBytes is for each byte of a packed list of numbers.
	packedBytes = 8
	// JSON does not tell the types. Each object is a message, and each comma may begin an item of a list.
	jsonObjectBytes, jsonCommaBytes = 128, 32

	// tooDeep is the estimate of a request that is nested too deeply. It is above any limit, and can be added to.
	tooDeep = math.MaxInt64 / 2
)

// shape describes the fields of a message that take more memory than their encoding does.
type shape struct {
	bytes  int64 // of one message
	fields []field
	// repeats says that a message may have any number of elements. It also holds for a type that contains itself.
	repeats bool
}

type field struct {
	number  protowire.Number
	message *shape // nil for a list of scalars
	packed  bool   // a list of numbers
}

// shapes holds the shapes that are known, or are being built.
type shapes map[protoreflect.FullName]*shape

// ofRequest returns the shape of a request, or nil if it needs no limit. d is nil for a request that is not protobuf.
func (known shapes) ofRequest(d protoreflect.MessageDescriptor) *shape {
	if d == nil || !known.of(d).repeats {
		return nil
	}
	return known.of(d)
}

func (known shapes) of(d protoreflect.MessageDescriptor) *shape {
	if s := known[d.FullName()]; s != nil {
		return s
	}
	s := &shape{bytes: mapEntryBytes, repeats: true} // that is what a field of the same type finds
	known[d.FullName()] = s
	t, err := protoregistry.GlobalTypes.FindMessageByName(d.FullName())
	if err == nil {
		s.bytes = int64(reflect.TypeOf(t.Zero().Interface()).Elem().Size()) + messageOverhead
	}
	repeats := false
	for i := range d.Fields().Len() {
		f := d.Fields().Get(i)
		repeated := f.Cardinality() == protoreflect.Repeated
		if f.Message() != nil {
			inner := known.of(f.Message())
			s.fields, repeats = append(s.fields, field{number: f.Number(), message: inner}), repeats || repeated || inner.repeats
		} else if repeated {
			packed := f.Kind() != protoreflect.BytesKind && f.Kind() != protoreflect.StringKind
			s.fields, repeats = append(s.fields, field{number: f.Number(), packed: packed}), true
		}
	}
	s.repeats = repeats
	return s
}

func (s *shape) field(number protowire.Number) *field {
	for i := range s.fields {
		if s.fields[i].number == number {
			return &s.fields[i]
		}
	}
	return nil
}

var errMalformed = errors.New("cannot parse invalid wire-format data")

// estimate returns the memory that an encoded message at some depth takes once it is decoded. It stops counting above most. It does
// not allocate. It rejects groups, which no request has, because skipping one takes a stack as deep as the group.
func (s *shape) estimate(b []byte, depth int, most int64) (bytes int64, err error) {
	if depth > maxDepth {
		return tooDeep, nil
	}
	for bytes = s.bytes; len(b) > 0 && bytes <= most; {
		number, kind, n := protowire.ConsumeTag(b)
		if n < 0 || kind == protowire.StartGroupType {
			return 0, errMalformed
		}
		var value []byte
		if b = b[n:]; kind == protowire.BytesType {
			value, n = protowire.ConsumeBytes(b)
		} else {
			n = protowire.ConsumeFieldValue(number, kind, b)
		}
		if n < 0 {
			return 0, errMalformed
		}
		b = b[n:]
		switch f := s.field(number); {
		case f == nil:
		case f.message != nil:
			inner, err := f.message.estimate(value, depth+1, most-bytes)
			if err != nil {
				return 0, err
			}
			bytes += inner
		case f.packed && kind == protowire.BytesType:
			bytes += packedBytes * int64(len(value))
		default:
			bytes += listItemBytes
		}
	}
	return bytes, nil
}

// estimateJSON is estimate for JSON. It leaves errors of syntax to the decoder, which stops at the first one.
func estimateJSON(b []byte) (bytes int64) {
	depth, inString := 0, false
	for i := 0; i < len(b); i++ {
		switch c := b[i]; {
		case c == '"':
			inString = !inString
		case c == '\\':
			i++
		case inString:
		case c == ',':
			bytes += jsonCommaBytes
		case c == '}':
			depth--
		case c == '{':
			if bytes, depth = bytes+jsonObjectBytes, depth+1; depth > maxDepth {
				return tooDeep
			}
		}
	}
	return bytes
}
