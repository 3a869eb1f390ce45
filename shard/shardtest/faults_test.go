package shardtest

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/simnet"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/internal/raftseed"
)

// course describes a random run of a live cluster. Every run has lossy and cut links, power cuts, pauses, skewed clocks and leadership
// transfers. Every run checks Raft's properties, the holders of leases, the clients' history and the final state of all stores.
type course struct {
	stores, replicas int
	groups           int // groups of keys, each of which begins as one shard
	lasts            time.Duration
	noLeases         bool // the stores have no store liveness

	// moves changes the members of shards, or only their roles if each store has a replica. It also truncates the logs. Without it,
	// the observer checks the complete logs, and they are replayed at the end.
	moves          bool
	splits, merges bool           // these need moves
	needs          map[string]int // a seed counts only if these things have happened so often
}

// keys is the number of keys in a group that clients share. Splits happen at those keys.
func (how course) keys() int {
	if how.splits {
		return 8
	}
	return 3
}

// run runs the course with a seed, checks the outcome and returns the stopped cluster.
func (how course) run(t *testing.T, seed int64) *live {
	c := &live{seed: seed, how: how}
	c.mu.rng, c.mu.counts = rand.New(rand.NewPCG(uint64(seed), 4)), map[string]int{}
	synctest.Test(t, c.run)
	if t.Failed() {
		return c
	}
	c.hist.check(t)
	counts := c.mu.counts
	for _, o := range c.hist.all {
		switch {
		case o.stale > 0:
			counts["stale reads"]++
		case o.Kind == history.Get && o.version > 0:
			counts["reads"]++
		case o.Kind != history.Get && !o.Unknown:
			counts["writes"]++
		}
	}
	for _, g := range c.obs.mu.groups {
		counts["new leaders"] += max(0, len(g.leaders)-1)
	}
	t.Log(counts)
	needs := map[string]int{"reads": 100, "writes": 100, "stale reads": 30, "index requests": 20, "new leaders": 1, "pauses": 1}
	if !how.noLeases {
		needs["lease reads"] = 100
	}
	maps.Copy(needs, how.needs)
	for what, n := range needs {
		if counts[what] < n {
			seeds.Uneventful(t, "%q happened %d times instead of %d", what, counts[what], n)
		}
	}
	return c
}

// each runs the course with n seeds.
func (how course) each(t *testing.T, n int) {
	seeds.Each(t, n, func(t *testing.T, seed int64) { how.run(t, seed) })
}

func TestClustersUnderFaultsKeepRaftsPropertiesAndAreLinearizable(t *testing.T) {
	for _, size := range []struct{ stores, replicas, shards, seeds int }{{3, 3, 4, 4}, {5, 5, 3, 3}, {5, 3, 6, 3}} {
		t.Run(fmt.Sprintf("%d stores, %d replicas, %d shards", size.stores, size.replicas, size.shards), func(t *testing.T) {
			course{stores: size.stores, replicas: size.replicas, groups: size.shards, lasts: time.Minute}.each(t, size.seeds)
		})
	}
}

// Messages also reach replicas that were removed long ago, and their successors.
func TestReplicasMoveUnderFaultsAndNothingIsLost(t *testing.T) {
	needs := map[string]int{"installed": 1, "add learner": 1, "promote": 1}
	course{stores: 5, replicas: 3, groups: 3, lasts: time.Minute, moves: true, needs: needs}.each(t, 2) // the test with splits runs more seeds
}

func TestShardsSplitAndMoveUnderFaultsAndNothingIsLost(t *testing.T) {
	needs := map[string]int{"split": 3, "repaired by the answer": 1}
	course{stores: 5, replicas: 3, groups: 3, lasts: time.Minute, moves: true, splits: true, needs: needs}.each(t, 6)
}

// Without store liveness, every read waits for a quorum and only Raft's own timeouts start elections.
func TestClustersWithoutLeasesLoseNothingUnderFaults(t *testing.T) {
	for name, how := range map[string]course{
		"fixed replicas": {stores: 3},
		"moves":          {stores: 5, moves: true, splits: true, needs: map[string]int{"promote": 1, "split": 3}},
		"merges":         {stores: 3, moves: true, splits: true, merges: true, needs: map[string]int{"merged": 1}},
	} {
		how.replicas, how.groups, how.lasts, how.noLeases = 3, 3, time.Minute, true
		t.Run(name, func(t *testing.T) { how.each(t, 1) })
	}
}

