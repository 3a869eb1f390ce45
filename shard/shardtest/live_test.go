package shardtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/simnet"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// live is a cluster whose stores run on their own goroutines in virtual time. Only the goroutine that made it starts and crashes
// stores. Other goroutines reach a store through liveNode.use.
type live struct {
	t     testing.TB
	seed  int64
	how   course
	net   *simnet.Net
	clock clock.Clock
	obs   *observer
	nodes []*liveNode
	hist  operations
	asks  liveAsks
	ids   atomic.Uint64  // the last id of a new shard or a merge
	stop  chan struct{}  // closed when the clients are to stop
	users sync.WaitGroup // clients and administrative requests
	wg    sync.WaitGroup // the network, and requests between stores

	mu struct {
		sync.Mutex
		rng      *rand.Rand
		old      []raftwire.RaftMessage
		stagings uint64
		counts   map[string]int
	}
}

// count notes that something has happened. Tests require that enough has.
func (c *live) count(what string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.counts[what]++
}

type liveNode struct {
	c  *live
	id base.StoreID
	fs *engine.FS

	mu struct {
		sync.RWMutex // read-held while the store is being read
		dead         bool
		store        *shard.Store
		eng          *engine.Engine
		net          *simnet.Node
	}
	incarnation uint64
	time        *pausing
	cancel      context.CancelFunc
	joined      chan struct{}
	using       sync.WaitGroup // requests, and streams of snapshots, that use store or engine
}

func (n *liveNode) start() {
	t := n.c.t
	t.Helper()
	eng, err := engine.Open(engine.Options{Dir: "data", FS: n.fs, MemTableBytes: 256 << 10, Fatal: func(err error) {
		t.Errorf("engine of %s (seed %d): %v", n.id, n.c.seed, err)
	}})
	if err != nil {
		t.Fatalf("store %s (seed %d): %v", n.id, n.c.seed, err)
	}
	if !n.c.how.moves {
		logs, err := readLogs(eng)
		if err != nil {
			t.Fatalf("store %s (seed %d): %v", n.id, n.c.seed, err)
		}
		n.c.obs.boots(n.id, logs)
	}
	n.incarnation++
	var store *shard.Store
	cfg := shard.Config{
		Store: n.id, Incarnation: n.incarnation, Engine: eng, Sender: n, Indexes: n, Clock: n.clock(), Workers: 2, ApplyWorkers: 2,
		Tick: tick, Logger: quiet(), EntryBytes: 400, MaxSizePerMsg: 600, MaxInflightMsgs: 8, RequestTimeout: 3 * time.Second,
		PassBytes: 2000, NoSleep: n.c.seed%4 == 3,
		OnLeader: func(id base.ShardID, leader base.StoreID, term uint64) {
			n.c.obs.leads(id, leader, term)
			n.c.checkHolders(id)
		},
		Fault: func(id base.ShardID, r base.ReplicaID, reason string) {
			t.Errorf("%s faults (seed %d): %s", base.ReplicaName(id, r), n.c.seed, reason)
		},
	}
	if !n.c.how.noLeases {
		cfg.Liveness = newMonitor(n.id, n.incarnation, n.clock(), n.c.how.stores, n.sendLiveness)
	}
	if n.c.how.moves {
		cfg.Snapshots, cfg.Compaction = carrier{n}, shard.Compaction{MinBytes: 2 << 10, ShardCapBytes: 4 << 10, Factor: 1}
		cfg.Merges, cfg.MergeTimeout = n, 3*time.Second
	}
	if store, err = shard.New(cfg); err != nil {
		t.Fatalf("store %s (seed %d): %v", n.id, n.c.seed, err)
	}
	in := &inlet{store: store, wake: make(chan struct{}, 1)}
	at := n.c.net.Node(n.id, in)
	at.SetIncarnation(n.incarnation)
	n.mu.Lock()
	n.mu.store, n.mu.eng, n.mu.net, n.mu.dead = store, eng, at, false
	n.mu.Unlock()
	ctx, cancel := context.WithCancel(context.Background())
	n.cancel, n.joined = cancel, make(chan struct{})
	var parts sync.WaitGroup
	parts.Go(func() { in.run(ctx) })
	if cfg.Liveness != nil {
		parts.Go(func() { _ = cfg.Liveness.Run(ctx) })
	}
	parts.Go(func() {
		if err := store.Run(ctx); err != nil {
			t.Error(err)
		}
	})
	go func() {
		defer close(n.joined)
		parts.Wait()
	}()
}

