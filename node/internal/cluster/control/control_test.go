package control

import (
	"context"
	"errors"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/stores"
	"github.com/shardd/shardd/shard"
)

func TestAReportOfAnEarlierTermIsRefused(t *testing.T) {
	r := NewReports(nil, clock.System())
	told := &stores.Report{Node: placement.Node{ID: 2, Incarnation: 1}}
	r.EnterTerm(5)
	r.EnterTerm(7) // while the report taken at 5 waits for the meta shard
	r.EnterTerm(5)
	if err := r.add(5, told); !errors.Is(err, placement.ErrStale) || len(r.Latest.Stores()) != 0 {
		t.Errorf("a report of term 5 at term 7: %v, %d stores", err, len(r.Latest.Stores()))
	}
	if err := r.add(7, told); err != nil || !r.Latest.Alive(2) {
		t.Errorf("at term 7: %v", err)
	}
}

type countingClock struct {
	clock.Clock
	reads int
}

func (c *countingClock) Boot() time.Duration {
	c.reads++
	return c.Clock.Boot()
}

func TestLookupsSeeTheLiveReplicasDuringAPlanningRound(t *testing.T) {
	wall := &skewedClock{Clock: clock.System()}
	counted := &countingClock{Clock: wall}
	v := &DriverView{Latest: stores.NewReports(counted)}
	d := &base.Descriptor{Shard: 7, Start: base.UserStart(), End: base.UserEnd(), NextReplicaID: 5}
	for id := range base.ReplicaID(4) {
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: id + 1, Store: base.StoreID(id + 1), Role: base.RoleVoter})
	}
	report := func(store base.StoreID, replicas ...plan.ReplicaReport) {
		t.Helper()
		for i := range replicas {
			replicas[i].Shard, replicas[i].Replica = d.Shard, base.ReplicaID(store)
		}
		nodeErr := v.Latest.Add(&stores.Report{Node: placement.Node{ID: store}})
		_, err := v.report(1, &plan.StoreReport{Store: store, Full: true, Replicas: replicas})
		if err != nil || nodeErr != nil {
			t.Fatal(err, nodeErr)
		}
	}
	expect := func(known bool, want stores.ShardState) {
		t.Helper()
		v.mu.Lock() // as a round does
		defer v.mu.Unlock()
		if got := v.Shards([]*base.Descriptor{d})[0]; got != want {
			t.Errorf("the state is %+v, want %+v", got, want)
		}
		if got, ok := v.Descriptor(d.Shard); ok != known || ok && !got.Equal(d) {
			t.Errorf("the descriptor is %v, want known = %t", got, known)
		}
	}
	expect(false, stores.ShardState{})
	report(4, plan.ReplicaReport{Uninitialised: true})
	expect(false, stores.ShardState{})

	report(1, plan.ReplicaReport{Desc: d, Leads: true, Term: 6, Put: 9, Silent: []base.ReplicaID{2}})
	report(2, plan.ReplicaReport{Desc: d, Term: 6})
	report(3, plan.ReplicaReport{Desc: d, Term: 6, Faulted: "disk"})
	expect(true, stores.ShardState{Leader: 1, Term: 6, PutBytes: 9, LiveAt: 0b1, CaughtUpAt: 1, FaultedAt: 0b100, Fault: "disk", FaultOn: 3})

	counted.reads = 0
	v.Shards(slices.Repeat([]*base.Descriptor{d}, 100))
	if counted.reads > len(d.Replicas) {
		t.Errorf("100 shards on %d nodes took %d reads of the clock", len(d.Replicas), counted.reads)
	}

	wall.passed += 2 * placement.AliveFor // only n2 reports again
	report(2, plan.ReplicaReport{Desc: d, Term: 6})
	expect(true, stores.ShardState{PutBytes: 9, LiveAt: 0b10})

	for _, r := range d.Replicas {
		report(r.Store)
	}
	expect(false, stores.ShardState{PutBytes: 9})
}

// viewOf reports to v that n1 leads s2, with these replicas.
func viewOf(t *testing.T, v *plan.ClusterView, confVer uint64, replicas ...base.ReplicaDesc) {
	t.Helper()
	d := &base.Descriptor{Shard: 2, Start: base.UserStart(), End: base.UserEnd(),
		Epoch: base.Epoch{ConfVer: confVer, Version: 1}, NextReplicaID: 9, Replicas: replicas}
	if _, err := v.Report(&plan.StoreReport{Store: 1, Incarnation: 1, Full: true, Replicas: []plan.ReplicaReport{
		{Shard: 2, Replica: replicas[0].Replica, Desc: d, Leads: true, Term: 5}}}); err != nil {
		t.Fatal(err)
	}
}

