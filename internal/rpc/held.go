package rpc

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// Held is a response for a gRPC server made with ServerOptions whose bytes somebody counts: gRPC takes a response at once and
// keeps it until the client has read it.
type Held struct {
	Message proto.Message
	// Gone is called once, when the encoded response is no longer in memory. It must not block.
	Gone func()
	// Call is the context of the call, or nil. If the client cancels the call during the send, gRPC can accept the response and then
	// drop it without releasing it. Without Call, only the garbage collector then calls Gone.
	Call context.Context
}

func (h *Held) marshal() (mem.BufferSlice, error) {
	buf := Buffers.Get(Size(h.Message))
	if err := marshalInto(*buf, h.Message); err != nil {
		Buffers.Put(buf)
		h.Gone()
		return nil, fmt.Errorf("marshal %T: %w", h.Message, err)
	}
	pool := &heldPool{gone: sync.OnceFunc(h.Gone)}
	if mem.IsBelowBufferPoolingThreshold(cap(*buf)) {
		pool.gone() // such buffers are never given back, and too small to count
	} else {
		// What is queued when a connection breaks is left to the garbage collector.
		runtime.AddCleanup(pool, func(gone func()) { gone() }, pool.gone)
	}
	if h.Call == nil {
		return mem.BufferSlice{mem.NewBuffer(buf, pool)}, nil
	}
	return mem.BufferSlice{&callBuffer{Buffer: mem.NewBuffer(buf, pool), call: h.Call, gone: pool.gone}}, nil
}

// callBuffer notices a response that gRPC drops. A unary handler cannot do that, because it returns before the send.
//
// gRPC frees its first reference when it has queued the response, and before it ends the call. If the call is still live then, the
// response is ahead of any cancellation in gRPC's queue, and gRPC releases it. Otherwise the client will never get it. Later calls
// of Free tell nothing, because the context of a call also ends while a slow client is reading the response.
type callBuffer struct {
	mem.Buffer
	call  context.Context
	gone  func()
	freed atomic.Bool
}

// Free implements mem.Buffer.
func (b *callBuffer) Free() {
	if !b.freed.Swap(true) && b.call.Err() != nil {
		b.gone()
	}
	b.Buffer.Free()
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
