package shard

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/seeds"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/transport/simnet"
)

// TestNothingAcknowledgedIsLost runs random writes over three stores and four groups through a network that loses,
// repeats and reorders, with cuts, crashes that keep any share of what was not synced, and transfers. At the end:
// what was acknowledged is there, what was answered as not done is not, and all replicas hold the same bytes.
func TestNothingAcknowledgedIsLost(t *testing.T) {
	seeds.Each(t, 6, nemesis)
}

type attempt struct {
	shard base.ShardID
	key   string
	value string
	req   uint64
}

func nemesis(t *testing.T, seed int64) {
	rng := rand.New(rand.NewPCG(uint64(seed), 1))
	c := newCluster(t, 3, func(cfg *Config) { cfg.EntryBytes = 200; cfg.PassBytes = 2000; cfg.MaxSizePerMsg = 300 })
	const groups = 4
	for i := range groups {
		c.create(desc(shardID(10+i), fmt.Sprint(i), fmt.Sprint(i+1), 1, 2, 3))
	}
	c.net.SetFaults(simnet.Faults{Drop: 0.05, Duplicate: 0.05, Reorder: 0.1, MaxDelay: 3 * time.Millisecond})
	a := newAnswers(t)
	var tries []attempt
	down := base.StoreID(0)
	for step := range 600 {
		c.each(func(n *testNode) {
			for range rng.IntN(4) {
				g := rng.IntN(groups)
				at := attempt{shard: shardID(10 + g), key: fmt.Sprintf("%d/%d", g, len(tries))}
				at.value = fmt.Sprintf("%s@%d", at.key, step)
				wait := time.Duration(1+rng.IntN(20)) * time.Second
				at.req = c.write(n, op(wire.OpPut, at.shard, at.key, at.value), a, wait)
				tries = append(tries, at)
				c.readIndex(n, at.shard, a, time.Second)
			}
		})
		switch rng.IntN(40) {
		case 0:
			c.net.Isolate(base.StoreID(1 + rng.IntN(3)))
		case 1:
			c.net.Cut(base.StoreID(1+rng.IntN(3)), base.StoreID(1+rng.IntN(3)))
		case 2, 3, 4:
			c.net.HealAll()
		case 5:
			if down == 0 {
				down = base.StoreID(1 + rng.IntN(3))
				c.crash(c.nodes[down], []int{0, 30, 100}[rng.IntN(3)])
			}
		case 6, 7, 8:
			if down != 0 {
				c.start(c.nodes[down])
				down = 0
			}
		case 9:
			shard := shardID(10 + rng.IntN(groups))
			if n := c.leader(shard); n != nil {
				_ = n.store.requestTransfer(shard, 0, func(uint64, error) {})
			}
		}
		switch rng.IntN(3) {
		case 0:
			c.tick()
		case 1:
			c.drain()
		default:
			c.each(func(n *testNode) { n.store.Poll() })
			for range rng.IntN(20) {
				c.net.Step()
			}
		}
	}
	c.net.SetFaults(simnet.Faults{})
	c.net.HealAll()
	if down != 0 {
		c.start(c.nodes[down])
	}
	for i := range groups {
		shard := shardID(10 + i)
		c.until("a leader", func() bool { return c.leader(shard) != nil })
		end := fmt.Sprintf("%d/end", i)
		c.until("a last write", func() bool {
			n := c.leader(shard)
			if n == nil {
				return false
			}
			req := c.write(n, op(wire.OpPut, shard, end, "x"), a, time.Hour)
			c.tick()
			ans, ok := a.of(req)
			return ok && ans.Code == wire.OK
		})
		c.everywhere(shard, end, "x")
		c.until("equal applied indexes", func() bool {
			return c.nodes[1].store.replicas.lookup(shard).applied.Load() == c.nodes[2].store.replicas.lookup(shard).applied.Load() &&
				c.nodes[2].store.replicas.lookup(shard).applied.Load() == c.nodes[3].store.replicas.lookup(shard).applied.Load()
		})
	}
	c.until("every request is answered", func() bool { return a.missing() == 0 })
	codes := map[wire.Code]int{}
	for _, at := range tries {
		ans, _ := a.of(at.req)
		codes[ans.Code]++
		got, ok := c.local(c.nodes[1], at.shard, at.key)
		switch {
		case ans.Code == wire.OK && (!ok || got != at.value):
			t.Errorf("acknowledged %s is lost: %q %t", at.key, got, ok)
		case ans.Code != wire.OK && ans.Code != wire.Ambiguous && ok:
			t.Errorf("%s was answered %s and is there", at.key, ans.Code)
		}
	}
	t.Logf("%d writes: %v", len(tries), codes)
	if codes[wire.OK] < 50 {
		seeds.Uneventful(t, "only %d writes were acknowledged", codes[wire.OK])
	}
	c.each(func(n *testNode) {
		if len(n.faults) > 0 {
			t.Errorf("store %s: %v", n.id, n.faults)
		}
	})
	sameState(t, c)
}

