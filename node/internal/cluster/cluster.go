// Package cluster lets a node find and call the other nodes, the leader of a shard and the leader of the meta shard.
//
//	AddressBook  the last known address of each node, kept on disk
//	ConnPool     one gRPC connection per address
//	Peers        calls to a node by id, and discovery of nodes whose address has changed
//	Fences       the nodes that were removed and may never connect again
//	Meta         the replicas and the leader of the meta shard
//	Routes       the shard of a key, and the leader of a shard
//
// [CallLeader] and [CallMetaLeader] send an RPC to a leader and retry it when the leader changes. They never retry an RPC
// that may have taken effect, unless the RPC is idempotent.
//
// Everything that this package knows about other nodes may be stale. The package never changes a shard and never decides
// where a replica goes.
package cluster

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	// CallTimeout bounds one RPC from a background loop to another node.
	CallTimeout = 5 * time.Second
	// LeaderTimeout bounds the search for a shard's leader together with the RPC to that leader.
	LeaderTimeout = 10 * time.Second
	// ForwardTimeout bounds a request to the meta leader when the caller can fall back on local knowledge.
	ForwardTimeout = time.Second
	// ProbeTimeout bounds a request that only tests whether a node is alive.
	ProbeTimeout = time.Second
	// PollInterval is the pause between two attempts of a caller that waits for a leader or for a change of state.
	PollInterval = 25 * time.Millisecond
)

// Self identifies the running node.
type Self struct {
	Cluster     base.ClusterID
	Store       base.StoreID
	Incarnation uint64 // rises with each start of the node
	Addr        string // the advertised address
}

// NodeAddr is an address and the node that is expected there. ID 0 accepts any node of the cluster.
type NodeAddr struct {
	ID   base.StoreID
	Addr string
}

// Background runs RPCs for callers that must not block, such as the workers of the store. The zero value is ready to use.
type Background struct {
	mu struct {
		sync.Mutex
		ctx    context.Context // nil: not running
		queued []func(context.Context)
		closed bool
	}
	wg sync.WaitGroup
}

// Add runs f in a new goroutine. Before Run has started, f is queued. After the context of Run has ended, f is dropped.
func (a *Background) Add(f func(context.Context)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case a.mu.closed:
	case a.mu.ctx == nil:
		a.mu.queued = append(a.mu.queued, f)
	default:
		ctx := a.mu.ctx
		a.wg.Go(func() { f(ctx) })
	}
}

// Run runs the added functions with ctx. When ctx ends, it waits for them to return.
func (a *Background) Run(ctx context.Context) {
	a.mu.Lock()
	a.mu.ctx = ctx
	queued := a.mu.queued
	a.mu.queued = nil
	for _, f := range queued {
		a.wg.Go(func() { f(ctx) })
	}
	a.mu.Unlock()
	<-ctx.Done()
	a.mu.Lock()
	a.mu.closed = true
	a.mu.Unlock()
	a.wg.Wait()
}

// InParallel calls f for all items, at most 16 at a time, and returns the first error. An Aborted status takes precedence over other
// errors, because it tells the caller that another node has taken over its work.
func InParallel[T any](items []T, f func(T) error) (first error) {
	var mu sync.Mutex
	var wg sync.WaitGroup
	slots := make(chan struct{}, 16)
	for _, item := range items {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			if err := f(item); err != nil {
				mu.Lock()
				defer mu.Unlock()
				if first == nil || status.Code(err) == codes.Aborted {
					first = err
				}
			}
		})
	}
	wg.Wait()
	return first
}

// Wakeup makes a loop run soon. It is created before the loop, so that the parts which the loop uses can also wake it.
type Wakeup chan struct{}

// NewWakeup returns a Wakeup for one loop to receive from.
func NewWakeup() Wakeup { return make(Wakeup, 1) }

// Poke wakes the loop. It never blocks.
func (w Wakeup) Poke() { ctxutil.Poke(w) }