// Shards are split, merged by drivers that die, and handed over, and their voters change. The seeds together must bring all of that
// about, and must pause a store at each place where it can stand still.
func TestLeaseReadsUnderAllFaultsAreLinearizable(t *testing.T) {
	how := course{stores: 3, replicas: 3, groups: 3, lasts: 90 * time.Second, moves: true, splits: true, merges: true}
	missing := append([]string{"split", "merged", "found aborted", "demote", "promote", "handed over"}, standStill...)
	seeds.Until(t, fewerIfShort(5), func() string { return strings.Join(missing, ", ") }, func(t *testing.T, seed int64) {
		c := how.run(t, seed)
		missing = slices.DeleteFunc(missing, func(what string) bool { return c.mu.counts[what] > 0 })
	})
}

// run starts the cluster in the bubble of t, torments it, heals it and compares its stores.
func (c *live) run(t *testing.T) {
	c.t, c.net, c.clock, c.obs, c.stop = t, simnet.New(c.seed), clock.Process(), newObserver(t), make(chan struct{})
	raftseed.Set(c.seed)
	ctx, cancel := context.WithCancel(context.Background())
	c.wg.Go(func() { _ = c.net.Run(ctx) })
	stopUsers := sync.OnceFunc(func() {
		close(c.stop)
		c.users.Wait()
	})
	defer func() {
		stopUsers()
		for _, n := range c.nodes {
			if n.up() {
				n.crash(100)
			}
		}
		cancel()
		c.wg.Wait()
	}()
	c.create()
	c.net.SetFaults(simnet.Faults{MinDelay: time.Millisecond, MaxDelay: 5 * time.Millisecond, Duplicate: 0.05})
	for i := range 8 {
		c.users.Go(func() { c.client(i) })
		if c.how.merges && i < 2 {
			c.users.Go(func() { c.mergeAll(i) })
		}
	}
	rng := rand.New(rand.NewPCG(uint64(c.seed), 3))
	for end := c.clock.Boot() + c.how.lasts; c.clock.Boot() < end && !t.Failed(); {
		c.step(rng)
	}
	c.net.HealAll()
	c.net.SetFaults(simnet.Faults{MinDelay: time.Millisecond, MaxDelay: 2 * time.Millisecond})
	for _, n := range c.nodes {
		if !n.up() {
			n.start()
		}
	}
	if c.how.moves {
		time.Sleep(5 * time.Second)
	} else {
		c.writeEverywhere() // the followers must catch up while the clients go on
	}
	stopUsers()
	c.until(c.settled)
	c.writeEverywhere()
	c.readEverything()
	c.until(c.settled)
	c.compare()
	c.checkTiles()
}

// create starts the stores and creates the first shards.
func (c *live) create() {
	for i := range c.how.stores {
		c.nodes = append(c.nodes, &liveNode{c: c, id: base.StoreID(i + 1), fs: engine.NewMemFS()})
	}
	for _, n := range c.nodes {
		n.start()
	}
	for group := range c.how.groups {
		var on []base.StoreID
		for k := range c.how.replicas {
			on = append(on, base.StoreID(1+(group+k)%c.how.stores))
		}
		for _, st := range on {
			// If the observer reads the logs, nobody campaigns before all replicas exist.
			if err := c.nodes[st-1].mu.store.Create(groupDesc(group, on...), nil, c.how.moves); err != nil {
				c.t.Fatal(err)
			}
		}
	}
}

// step lets some time pass, and does a few random things to the cluster.
func (c *live) step(rng *rand.Rand) {
	if !c.how.moves {
		c.rest(rng, 900*time.Millisecond)
		c.look()
		c.torment(rng)
		return
	}
	c.rest(rng, 400*time.Millisecond)
	if c.how.splits && rng.IntN(6) == 0 {
		c.administer(rng, c.split)
	}
	if c.how.merges && rng.IntN(6) == 0 {
		c.administer(rng, c.handOver)
	}
	if rng.IntN(12) == 0 {
		c.pauseOne(rng, c.leader(rng, c.anyShard(rng)))
	}
	switch k := rng.IntN(8); {
	case k == 0:
		c.torment(rng)
	case k == 1:
		c.reconcile()
	case k < 4:
		c.again()
	case k == 4:
		c.net.HealAll()
	case c.how.stores == c.how.replicas:
		c.administer(rng, c.changeRole)
	default:
		c.administer(rng, c.move)
	}
}

// administer sends an administrative request to the leader of a random shard, and does not wait for it. Now and then the leader or
// another store loses power while the request is in flight.
func (c *live) administer(rng *rand.Rand, request func(context.Context, *rand.Rand, *shard.Store, *base.Descriptor)) {
	sh, own := c.anyShard(rng), rand.New(rand.NewPCG(rng.Uint64(), 0))
	c.users.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		c.atLeader(sh, func(s *shard.Store, d *base.Descriptor) { request(ctx, own, s, d) })
	})
	if rng.IntN(30) == 0 {
		c.rest(rng, 15*time.Millisecond)
		c.powerCut(rng, []*liveNode{c.leader(rng, sh), c.anyNode(rng)}[rng.IntN(2)])
	}
}

