package rpc

import (
	"testing"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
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
