package shardtest

import (
	"context"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/liveness"
)

// The stores of every live cluster stand still now and then, for between half a promise and five promises. A store
// stands still where it looks at its clock: just before, so that it comes late with what it has done so far, or just
// behind, so that it goes by a time that is long over. Its readers, its workers and its Monitor meet that at different
// moments, which is harder on them than a process that is stopped as a whole.
//
// Virtual time stands still while a goroutine waits for a mutex, so nobody may sleep with one: a store stands still only
// where it is known to hold none.

const promise = 800 * time.Millisecond

// pausing is a clock whose reader may have to wait.
type pausing struct {
	clock.Clock
	real         clock.Clock
	until        atomic.Int64 // on real
	workersUntil atomic.Int64 // the same for the workers alone
	pauses       atomic.Int64
	stood        func(name string) // is told the function that stands still
}

// Boot implements clock.Clock.
func (p *pausing) Boot() time.Duration {
	all, workers := time.Duration(p.until.Load())-p.real.Boot(), time.Duration(p.workersUntil.Load())-p.real.Boot()
	if all <= 0 && workers <= 0 {
		return p.Clock.Boot()
	}
	name, ok := mayStandStill()
	wait := all
	if name == workerPass {
		wait = max(all, workers)
	}
	if !ok || wait <= 0 {
		return p.Clock.Boot()
	}
	p.stood(name)
	if p.pauses.Add(1)%2 == 0 {
		now := p.Clock.Boot()
		time.Sleep(wait)
		return now
	}
	time.Sleep(wait)
	return p.Clock.Boot()
}

// standStill are the functions that read the clock while they hold no mutex, and nor does whoever calls them.
var standStill = []string{
	"shardtest.(*liveNode).readNow", "shard.(*replica).stillHolds", workerPass, "liveness.(*Monitor).Run", "liveness.(*Monitor).Receive",
}

const workerPass = "shard.(*worker).process"

// mayStandStill returns the function that reads the clock, if it is one that may sleep there.
func mayStandStill() (name string, ok bool) {
	var pcs [1]uintptr
	runtime.Callers(3, pcs[:])
	f, _ := runtime.CallersFrames(pcs[:]).Next()
	for _, name := range standStill {
		if strings.HasSuffix(f.Function, name) {
			return name, true
		}
	}
	return "", false
}

// pause lets a store stand still.
func (n *liveNode) pause(d time.Duration) {
	n.time.until.Store(int64(n.c.clock.Boot() + d))
}

// margin is the stated bound on how far the rates of two clocks differ.
const margin = 0.05

// clock returns the store's own: hours from the others', and right, or so fast or slow that a fast one and a slow one
// differ by just less than the margin.
func (n *liveNode) clock() clock.Clock {
	if n.time == nil {
		n.time = &pausing{stood: n.c.count, real: n.c.clock, Clock: skewed{
			n.c.clock, 1 + 0.999*margin/(2-margin)*float64(int(n.id)%3-1), time.Duration(n.id) * 5 * time.Hour,
		}}
	}
	return n.time
}

// inlet takes what the network delivers to one incarnation of a store, and hands it on from a goroutine of its own: a store that
// stands still must not hold up the network.
type inlet struct {
	store *shard.Store
	wake  chan struct{}
	mu    sync.Mutex
	queue []func()
}

func (in *inlet) push(f func()) {
	in.mu.Lock()
	in.queue = append(in.queue, f)
	in.mu.Unlock()
	select {
	case in.wake <- struct{}{}:
	default:
	}
}

func (in *inlet) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-in.wake:
		}
		in.mu.Lock()
		queue := in.queue
		in.queue = nil
		in.mu.Unlock()
		for _, f := range queue {
			f()
		}
	}
}

// Step implements transport.Handler.
func (in *inlet) Step(msgs []raftwire.RaftMessage) {
	msgs = slices.Clone(msgs)
	in.push(func() { in.store.Step(msgs) })
}

// Unreachable implements transport.Handler.
func (in *inlet) Unreachable(id base.ShardID, from, to base.ReplicaID) {
	in.push(func() { in.store.Unreachable(id, from, to) })
}

// Liveness implements transport.Handler.
func (in *inlet) Liveness(from base.StoreID, incarnation uint64, payload []byte) {
	in.push(func() { in.store.Liveness(from, incarnation, payload) })
}

// newMonitor makes the Monitor of an incarnation of a store; send is called once that runs.
func newMonitor(id base.StoreID, incarnation uint64, c clock.Clock, stores int, send func(base.StoreID, []byte)) *liveness.Monitor {
	cfg := liveness.Config{
		Store: id, Incarnation: incarnation, Promise: promise, Margin: margin, Interval: tick, Clock: c, Send: send,
	}
	if incarnation > 1 {
		cfg.Recorded = promise
	}
	m := liveness.New(cfg)
	var all []base.StoreID
	for i := range stores {
		all = append(all, base.StoreID(i+1))
	}
	m.SetPeers(all)
	return m
}

// readNow is what a server does with a Get: by the lease, if that is possible.
func (n *liveNode) readNow(store *shard.Store, op *wire.Op) (resp wire.Response, ok bool) {
	if op.Code != wire.OpGet {
		return resp, false
	}
	out, ok := store.ReadNow(op, nil, n.clock().Boot())
	if !ok {
		return resp, false
	}
	if _, err := wire.DecodeResponse(out, &resp); err != nil {
		n.c.t.Error(err)
	}
	n.c.count("lease reads")
	return resp, true
}

// checkHolders fails the test if a store holds a lease of a shard although another store has been seen to lead it in the same or a
// later term. So two stores never hold a lease at once. It may be called from any goroutine.
func (c *live) checkHolders(sh base.ShardID) {
	leader, term := c.obs.lastLeader(sh)
	for _, n := range c.nodes {
		if s, _, ok := n.use(); ok {
			if sum, _ := s.Status(sh); sum.Lease && n.id != leader && sum.Term <= term {
				c.t.Errorf("%s holds a lease of %s in term %d, and %s leads in term %d (seed %d)", n.id, sh, sum.Term, leader, term, c.seed)
			}
			n.using.Done()
		}
	}
}

// checkWithdrawn checks rule V4 on a message that leaves a store. A replica that holds a lease sends nothing of a later term, and no
// order to campaign. The response to a pre-vote is exempt, because it promises nothing.
func (c *live) checkWithdrawn(s *shard.Store, m *raftwire.RaftMessage) {
	sum, _ := s.Status(m.Shard)
	if !sum.Lease || sum.Replica != m.From || m.Msg.Type == raftpb.MsgPreVoteResp {
		return
	}
	if m.Msg.Term > sum.Term || m.Msg.Term == sum.Term && m.Msg.Type == raftpb.MsgTimeoutNow {
		c.t.Errorf("%s: the sender holds a lease of term %d (seed %d)", describe(m), sum.Term, c.seed)
	}
}

// pauseOne lets a store stand still for a while.
func (c *live) pauseOne(rng *rand.Rand, n *liveNode) {
	c.count("pauses")
	n.pause(promise/2 + time.Duration(rng.Int64N(int64(9*promise/2))))
}