func TestAnEndedOperatorIsInFlightUntilTheViewShowsIt(t *testing.T) {
	on1, on2 := base.ReplicaDesc{Replica: 1, Store: 1, Role: base.RoleVoter}, base.ReplicaDesc{Replica: 2, Store: 2,
		Role: base.RoleVoter}
	learner, voter := base.ReplicaDesc{Replica: 3, Store: 3, Role: base.RoleLearner}, base.ReplicaDesc{Replica: 3, Store: 3,
		Role: base.RoleVoter}
	move := &runningOperator{Operator: plan.Operator{ID: 7, Kind: plan.OpMove, Shard: 2, From: 2, To: 3, Replica: 2}}
	job := &placement.Job{ID: 7, State: placement.JobRunning, Spec: placement.JobSpec{Kind: placement.JobMove, Shard: 2,
		From: 2, To: 3}, Replica: 2}
	for name, end := range map[string]func(d *driverState, now time.Duration) []*placement.Job{
		"of the driver": func(d *driverState, now time.Duration) []*placement.Job {
			d.end(move, "", "done", now)
			return nil
		},
		"of a person": func(d *driverState, now time.Duration) []*placement.Job { return nil }, // it is heard of no more
	} {
		t.Run(name, func(t *testing.T) {
			v, d, now := plan.NewClusterView(), newDriverState(), time.Minute
			viewOf(t, v, 3, on1, on2, learner)
			jobs := []*placement.Job{job}
			if name == "of the driver" {
				d.running[7], jobs = move, nil
			}
			round := func() int {
				running := d.operators(jobs, now)
				d.dropReported(v, running, now)
				return len(d.withUnreported(running))
			}
			if n := round(); n != 1 {
				t.Fatalf("%d in flight while it runs", n)
			}
			jobs = end(d, now)
			for range 3 { // the learner is a voter by now, and the view does not know
				if n := round(); n != 1 {
					t.Fatalf("%d in flight before the report", n)
				}
				now += time.Second
			}
			viewOf(t, v, 6, on1, voter)
			if n := round(); n != 0 {
				t.Fatalf("%d in flight after the report", n)
			}
			// One that never shows is given up.
			d.awaitReport(&move.Operator, now)
			viewOf(t, v, 7, on1, on2)
			now += reportTimeout
			if n := round(); n != 0 {
				t.Fatalf("%d in flight for ever", n)
			}
		})
	}
}

func TestOperatorsOfAnEarlierDriverGetADeadline(t *testing.T) {
	st := newDriverState()
	job := func(id placement.JobID, shard base.ShardID, by placement.Origin) *placement.Job {
		return &placement.Job{ID: id, State: placement.JobRunning, Started: 60_000, Spec: placement.JobSpec{
			Kind: placement.JobMove, Shard: shard, From: 2, To: 3, Origin: by}}
	}
	jobs := []*placement.Job{
		job(7, 2, placement.OriginDriver), job(8, 3, placement.OriginUser), job(9, 4, placement.OriginDriver),
	}
	starts := &runningOperator{Operator: plan.Operator{Kind: plan.OpMove, Shard: 4}}
	st.starting[starts] = true
	now := time.Hour
	cfg := plan.Config{}.WithDefaults()
	st.adopt(jobs, &cfg, now, time.UnixMilli(120_000))
	if len(st.running) != 1 || st.running[7] == nil {
		t.Fatalf("adopted %v", st.running)
	}
	f := *st.running[7]
	if f.Created != now-time.Minute || f.Deadline != now+adoptedTimeout {
		t.Errorf("created %s, deadline %s", f.Created, f.Deadline)
	}
	st.adopt(jobs, &cfg, now+time.Minute, time.UnixMilli(180_000))
	if got := st.running[7]; got.Created != f.Created || got.Deadline != f.Deadline {
		t.Errorf("a minute later: created %s, deadline %s", got.Created, got.Deadline)
	}
	if n := len(st.runningOperators()); n != 2 {
		t.Errorf("%d operators are shown, want the adopted one and the one that starts", n)
	}
}