// sameState compares every row of all stores, and the logs where they overlap (log matching).
func sameState(t *testing.T, c *cluster) {
	t.Helper()
	dump := func(n *testNode) []byte {
		it, err := n.eng.NewIter(base.UserStart(), base.UserEnd(), false)
		if err != nil {
			t.Fatal(err)
		}
		var b bytes.Buffer
		for ; it.Valid(); it.Next() {
			fmt.Fprintf(&b, "%q %d %q\n", it.Key(), it.Header().Version, it.Value())
		}
		if err := it.Close(); err != nil {
			t.Fatal(err)
		}
		return b.Bytes()
	}
	want := dump(c.nodes[1])
	for _, id := range []base.StoreID{2, 3} {
		if got := dump(c.nodes[id]); !bytes.Equal(got, want) {
			t.Errorf("stores 1 and %s differ", id)
		}
	}
	for _, s := range c.nodes[1].store.Summaries() {
		a, b := c.nodes[1].store.replicas.lookup(s.Desc.Shard), c.nodes[2].store.replicas.lookup(s.Desc.Shard)
		ents := func(r *replica) []raftpb.Entry {
			first, _ := r.worker.log.Bounds()
			out, err := r.worker.log.Entries(first, s.Applied+1, 1<<40)
			if err != nil {
				t.Fatal(err)
			}
			return out
		}
		ea, eb := ents(a), ents(b)
		if len(ea) != len(eb) {
			t.Fatalf("%s: logs of %d and %d entries", s.Desc.Shard, len(ea), len(eb))
		}
		for i := range ea {
			if ea[i].Term != eb[i].Term || ea[i].Type != eb[i].Type || !bytes.Equal(ea[i].Data, eb[i].Data) {
				t.Fatalf("%s: entry %d differs", s.Desc.Shard, ea[i].Index)
			}
		}
	}
}

// TestLeaseReadsAreNeverStale counts keys up through a network that loses, repeats and reorders, over stores that are
// cut off, paused, crashed and started again, whose clocks run at different rates, while leaderships are transferred,
// shards split and replicas moved. Every read, by a lease or by a read index, at any store that is willing, has to see
// the last count that was acknowledged before it. And at no moment do two stores hold a lease of one shard.
func TestLeaseReadsAreNeverStale(t *testing.T) {
	n, total := 20, 0
	if testing.Short() {
		n = 5
	}
	lacks := func() string {
		if total < 100*n {
			return fmt.Sprintf("%d reads by a lease", total)
		}
		return ""
	}
	seeds.Until(t, n, lacks, func(t *testing.T, seed int64) { total += newCounters(t, seed).run() })
}

// counters is one such world.
type counters struct {
	t    *testing.T
	c    *cluster
	rng  *rand.Rand
	seed int64
	keys []*counter
	a    *answers
	open []counterOp
	next uint64 // shard ids

	leased, indexed, writes int
	wake                    map[base.StoreID]int // tick at which a paused store goes on
	tick                    int
}

type counter struct {
	key   string
	tried int // highest value written, or tried to
	acked int // highest one acknowledged
}

// counterOp is a request without an answer.
type counterOp struct {
	k     *counter
	n     *testNode
	life  uint64
	shard base.ShardID
	req   uint64
	value int // of a write
	least int // of a read: what it has to see
}

