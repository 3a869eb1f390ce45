package etcdapi

import (
	"bytes"
	"context"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/test/bufconn"

	"github.com/shardd/shardd/keyspace/spool"
)

// mem.Buffer has unexported methods, so only a type that embeds one of gRPC's buffers can implement it. Today gRPC sends through
// the exported methods alone, but a program that embeds a node may select a later release. Two measures make that safe:
//
//   - A block embeds a real buffer of its own length, so no method can panic. That buffer holds only zeros.
//   - Before it sends the first file, the port sends some blocks to itself. It uses blocks only if they arrive intact.

// blockSource is a message that is read in blocks of spool.BlockBytes. It counts the references to all of them.
type blockSource interface {
	block(index int64) []byte
	ref()
	free()
}

var zeros [spool.BlockBytes]byte

// lazyBlocks returns the buffers of a message. Each begins with one reference.
func lazyBlocks(source blockSource, size int64) mem.BufferSlice {
	blocks := make(mem.BufferSlice, (size+spool.BlockBytes-1)/spool.BlockBytes)
	for i := range int64(len(blocks)) {
		blocks[i] = &fileBlock{SliceBuffer: zeros[:min(spool.BlockBytes, size-i*spool.BlockBytes)], source: source, index: i}
	}
	return blocks
}

// fileBlock is a mem.Buffer for a block or a part of one, which is read when gRPC looks at it.
type fileBlock struct {
	mem.SliceBuffer
	source blockSource
	index  int64
	offset int // within the block
}

func (b *fileBlock) ReadOnlyData() []byte { return b.source.block(b.index)[b.offset:][:b.Len()] }
func (b *fileBlock) Ref()                 { b.source.ref() }
func (b *fileBlock) Free()                { b.source.free() }

func (b *fileBlock) Slice(start, end int) mem.Buffer {
	b.Ref()
	return &fileBlock{b.SliceBuffer[start:end], b.source, b.index, b.offset + start}
}

// probeBlocks reports whether the gRPC of this program delivers the buffers that a function like lazyBlocks makes.
func probeBlocks(blocksOf func(blockSource, int64) mem.BufferSlice) bool {
	const size = 2*spool.BlockBytes + 1000 // frames begin and end inside blocks
	listener := bufconn.Listen(ioBuffer)
	server := grpc.NewServer(grpc.ForceServerCodecV2(probe{}), grpc.WaitForHandlers(true),
		grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error { return stream.SendMsg(blocksOf(probe{}, size)) }))
	var serving sync.WaitGroup
	defer serving.Wait()
	defer server.Stop()
	serving.Go(func() { _ = server.Serve(listener) }) // the call fails too
	client, err := grpc.NewClient("passthrough:///probe", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	if err != nil {
		return false
	}
	defer client.Close()
	var got []byte
	err = client.Invoke(context.Background(), "/probe/Blocks", mem.BufferSlice{}, &got, grpc.ForceCodecV2(probe{}), grpc.WaitForReady(true))
	return err == nil && len(got) == size && bytes.IndexByte(got, 0) < 0
}

// probe is a blockSource without zeros, and a codec that leaves bytes as they are.
type probe struct{}

func (probe) block(int64) []byte { return bytes.Repeat([]byte{1}, spool.BlockBytes) }
func (probe) ref()               {}
func (probe) free()              {}

func (probe) Name() string                           { return "probe" }
func (probe) Marshal(v any) (mem.BufferSlice, error) { return v.(mem.BufferSlice), nil }

func (probe) Unmarshal(data mem.BufferSlice, v any) error {
	*v.(*[]byte) = data.Materialize()
	return nil
}