// powerCut crashes stores, which may be a majority, and starts them again at once.
func (c *live) powerCut(rng *rand.Rand, nodes ...*liveNode) {
	for _, n := range nodes {
		if n.up() {
			n.crash([]int{0, 30, 100}[rng.IntN(3)])
		}
	}
	for _, n := range nodes {
		n.start()
	}
}

// torment does one random thing to the cluster.
func (c *live) torment(rng *rand.Rand) {
	n, sh := c.anyNode(rng), c.anyShard(rng)
	switch rng.IntN(23) {
	case 18, 19:
		c.pauseOne(rng, c.leader(rng, sh))
	case 20:
		c.pauseOne(rng, n)
	case 0:
		c.net.Isolate(n.id)
	case 1, 2:
		c.net.Cut(n.id, c.anyNode(rng).id)
	case 3:
		a, b := n.id, c.anyNode(rng).id
		c.net.Cut(a, b)
		c.net.Cut(b, a)
	case 4, 5, 6:
		c.net.HealAll()
	case 7, 8:
		if n.up() && c.down() < (len(c.nodes)-1)/2 {
			n.crash([]int{0, 50, 100}[rng.IntN(3)])
		}
	case 9, 10, 11:
		for _, n := range c.nodes {
			if !n.up() {
				n.start()
				break
			}
		}
	case 12:
		c.net.SetFaults(simnet.Faults{
			Drop: rng.Float64() * 0.2, Duplicate: rng.Float64() * 0.2, Reorder: rng.Float64() * 0.3,
			MinDelay: time.Millisecond, MaxDelay: time.Duration(1+rng.IntN(150)) * time.Millisecond,
		})
	case 15:
		c.net.Isolate(c.leader(rng, sh).id)
	case 16, 17:
		// The leader's order to take over gets through and nothing comes back: two leaders for a while, and only the
		// quorum keeps the old one from answering reads.
		old := c.leader(rng, sh)
		for _, m := range c.nodes {
			c.net.Cut(m.id, old.id)
		}
		if old.up() {
			ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
			for _, sh := range c.shards() {
				_, _ = old.mu.store.Transfer(ctx, sh, c.anyNode(rng).id)
			}
			cancel()
		}
	case 13, 14:
		if n.up() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			_, _ = n.mu.store.Transfer(ctx, sh, c.anyNode(rng).id) // most are refused
			cancel()
		}
	case 21:
		c.powerCut(rng, slices.DeleteFunc(slices.Clone(c.nodes), func(*liveNode) bool { return rng.IntN(3) == 0 })...)
	case 22:
		// A leader loses the support of the other stores and gains it again, while its workers notice nothing.
		old := c.leader(rng, sh)
		old.time.workersUntil.Store(int64(c.clock.Boot() + 5*promise))
		c.net.Isolate(old.id)
		time.Sleep(3 * promise)
		c.net.HealAll()
	}
}

func (c *live) down() (n int) {
	for _, m := range c.nodes {
		if !m.up() {
			n++
		}
	}
	return n
}

// look checks the logs of all running stores at a moment at which nothing moves.
func (c *live) look() {
	synctest.Wait()
	for _, n := range c.nodes {
		if !n.up() {
			continue
		}
		logs, err := readLogs(n.mu.eng)
		if err != nil {
			c.t.Errorf("store %s (seed %d): %v", n.id, c.seed, err)
			return
		}
		for _, id := range shardsOf(logs) {
			st, _ := n.mu.store.Status(id)
			c.obs.look(n.id, logs[id], st.Term, st.Leads)
		}
	}
}

// until waits for up to a minute until wrong returns nil. Meanwhile it removes orphans, as nodes do.
func (c *live) until(wrong func() error) {
	c.t.Helper()
	end := c.clock.Boot() + time.Minute
	for err := wrong(); err != nil; err = wrong() {
		if c.clock.Boot() > end {
			for _, n := range c.nodes {
				c.t.Logf("%s: %+v", n.id, n.mu.store.Summaries())
			}
			c.t.Fatalf("a minute after the last fault: %v (seed %d)", err, c.seed)
		}
		time.Sleep(tick)
		c.reconcile()
	}
}

// mustDo sends an operation to all stores until one of them performs it.
func (c *live) mustDo(op *wire.Op) (resp wire.Response) {
	c.until(func() error {
		for _, n := range c.nodes {
			if resp = n.do(op); resp.Code == wire.OK || resp.Code == wire.NotFound {
				return nil
			}
		}
		return fmt.Errorf("no store performs a %s in %s", op.Code, op.Shard)
	})
	return resp
}

