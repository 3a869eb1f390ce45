package shard

import (
	"fmt"
	"math"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/basetest"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/simnet"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/liveness"
)

// manualClock is moved by the test.
type manualClock struct{ now atomic.Int64 }

func (c *manualClock) Boot() time.Duration { return time.Duration(c.now.Load()) }
func (c *manualClock) Wall() time.Time     { return time.Unix(1_700_000_000, 0).Add(c.Boot()) }

// cluster is a few stores in one process whose schedule the test owns: nothing moves but through its methods, except
// the engines' sync waiters, which settle waits for.
type cluster struct {
	t     *testing.T
	clock *manualClock
	net   *simnet.Net
	tune  func(*Config)
	nodes map[base.StoreID]*testNode
	next  uint64 // request ids
	live  bool   // stores have Monitors

	staged uint64 // ids of stagings
}

type testNode struct {
	c           *cluster
	id          base.StoreID
	fs          *engine.FS
	eng         *engine.Engine
	counts      *prometheus.Registry // of eng
	store       *Store
	incarnation uint64
	sender      Sender
	fatal       atomic.Bool
	faults      []string
	hold        bool  // apply and the life-cycle goroutine stand still
	inline      int64 // the store's InlineBytes while they do not
	lazy        bool  // apply alone does
	paused      bool  // the process stands still: messages wait in its inboxes
	ship        *shipper

	live     *liveness.Monitor
	promise  time.Duration // that its next incarnation gives; 0: testPromise, negative: none
	recorded time.Duration // that its next incarnation keeps quiet for; 0: testPromise
	mute     bool          // its Monitor is not heard
	deaf     bool          // it forgets what leaders release
	released []liveness.Group
	skew     atomic.Int64  // of its clock, which timers of the store read too
	wallSkew time.Duration // of its wall clock
	onBoot   func()        // its clock is about to be read
}

// newCluster returns stores with store liveness, as in production, once they support each other.
func newCluster(t *testing.T, stores int, tune func(*Config)) *cluster {
	t.Helper()
	c := makeCluster(t, stores, tune, true, 0)
	c.until("the stores support each other", func() bool {
		all := true
		c.each(func(n *testNode) {
			for _, id := range c.ids() {
				s := n.live.Held(id)
				all = all && (id == n.id || s != nil && s.Until > n.Boot())
			}
		})
		return all
	})
	return c
}

// newLeaselessCluster turns leases off as a node's setting does: reads wait for a quorum, and nothing sleeps.
func newLeaselessCluster(t *testing.T, stores int, tune func(*Config)) *cluster {
	t.Helper()
	return makeCluster(t, stores, tune, true, -1)
}

// newPlainCluster leaves Config.Liveness nil, which the API allows but no node does. Each use states its reason.
func newPlainCluster(t *testing.T, stores int, tune func(*Config)) *cluster {
	t.Helper()
	return makeCluster(t, stores, tune, false, 0)
}

func makeCluster(t *testing.T, stores int, tune func(*Config), live bool, promise time.Duration) *cluster {
	t.Helper()
	seed := seeds.One(t)
	c := &cluster{
		t: t, clock: &manualClock{}, net: simnet.New(seed), tune: tune, nodes: map[base.StoreID]*testNode{}, live: live,
	}
	c.clock.now.Store(int64(time.Hour))
	for i := range stores {
		n := &testNode{c: c, id: base.StoreID(i + 1), fs: engine.NewMemFS(), promise: promise}
		c.nodes[n.id] = n
	}
	for _, id := range c.ids() {
		c.start(c.nodes[id])
	}
	t.Cleanup(func() {
		for _, n := range c.nodes {
			c.stop(n)
		}
	})
	return c
}

// holdSyncs makes a store's disk stand still until release is called, at the latest when the test ends.
func (c *cluster) holdSyncs(n *testNode) (release func()) {
	release = sync.OnceFunc(n.fs.HoldSyncs())
	c.t.Cleanup(release)
	return release
}

func (c *cluster) ids() []base.StoreID {
	var out []base.StoreID
	for id := range c.nodes {
		out = append(out, id)
	}
	slices.Sort(out)
	return out
}

