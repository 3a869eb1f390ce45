package rpc

import (
	"fmt"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// Spliced is a message with one large field of bytes, for servers and connections made with ServerOptions and DialOptions.
// Protobuf would copy the field once to send it and twice to receive it; the codec copies it not at all and once. On the wire it
// is the plain message, so the other side need not know.
type Spliced struct {
	Message proto.Message // without the field
	Field   protowire.Number
	// Parts is the field. Those that are sent must never change, and many messages may share them. A received message has one at
	// most, which belongs to the receiver.
	Parts [][]byte
	// Gone is as that of Held. Only a sender needs it.
	Gone func()
}

// splicedPart is the size below which a part is cheaper to copy than to hand to gRPC.
const splicedPart = 1 << 10

func (s *Spliced) marshal() (mem.BufferSlice, error) {
	size, copied := 0, 0
	for _, p := range s.Parts {
		if size += len(p); len(p) < splicedPart {
			copied += len(p)
		}
	}
	whole := size < 1<<MinClassBits // a pooled buffer would be larger than the message, and gRPC queues hundreds of those
	if whole {
		copied = size + proto.Size(s.Message)
	}
	b := make([]byte, 0, protowire.SizeTag(s.Field)+protowire.SizeVarint(uint64(size))+copied)
	b = protowire.AppendVarint(protowire.AppendTag(b, s.Field, protowire.BytesType), uint64(size))
	var out mem.BufferSlice
	for _, p := range s.Parts {
		if whole || len(p) < splicedPart {
			b = append(b, p...)
			continue
		}
		if len(b) > 0 {
			out, b = append(out, mem.SliceBuffer(b)), b[len(b):]
		}
		out = append(out, mem.SliceBuffer(p))
	}
	if whole {
		defer s.Gone()
		b, err := proto.MarshalOptions{}.MarshalAppend(b, s.Message)
		return mem.BufferSlice{mem.SliceBuffer(b)}, err
	}
	if len(b) > 0 {
		out = append(out, mem.SliceBuffer(b))
	}
	// The other fields come last, since gRPC gives their buffer back only when it has sent all before it.
	rest, err := (&Held{Message: s.Message, Gone: s.Gone}).marshal()
	return append(out, rest...), err
}

func (s *Spliced) unmarshal(data mem.BufferSlice) error {
	b := join(data)
	var others []byte
	for s.Parts = nil; len(b) > 0; {
		field, kind, n := protowire.ConsumeField(b)
		if n < 0 {
			return fmt.Errorf("unmarshal %T: %w", s.Message, protowire.ParseError(n))
		}
		if field == s.Field && kind == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(b)
			v, _ := protowire.ConsumeBytes(b[tag:])
			s.Parts = append(s.Parts[:0], v[:len(v):len(v)])
		} else {
			others = append(others, b[:n]...)
		}
		b = b[n:]
	}
	return proto.Unmarshal(others, s.Message)
}