func newCounters(t *testing.T, seed int64) *counters {
	w := &counters{
		t: t, rng: rand.New(rand.NewPCG(uint64(seed), 2)), seed: seed, a: newAnswers(t), next: 50,
		wake: map[base.StoreID]int{},
	}
	w.c = newLiveCluster(t, 4, func(cfg *Config) {
		small(cfg)
		cfg.EntryBytes, cfg.PassBytes, cfg.MaxSizePerMsg = 200, 2000, 300
		cfg.NoSleep = seed%4 == 3
	})
	w.c.create(desc(10, "a", "m", 1, 2, 3))
	w.c.create(desc(11, "m", "z", 2, 3, 4))
	for _, k := range []string{"b", "f", "k", "n", "r", "v"} {
		w.keys = append(w.keys, &counter{key: k})
	}
	for _, n := range w.c.nodes {
		n.rate = (w.rng.Float64()*2 - 1) * 0.024 // two of them differ by less than the margin
	}
	w.c.net.SetFaults(simnet.Faults{Drop: 0.03, Duplicate: 0.05, Reorder: 0.1, MaxDelay: 3 * time.Millisecond})
	return w
}

// of returns the shard of a key, as a store knows it.
func (w *counters) of(n *testNode, key string) (*base.Descriptor, bool) {
	for _, r := range n.store.replicas.all() {
		if d := r.desc.Load(); d != nil && d.Contains(base.UserKey([]byte(key))) {
			return d, true
		}
	}
	return nil, false
}

func (w *counters) run() int {
	for range 700 {
		w.act()
		w.c.eachStore(func(n *testNode) {
			for range w.rng.IntN(4) {
				w.request(n, w.keys[w.rng.IntN(len(w.keys))])
			}
		})
		switch w.rng.IntN(4) {
		case 0, 1:
			w.step()
		case 2:
			w.c.drain()
		default:
			w.c.each(func(n *testNode) { n.store.Poll() })
			for range w.rng.IntN(20) {
				w.c.net.Step()
			}
		}
		w.settleAnswers()
		if w.t.Failed() {
			w.t.Fatalf("repeat with SHARDD_SEED=%d", w.seed)
		}
	}
	w.end()
	return w.leased
}

// step lets time pass.
func (w *counters) step() {
	w.tick++
	for id, at := range w.wake {
		if at <= w.tick {
			w.c.nodes[id].paused = false
			delete(w.wake, id)
		}
	}
	w.c.tick()
}

// act does something to the world.
func (w *counters) act() {
	any := func() *testNode { return w.c.nodes[base.StoreID(1+w.rng.IntN(4))] }
	switch w.rng.IntN(60) {
	case 0:
		w.c.net.Isolate(any().id)
	case 1:
		w.c.net.Cut(any().id, any().id)
	case 2, 3, 4:
		w.c.net.HealAll()
	case 5:
		if n := any(); n.store != nil && w.rng.IntN(2) == 0 {
			w.c.crash(n, []int{0, 30, 100}[w.rng.IntN(3)])
			n.paused = false
			delete(w.wake, n.id)
		}
	case 6, 7, 8:
		if n := any(); n.store == nil {
			w.c.start(n)
		}
	case 9, 10, 11:
		if n := any(); n.store != nil { // half a promise to five of them
			n.paused = true
			w.wake[n.id] = w.tick + 4 + w.rng.IntN(37)
		}
	case 12, 13:
		n := any()
		if n.store == nil {
			return
		}
		for _, r := range n.store.replicas.all() {
			if r.lead.Load().leads && w.rng.IntN(2) == 0 {
				_ = n.store.requestTransfer(r.shard, 0, func(uint64, error) {})
			}
		}
	case 14:
		w.split(any())
	case 15, 16, 17:
		w.move(any())
	}
}

// split divides a shard that a store leads.
func (w *counters) split(n *testNode) {
	if n.store == nil || w.next > 56 {
		return
	}
	d, ok := w.of(n, w.keys[w.rng.IntN(len(w.keys))].key)
	if !ok || !n.store.replicas.lookup(d.Shard).lead.Load().leads {
		return
	}
	at := base.UserKey([]byte(string(rune('a' + w.rng.IntN(25)))))
	if !d.Contains(at) || string(at) == string(d.Start) {
		return
	}
	side := SplitSide{ID: base.ShardID(w.next), Start: at, Share: 500_000}
	w.next++
	n.store.call(n.store.replicas.lookup(d.Shard), func(r *replica) {
		n.store.startSplit(r, d.Epoch, []SplitSide{side}, func(*base.Descriptor, []*base.Descriptor, error) {})
	})
}

