package rpc

import (
	"fmt"
	"runtime"
	"sync"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// Held is an answer for a gRPC server made with ServerOptions whose bytes somebody counts: gRPC takes an answer at once and
// keeps it until the client has read it.
type Held struct {
	Message proto.Message
	// Gone is called once, when the encoded answer is no longer in memory. It must not block.
	Gone func()
}

func (h *Held) marshal() (mem.BufferSlice, error) {
	buf := Buffers.Get(proto.Size(h.Message))
	b, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend((*buf)[:0], h.Message)
	if err != nil {
		Buffers.Put(buf)
		return nil, fmt.Errorf("marshal %T: %w", h.Message, err)
	}
	*buf = b
	pool := &heldPool{gone: sync.OnceFunc(h.Gone)}
	if mem.IsBelowBufferPoolingThreshold(cap(b)) {
		pool.gone() // such buffers are never given back, and too small to count
	} else {
		// What is queued when a connection breaks is left to the garbage collector.
		runtime.AddCleanup(pool, func(gone func()) { gone() }, pool.gone)
	}
	return mem.BufferSlice{mem.NewBuffer(buf, pool)}, nil
}

// heldPool takes one buffer back.
type heldPool struct{ gone func() }

// Get implements mem.BufferPool; nothing is taken from here.
func (*heldPool) Get(n int) *[]byte { return Buffers.Get(n) }

// Put implements mem.BufferPool.
func (p *heldPool) Put(b *[]byte) {
	Buffers.Put(b)
	p.gone()
}