func (c *cluster) start(n *testNode) {
	c.t.Helper()
	n.counts = prometheus.NewRegistry()
	eng, err := engine.Open(engine.Options{Dir: "data", FS: n.fs, Registerer: n.counts, Fatal: func(error) { n.fatal.Store(true) }})
	if err != nil {
		c.t.Fatal(err)
	}
	n.eng = eng
	n.incarnation++
	late := &lateSender{from: n}
	if n.ship == nil {
		n.ship = &shipper{c: c, from: n}
	}
	if c.live {
		n.live = c.newMonitor(n)
	}
	cfg := Config{
		Store: n.id, Incarnation: n.incarnation, Engine: eng, Sender: late, Snapshots: n.ship, Clock: n, Liveness: n.live,
		Workers: 1, ApplyWorkers: 1,
		BusyBytes:  -1, // after settle, followers have applied whatever they know to be committed
		Registerer: prometheus.NewRegistry(),
		Fault: func(_ base.ShardID, _ base.ReplicaID, reason string) {
			c.t.Logf("fault on %s: %s", n.id, reason)
			n.faults = append(n.faults, reason)
		},
	}
	if c.tune != nil {
		c.tune(&cfg)
	}
	if n.store, err = New(cfg); err != nil {
		c.t.Fatal(err)
	}
	if cfg.Liveness != nil {
		n.noteReleases(cfg.Liveness)
	}
	n.inline = n.store.cfg.InlineBytes
	at := c.net.Node(n.id, n.store)
	at.SetIncarnation(n.incarnation)
	late.to = at
	n.sender = late
}

// Boot and Wall make a node its store's clock.
func (n *testNode) Boot() time.Duration {
	if f := n.onBoot; f != nil {
		f()
	}
	return n.c.clock.Boot() + time.Duration(n.skew.Load())
}

// Wall implements clock.Clock.
func (n *testNode) Wall() time.Time { return n.c.clock.Wall().Add(n.wallSkew) }

// lateSender breaks the circle between a store and its network, and lets a test look at what is sent.
type lateSender struct {
	from *testNode
	to   Sender
	tap  func(to base.StoreID, msgs []raftwire.RaftMessage)
	pass func(m *raftwire.RaftMessage) bool // nil: all
}

func (l *lateSender) Send(to base.StoreID, msgs []raftwire.RaftMessage) {
	l.checkLeases(msgs)
	if l.tap != nil {
		l.tap(to, msgs)
	}
	if l.pass != nil {
		var kept []raftwire.RaftMessage
		for _, m := range msgs {
			if l.pass(&m) { // it may have changed it
				kept = append(kept, m)
			}
		}
		msgs = kept
	}
	l.to.Send(to, msgs)
}

// filter drops what the store sends unless f says otherwise; nil passes everything.
func (n *testNode) filter(f func(m *raftwire.RaftMessage) bool) { n.sender.(*lateSender).pass = f }

func (n *testNode) tap(f func(to base.StoreID, msgs []raftwire.RaftMessage)) {
	n.sender.(*lateSender).tap = f
}

// stop ends a store in order, as a process would on SIGTERM.
func (c *cluster) stop(n *testNode) {
	if n.store == nil {
		return
	}
	c.net.Crash(n.id)
	n.store.stop()
	if err := n.eng.Close(); err != nil && !n.fatal.Load() {
		c.t.Error(err)
	}
	n.store, n.eng = nil, nil
}

// crash ends a store as a power loss would, keeping a share of what was not synced.
func (c *cluster) crash(n *testNode, keepPercent int) {
	fs := n.fs.CrashClone(keepPercent, 1)
	c.stop(n)
	n.fs = fs
}

// each calls f for the running stores that do not stand still, in order.
func (c *cluster) each(f func(*testNode)) {
	for _, id := range c.ids() {
		if n := c.nodes[id]; n.store != nil && !n.paused {
			f(n)
		}
	}
}

// eachStore is each with those that stand still.
func (c *cluster) eachStore(f func(*testNode)) {
	for _, id := range c.ids() {
		if n := c.nodes[id]; n.store != nil {
			f(n)
		}
	}
}

// drain moves everything that can move without waiting for a disk.
func (c *cluster) drain() {
	for worked := true; worked; {
		worked = false
		c.each(func(n *testNode) {
			// The worker itself applies nothing either while apply stands still.
			if n.store.cfg.InlineBytes = n.inline; n.hold || n.lazy {
				n.store.cfg.InlineBytes = -1
			}
			if n.hold {
				worked = n.store.pool.Poll(0) || worked // harness stores have one worker
				return
			}
			if n.lazy {
				worked = n.store.pool.Poll(0) || worked
				worked = n.store.lifecycle.poll() || worked
				worked = n.store.installs.poll() || worked
				return
			}
			worked = n.store.poll() || worked
		})
		c.each(func(n *testNode) { worked = n.ship.ship() || worked })
		for c.net.Step() {
			worked = true
		}
	}
}

