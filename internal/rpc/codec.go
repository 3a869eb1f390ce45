package rpc

import (
	"bytes"
	"fmt"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
)

// OutFrame is a message that is bytes already. Its buffers belong to gRPC once it was given to SendMsg.
type OutFrame struct{ Buffers mem.BufferSlice }

// Encoded is a message with its encoding, so that many streams can send it. Neither may change.
type Encoded struct {
	Message proto.Message
	Bytes   []byte
}

// InFrame receives a message as bytes that belong to the garbage collector.
type InFrame struct{ Bytes []byte }

// codec passes raw frames through and leaves everything else to protobuf. It is forced on servers and connections, so
// that one port serves raw streams and ordinary gRPC; both travel as "application/grpc+proto".
//
// It does not use gRPC's registry of codecs, because the program may have replaced the codec for protobuf there.
type codec struct{}

// NewCodec returns the codec of all servers and connections.
func NewCodec() encoding.CodecV2 { return codec{} }

// Name implements encoding.CodecV2.
func (codec) Name() string { return "proto" }

// Marshal implements encoding.CodecV2.
func (codec) Marshal(v any) (mem.BufferSlice, error) {
	if f, ok := v.(*OutFrame); ok {
		return f.Buffers, nil
	}
	if e, ok := v.(*Encoded); ok {
		return mem.BufferSlice{mem.SliceBuffer(e.Bytes)}, nil
	}
	if _, ok := v.(*InFrame); ok {
		return nil, fmt.Errorf("marshal %T: it is for receiving only", v)
	}
	if h, ok := v.(*Held); ok {
		return h.marshal()
	}
	if s, ok := v.(*Spliced); ok {
		return s.marshal()
	}
	return marshalProto(v)
}

// Unmarshal implements encoding.CodecV2.
func (codec) Unmarshal(data mem.BufferSlice, v any) error {
	if s, ok := v.(*Spliced); ok {
		return s.unmarshal(data)
	}
	// Such a value decodes a protobuf message itself. It must not keep the bytes.
	if u, ok := v.(interface{ UnmarshalWire([]byte) error }); ok {
		buf := data.MaterializeToBuffer(&Buffers)
		defer buf.Free()
		return u.UnmarshalWire(buf.ReadOnlyData())
	}
	f, ok := v.(*InFrame)
	if !ok {
		return unmarshalProto(data, v)
	}
	// A SliceBuffer has no reference count: nobody can take it back, so it may be kept without a copy.
	if len(data) == 1 {
		if s, ok := data[0].(mem.SliceBuffer); ok {
			f.Bytes = s[:len(s):len(s)]
			return nil
		}
	}
	f.Bytes = join(data)
	return nil
}

// join is data.Materialize, but does not clear the memory first.
func join(data mem.BufferSlice) []byte {
	parts := make([][]byte, 0, 16)
	for _, d := range data {
		parts = append(parts, d.ReadOnlyData())
	}
	return bytes.Join(parts, nil)
}

func messageOf(v any) (proto.Message, error) {
	switch v := v.(type) {
	case proto.Message:
		return v, nil
	case protoadapt.MessageV1:
		return protoadapt.MessageV2Of(v), nil
	}
	return nil, fmt.Errorf("%T is not a protobuf message", v)
}

// poolFor avoids gRPC's pool where it can, because that first clears up to 32 times as many bytes.
func poolFor(size int) mem.BufferPool {
	if size <= 1<<20 {
		return &Buffers
	}
	return mem.DefaultBufferPool()
}

// generated is a message with the encoder of vtprotobuf, which needs no reflection.
type generated interface {
	SizeVT() int
	MarshalToSizedBufferVT([]byte) (int, error)
}

// Size is proto.Size, but faster for a message with a generated encoder.
func Size(m proto.Message) int {
	if g, ok := m.(generated); ok {
		return g.SizeVT()
	}
	return proto.Size(m)
}

// Marshal is proto.Marshal, but faster for a message with a generated encoder.
func Marshal(m proto.Message) ([]byte, error) {
	b := make([]byte, Size(m))
	return b, marshalInto(b, m)
}

// marshalInto encodes a message into b, whose length must be the result of the last call of Size.
func marshalInto(b []byte, m proto.Message) (err error) {
	if g, ok := m.(generated); ok {
		_, err = g.MarshalToSizedBufferVT(b)
	} else {
		_, err = proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(b[:0], m)
	}
	return err
}

func marshalProto(v any) (mem.BufferSlice, error) {
	m, err := messageOf(v)
	if err != nil {
		return nil, err
	}
	size := Size(m)
	if mem.IsBelowBufferPoolingThreshold(size) {
		b := make([]byte, size)
		return mem.BufferSlice{mem.SliceBuffer(b)}, marshalInto(b, m)
	}
	pool := poolFor(size)
	buf := pool.Get(size)
	if err := marshalInto(*buf, m); err != nil {
		pool.Put(buf)
		return nil, err
	}
	return mem.BufferSlice{mem.NewBuffer(buf, pool)}, nil
}

func unmarshalProto(data mem.BufferSlice, v any) error {
	m, err := messageOf(v)
	if err != nil {
		return err
	}
	buf := data.MaterializeToBuffer(poolFor(data.Len()))
	defer buf.Free()
	return proto.Unmarshal(buf.ReadOnlyData(), m)
}