// move takes a step of moving a replica of a shard that a store leads.
func (w *counters) move(n *testNode) {
	if n.store == nil {
		return
	}
	d, ok := w.of(n, w.keys[w.rng.IntN(len(w.keys))].key)
	if !ok || !n.store.replicas.lookup(d.Shard).lead.Load().leads || isJoint(d) {
		return
	}
	var learner, out base.StoreID
	for _, rep := range d.Replicas {
		if rep.Role == base.RoleLearner {
			learner = rep.Store
		} else if rep.Store != n.id || w.rng.IntN(4) == 0 {
			out = rep.Store
		}
	}
	var changes []ReplicaChange
	voters := len(d.Replicas)
	if learner != 0 {
		voters--
	}
	switch free := w.free(d); {
	case learner != 0 && voters < 4 && w.rng.IntN(2) == 0:
		changes = []ReplicaChange{{Op: Promote, Store: learner}}
		if out != 0 && voters > 2 {
			changes = append(changes, ReplicaChange{Op: Demote, Store: out})
		}
	case learner != 0:
		changes = []ReplicaChange{{Op: Remove, Store: learner}}
	case free != 0:
		changes = []ReplicaChange{{Op: AddLearner, Store: free}}
	case out != 0 && voters > 3:
		changes = []ReplicaChange{{Op: Demote, Store: out}}
	default:
		return
	}
	req := &changeRequest{changes: changes, ticks: 3, done: func(*base.Descriptor, error) {}}
	n.store.call(n.store.replicas.lookup(d.Shard), func(r *replica) { n.store.workerOf(r.shard).startChange(r, req) })
}

// free returns a store without a replica of a shard, 0 if there is none.
func (w *counters) free(d *base.Descriptor) base.StoreID {
	for _, id := range w.c.ids() {
		if _, ok := d.ReplicaOn(id); !ok {
			return id
		}
	}
	return 0
}

// request counts a key up, or reads it.
func (w *counters) request(n *testNode, k *counter) {
	d, ok := w.of(n, k.key)
	if !ok {
		return
	}
	what := w.rng.IntN(4)
	if n.paused {
		what = 3 // its workers stand still, its readers do not
	}
	switch what {
	case 0:
		k.tried++
		w.writes++
		o := op(wire.OpPut, d.Shard, k.key, strconv.Itoa(k.tried))
		o.Version = d.Epoch.Version
		req := w.c.write(n, o, w.a, time.Duration(1+w.rng.IntN(10))*time.Second)
		w.open = append(w.open, counterOp{k: k, n: n, life: n.life, shard: d.Shard, req: req, value: k.tried})
	case 1:
		w.c.next++
		req := w.c.next
		w.a.expect(req)
		w.open = append(w.open, counterOp{k: k, n: n, life: n.life, shard: d.Shard, req: req, least: k.acked})
		n.store.ReadIndex([]ReadRequest{{
			Shard: d.Shard, Version: d.Epoch.Version, Key: base.UserKey([]byte(k.key)), Req: req, Waiter: w.a,
		}})
	default:
		o := op(wire.OpGet, d.Shard, k.key, "")
		o.Version = d.Epoch.Version
		out, ok := n.store.ReadNow(&o, nil, n.Boot())
		if !ok {
			return
		}
		var a wire.Answer
		if _, err := wire.DecodeAnswer(out, &a); err != nil {
			w.t.Fatal(err)
		}
		w.leased++
		w.saw("a lease", n, k, k.acked, a)
	}
}

// saw checks what a read has returned.
func (w *counters) saw(how string, n *testNode, k *counter, least int, a wire.Answer) {
	got := 0
	switch a.Code {
	case wire.OK:
		got, _ = strconv.Atoi(string(a.Payload))
	case wire.NotFound:
	default:
		return
	}
	if got < least {
		w.t.Errorf("by %s at %s, %s is %d, though %d was acknowledged before", how, n.id, k.key, got, least)
	}
	if got > k.tried {
		w.t.Errorf("by %s at %s, %s is %d, and no more than %d was written", how, n.id, k.key, got, k.tried)
	}
}