// settle moves everything until nothing is left to do without a tick.
func (c *cluster) settle() {
	for {
		c.drain()
		syncing := false
		c.each(func(n *testNode) {
			for _, w := range n.store.workers {
				syncing = syncing || w.syncing > 0
			}
			syncing = syncing || !n.hold && n.store.lifecycle.busy()
			ceiling := &n.store.ceiling
			syncing = syncing || !n.hold && !n.lazy && ceiling.told < ceiling.written && ceiling.written != math.MaxUint64
		})
		if !syncing {
			return
		}
		runtime.Gosched()
	}
}

// untilStalled waits until the store has noticed a held sync, which takes a second on the real clock.
func (n *testNode) untilStalled() {
	for ok := true; ok; ok, _ = SyncHealthy(n.store.engine) {
		time.Sleep(time.Millisecond)
	}
}

func (c *cluster) tick() {
	c.clock.now.Add(int64(100 * time.Millisecond))
	c.heartbeat()
	c.each(func(n *testNode) { n.store.tick(true) })
	c.settle()
	if c.live {
		c.checkHolders()
	}
	c.each(func(n *testNode) {
		for _, w := range n.store.workers {
			for _, r := range w.replicas {
				if broken := w.brokenInvariant(r); broken != "" {
					c.t.Fatalf("%s on %s: %s", r, n.id, broken)
				}
			}
		}
	})
}

// ticks lets so many ticks pass.
func (c *cluster) ticks(count int) {
	for range count {
		c.tick()
	}
}

// until ticks until cond holds.
func (c *cluster) until(what string, cond func() bool) {
	c.t.Helper()
	c.settle()
	for range 200 {
		if cond() {
			return
		}
		c.tick()
	}
	c.t.Fatalf("not within 200 ticks: %s", what)
}

// receive waits for the outcome of a request. wait is cluster.until if ticks may pass, and otherwise cluster.soon.
func receive[T any](wait func(what string, cond func() bool), what string, ch <-chan T) (outcome T) {
	wait(what, func() bool {
		select {
		case outcome = <-ch:
			return true
		default:
			return false
		}
	})
	return outcome
}

// desc is a descriptor over [start, end) of user keys with one replica per store, ids 1..n.
var desc = basetest.Desc

// create makes a shard on its stores; the first one campaigns and leads.
func (c *cluster) create(d *base.Descriptor) {
	c.t.Helper()
	for i, r := range d.Replicas {
		if err := c.nodes[r.Store].store.Create(d, nil, i == 0); err != nil {
			c.t.Fatal(err)
		}
	}
	c.until("leader of "+d.Shard.String(), func() bool { return c.leader(d.Shard) != nil })
}

// leader returns the live store that leads a shard at the highest term and that a quorum follows, or nil.
func (c *cluster) leader(shard base.ShardID) *testNode {
	var best *testNode
	var term uint64
	followers := 0
	c.each(func(n *testNode) {
		if r := n.store.replicas.lookup(shard); r != nil {
			if l := r.lead.Load(); l.leads && l.term >= term {
				best, term = n, l.term
			}
		}
	})
	if best == nil {
		return nil
	}
	d, _ := best.store.Descriptor(shard)
	c.each(func(n *testNode) {
		if s, t, _ := n.store.Leader(shard); s == best.id && t == term {
			followers++
		}
	})
	voters := 0
	for _, r := range d.Replicas {
		if r.Role == base.RoleVoter {
			voters++
		}
	}
	if followers*2 <= voters {
		return nil
	}
	return best
}

// responses is a Waiter that checks that every request is completed exactly once.
type responses struct {
	t  testing.TB
	mu struct {
		sync.Mutex
		open map[uint64]bool
		got  map[uint64]wire.Response
	}
}

func newResponses(t testing.TB) *responses {
	a := &responses{t: t}
	a.mu.open, a.mu.got = map[uint64]bool{}, map[uint64]wire.Response{}
	return a
}

func (a *responses) expect(req uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.open[req] = true
}

