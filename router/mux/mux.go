// Package mux carries the operations of a router to the nodes, on one stream for each node and many to a frame.
//
// It completes every operation exactly once, and reports router.ErrNotSent only if no byte of the operation has left. It never
// retries an operation, and knows nothing of shards or gRPC.
//
// Only Shardd uses this package. Its API can change in any release.
package mux

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// FrameStream is a bidirectional stream of frames to one node: operations go out, responses come back. Send takes
// ownership of the frame; a frame returned by Recv belongs to the caller for ever. Send and Recv run concurrently, each
// from one goroutine at a time. The stream ends with the context it was opened with.
type FrameStream interface {
	Send(frame []byte) error
	Recv() (frame []byte, err error)
	CloseSend() error
}

// OpenFunc opens a stream to a node. The stream lives until ctx ends.
type OpenFunc func(ctx context.Context, to base.StoreID) (FrameStream, error)

// Config holds the limits of a Mux; the zero value is useful.
type Config struct {
	// Buffer returns an empty buffer with a capacity of at least n bytes for a frame; its ownership goes to the stream.
	// Default: plain allocation. Clients pass rpc.GetBuffer.
	Buffer func(n int) []byte
	// FrameBytes is where a frame is cut while more operations wait; one larger operation still goes out whole. Default
	// 128 KiB.
	FrameBytes int
	// QueueBytes bounds what waits for one node; past it operations fail with router.ErrQueueFull. Default 16 MiB.
	QueueBytes int
	// OpenTimeout bounds the opening of a stream. Default 3 s.
	OpenTimeout time.Duration
	// RedialMin and RedialMax bound the pause after a stream could not be opened, which doubles and is jittered; until one
	// is open operations fail at once with router.ErrNotSent. Once no operation has asked for the node for ten seconds the next one
	// tries by itself. Defaults 20 and 250 ms.
	RedialMin, RedialMax time.Duration
	// SilenceTimeout is how long a node may send nothing, with operations in flight, before it is probed, and again how
	// long the probe, or the opening of a stream, may take before new operations are refused with router.ErrNotSent. A node is
	// probed earlier if an operation ends without a response. Default 250 ms.
	SilenceTimeout time.Duration
	// IdleTimeout closes a stream that has carried no operation for once to twice this time. 0 means never.
	IdleTimeout time.Duration
	Logger      *slog.Logger          // nil: silent
	Registerer  prometheus.Registerer // nil: no metrics
}

func (c Config) withDefaults() Config {
	if c.Buffer == nil {
		c.Buffer = func(n int) []byte { return make([]byte, 0, n) }
	}
	c.FrameBytes = cmp.Or(c.FrameBytes, 128<<10)
	c.QueueBytes = cmp.Or(c.QueueBytes, 16<<20)
	c.OpenTimeout = cmp.Or(c.OpenTimeout, 3*time.Second)
	c.SilenceTimeout = cmp.Or(c.SilenceTimeout, 250*time.Millisecond)
	c.RedialMin = cmp.Or(c.RedialMin, 20*time.Millisecond)
	c.RedialMax = cmp.Or(c.RedialMax, 250*time.Millisecond)
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	return c
}

// Mux is a router.Sender that runs the concurrent operations to one node over one stream, many operations to a frame. There is
// no timer in it: the first operation wakes the node's sender, which yields once so that others can join, sends all
// that is queued, and goes on until nothing is. While one frame is being sent the next one gathers.
type Mux struct {
	open    OpenFunc
	cfg     Config
	metrics *metrics
	ctx     context.Context // ends with Close
	cancel  context.CancelFunc
	wg      sync.WaitGroup
	mu      struct {
		sync.RWMutex
		closed bool
		links  map[base.StoreID]*link
	}
}

// New returns a Mux without any stream; streams are opened when operations need them. Close ends it.
func New(open OpenFunc, cfg Config) *Mux {
	cfg = cfg.withDefaults()
	m := &Mux{open: open, cfg: cfg, metrics: newMetrics(cfg.Registerer)}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.mu.links = make(map[base.StoreID]*link)
	return m
}

// Send implements router.Sender. The operation is encoded before Send returns.
func (m *Mux) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	if err := ctx.Err(); err != nil {
		done(wire.Response{}, fmt.Errorf("%w: %w", err, router.ErrNotSent))
		return
	}
	l := m.link(to)
	if l == nil {
		done(wire.Response{}, errClosed)
		return
	}
	l.send(op, done)
}

// SendMany implements router.ManySender: the operations are queued as one, so that they leave in one frame, or in as few as
// Config.FrameBytes allows.
func (m *Mux) SendMany(ctx context.Context, to base.StoreID, ops []*wire.Op, dones []func(wire.Response, error)) {
	err := ctx.Err()
	if err != nil {
		err = fmt.Errorf("%w: %w", err, router.ErrNotSent)
	}
	l := m.link(to)
	if l == nil {
		err = errClosed
	}
	if err != nil {
		for _, done := range dones {
			done(wire.Response{}, err)
		}
		return
	}
	l.sendMany(ops, dones)
}

// ErrBroken marks a stream that ended while the operation was in flight.
var ErrBroken = errors.New("stream broke with the operation in flight")

var errClosed = fmt.Errorf("%w: %w", router.ErrClosed, router.ErrNotSent)

// Cancel implements router.Canceler.
func (m *Mux) Cancel(to base.StoreID, req uint64) bool {
	m.mu.RLock()
	l := m.mu.links[to]
	m.mu.RUnlock()
	return l != nil && l.takeBack(req)
}

// Silent returns the nodes that have been sent operations, and have sent nothing back for Config.SilenceTimeout. Such a node may
// only be slow. But a connection that swallows everything looks the same, and takes many seconds to break.
func (m *Mux) Silent() (nodes []base.StoreID) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for to, l := range m.mu.links {
		l.mu.Lock()
		since := l.mu.silent
		l.mu.Unlock()
		if !since.IsZero() && time.Since(since) > m.cfg.SilenceTimeout {
			nodes = append(nodes, to)
		}
	}
	return nodes
}

// Close breaks all streams, fails what is in flight and joins all goroutines. It must not be called from a done.
func (m *Mux) Close() error {
	m.mu.Lock()
	m.mu.closed = true
	m.mu.Unlock()
	m.cancel()
	m.wg.Wait()
	return nil
}

// link returns the link to a node, made on first use, or nil after Close.
func (m *Mux) link(to base.StoreID) *link {
	m.mu.RLock()
	l, closed := m.mu.links[to], m.mu.closed
	m.mu.RUnlock()
	if l != nil || closed {
		return l // a link of a closed Mux refuses by itself
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.mu.closed || m.mu.links[to] != nil {
		return m.mu.links[to]
	}
	l = &link{mux: m, to: to, wake: make(chan struct{}, 1)}
	m.mu.links[to] = l
	m.wg.Add(1)
	go l.run()
	return l
}

type metrics struct {
	frames prometheus.Counter
	ops    prometheus.Counter
	broken prometheus.Counter
	failed prometheus.Counter
}

func newMetrics(reg prometheus.Registerer) *metrics {
	f := promutil.Shared(reg)
	return &metrics{
		frames: f.Counter("shardd_router_mux_frames_total", "Frames sent to nodes."),
		ops:    f.Counter("shardd_router_mux_operations_total", "Operations sent to nodes."),
		broken: f.Counter("shardd_router_mux_broken_streams_total", "Open streams that broke."),
		failed: f.Counter("shardd_router_mux_failed_opens_total", "Streams that could not be opened."),
	}
}