// settleAnswers takes the answers that are there.
func (w *counters) settleAnswers() {
	keep := w.open[:0]
	for _, o := range w.open {
		a, ok := w.a.of(o.req)
		switch {
		case !ok:
			keep = append(keep, o)
		case o.value > 0:
			if a.Code == wire.OK {
				o.k.acked = max(o.k.acked, o.value)
			}
		case a.Code == wire.OK && o.n.store != nil && o.n.life == o.life && !o.n.paused:
			w.readConfirmed(o)
		}
	}
	w.open = keep
}

// readConfirmed reads at the store that has confirmed it.
func (w *counters) readConfirmed(o counterOp) {
	g := op(wire.OpGet, o.shard, o.k.key, "")
	d, ok := o.n.store.Descriptor(o.shard)
	if !ok || !d.Contains(base.UserKey([]byte(o.k.key))) {
		return
	}
	g.Version = d.Epoch.Version
	var a wire.Answer
	if _, err := wire.DecodeAnswer(o.n.store.Read(&g, nil), &a); err != nil {
		w.t.Fatal(err)
	}
	w.indexed++
	w.saw("a read index", o.n, o.k, o.least, a)
}

// end heals everything and looks whether all of it works again.
func (w *counters) end() {
	c := w.c
	c.net.SetFaults(simnet.Faults{})
	c.net.HealAll()
	for _, id := range c.ids() {
		c.nodes[id].paused = false
		if c.nodes[id].store == nil {
			c.start(c.nodes[id])
		}
	}
	for _, k := range w.keys {
		k.tried++
		var req uint64
		c.until("a last write of "+k.key, func() bool {
			if a, ok := w.a.of(req); ok && a.Code == wire.OK {
				return true
			} else if req != 0 && !ok {
				return false
			}
			c.each(func(n *testNode) {
				if d, ok := w.of(n, k.key); ok && n.store.replicas.lookup(d.Shard).lead.Load().leads {
					o := op(wire.OpPut, d.Shard, k.key, strconv.Itoa(k.tried))
					o.Version = d.Epoch.Version
					req = c.write(n, o, w.a, time.Minute)
				}
			})
			return false
		})
		k.acked = k.tried
		seen := false
		c.until("a lease for "+k.key, func() bool {
			c.each(func(n *testNode) {
				if d, ok := w.of(n, k.key); ok {
					o := op(wire.OpGet, d.Shard, k.key, "")
					o.Version = d.Epoch.Version
					if out, ok := n.store.ReadNow(&o, nil, n.Boot()); ok {
						var a wire.Answer
						_, _ = wire.DecodeAnswer(out, &a)
						w.saw("a lease", n, k, k.acked, a)
						seen = seen || a.Code == wire.OK
					}
				}
			})
			return seen
		})
	}
	c.until("every request is answered", func() bool { return w.a.missing() == 0 })
	c.noFaults()
	w.t.Logf("%d writes, %d reads by a lease, %d by an index", w.writes, w.leased, w.indexed)
}

func TestAShardGrowsFromOneVoterToThreeAndMovesToOtherStores(t *testing.T) {
	c := newCluster(t, 5, small)
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "1")
	for _, s := range []base.StoreID{2, 3} {
		c.learner(7, s)
		c.put(7, "b", fmt.Sprint(s))
		c.until("the learner is caught up", func() bool {
			out := c.decided(c.change(c.leader(7), 7, 0, promote(s)))
			return out.err == nil
		})
		c.until("not joint", func() bool { return !isJoint(c.desc(7)) })
	}
	c.shapes(7, "7 next 4: 1v 2v 3v")
	// One after the other, the leader's as well.
	for i, from := range []base.StoreID{1, 2} {
		to := base.StoreID(4 + i)
		c.fill(7, 40<<10)
		c.learner(7, to)
		c.until("the swap", func() bool {
			n := c.leader(7)
			return n != nil && c.decided(c.change(n, 7, 0, promote(to), demote(from))).err == nil
		})
		c.until("not joint", func() bool { return !isJoint(c.desc(7)) })
		c.removed(7, from)
		c.until("the old replica is gone", func() bool { return c.nodes[from].store.replicas.lookup(7) == nil })
	}
	c.shapes(7, "15 next 6: 3v 4v 5v")
	c.put(7, "end", "x")
	c.everywhere(7, "end", "x")
	c.mustGet(7, "a", "1")
	for _, id := range c.ids() {
		c.crash(c.nodes[id], 0)
		c.start(c.nodes[id])
	}
	c.until("a leader", func() bool { return c.leader(7) != nil })
	c.mustGet(7, "end", "x")
}