func (a *responses) Complete(req uint64, ans wire.Response) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.mu.open[req] {
		a.t.Errorf("request %d completed twice or never made: %s", req, ans.Code)
	}
	if ans.Req != req {
		a.t.Errorf("request %d has a response for %d", req, ans.Req)
	}
	delete(a.mu.open, req)
	a.mu.got[req] = ans
}

func (a *responses) of(req uint64) (wire.Response, bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	ans, ok := a.mu.got[req]
	return ans, ok
}

func (a *responses) missing() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.mu.open)
}

// version returns the Epoch.Version of a shard as a store knows it.
func version(n *testNode, shard base.ShardID) uint64 {
	d, ok := n.store.Descriptor(shard)
	if !ok {
		return 1
	}
	return d.Epoch.Version
}

// op builds a write or read for a shard at version 1.
func op(code wire.OpCode, shard base.ShardID, key, value string) wire.Op {
	return wire.Op{Code: code, Shard: shard, Version: 1, Key: base.UserKey([]byte(key)), Value: []byte(value)}
}

// write sends one write to a store without waiting for its response.
func (c *cluster) write(n *testNode, o wire.Op, a *responses, deadline time.Duration) uint64 {
	c.next++
	req := c.next
	o.Req = 1_000_000 + req // the client's id; the store must answer with its caller's
	a.expect(req)
	if deadline != 0 {
		deadline += c.clock.Boot()
	}
	n.store.Write([]WriteRequest{{
		Shard: o.Shard, Version: o.Version, Req: req, Raw: o.Append(nil), Deadline: deadline, Waiter: a,
	}})
	return req
}

func (c *cluster) readIndex(n *testNode, shard base.ShardID, a *responses, deadline time.Duration) uint64 {
	c.next++
	req := c.next
	a.expect(req)
	if deadline != 0 {
		deadline += c.clock.Boot()
	}
	n.store.ReadIndex([]ReadRequest{{Shard: shard, Version: version(n, shard), Req: req, Deadline: deadline, Waiter: a}})
	return req
}

// put writes at the leader and waits for the response, which must be OK. If an election is running, put waits for its end:
// Raft draws its timeouts at random, so no number of ticks rules out a split vote.
func (c *cluster) put(shard base.ShardID, key, value string) wire.Response {
	c.t.Helper()
	if c.leader(shard) == nil {
		c.until("a leader for put "+key, func() bool { return c.leader(shard) != nil })
	}
	n := c.leader(shard)
	return c.putAt(n, shard, version(n, shard), key, value)
}

// putAt writes at a store and at a version of the shard, and waits for the response, which must be OK.
func (c *cluster) putAt(n *testNode, shard base.ShardID, version uint64, key, value string) wire.Response {
	c.t.Helper()
	a := newResponses(c.t)
	o := op(wire.OpPut, shard, key, value)
	o.Version = version
	req := c.write(n, o, a, 0)
	c.until("put "+key, func() bool { _, ok := a.of(req); return ok })
	ans, _ := a.of(req)
	if ans.Code != wire.OK {
		c.t.Fatalf("put %s: %s %s", key, ans.Code, ans.Payload)
	}
	return ans
}

// get reads linearizably at the leader, whoever that is by then.
func (c *cluster) get(shard base.ShardID, key string) (value string, ok bool) {
	c.t.Helper()
	a := newResponses(c.t)
	var n *testNode
	var req uint64
	c.until("read index", func() bool {
		if ans, done := a.of(req); n == nil || done && ans.Code == wire.NotLeader {
			if n = c.leader(shard); n == nil {
				return false
			}
			req = c.readIndex(n, shard, a, 0)
			c.settle()
		}
		ans, done := a.of(req)
		if done && ans.Code == wire.NotLeader {
			return false
		}
		if done && ans.Code != wire.OK {
			c.t.Fatalf("read index: %s %s", ans.Code, ans.Payload)
		}
		return done
	})
	return c.local(n, shard, key)
}

// local reads what a store has applied.
func (c *cluster) local(n *testNode, shard base.ShardID, key string) (string, bool) {
	c.t.Helper()
	o := op(wire.OpGet, shard, key, "")
	o.Version = version(n, shard)
	var resp wire.Response
	if _, err := wire.DecodeResponse(n.store.Read(&o, nil), &resp); err != nil {
		c.t.Fatal(err)
	}
	switch resp.Code {
	case wire.OK:
		return string(resp.Payload), true
	case wire.NotFound:
		return "", false
	}
	c.t.Fatalf("get %s on %s: %s %s", key, n.id, resp.Code, resp.Payload)
	return "", false
}