func TestAClockThatIsAheadOnceTrimsNoHistory(t *testing.T) {
	ctx, dir, wall := t.Context(), placement.NewDirectory(memKV{}), &skewedClock{Clock: clock.System()}
	w := &leadership{Driver: &Driver{cfg: DriverConfig{Dir: dir, View: &DriverView{}, Clock: wall}}, term: 1, ctx: ctx}
	w.cfg.View.enterLocked(w.term)
	if err := w.takeToken(); err != nil {
		t.Fatal(err)
	}
	const merged = base.ShardID(99)
	token, _ := w.heldToken()
	event := placement.HistoryEvent{UnixMS: uint64(wall.Wall().UnixMilli()), Kind: placement.HistoryMergedInto}
	if err := dir.AddHistory(ctx, token, map[base.ShardID][]placement.HistoryEvent{merged: {event}}); err != nil {
		t.Fatal(err)
	}
	const far = 2 * historyRetention
	for i, trim := range []struct {
		ahead time.Duration
		kept  bool
	}{{far, true}, {0, true}, {far, true}, {far, false}} {
		wall.ahead = trim.ahead
		wall.passed += trimInterval
		w.writeHistory()
		if history, err := dir.History(ctx, merged, 10); err != nil || (len(history) > 0) != trim.kept {
			t.Fatalf("trim %d: the history is %v: %v", i, history, err)
		}
	}
}

func TestTheMetaLeaderSendsTheClustersDownAfter(t *testing.T) {
	dir := placement.NewDirectory(memKV{})
	cache := NewPolicyCache(dir, clock.System(), NodeSettings{DownAfter: time.Minute})
	if d := cache.downAfter(); d != 0 {
		t.Errorf("%s is sent before the policy was read", d)
	}
	for _, c := range []struct{ set, want time.Duration }{{0, time.Minute}, {time.Hour, time.Hour}} {
		if _, err := dir.UpdateBalance(t.Context(), func(b *placement.Balance) error { b.DownAfter = c.set; return nil }); err != nil {
			t.Fatal(err)
		}
		if _, err := cache.Reload(t.Context()); err != nil || cache.downAfter() != c.want {
			t.Errorf("%s is sent, want %s: %v", cache.downAfter(), c.want, err)
		}
	}
}

func TestTheMetaLeaderSendsTheLargestSplitSizeOfAllRules(t *testing.T) {
	ctx, dir := t.Context(), placement.NewDirectory(memKV{})
	cache := NewPolicyCache(dir, clock.System(), NodeSettings{Split: shard.SplitLimits{Bytes: 32 << 10, Requests: -1}})
	if size, requests := cache.splitLimits(); size != nil || requests != nil {
		t.Error("limits are sent before the policy was read")
	}
	expect := func(want uint64) {
		t.Helper()
		if _, err := cache.Reload(ctx); err != nil {
			t.Fatal(err)
		}
		if size, requests := cache.splitLimits(); *size != want || *requests != 0 {
			t.Errorf("the limits are %d bytes and %g requests, want %d and 0", *size, *requests, want)
		}
	}
	expect(32 << 10)
	if _, err := dir.SetRules(ctx, "rules:\n  - {name: big, prefix: b, split-size: 64MiB}\n", 0); err != nil {
		t.Fatal(err)
	}
	expect(64 << 20)
}

type skewedClock struct {
	clock.Clock
	passed, ahead time.Duration
}

func (c *skewedClock) Boot() time.Duration { return c.Clock.Boot() + c.passed }
func (c *skewedClock) Wall() time.Time     { return c.Clock.Wall().Add(c.passed + c.ahead) }

// memKV is a meta shard with a single writer, so it need not check conditions.
type memKV map[string]placement.Row

func (kv memKV) Get(_ context.Context, key []byte) ([]byte, uint64, error) {
	return kv[string(key)].Value, kv[string(key)].Version, nil
}

func (kv memKV) Scan(_ context.Context, lo, hi []byte, _ int, _ bool) (out []placement.Row, err error) {
	for _, key := range slices.Sorted(maps.Keys(kv)) {
		if key >= string(lo) && key < string(hi) {
			out = append(out, kv[key])
		}
	}
	return out, nil
}

func (kv memKV) Apply(_ context.Context, steps []wire.Sub) error {
	for _, s := range steps {
		switch key := string(s.Key); s.Code {
		case wire.OpPut:
			kv[key] = placement.Row{Key: s.Key, Value: s.Value, Version: kv[key].Version + 1}
		case wire.OpDelete:
			delete(kv, key)
		}
	}
	return nil
}