// Random changes of replicas, by whoever leads, with crashes, cuts and small logs in between. At the end the shard is
// not joint, every acknowledged write is on every member, and no store holds a replica that the descriptor does not
// list once those that missed their removal have the proof.
func TestRandomMovesUnderCrashesAndCutsLoseNothing(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	seeds.Each(t, 4, func(t *testing.T, seed int64) {
		m := &moves{c: newCluster(t, 5, small), rng: rand.New(rand.NewPCG(uint64(seed), 4)), want: map[string]string{}}
		m.c.create(desc(7, "", "", 1, 2, 3))
		for i := range 250 {
			m.step(i)
			if t.Failed() {
				return
			}
		}
		m.finish()
		t.Logf("%d changes applied, %d writes, %d crashes", m.applied, len(m.want), m.crashes)
		if m.applied < 5 {
			seeds.Uneventful(t, "too few changes")
		}
	})
}

type moves struct {
	c       *cluster
	rng     *rand.Rand
	want    map[string]string
	open    chan changeOutcome
	applied int
	crashes int
}

func (m *moves) step(i int) {
	c, rng := m.c, m.rng
	m.takeOutcome()
	if n := c.leader(7); n != nil {
		if m.open == nil && rng.IntN(2) == 0 {
			m.open = c.change(n, 7, 0, m.pick(c.desc(7))...)
		}
		a := newAnswers(c.t)
		reqs := map[uint64]string{}
		for k := range 1 + rng.IntN(8) {
			key := fmt.Sprintf("%d/%d", i, k)
			reqs[c.write(n, op(wire.OpPut, 7, key, strings.Repeat("v", 300)), a, time.Hour)] = key
		}
		c.settle()
		for req, key := range reqs {
			if ans, ok := a.of(req); ok && ans.Code == wire.OK {
				m.want[key] = "x"
			}
		}
	}
	n := c.nodes[base.StoreID(1+rng.IntN(5))]
	switch rng.IntN(20) {
	case 0:
		c.crash(n, []int{0, 50, 100}[rng.IntN(3)])
		m.crashes++
		c.start(n)
	case 1:
		c.net.Isolate(n.id)
	case 2, 3, 4:
		c.net.HealAll()
	}
	for range rng.IntN(4) {
		c.tick()
	}
	m.reconcile()
}

// pick is a change that makes some sense for a descriptor: a learner is added, promoted or removed, a voter demoted.
func (m *moves) pick(d *base.Descriptor) (out []ReplicaChange) {
	var voters, learning []base.StoreID
	var free []base.StoreID
	for s := base.StoreID(1); s <= 5; s++ {
		switch r, ok := d.ReplicaOn(s); {
		case !ok:
			free = append(free, s)
		case r.Role == base.RoleLearner:
			learning = append(learning, s)
		default:
			voters = append(voters, s)
		}
	}
	any := func(of []base.StoreID) base.StoreID { return of[m.rng.IntN(len(of))] }
	switch k := m.rng.IntN(4); {
	case k == 0 && len(free) > 0:
		return []ReplicaChange{add(any(free))}
	case k == 1 && len(learning) > 0:
		out = []ReplicaChange{promote(any(learning))}
		if len(voters) > 2 {
			out = append(out, demote(any(voters)))
		}
		return out
	case k == 2 && len(voters) > 3:
		return []ReplicaChange{demote(any(voters))}
	case len(learning) > 0 && len(voters) >= 3:
		return []ReplicaChange{remove(any(learning))}
	case len(free) > 0:
		return []ReplicaChange{add(any(free))}
	}
	return []ReplicaChange{promote(any(append(learning, voters...)))}
}

// reconcile gives replicas that ask the proof that they were removed, as the node does.
func (m *moves) reconcile() {
	lead := m.c.leader(7)
	if lead == nil {
		return
	}
	d, _ := lead.store.Descriptor(7)
	m.c.each(func(n *testNode) {
		for _, o := range n.store.Orphans() {
			ch := make(chan error, 1)
			busy, err := n.store.lifecycle.removeReplica(o.Shard, o.Replica, d, func(err error) { ch <- err })
			if err != nil && !errors.As(err, new(*ProofError)) {
				m.c.t.Error(err)
			}
			if busy != nil || err != nil {
				continue // another step of the shard is under way: the next time
			}
			m.c.settle()
			select {
			case err := <-ch:
				if err != nil {
					m.c.t.Error(err)
				}
			default:
				r := n.store.replicas.lookup(o.Shard)
				m.c.t.Fatalf("the removal of %s from %s does not end: %+v, handed %d, parking %t, faulted %v, reason %s", r, n.id,
					r.worker, r.applyQueue.bytes.Load(), r.in.parking.Load(), r.faulted.Load(), o.Reason)
			}
		}
	})
}