// writeEverywhere waits until every shard has accepted a write and each of its replicas has applied that write.
func (c *live) writeEverywhere() {
	for _, sh := range c.shards() {
		var d *base.Descriptor
		c.each(func(s *shard.Store) bool {
			d, _ = s.Descriptor(sh)
			return d == nil
		})
		// The write deletes a key that no client uses.
		c.mustDo(&wire.Op{Code: wire.OpDelete, Shard: sh, Version: d.Epoch.Version, Key: append(slices.Clone(d.Start), 0)})
		written := slices.Max(c.applied(sh))
		c.until(func() error {
			if least := slices.Min(c.applied(sh)); least < written {
				return fmt.Errorf("a replica of %s has applied %d of %d", sh, least, written)
			}
			return nil
		})
	}
}

// applied returns the applied indexes of the replicas of a shard.
func (c *live) applied(sh base.ShardID) (indexes []uint64) {
	synctest.Wait()
	for _, n := range c.nodes {
		if sum, ok := n.mu.store.Status(sh); ok {
			indexes = append(indexes, sum.Applied)
		}
	}
	return indexes
}

// settled returns nil if every shard has a leader with a lease and exactly the replicas that the leader's descriptor lists, and if
// each replica has applied the whole log.
func (c *live) settled() error {
	synctest.Wait()
	for _, sh := range c.shards() {
		var want shard.Status
		c.atLeader(sh, func(s *shard.Store, _ *base.Descriptor) { want, _ = s.Status(sh) })
		if !want.Leads || !want.Lease && !c.how.noLeases || joint(want.Desc) {
			return fmt.Errorf("%s has no leader or no lease, or is joint", sh)
		}
		for _, n := range c.nodes {
			st, here := n.mu.store.Status(sh)
			rep, listed := want.Desc.ReplicaOn(n.id)
			switch {
			case here != listed:
				return fmt.Errorf("%s on %s: here %t, listed %t", sh, n.id, here, listed)
			case here && (st.Replica != rep.Replica || st.Applied != want.Applied || st.LastIndex != want.Applied):
				return fmt.Errorf("%s on %s: %d of %d applied, want %d", sh, n.id, st.Applied, st.LastIndex, want.Applied)
			case st.Freeze != nil || st.ApplyBytes != 0:
				return fmt.Errorf("%s on %s is frozen, or has %d bytes to apply", sh, n.id, st.ApplyBytes)
			}
		}
	}
	return nil
}

// compare checks that all replicas of a shard have the same descriptor, applied state and rows on disk, and that nothing else is there.
func (c *live) compare() {
	type replica struct {
		state engine.ReplicaState
		rows  []byte
	}
	first := map[base.ShardID]replica{}
	for _, n := range c.nodes {
		states, err := n.mu.eng.LoadReplicas()
		if err != nil {
			c.t.Fatalf("%s (seed %d): %v", n.id, c.seed, err)
		}
		if running := n.mu.store.Summaries(); len(running) != len(states) {
			c.t.Errorf("%s runs %d replicas and has %d on disk (seed %d)", n.id, len(running), len(states), c.seed)
		}
		for _, st := range states {
			if run, ok := n.mu.store.Status(st.Shard); !ok || run.Faulted != "" || run.FirstIndex != st.Truncated.Index+1 ||
				st.Truncated.Index > st.Applied.Index {
				c.t.Errorf("%s runs %+v and has %+v on disk (seed %d)", n.id, run, st, c.seed)
			}
			if st.Desc == nil {
				continue
			}
			got := replica{st, rows(c.t, n.mu.eng, st.Desc)}
			want, ok := first[st.Shard]
			if !ok {
				first[st.Shard] = got
			} else if st.Desc.String() != want.state.Desc.String() || st.Applied.Stats != want.state.Applied.Stats ||
				!reflect.DeepEqual(st.Applied.Merges, want.state.Applied.Merges) || !bytes.Equal(got.rows, want.rows) {
				c.t.Errorf("%s has %+v with\n%sand another store has %+v with\n%s(seed %d)", n.id, st, got.rows, want.state, want.rows, c.seed)
			}
		}
		if used := n.mu.eng.StagedBytes(); used > 0 {
			c.t.Errorf("%s keeps %d bytes of stagings (seed %d)", n.id, used, c.seed)
		}
	}
	if c.how.moves {
		return
	}
	c.look()
	r := newReplayer(c.t)
	defer r.close()
	for _, n := range c.nodes {
		r.check(fmt.Sprintf("%s at the end, seed %d", n.id, c.seed), n.mu.eng)
	}
}
