package jobs

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

// virtualClock follows the time of a synctest bubble.
type virtualClock struct{ started time.Time }

func (c virtualClock) Boot() time.Duration { return time.Hour + time.Since(c.started) }
func (c virtualClock) Wall() time.Time     { return time.Now() }

// mortalNode is a fakeNode in whose cluster the nodes that are not alive do not respond.
type mortalNode struct{ *fakeNode }

func (w mortalNode) alive(id base.StoreID) bool {
	w.fakeCluster.mu.Lock()
	defer w.fakeCluster.mu.Unlock()
	return w.fakeCluster.mu.nodes[id].Alive
}

func (w mortalNode) Shard(ctx context.Context, id base.ShardID) (*placement.ShardStatus, error) {
	s, err := w.fakeNode.Shard(ctx, id)
	if err != nil {
		return nil, err
	}
	for i := range s.Progress {
		s.Progress[i].Active = w.alive(s.Progress[i].Store)
	}
	return s, nil
}

func (w mortalNode) Disk(_ context.Context, at base.StoreID, _ base.ShardID) placement.DiskState {
	if w.alive(at) {
		return placement.DiskGone
	}
	return placement.DiskDown
}

// stoppedRunner returns a runner with the production timeouts, for a test in virtual time. It believes that it leads at the term.
func (b *bench) stoppedRunner(term uint64) *Runner {
	w := mortalNode{&fakeNode{fakeCluster: b.fakeCluster, term: term}}
	return New(w, placement.NewDirectory(b.kv), virtualClock{time.Now()}, slog.New(slog.DiscardHandler), prometheus.NewRegistry())
}

// background runs f until stop is called or the test ends.
func (b *bench) background(f func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { f(ctx) })
	stop = func() {
		cancel()
		wg.Wait()
	}
	b.t.Cleanup(stop)
	return stop
}

func (b *bench) setAlive(alive bool, ids ...base.StoreID) {
	b.fakeCluster.mu.Lock()
	defer b.fakeCluster.mu.Unlock()
	for _, id := range ids {
		b.fakeCluster.mu.nodes[id] = placement.NodeStatus{Alive: alive, Level: placement.LevelOK}
	}
}

func (b *bench) stored(id placement.JobID) *placement.Job {
	b.t.Helper()
	j, err := b.dir.Job(b.t.Context(), id)
	if err != nil {
		b.t.Fatal(err)
	}
	return j
}

func TestAJobDoesNotKeepItsShardLockedForANodeThatIsGone(t *testing.T) {
	move := placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4}
	add := placement.JobSpec{Kind: placement.JobAddReplica, Shard: 2, To: 4}
	repair := add
	repair.Origin = placement.OriginDriver
	for name, c := range map[string]struct {
		spec    placement.JobSpec
		die     []base.StoreID
		removed bool
		within  time.Duration
		why     string
	}{
		"a move":                        {spec: move, die: []base.StoreID{4}, within: 70 * time.Second, why: "n4 went down"},
		"a move while a voter is down":  {spec: move, die: []base.StoreID{3, 4}, within: 10 * time.Second, why: "n4 went down"},
		"an addition":                   {spec: add, die: []base.StoreID{4}, within: 70 * time.Second, why: "n4 went down"},
		"a job of the driver":           {spec: repair, die: []base.StoreID{4}, within: 10 * time.Second, why: "n4 went down"},
		"a move to a node that is gone": {spec: move, die: []base.StoreID{4}, removed: true, within: 5 * time.Second, why: "n4 was removed"},
		"a removal that has become unsafe": {
			spec: placement.JobSpec{Kind: placement.JobRemoveReplica, Shard: 2, From: 2}, die: []base.StoreID{3},
			within: 10 * time.Second, why: "down: n3",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := newBench(t)
				r := b.stoppedRunner(4)
				j := b.start(r, c.spec)
				b.setAlive(false, c.die...)
				if c.removed {
					if err := b.dir.SetCommission(t.Context(), 4, placement.Removed); err != nil {
						t.Fatal(err)
					}
				}
				b.background(r.Run)
				time.Sleep(c.within)
				if got := b.stored(j.ID); got.State != placement.JobFailed || !strings.Contains(got.Error, c.why) {
					t.Errorf("after %s the job is %s (%s), want a failure that says %q", c.within, got.State, got.Error, c.why)
				}
				if got := b.desc(2); got != "(n1/1 n2/2 n3/3)" {
					t.Errorf("the shard has the replicas %s", got)
				}
			})
		})
	}
}