// takeOutcome looks whether the change that is open has ended.
func (m *moves) takeOutcome() {
	if m.open == nil {
		return
	}
	select {
	case out := <-m.open:
		if m.open = nil; out.err == nil {
			m.applied++
		}
	default:
	}
}

func (m *moves) finish() {
	c, t := m.c, m.c.t
	c.net.HealAll()
	c.until("a leader, not joint, and no change on its way", func() bool {
		m.reconcile()
		if m.takeOutcome(); m.open != nil {
			return false
		}
		n := c.leader(7)
		if n == nil {
			return false
		}
		d, _ := n.store.Descriptor(7)
		return !isJoint(d)
	})
	a := newAnswers(t)
	var req uint64
	c.until("a write", func() bool { // the leader may be about to hand over
		ans, ok := a.of(req)
		if n := c.leader(7); n != nil && (req == 0 || ok && ans.Code != wire.OK) {
			req = c.write(n, op(wire.OpPut, 7, "end", "x"), a, time.Hour)
			return false
		}
		return ok && ans.Code == wire.OK
	})
	var d *base.Descriptor
	wrong := "no leader"
	for range 300 {
		m.reconcile()
		if n := c.leader(7); n != nil {
			d, _ = n.store.Descriptor(7)
			if wrong = m.misplaced(n, d); wrong == "" {
				break
			}
		}
		c.tick()
	}
	if wrong != "" {
		t.Fatalf("not within 300 ticks: %s", wrong)
	}
	m.caughtUp(d)
	for _, r := range d.Replicas {
		for key := range m.want {
			if _, ok := c.local(c.nodes[r.Store], 7, key); !ok {
				t.Fatalf("acknowledged %s is lost on %s", key, r.Store)
			}
		}
	}
	c.checkLogs(7)
	c.each(func(n *testNode) {
		if len(n.faults) > 0 {
			t.Errorf("%s: %v", n.id, n.faults)
		}
	})
}

// misplaced names a replica that is where the descriptor has none, or is not where it has one.
func (m *moves) misplaced(lead *testNode, d *base.Descriptor) (wrong string) {
	m.c.each(func(n *testNode) {
		rep, listed := d.ReplicaOn(n.id)
		r := n.store.replicas.lookup(7)
		if listed != (r != nil) || listed && (r.id != rep.Replica || r.uninitialised()) {
			st, ok := n.store.Status(7)
			wrong = fmt.Sprintf("%s, led by %s; %s has one %t: replica %d, log %d to %d, applied %d, faulted %q, progress %+v",
				d, lead.id, n.id, ok, st.Replica, st.FirstIndex, st.LastIndex, st.Applied, st.Faulted,
				progressOf(lead.store.replicas.lookup(7), lead.store.workerOf(7).now))
		}
	})
	return wrong
}

// caughtUp waits until all members have the last write.
func (m *moves) caughtUp(d *base.Descriptor) {
	c := m.c
	for range 300 {
		missing := 0
		for _, r := range d.Replicas {
			if _, ok := c.local(c.nodes[r.Store], 7, "end"); !ok {
				missing++
			}
		}
		if missing == 0 {
			return
		}
		c.tick()
	}
	for _, r := range d.Replicas {
		st, _ := c.nodes[r.Store].store.Status(7)
		rep := c.nodes[r.Store].store.replicas.lookup(7)
		c.t.Logf("%s: %+v, in flight %t, still %t, handed %d, level %s, progress %+v, sending %+v, reports %+v", r.Store, st,
			rep.worker.inflight, rep.worker.parked, rep.applyQueue.bytes.Load(), c.nodes[r.Store].store.space.level(),
			progressOf(rep, rep.store.workerOf(rep.shard).now), rep.worker.sending, rep.worker.reports)
	}
	c.t.Fatalf("the members of %s do not catch up", d)
}
