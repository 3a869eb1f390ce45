package budget

import (
	"context"
	"sync"
	"time"
)

// checkEvery is how often an Unread looks at its reader.
const checkEvery = 500 * time.Millisecond

// Reader describes the client that has to read a response.
type Reader struct {
	// Timeout is how long the client may make no progress before it counts as stalled.
	Timeout time.Duration
	// Short reports whether other requests lack the memory that the response holds.
	Short func() bool
	// Gone reports whether the client's connection is closed. If evict is set, it should close the connection first.
	Gone func(evict bool) bool
	// Conn may be nil. Otherwise it ends with the connection, and the memory is then released at once.
	Conn context.Context
}

// Unread is a response that waits for its client. gRPC accepts a response at once, and keeps it for as long as the client does not
// read it, even after the call has ended. Only closing the connection frees it. So a client that stalls while memory is short loses
// its connection. An Unread also notices a closed connection, whose responses gRPC leaves to the garbage collector.
//
// An Unread is safe for concurrent use.
type Unread struct {
	mu        sync.Mutex
	reader    Reader
	release   func() // nil once it was called
	detach    func() bool
	progress  time.Time
	abandoned bool
}

// KeepUntilRead calls release once: when Unread.Release is called, or when the reader is gone.
func KeepUntilRead(reader Reader, release func()) *Unread {
	h := &Unread{reader: reader, release: release, progress: time.Now()}
	h.mu.Lock()
	defer h.mu.Unlock()
	if reader.Conn != nil {
		h.detach = context.AfterFunc(reader.Conn, h.Release)
	}
	// Nothing stops this timer. The garbage collector may call Release, and may not touch a timer that runs in virtual time.
	time.AfterFunc(checkEvery, h.check)
	return h
}

// Progress notes that the client has read something, which starts its timeout again.
func (h *Unread) Progress() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.progress = time.Now()
}

// Abandon notes that gRPC may have dropped the response without saying so. The memory is then released after the timeout, and the
// client keeps its connection.
func (h *Unread) Abandon() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.abandoned = true
}

// Release ends the hold. It may be called more than once.
func (h *Unread) Release() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.release == nil {
		return
	}
	if h.detach != nil {
		h.detach()
	}
	h.release()
	h.release, h.reader = nil, Reader{}
}

func (h *Unread) check() {
	h.mu.Lock()
	released, reader, abandoned := h.release == nil, h.reader, h.abandoned
	stalled := time.Since(h.progress) >= reader.Timeout
	h.mu.Unlock()
	switch {
	case released:
	case stalled && abandoned, reader.Gone(stalled && reader.Short()):
		h.Release()
	default:
		time.AfterFunc(checkEvery, h.check)
	}
}
