package shardtest

import (
	"math/rand/v2"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// In every live cluster a part of the reads goes to any replica: linearizable ones, which are checked with all others,
// and stale ones, which must keep their bound. The stores' clocks agree on nothing, and their rates differ.

// skewed is a clock that began elsewhere and runs fast or slow.
type skewed struct {
	clock.Clock
	rate   float64
	offset time.Duration
}

// Boot implements clock.Clock.
func (c skewed) Boot() time.Duration { return c.offset + time.Duration(c.rate*float64(c.Clock.Boot())) }

// liveAsks carries requests for read indexes between the stores of a live cluster, on paths of their own: they may get
// through where raft's messages do not. Some get lost, some take long.
type liveAsks struct {
	mu  sync.Mutex
	rng *rand.Rand
}

// fate draws what becomes of a request.
func (a *liveAsks) fate(seed int64) (there, back time.Duration, lost bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.rng == nil {
		a.rng = rand.New(rand.NewPCG(uint64(seed), 5))
	}
	if a.rng.IntN(10) == 0 {
		return 0, 0, true
	}
	most := 10
	if a.rng.IntN(10) == 0 {
		most = 2000 // longer than anybody waits
	}
	ms := func() time.Duration { return time.Duration(a.rng.IntN(most)) * time.Millisecond }
	return ms(), ms(), false
}

// AskIndex implements shard.IndexAsker.
func (n *liveNode) AskIndex(
	to base.StoreID, id base.ShardID, start []byte, timeout time.Duration, done func(wire.Response, error),
) {
	n.c.count("index requests")
	there, back, lost := n.c.asks.fate(n.c.seed)
	if lost {
		return
	}
	n.c.wg.Go(func() {
		time.Sleep(there)
		resp, err := n.c.nodes[to-1].index(id, start, timeout)
		time.Sleep(back)
		done(resp, err)
	})
}

// index asks a store for a read index.
func (n *liveNode) index(id base.ShardID, start []byte, timeout time.Duration) (wire.Response, error) {
	store, _, ok := n.use()
	if !ok {
		return wire.Response{}, errDown
	}
	defer n.using.Done()
	w := n.newWaiter()
	store.ReadIndex([]shard.ReadRequest{{
		Shard: id, Key: start, Req: 1, Deadline: n.clock().Boot() + timeout, Waiter: w, IndexOnly: true,
	}})
	return w.wait(), nil
}

// chooseReplica turns some reads into reads that any replica may serve.
func chooseReplica(rng *rand.Rand, op *wire.Op, o *operation) {
	switch rng.IntN(4) {
	case 0:
		op.Flags |= wire.FlagFollower
	case 1:
		o.stale = []time.Duration{20, 100, 400, 2000, 20_000}[rng.IntN(5)] * time.Millisecond
		op.Flags |= wire.FlagStale
		op.MaxAge = uint32(o.stale / time.Millisecond)
	}
}