// sendLiveness is how the store's Monitor sends.
func (n *liveNode) sendLiveness(to base.StoreID, payload []byte) {
	n.mu.RLock()
	defer n.mu.RUnlock()
	if !n.mu.dead {
		n.mu.net.SendLiveness(to, payload)
	}
}

// Send implements shard.Sender.
func (n *liveNode) Send(to base.StoreID, msgs []raftwire.RaftMessage) {
	n.mu.RLock()
	defer n.mu.RUnlock()
	if n.mu.dead {
		return
	}
	for i := range msgs {
		m := &msgs[i]
		n.c.checkWithdrawn(n.mu.store, m)
		if n.c.how.moves {
			n.c.sentByMember(m)
			continue
		}
		n.c.obs.sent(m, func() (logEnd, error) {
			logs, err := readLogs(n.mu.eng)
			if err != nil {
				return logEnd{}, err
			}
			return logs[m.Shard].end()
		})
	}
	n.mu.net.Send(to, msgs)
}

// crash cuts the power at this very moment: what was sent or answered before is out, nothing else ever will be.
func (n *liveNode) crash(keepPercent int) {
	n.mu.Lock()
	n.mu.dead = true
	fs := n.fs.CrashClone(keepPercent, n.c.seed+int64(n.incarnation))
	n.mu.Unlock()
	n.c.net.Crash(n.id)
	n.cancel()
	<-n.joined
	n.using.Wait()
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := n.mu.eng.Close(); err != nil {
		n.c.t.Error(err)
	}
	n.mu.store, n.mu.eng = nil, nil
	n.fs = fs
}

func (n *liveNode) up() bool { return n.mu.store != nil }

var errDown = errors.New("the store is down")

// use returns the store and its engine if they run. The caller must then call n.using.Done.
func (n *liveNode) use() (*shard.Store, *engine.Engine, bool) {
	n.mu.RLock()
	defer n.mu.RUnlock()
	if n.mu.dead || n.mu.store == nil {
		return nil, nil, false
	}
	n.using.Add(1)
	return n.mu.store, n.mu.eng, true
}

// waiter is a shard.Waiter that checks that its request gets exactly one response.
type waiter struct {
	n         *liveNode
	responded atomic.Bool
	response  chan wire.Response
}

func (n *liveNode) newWaiter() *waiter { return &waiter{n: n, response: make(chan wire.Response, 1)} }

func (w *waiter) Complete(req uint64, resp wire.Response) {
	if w.responded.Swap(true) || resp.Req != req {
		w.n.c.t.Errorf("%s responds twice, or to another request: %+v (seed %d)", w.n.id, resp, w.n.c.seed)
		return
	}
	w.response <- resp
}

func (w *waiter) wait() wire.Response {
	select {
	case resp := <-w.response:
		return resp
	case <-time.After(time.Minute):
		w.n.c.t.Errorf("%s has not responded to a request within a minute (seed %d)", w.n.id, w.n.c.seed)
		return wire.Response{Code: wire.Ambiguous}
	}
}

// do sends one operation to a store and returns its response; Ambiguous if the store dies meanwhile.
func (n *liveNode) do(op *wire.Op) (resp wire.Response) {
	store, _, ok := n.use()
	if !ok {
		return wire.Response{Code: wire.Unavailable}
	}
	defer n.using.Done()
	before, _ := store.Status(op.Shard)
	defer func() {
		after, _ := store.Status(op.Shard)
		if before.Freeze != nil && before.Freeze == after.Freeze && op.Code.IsRead() && (resp.Code == wire.OK || resp.Code == wire.NotFound) {
			n.c.t.Errorf("%s serves a read of %s, which is frozen for a merge (seed %d)", n.id, op.Shard, n.c.seed)
		}
	}()
	if resp, ok := n.readNow(store, op); ok {
		n.mu.RLock()
		defer n.mu.RUnlock()
		if n.mu.dead || n.mu.store != store {
			return wire.Response{Code: wire.Ambiguous}
		}
		return resp
	}
	w := n.newWaiter()
	if op.Code.IsRead() {
		store.ReadIndex([]shard.ReadRequest{{
			Shard: op.Shard, Version: op.Version, Key: op.Key, Req: 1, Waiter: w,
			Follower: op.Flags&wire.FlagFollower != 0, MaxAge: time.Duration(op.MaxAge) * time.Millisecond,
		}})
	} else {
		store.Write([]shard.WriteRequest{{Shard: op.Shard, Version: op.Version, Req: 1, Raw: op.Append(nil), Waiter: w}})
	}
	resp = w.wait()
	n.mu.RLock()
	defer n.mu.RUnlock()
	if n.mu.dead || n.mu.store != store {
		return wire.Response{Code: wire.Ambiguous}
	}
	if op.Code.IsRead() && resp.Code == wire.OK {
		if _, err := wire.DecodeResponse(store.Read(op, nil), &resp); err != nil {
			n.c.t.Error(err)
		}
	}
	return resp
}

