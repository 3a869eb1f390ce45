package rpc

import (
	"bytes"
	"testing"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "github.com/shardd/shardd/api/shardd/v1"

	"github.com/shardd/shardd/internal/test/seeds"
)

func TestASplicedMessageIsThePlainOneOnTheWire(t *testing.T) {
	const field = 4
	rapid.Check(seeds.Rapid(t), func(t *rapid.T) {
		var parts [][]byte
		for i, size := range rapid.SliceOfN(rapid.IntRange(0, 4*splicedPart), 0, 8).Draw(t, "sizes") {
			parts = append(parts, bytes.Repeat([]byte{byte(i)}, size))
		}
		want, gone := &pb.WatchResponse{Cursor: "before", PackedEvents: bytes.Join(parts, nil), PackedProgress: []byte("behind")}, 0
		sent, err := NewCodec().Marshal(&Spliced{
			Message: &pb.WatchResponse{Cursor: want.Cursor, PackedProgress: want.PackedProgress}, Field: field, Parts: parts,
			Gone: func() { gone++ },
		})
		got := &pb.WatchResponse{}
		if err != nil || proto.Unmarshal(sent.Materialize(), got) != nil || !proto.Equal(got, want) {
			t.Fatalf("a plain receiver gets %.200s: %v", got, err)
		}
		if sent[:len(sent)-1].Free(); len(sent) > 1 && gone != 0 {
			t.Fatal("it is gone before its last buffer")
		}
		if sent[len(sent)-1].Free(); gone != 1 {
			t.Fatalf("it is gone %d times", gone)
		}

		plain, _ := proto.Marshal(want)
		cut, received := rapid.IntRange(0, len(plain)).Draw(t, "cut"), &Spliced{Message: got, Field: field}
		err = NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(plain[:cut]), mem.SliceBuffer(plain[cut:])}, received)
		if got.PackedEvents = bytes.Join(received.Parts, nil); err != nil || !proto.Equal(got, want) {
			t.Fatalf("a plain sender brings %.200s: %v", got, err)
		}
		if NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(plain[:len(plain)-1])}, received) == nil {
			t.Fatal("a message that is cut short is taken")
		}
	})
}
