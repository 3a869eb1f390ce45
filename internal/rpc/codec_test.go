package rpc

import (
	"bytes"
	"math/rand/v2"
	"strings"
	"testing"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

func TestBuffersReturnWhatTheyPromise(t *testing.T) {
	for _, n := range []int{0, 1, 4096, 4097, 1 << 20, 4 << 20, 4<<20 + 1, 20 << 20} {
		b := GetBuffer(n)
		if len(b) != 0 || cap(b) < n {
			t.Errorf("GetBuffer(%d): len %d cap %d", n, len(b), cap(b))
		}
		PutBuffer(b[:cap(b)])
	}
	PutBuffer(nil)
	PutBuffer(make([]byte, 5000)) // a foreign size must not come back as more than it holds
	for range 100 {
		if b := GetBuffer(8192); cap(b) < 8192 {
			t.Fatalf("cap %d", cap(b))
		}
	}
	h := Buffers.Get(10)
	*h = append((*h)[:0], "0123456789"...)
	Buffers.Grow(h, 100000)
	if string(*h) != "0123456789" || cap(*h)-len(*h) < 100000 {
		t.Errorf("grow: %q cap %d", *h, cap(*h))
	}
}

func TestCodecKeepsUncountedBuffersAndCopiesPooledOnes(t *testing.T) {
	c := NewCodec()
	var in InFrame
	small := mem.SliceBuffer("abc")
	if err := c.Unmarshal(mem.BufferSlice{small}, &in); err != nil || &in.Bytes[0] != &small[0] {
		t.Errorf("copied a buffer that nobody owns: %v", err)
	}
	h := Buffers.Get(5000)
	copy(*h, "abc")
	pooled := mem.BufferSlice{mem.NewBuffer(h, &Buffers)}
	if err := c.Unmarshal(pooled, &in); err != nil || len(in.Bytes) != 5000 || &in.Bytes[0] == &(*h)[0] {
		t.Errorf("kept a pooled buffer: %v", err)
	}
	pooled.Free()
	if _, err := c.Marshal(&in); err == nil {
		t.Error("an inbound frame went out")
	}
	if _, err := c.Marshal(struct{}{}); err == nil {
		t.Error("a struct is no protobuf")
	}
}

// hostCodec is a codec that a program registers for its own messages, in place of gRPC's.
type hostCodec struct{ encoding.Codec }

func (hostCodec) Name() string { return "proto" }

func TestTheCodecWorksInAProgramThatHasReplacedThatOfGRPC(t *testing.T) {
	defer encoding.RegisterCodecV2(encoding.GetCodecV2("proto"))
	encoding.RegisterCodec(hostCodec{})
	for _, size := range []int{0, 10, 100_000} { // the last one takes a pooled buffer
		want, got := &pb.PutRequest{Key: []byte("k"), Value: make([]byte, size)}, &pb.PutRequest{}
		data, err := NewCodec().Marshal(want)
		if err != nil {
			t.Fatal(err)
		}
		if err := NewCodec().Unmarshal(data, got); err != nil || !proto.Equal(got, want) {
			t.Errorf("a value of %d bytes comes back with %d: %v", size, len(got.Value), err)
		}
		data.Free()
	}
}

// fill sets each field of a message with even odds, down to a depth.
func fill(r *rand.Rand, m protoreflect.Message, depth int) {
	value := func(f protoreflect.FieldDescriptor, empty func() protoreflect.Value) protoreflect.Value {
		switch f.Kind() {
		case protoreflect.MessageKind:
			v := empty()
			fill(r, v.Message(), depth-1)
			return v
		case protoreflect.BoolKind:
			return protoreflect.ValueOfBool(r.IntN(2) == 0)
		case protoreflect.EnumKind:
			return protoreflect.ValueOfEnum(protoreflect.EnumNumber(r.IntN(4) - 1))
		case protoreflect.Int64Kind:
			return protoreflect.ValueOfInt64(int64(r.Uint64()) >> r.IntN(80))
		case protoreflect.Uint64Kind:
			return protoreflect.ValueOfUint64(r.Uint64() >> r.IntN(80))
		case protoreflect.StringKind:
			return protoreflect.ValueOfString(strings.Repeat("é", r.IntN(3)*100))
		}
		return protoreflect.ValueOfBytes(bytes.Repeat([]byte{0xff}, r.IntN(3)*700))
	}
	fields := m.Descriptor().Fields()
	for i := 0; i < fields.Len() && depth > 0; i++ {
		switch f := fields.Get(i); {
		case r.IntN(2) == 0:
		case f.IsList():
			for list := m.Mutable(f).List(); list.Len() < 2; {
				list.Append(value(f, list.NewElement))
			}
		default:
			m.Set(f, value(f, func() protoreflect.Value { return m.NewField(f) }))
		}
	}
}

func TestGeneratedEncodersAgreeWithProtobuf(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 1))
	for _, kind := range []generated{&etcdpb.TxnRequest{}, &etcdpb.TxnResponse{}, &etcdpb.WatchRequest{}, &etcdpb.WatchResponse{}} {
		for range 300 {
			m := kind.(proto.Message).ProtoReflect().New()
			fill(r, m, 5)
			sent, got := m.Interface(), m.New().Interface()
			encoded, err := NewCodec().Marshal(sent)
			if err == nil {
				err = proto.Unmarshal(encoded.Materialize(), got)
			}
			if err != nil || !proto.Equal(sent, got) || Size(sent) != proto.Size(sent) {
				t.Fatalf("%v has %d bytes instead of %d, and arrives as %v: %v", sent, Size(sent), proto.Size(sent), got, err)
			}
		}
	}
}