// each calls f with every running store, from any goroutine, until it returns false.
func (c *live) each(f func(s *shard.Store) bool) {
	for _, n := range c.nodes {
		if s, _, ok := n.use(); ok {
			more := f(s)
			n.using.Done()
			if !more {
				return
			}
		}
	}
}

// atLeader calls f with the store that leads a shard, if there is one, and with that store's descriptor.
func (c *live) atLeader(sh base.ShardID, f func(s *shard.Store, d *base.Descriptor)) {
	c.each(func(s *shard.Store) bool {
		sum, _ := s.Status(sh)
		if !sum.Leads || sum.Desc == nil {
			return true
		}
		f(s, sum.Desc)
		return false
	})
}

// leaderDesc returns the descriptor that the leader of a shard has, or nil if there is no leader.
func (c *live) leaderDesc(sh base.ShardID) (desc *base.Descriptor) {
	c.atLeader(sh, func(_ *shard.Store, d *base.Descriptor) { desc = d })
	return desc
}

// descriptors returns the descriptors of all initialized replicas of the running stores.
func (c *live) descriptors() (all []*base.Descriptor) {
	c.each(func(s *shard.Store) bool {
		for _, sum := range s.Summaries() {
			if sum.Desc != nil {
				all = append(all, sum.Desc)
			}
		}
		return true
	})
	return all
}

// shards returns the shards of which a running store has an initialized replica, in order.
func (c *live) shards() (ids []base.ShardID) {
	for _, d := range c.descriptors() {
		ids = append(ids, d.Shard)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// route finds the newest descriptor for a key that any running store has, as an up-to-date directory would.
func (c *live) route(key []byte) (best *base.Descriptor) {
	for _, d := range c.descriptors() {
		if d.Contains(key) && (best == nil || d.Epoch.Newer(best.Epoch)) {
			best = d
		}
	}
	return best
}

// groupDesc returns the first shard of a group of keys.
func groupDesc(group int, stores ...base.StoreID) *base.Descriptor {
	id := base.ShardID(10 + group)
	return desc(id, id.String()+"/", id.String()+"0", stores...)
}

func groupKey(group, i int) string { return fmt.Sprintf("%s/%d", base.ShardID(10+group), i) }

func (c *live) anyKey(rng *rand.Rand) string {
	return groupKey(rng.IntN(c.how.groups), rng.IntN(c.how.keys()))
}

func (c *live) anyNode(rng *rand.Rand) *liveNode { return c.nodes[rng.IntN(len(c.nodes))] }

// anyShard returns a random shard, or 0 if no running store has one.
func (c *live) anyShard(rng *rand.Rand) base.ShardID {
	all := c.shards()
	if len(all) == 0 {
		return 0
	}
	return all[rng.IntN(len(all))]
}

// leader returns the store that leads a shard, or a random store if there is none.
func (c *live) leader(rng *rand.Rand, sh base.ShardID) *liveNode {
	for _, n := range c.nodes {
		if n.up() {
			if sum, _ := n.mu.store.Status(sh); sum.Leads {
				return n
			}
		}
	}
	return c.anyNode(rng)
}

// rest sleeps for a random time below most. It returns false once the clients are to stop.
func (c *live) rest(rng *rand.Rand, most time.Duration) bool {
	select {
	case <-c.stop:
		return false
	case <-time.After(time.Duration(rng.Int64N(most.Milliseconds())) * time.Millisecond):
		return true
	}
}