// faultyNode is a mortalNode in whose cluster all nodes run, but the replicas on one of them are faulted.
type faultyNode struct {
	mortalNode
	on base.StoreID
}

func (w faultyNode) Shard(ctx context.Context, id base.ShardID) (*placement.ShardStatus, error) {
	s, err := w.mortalNode.Shard(ctx, id)
	if err != nil {
		return nil, err
	}
	for i := range s.Progress {
		s.Progress[i].Active = s.Progress[i].Store != w.on
	}
	return s, nil
}

func (w faultyNode) Fault(_ context.Context, _ base.ShardID, replica base.ReplicaDesc) string {
	if replica.Store == w.on {
		return "it has more entries"
	}
	return ""
}

func (w faultyNode) KeptAside(_ context.Context, _ base.ShardID, replica base.ReplicaDesc) bool {
	return replica.Store == w.on
}

func TestAJobDoesNotKeepItsShardLockedForAFaultedReplica(t *testing.T) {
	for name, c := range map[string]struct {
		spec placement.JobSpec
		on   base.StoreID
		why  string
	}{
		"the learner of a move": {
			placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4}, 4, "on n4 stopped before it was ready (it has more",
		},
		"the source of a move":         {placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 2, To: 4}, 2, "would discard the replica"},
		"a voter that a removal needs": {placement.JobSpec{Kind: placement.JobRemoveReplica, Shard: 2, From: 2}, 3, "down: n3"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := newBench(t)
				r := b.stoppedRunner(4)
				j := b.start(r, c.spec)
				r.cluster = faultyNode{r.cluster.(mortalNode), c.on}
				b.background(r.Run)
				time.Sleep(10 * time.Second)
				if got := b.stored(j.ID); got.State != placement.JobFailed || !strings.Contains(got.Error, c.why) {
					t.Errorf("the job is %s (%s), want a failure that says %q", got.State, got.Error, c.why)
				}
				if got := b.desc(2); got != "(n1/1 n2/2 n3/3)" {
					t.Errorf("the shard has the replicas %s", got)
				}
			})
		})
	}
}

func TestAMoveOutlastsARestartOfItsTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t)
		r := b.stoppedRunner(4)
		j := b.start(r, placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4})
		b.setAlive(false, 4)
		b.background(r.Run)
		time.Sleep(45 * time.Second)
		b.setAlive(true, 4)
		b.await(j.ID, placement.JobDone)
	})
}

func TestAScatterWaitsForANodeThatHasJustStopped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t)
		r := b.stoppedRunner(4)
		b.fakeCluster.mu.nodes[5] = placement.NodeStatus{JustStopped: true, Level: placement.LevelOK}
		j := b.start(r, placement.JobSpec{Kind: placement.JobScatter, Start: base.UserStart(), End: base.UserEnd()})
		b.background(r.Run)
		time.Sleep(placement.AliveFor)
		if got := b.stored(j.ID); got.State.Ended() {
			t.Fatalf("the scatter is %s", got.State)
		}
		b.fakeCluster.mu.Lock()
		b.fakeCluster.mu.nodes[5] = placement.NodeStatus{Alive: true, Level: placement.LevelOK}
		b.fakeCluster.mu.Unlock()
		b.await(j.ID, placement.JobDone)
		if all := b.desc(2) + b.desc(3) + b.desc(4); !strings.Contains(all, "n5") {
			t.Errorf("n5 has got no replica: %s", all)
		}
	})
}

// Scatters, decommissions and merges move replicas with the same code as a drain.
func TestADrainChoosesAnotherNodeIfItsTargetDies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t)
		r := b.stoppedRunner(4)
		b.setAlive(false, 5)
		release := b.hold("s2 add-learner n4")
		j := b.start(r, placement.JobSpec{Kind: placement.JobDrain, From: 1, Replicas: true})
		b.background(r.Run)
		time.Sleep(time.Second)
		b.setAlive(false, 4)
		b.setAlive(true, 5)
		release()
		time.Sleep(2 * time.Minute)
		if got := b.stored(j.ID); got.State != placement.JobDone || strings.Contains(b.desc(2), "n4") {
			t.Errorf("the drain is %s, and s2 has the replicas %s", got.State, b.desc(2))
		}
	})
}