func (c *cluster) mustGet(shard base.ShardID, key, want string) {
	c.t.Helper()
	if got, ok := c.get(shard, key); !ok || got != want {
		c.t.Fatalf("get %s: %q %t, want %q", key, got, ok, want)
	}
}

// everywhere waits until all live stores have applied a value.
func (c *cluster) everywhere(shard base.ShardID, key, want string) {
	c.t.Helper()
	c.until(fmt.Sprintf("%s=%s on all stores", key, want), func() bool {
		all := true
		c.each(func(n *testNode) {
			if n.store.replicas.lookup(shard) != nil {
				v, ok := c.local(n, shard, key)
				all = all && ok && v == want
			}
		})
		return all
	})
}

func shardID(i int) base.ShardID { return base.ShardID(i) }

const testPromise = 800 * time.Millisecond

// newMonitor makes the Monitor of a store that is about to start.
func (c *cluster) newMonitor(n *testNode) *liveness.Monitor {
	cfg := liveness.Config{
		Store: n.id, Incarnation: n.incarnation, Promise: testPromise, MaxPromise: 4 * testPromise, Margin: 0.05, Interval: 100 * time.Millisecond, Clock: n,
		Healthy: func() bool { return n.eng.SyncAge() <= maxSyncAge },
		Send: func(to base.StoreID, payload []byte) {
			if !n.mute {
				n.sender.(*lateSender).to.(*simnet.Node).SendLiveness(to, payload)
			}
		},
	}
	if n.incarnation > 1 {
		cfg.Recorded = max(testPromise, n.recorded)
	}
	if n.promise != 0 {
		cfg.Promise = max(n.promise, 0)
	}
	m := liveness.New(cfg)
	m.SetPeers(c.ids())
	return m
}

// checkLeases is rule V4: nothing of a later term, and no order to campaign, leaves a store that still holds a lease.
func (l *lateSender) checkLeases(msgs []raftwire.RaftMessage) {
	if l.from == nil || !l.from.c.live {
		return
	}
	for i := range msgs {
		m := &msgs[i]
		r := l.from.store.replicas.lookup(m.Shard)
		if r == nil || r.id != m.From {
			continue
		}
		lease := r.lease.Load()
		if m.Msg.Type == raftpb.MsgPreVoteResp {
			continue // of the term asked for; it promises nothing
		}
		if lease != nil && (m.Msg.Term > lease.term || m.Msg.Type == raftpb.MsgTimeoutNow) {
			l.from.c.t.Errorf("%s sends %s of term %d with its lease of term %d published", r, m.Msg.Type, m.Msg.Term, lease.term)
		}
	}
}

// checkHolders is what leases are for: at one moment only one replica of a group holds one, and none of a lower term than
// another leader's.
func (c *cluster) checkHolders() {
	type holder struct {
		store base.StoreID
		term  uint64
	}
	held, led := map[base.ShardID]holder{}, map[base.ShardID]holder{}
	c.eachStore(func(n *testNode) {
		for _, r := range n.store.replicas.all() {
			if l := r.leaseAt(n.Boot()); l != nil {
				if old, ok := held[r.shard]; ok {
					c.t.Errorf("%s and %s hold a lease of %s at once", old.store, n.id, r.shard)
				}
				held[r.shard] = holder{n.id, l.term}
			}
			if l := r.lead.Load(); l.leads && l.term > led[r.shard].term {
				led[r.shard] = holder{n.id, l.term}
			}
		}
	})
	for shard, h := range held {
		if l := led[shard]; l.term > h.term {
			c.t.Errorf("%s holds a lease of %s of term %d while %s leads in term %d", h.store, shard, h.term, l.store, l.term)
		}
	}
}

// heartbeat gives every Monitor its turn, and what they say is heard.
func (c *cluster) heartbeat() {
	if !c.live {
		return
	}
	for range 3 { // request, response, and what a response makes urgent
		c.each(func(n *testNode) { n.live.Tick(n.Boot()) })
		for c.net.Step() {
		}
	}
}

// noteReleases records the releases that a new store hears of, and keeps them from a deaf one.
func (n *testNode) noteReleases(m *liveness.Monitor) {
	hooks := n.store.hooks()
	hooks.OnReleased = func(from base.StoreID, items []liveness.Group) {
		n.released = append(n.released, items...)
		if !n.deaf {
			n.store.onReleased(from, items)
		}
	}
	m.Attach(hooks)
}
