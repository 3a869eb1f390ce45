package jobs

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/placement"
)

func TestJobsRunToTheirEnd(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	for _, c := range []struct {
		spec placement.JobSpec
		want string
	}{
		{placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4}, "(n2/2 n3/3 n4/4)"},
		{placement.JobSpec{Kind: placement.JobAddReplica, Shard: 2, To: 5, Learner: true}, "(n2/2 n3/3 n4/4 n5/5:learner)"},
		{placement.JobSpec{Kind: placement.JobPromote, Shard: 2, To: 5}, "(n2/2 n3/3 n4/4 n5/5)"},
		{placement.JobSpec{Kind: placement.JobRemoveReplica, Shard: 2, From: 3}, "(n2/2 n4/4 n5/5)"},
		{placement.JobSpec{Kind: placement.JobAddReplica, Shard: 2, To: 1}, "(n2/2 n4/4 n5/5 n1/6)"},
	} {
		j := b.await(b.start(r, c.spec).ID, placement.JobDone)
		if got := b.desc(2); got != c.want {
			t.Errorf("%s: %s, want %s", c.spec.Kind, got, c.want)
		}
		for _, s := range j.Steps {
			if s.State != placement.StepDone {
				t.Errorf("%s: step %s is %s", c.spec.Kind, s.Name, s.State)
			}
		}
		if j.Started == 0 || j.Ended < j.Started || j.Owner != 4 {
			t.Errorf("%s: %+v", c.spec.Kind, j)
		}
	}
}

func TestADryRunRecordsNothing(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	ctx := testContext(t)
	for _, spec := range []placement.JobSpec{
		{Kind: placement.JobMove, Shard: 2, From: 1, To: 4},
		{Kind: placement.JobDrain, From: 1, Replicas: true},
		{Kind: placement.JobVerify},
	} {
		j, err := r.Start(ctx, spec, true)
		if err != nil || j.ID != 0 || len(j.Steps) == 0 {
			t.Fatalf("%s: %+v, %v", spec.Kind, j, err)
		}
		for _, s := range j.Steps {
			if s.State != placement.StepWaiting {
				t.Errorf("%s: step %s is %s", spec.Kind, s.Name, s.State)
			}
		}
	}
	if jobs, err := b.dir.Jobs(ctx, false, 10); err != nil || len(jobs) > 0 {
		t.Errorf("%v, %v", jobs, err)
	}
	if marks, err := b.dir.Draining(ctx); err != nil || len(marks) > 0 {
		t.Errorf("%v, %v", marks, err)
	}
}

func TestAJobThatCannotBeIsRefusedWithTheReason(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	release := b.hold("s2 add-learner n4")
	defer release()
	first := b.start(r, placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4})
	for _, c := range []struct {
		spec placement.JobSpec
		kind error
		text string
	}{
		{placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 2, To: 5}, nil, first.ID.String()},
		{placement.JobSpec{Kind: placement.JobMove, Shard: 2}, placement.ErrInvalid, "needs a node"},
		{placement.JobSpec{Kind: placement.JobMove, Shard: 99, From: 1, To: 4}, placement.ErrNotFound, "no shard s99"},
		{placement.JobSpec{Kind: placement.JobVerify, Shard: 99}, placement.ErrNotFound, "no shard s99"},
		{placement.JobSpec{Kind: placement.JobMove, Shard: 3, From: 1, To: 2}, nil, "already has a replica"},
		{placement.JobSpec{Kind: placement.JobDrain, From: 9}, nil, "no node n9"},
		{placement.JobSpec{Kind: placement.JobSplit, Shard: 3, Keys: [][]byte{base.UserKey([]byte("\xffuser/c"))}}, nil, `s3 does not hold key "\xffuser/c"`},
	} {
		_, err := r.Start(testContext(t), c.spec, false)
		var refused *placement.RefusedError
		var busy *placement.BusyError
		is := errors.As(err, &refused) || errors.As(err, &busy)
		if c.kind != nil {
			is = errors.Is(err, c.kind)
		}
		if !is || !strings.Contains(err.Error(), c.text) {
			t.Errorf("%v: %v", c.spec, err)
		}
	}
	if _, err := r.Cancel(testContext(t), 77); !errors.Is(err, placement.ErrNotFound) {
		t.Errorf("cancel of no job: %v", err)
	}
}

func TestANewMetaLeaderGoesOnWithTheJobs(t *testing.T) {
	b := newBench(t)
	old, oldWorld := b.runner(4)
	release := b.hold("s2 promote n4 demote n1")
	defer release()
	j := b.start(old, placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4})
	b.awaitChange("s2 add-learner n4")
	next, _ := b.runner(5)
	// For a while both believe to lead; the later one owns the record.
	eventually(t, "takeover", func(ctx context.Context) error {
		got, err := b.dir.Job(ctx, j.ID)
		if err == nil && got.Owner != 5 {
			return errPending
		}
		return err
	})
	if next.live(j.ID) == nil {
		t.Error("the new leader does not show the job")
	}
	release()
	if got := b.await(j.ID, placement.JobDone); got.Owner != 5 {
		t.Errorf("ended under term %d", got.Owner)
	}
	oldWorld.lead(0)
	if got := b.desc(2); got != "(n2/2 n3/3 n4/4)" {
		t.Error(got)
	}
	seen := map[string]int{}
	b.fakeCluster.mu.Lock()
	for _, c := range b.fakeCluster.mu.changes {
		seen[c]++
		if seen[c] > 1 {
			t.Errorf("%s was done %d times", c, seen[c])
		}
	}
	b.fakeCluster.mu.Unlock()
}

func TestACancelledMoveTakesItsLearnerBack(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	release := b.hold("s2 promote n4 demote n1")
	defer release()
	j := b.start(r, placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4})
	b.awaitChange("s2 add-learner n4")
	got, err := r.Cancel(testContext(t), j.ID)
	if err != nil || got.State != placement.JobCancelling {
		t.Fatalf("%+v, %v", got, err)
	}
	b.fakeCluster.mu.Lock()
	b.fakeCluster.mu.refuse["s2 promote n4 demote n1"] = callErrorf(ErrAborted, "overtaken")
	b.fakeCluster.mu.Unlock()
	release()
	b.await(j.ID, placement.JobCancelled)
	if got := b.desc(2); got != "(n1/1 n2/2 n3/3)" {
		t.Error(got)
	}
	if _, err := r.Cancel(testContext(t), j.ID); err != nil {
		t.Errorf("cancel again: %v", err)
	}
}

func TestARefusalForGoodFailsTheJobWithItsReason(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	b.fakeCluster.mu.Lock()
	b.fakeCluster.mu.refuse["s2 promote n4 demote n1"] = callErrorf(ErrRefused, "n4 is too old")
	b.fakeCluster.mu.Unlock()
	j := b.await(b.start(r, placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4}).ID, placement.JobFailed)
	if !strings.Contains(j.Error, "n4 is too old") || b.desc(2) != "(n1/1 n2/2 n3/3)" {
		t.Errorf("%s %s", j.Error, b.desc(2))
	}
	b.start(r, placement.JobSpec{Kind: placement.JobRemoveReplica, Shard: 2, From: 3}) // the lock is free again
}

func TestADrainEmptiesItsNodeUntilUndrain(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	j := b.await(b.start(r, placement.JobSpec{Kind: placement.JobDrain, From: 1, Replicas: true}).ID, placement.JobDone)
	for id := base.ShardID(1); id <= 4; id++ {
		if d := b.desc(id); strings.Contains(d, "n1/") || strings.Contains(d, ":") || strings.Count(d, "/") != 3 {
			t.Errorf("%s: %s", id, d)
		}
	}
	if j.Done != 4 || j.Total != 4 {
		t.Errorf("%d of %d", j.Done, j.Total)
	}
	ctx := testContext(t)
	if marks, err := b.dir.Draining(ctx); err != nil || marks[1] != placement.DrainReplicas {
		t.Fatalf("%v, %v", marks, err)
	}
	if _, err := r.Start(ctx, placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 2, To: 1}, false); err == nil {
		t.Error("a replica was moved to a drained node")
	}
	if err := r.Undrain(ctx, 1); err != nil {
		t.Fatal(err)
	}
	if marks, err := b.dir.Draining(ctx); err != nil || len(marks) > 0 {
		t.Errorf("%v, %v", marks, err)
	}
}

// Scatters, decommissions and merges move replicas with the same code as a drain.
func TestADrainGivesUpItsMovesToANodeThatIsRemoved(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	setAlive := func(id base.StoreID, alive bool) {
		b.fakeCluster.mu.Lock()
		defer b.fakeCluster.mu.Unlock()
		b.fakeCluster.mu.nodes[id] = placement.NodeStatus{Alive: alive, Level: placement.LevelOK}
	}
	setAlive(5, false)
	b.fakeCluster.mu.Lock()
	b.fakeCluster.mu.refuse["s2 promote n4 demote n1"] = callErrorf(ErrAborted, "n4 does not answer")
	b.fakeCluster.mu.Unlock()
	b.start(r, placement.JobSpec{Kind: placement.JobDrain, From: 1, Replicas: true})
	b.awaitChange("s2 add-learner n4")

	setAlive(4, false)
	setAlive(5, true)
	if err := b.dir.SetCommission(testContext(t), 4, placement.Removed); err != nil {
		t.Fatal(err)
	}
	r.Drains.Forget()
	b.awaitChange("s2 remove n4")
}

func TestUndrainCancelsTheRunningDrain(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	var release []func()
	for _, name := range []string{"s2 add-learner n4", "s2 add-learner n5", "s3 add-learner n4", "s3 add-learner n5"} {
		release = append(release, b.hold(name))
	}
	j := b.start(r, placement.JobSpec{Kind: placement.JobDrain, From: 1, Replicas: true})
	var busy *placement.BusyError
	eventually(t, "the drain locks a shard", func(ctx context.Context) error {
		probe := &placement.Job{
			Spec: placement.JobSpec{Kind: placement.JobPromote, Shard: 2, To: 3}, State: placement.JobRunning,
		}
		if err := b.dir.Busy(ctx, probe); errors.As(err, &busy) {
			return nil
		}
		return errPending
	})
	if busy.Job != j.ID {
		t.Errorf("s2 is locked by %s", busy.Job)
	}
	_, err := r.Start(testContext(t), placement.JobSpec{Kind: placement.JobRemoveReplica, Shard: 2, From: 3}, true)
	if !errors.As(err, &busy) || busy.Job != j.ID {
		t.Errorf("a dry run on the locked shard: %v", err)
	}
	if err := r.Undrain(testContext(t), 1); err != nil {
		t.Fatal(err)
	}
	for _, f := range release {
		f()
	}
	b.await(j.ID, placement.JobCancelled)
	for id := base.ShardID(1); id <= 4; id++ {
		if d := b.desc(id); strings.Contains(d, ":") || strings.Count(d, "/") != 3 {
			t.Errorf("%s: %s", id, d)
		}
	}
}

func TestAVerifyComparesAllShardsAndListsDifferences(t *testing.T) {
	b := newBench(t)
	var mu sync.Mutex
	var asked []base.ShardID
	b.fakeCluster.mu.verify = func(_ context.Context, id base.ShardID, report func(placement.VerifyProgress)) ([]string, error) {
		report(placement.VerifyProgress{Done: 1, Total: 2})
		mu.Lock()
		defer mu.Unlock()
		asked = append(asked, id)
		switch id {
		case 3:
			return []string{"s3: n1 and n2 differ from key g"}, nil
		case 4:
			return nil, callErrorf(nil, "no leader")
		}
		return nil, nil
	}
	r, _ := b.runner(4)
	j := b.await(b.start(r, placement.JobSpec{Kind: placement.JobVerify, Rate: 5}).ID, placement.JobDone)
	want := "s3: n1 and n2 differ from key g"
	if got := strings.Join(j.Findings, "; "); got != want || j.Steps[1].Detail != "s4: no leader" {
		t.Errorf("findings %q, steps %v", got, j.Steps)
	}
	slices.Sort(asked) // several are compared at the same time
	if !slices.Equal(asked, []base.ShardID{1, 2, 3, 4}) || j.Done != 4 || j.Total != 4 {
		t.Errorf("asked %v, %d of %d", asked, j.Done, j.Total)
	}
	j = b.await(b.start(r, placement.JobSpec{Kind: placement.JobVerify, Shard: 2}).ID, placement.JobDone)
	if len(j.Findings) > 0 || j.Done != 1 || len(asked) != 5 || asked[4] != 2 {
		t.Errorf("%+v, asked %v", j, asked)
	}
}

func TestACancelEndsAVerifyInTheMiddleOfAShard(t *testing.T) {
	b := newBench(t)
	begun := make(chan struct{}, 10)
	b.fakeCluster.mu.verify = func(ctx context.Context, _ base.ShardID, _ func(placement.VerifyProgress)) ([]string, error) {
		begun <- struct{}{}
		<-ctx.Done()
		return nil, ctx.Err()
	}
	r, _ := b.runner(4)
	j := b.start(r, placement.JobSpec{Kind: placement.JobVerify})
	<-begun
	if _, err := r.Cancel(testContext(t), j.ID); err != nil {
		t.Fatal(err)
	}
	if j := b.await(j.ID, placement.JobCancelled); len(j.Findings) > 0 {
		t.Errorf("findings %v", j.Findings)
	}
}

// holdVerify makes verifications report 7 of 9 and stand still until the channel is closed.
func (b *bench) holdVerify() (release chan struct{}) {
	release = make(chan struct{})
	b.fakeCluster.mu.verify = func(ctx context.Context, _ base.ShardID, report func(placement.VerifyProgress)) (
		[]string, error) {
		report(placement.VerifyProgress{Done: 7, Total: 9})
		select {
		case <-release:
		case <-ctx.Done():
		}
		return nil, ctx.Err()
	}
	return release
}

func TestProgressIsShownBeforeItIsSaved(t *testing.T) {
	b := newBench(t)
	release := b.holdVerify()
	r, _ := b.runner(4)
	j := b.start(r, placement.JobSpec{Kind: placement.JobVerify, Shard: 2})
	eventually(t, "live progress", func(ctx context.Context) error {
		stored, err := b.dir.Job(ctx, j.ID)
		if err != nil {
			return err
		}
		live := r.Fresh(stored)
		if len(live.Steps) != 1 || live.Steps[0].BytesDone != 7 || live.Steps[0].Bytes != 9 {
			return errPending
		}
		return nil
	})
	close(release)
	b.await(j.ID, placement.JobDone)
}

// The mark of a node that is empty, above all, is saved with the end of the job that emptied it: whoever sees the one
// sees the other.
func TestAJobEndsWhenItsEndIsSaved(t *testing.T) {
	b := newBench(t)
	release := b.holdVerify()
	r, _ := b.runner(4)
	j := b.start(r, placement.JobSpec{Kind: placement.JobVerify, Shard: 2})
	eventually(t, "the job runs", func(context.Context) error {
		if live := r.live(j.ID); live == nil || live.State != placement.JobRunning {
			return errPending
		}
		return nil
	})
	stored, err := b.dir.Job(testContext(t), j.ID)
	if err != nil {
		t.Fatal(err)
	}
	ended := r.live(j.ID).Clone()
	ended.State, ended.Ended = placement.JobDone, 1
	r.mu.Lock()
	r.mu.tasks[j.ID].shown.Store(ended) // as it stands before it is saved
	r.mu.Unlock()
	if got := r.Fresh(stored); got.State != placement.JobRunning || got.Ended != 0 {
		t.Fatalf("shown as %s, ended at %d", got.State, got.Ended)
	}
	close(release)
	b.await(j.ID, placement.JobDone)
}

func TestTheEndOfEveryJobIsAnnouncedOnce(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	told := make(chan placement.JobID, 10)
	r.mu.Lock()
	r.OnEnd = func(j *placement.Job) { told <- j.ID }
	r.mu.Unlock()
	// Long enough to have looked at its record in between.
	release := b.hold("s2 add-learner n4")
	j := b.start(r, placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4})
	ctxutil.Sleep(testContext(t), reloadEvery+pollEvery)
	release()
	b.await(j.ID, placement.JobDone)
	select {
	case id := <-told:
		if id != j.ID {
			t.Errorf("told of %s, want %s", id, j.ID)
		}
	case <-testContext(t).Done():
		t.Fatal("nobody was told")
	}
	if len(told) > 0 {
		t.Error("told twice")
	}
}

func TestADrainRarelyWalksALargeIndex(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(0)
	d := &drainTask{task: &task{r: r, job: &placement.Job{Spec: placement.JobSpec{Kind: placement.JobDrain, From: 3}}}}
	d.walked = -drainWalk
	left := func(want int) {
		t.Helper()
		if got, err := d.left(testContext(t)); err != nil || len(got) != want {
			t.Fatalf("%d shards are left, %v; want %d", len(got), err, want)
		}
	}
	left(4)
	walked := d.walked
	d.took = time.Hour // the index is large
	left(4)
	if d.walked != walked {
		t.Fatal("the index was walked again at once")
	}
	for id := range d.extra { // as moves end
		delete(d.extra, id)
	}
	left(4) // the index has them still: the end is only seen there
	if d.walked == walked {
		t.Error("the end was not looked up in the index")
	}
}

func TestAMergeAlignsTheReplicasFirst(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	for _, spec := range []placement.JobSpec{
		{Kind: placement.JobMove, Shard: 3, From: 1, To: 4}, {Kind: placement.JobMove, Shard: 3, From: 2, To: 5},
	} {
		b.await(b.start(r, spec).ID, placement.JobDone)
	}
	j := b.await(b.start(r, placement.JobSpec{Kind: placement.JobMerge, Shard: 2}).ID, placement.JobDone)
	if j.Spec.Right != 3 || j.Total != 2 || j.Done != 2 {
		t.Errorf("%+v", j)
	}
	if got, want := b.ranges(), " p"; got != want {
		t.Errorf("shards begin at %q, want %q", got, want)
	}
	for _, id := range []string{"s2", "s3"} {
		if err := b.dir.Busy(testContext(t), &placement.Job{
			State: placement.JobRunning, Spec: placement.JobSpec{Kind: placement.JobMerge, Shard: 2, Right: 3},
		}); err != nil {
			t.Errorf("%s stays locked: %v", id, err)
		}
	}
}

func TestAMergeWhoseResponseIsLostIsDoneOnce(t *testing.T) {
	b := newBench(t)
	b.fakeCluster.mu.lost = callErrorf(nil, "the answer was lost")
	r, _ := b.runner(4)
	b.await(b.start(r, placement.JobSpec{Kind: placement.JobMerge, Shard: 2, Right: 3}).ID, placement.JobDone)
	if got, want := b.ranges(), " p"; got != want {
		t.Errorf("shards begin at %q, want %q", got, want)
	}
}

func TestAMergeThatCannotBeMadeSaysWhy(t *testing.T) {
	b := newBench(t)
	b.fakeCluster.mu.refuse["merge s2"] = callErrorf(ErrRefused, "a session is too large")
	r, _ := b.runner(4)
	j := b.await(b.start(r, placement.JobSpec{Kind: placement.JobMerge, Shard: 2}).ID, placement.JobFailed)
	if !strings.Contains(j.Error, "a session is too large") {
		t.Errorf("error %q", j.Error)
	}
	for name, spec := range map[string]placement.JobSpec{
		"the last shard":  {Kind: placement.JobMerge, Shard: 4},
		"the meta shard":  {Kind: placement.JobMerge, Shard: 1},
		"not a neighbour": {Kind: placement.JobMerge, Shard: 2, Right: 4},
		"itself":          {Kind: placement.JobMerge, Shard: 2, Right: 2},
	} {
		if _, err := r.Start(testContext(t), spec, false); err == nil {
			t.Errorf("%s: started", name)
		}
	}
}

func TestACancelEndsAMergeInTheMiddleOfAnAttempt(t *testing.T) {
	b := newBench(t)
	release := b.hold("merge s2")
	defer release()
	r, _ := b.runner(4)
	j := b.start(r, placement.JobSpec{Kind: placement.JobMerge, Shard: 2})
	b.awaitChange("merge s2")
	if _, err := r.Cancel(testContext(t), j.ID); err != nil {
		t.Fatal(err)
	}
	b.await(j.ID, placement.JobCancelled)
	if err := b.dir.Busy(testContext(t), &placement.Job{
		State: placement.JobRunning, Spec: placement.JobSpec{Kind: placement.JobMerge, Shard: 2, Right: 3},
	}); err != nil {
		t.Errorf("a shard stays locked: %v", err)
	}
}

func TestAScatterSpreadsReplicasAndLeadersOfARange(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	var keys []string
	for c := 'b'; c < 'f'; c++ {
		keys = append(keys, string(c))
	}
	b.await(b.start(r, placement.JobSpec{Kind: placement.JobSplit, Keys: userKeys(keys...)}).ID, placement.JobDone)
	spec := placement.JobSpec{Kind: placement.JobScatter, Start: base.UserStart(), End: base.UserKey([]byte("g"))}
	dry, err := r.Start(testContext(t), spec, true)
	if err != nil || dry.ID != 0 || len(dry.Steps) < 3 {
		t.Fatalf("dry run: %+v %v", dry, err)
	}
	b.fakeCluster.mu.Lock()
	b.fakeCluster.mu.unheard = 3 // as at a new leader of the meta shard, where the job must not find that nothing is to do
	b.fakeCluster.mu.Unlock()
	b.await(b.start(r, spec).ID, placement.JobDone)
	replicas, leaders := map[base.StoreID]int{}, map[base.StoreID]int{}
	b.fakeCluster.mu.Lock()
	for _, s := range b.fakeCluster.mu.shards {
		d := s.Desc
		if d.Shard == base.MetaShard || string(d.Start) >= string(base.UserKey([]byte("g"))) {
			continue
		}
		leaders[s.Leader]++
		for _, rep := range d.Replicas {
			replicas[rep.Store]++
		}
	}
	others := b.fakeCluster.mu.shards[3].Desc.String()
	b.fakeCluster.mu.Unlock()
	for id := base.StoreID(1); id <= 5; id++ {
		if replicas[id] != 3 || leaders[id] > 2 {
			t.Errorf("%s has %d replicas and %d leaders of 15 and 5", id, replicas[id], leaders[id])
		}
	}
	if !strings.Contains(others, "n1") || !strings.Contains(others, "n2") || !strings.Contains(others, "n3") {
		t.Errorf("a shard outside the range has moved: %s", others)
	}
	if _, err := r.Start(testContext(t), placement.JobSpec{Kind: placement.JobScatter}, false); err == nil {
		t.Error("a scatter of nothing is started")
	}
}

func TestAScatterEndsEvenIfTheDriverUndoesIt(t *testing.T) {
	b := newBench(t)
	j := &placement.Job{
		Spec:  placement.JobSpec{Kind: placement.JobScatter, Start: base.UserStart(), End: base.UserEnd()},
		State: placement.JobRunning, Done: 3 * scatterSteps, // of the three shards, by an earlier meta leader
	}
	if err := b.dir.CreateJob(testContext(t), j); err != nil {
		t.Fatal(err)
	}
	b.runner(4)
	b.await(j.ID, placement.JobDone)
	b.fakeCluster.mu.Lock()
	defer b.fakeCluster.mu.Unlock()
	if n := len(b.fakeCluster.mu.changes); n > 0 {
		t.Errorf("it still made %d changes: %v", n, b.fakeCluster.mu.changes)
	}
}

func userKeys(keys ...string) (out [][]byte) {
	for _, k := range keys {
		out = append(out, base.UserKey([]byte(k)))
	}
	return out
}

// ranges lists the user shards of the index as start keys.
func (b *bench) ranges() string {
	b.t.Helper()
	list, err := b.dir.Lookup(testContext(b.t), base.UserStart(), 10_000, false)
	if err != nil {
		b.t.Fatal(err)
	}
	var out []string
	for _, s := range list {
		if s.Desc.Shard != base.MetaShard {
			out = append(out, string(s.Desc.Start[1:]))
		}
	}
	return strings.Join(out, " ")
}

func TestShardsAreSplitAtKeysWhereverTheyLie(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	spec := placement.JobSpec{Kind: placement.JobSplit, Keys: userKeys("c", "x", "g", "b", "k", "c")} // g is one already
	j := b.await(b.start(r, spec).ID, placement.JobDone)
	if got, want := b.ranges(), " b c g k p x"; got != want {
		t.Errorf("shards begin at %q, want %q", got, want)
	}
	if j.Done != 5 || j.Total != 5 || j.Steps[0].State != placement.StepDone {
		t.Errorf("%+v", j)
	}
}

func TestASplitIsDoneOnceEvenIfItsResponseIsLost(t *testing.T) {
	b := newBench(t)
	b.fakeCluster.mu.lost = callErrorf(nil, "the answer was lost")
	r, _ := b.runner(4)
	b.await(b.start(r, placement.JobSpec{Kind: placement.JobSplit, Shard: 2, Parts: 3}).ID, placement.JobDone)
	if got := strings.Count(b.ranges(), " "); got != 4 {
		t.Errorf("shards begin at %q, want 5 of them", b.ranges())
	}
}

func TestASplitAtManyKeysSurvivesAChangeOfMetaLeader(t *testing.T) {
	b := newBench(t)
	var keys []string
	for i := range 200 {
		keys = append(keys, fmt.Sprintf("h%03d", i))
	}
	old, world := b.runner(4)
	j := b.start(old, placement.JobSpec{Kind: placement.JobSplit, Keys: userKeys(keys...)})
	world.lead(0)
	b.runner(5)
	b.await(j.ID, placement.JobDone)
	if got := strings.Count(b.ranges(), " "); got != 202 {
		t.Errorf("%d shards, want 203", got+1)
	}
}

func TestASplitThatTheShardRefusesFailsWithTheReason(t *testing.T) {
	b := newBench(t)
	b.fakeCluster.mu.refuse["split s2"] = callErrorf(ErrRefused, "no key divides it")
	r, _ := b.runner(4)
	j := b.await(b.start(r, placement.JobSpec{Kind: placement.JobSplit, Shard: 2}).ID, placement.JobFailed)
	if !strings.Contains(j.Error, "no key divides it") {
		t.Errorf("error %q", j.Error)
	}
	for name, spec := range map[string]placement.JobSpec{
		"outside":     {Kind: placement.JobSplit, Shard: 2, Keys: userKeys("z")},
		"meta":        {Kind: placement.JobSplit, Shard: 1},
		"system keys": {Kind: placement.JobSplit, Keys: [][]byte{{base.SpaceSystem, 'x'}}},
		"one part":    {Kind: placement.JobSplit, Shard: 2, Parts: 1},
		"nothing":     {Kind: placement.JobSplit},
	} {
		if _, err := r.Start(testContext(t), spec, false); err == nil {
			t.Errorf("%s: started", name)
		}
	}
}

func TestAJobOfAPersonPreemptsTheDriver(t *testing.T) {
	b := newBench(t)
	r, _ := b.runner(4)
	release := b.hold("s2 add-learner n4")
	defer release()
	ctx := testContext(t)
	f, err := b.dir.TakeDriverToken(ctx, 4)
	if err != nil {
		t.Fatal(err)
	}
	theirs := &placement.Job{
		Spec: placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 1, To: 4, Reason: "n1 is full"}, State: placement.JobRunning,
		Replica: 1,
	}
	if err := b.dir.CreateDriverJob(ctx, f, theirs); err != nil {
		t.Fatal(err)
	}
	r.Search()
	eventually(t, "it runs", func(ctx context.Context) error {
		if r.live(theirs.ID) == nil {
			return errPending
		}
		return nil
	})
	started := make(chan *placement.Job)
	go func() {
		j, err := r.Start(ctx, placement.JobSpec{Kind: placement.JobMove, Shard: 2, From: 2, To: 5}, false)
		if err != nil {
			t.Error(err)
		}
		started <- j
	}()
	eventually(t, "the driver's is cancelled", func(ctx context.Context) error {
		j, err := b.dir.Job(ctx, theirs.ID)
		if err == nil && j.State == placement.JobRunning {
			err = errPending
		}
		return err
	})
	release()
	b.await(theirs.ID, placement.JobCancelled)
	if j := <-started; j != nil {
		b.await(j.ID, placement.JobDone)
	}
	if got := b.desc(2); !strings.HasPrefix(got, "(n1/1 n3/3 n5/") {
		t.Errorf("s2 is on %s", got)
	}
}

func TestADecommissionWaitsForANodeThatCanTakeTheReplicas(t *testing.T) {
	b := newBench(t)
	b.fakeCluster.mu.nodes[4] = placement.NodeStatus{}
	b.fakeCluster.mu.nodes[5] = placement.NodeStatus{Alive: true, Level: "low"}
	r, _ := b.runner(4)
	dry, err := r.Start(testContext(t), placement.JobSpec{Kind: placement.JobDecommission, From: 3}, true)
	if err != nil || len(dry.Steps) == 0 {
		t.Fatalf("%+v %v", dry, err)
	}
	if last := dry.Steps[len(dry.Steps)-1]; last.Name != "blocked" || !strings.Contains(last.Detail, "n5 is low on disk") {
		t.Errorf("a dry run says %+v", last)
	}
	j := b.start(r, placement.JobSpec{Kind: placement.JobDecommission, From: 3})
	eventually(t, "it says what is in its way", func(context.Context) error {
		if live := r.live(j.ID); live == nil || !strings.Contains(fmt.Sprint(live.Steps), "n4 is not sending reports") {
			return errPending
		}
		return nil
	})
	commission := func() placement.Commission {
		all, err := b.dir.Commissions(testContext(t))
		if err != nil {
			t.Fatal(err)
		}
		return all[3]
	}
	if c := commission(); c != placement.Decommissioning {
		t.Errorf("commission %q", c)
	}
	b.fakeCluster.mu.Lock()
	b.fakeCluster.mu.nodes[4] = placement.NodeStatus{Alive: true, Level: placement.LevelOK}
	b.fakeCluster.mu.Unlock()
	b.await(j.ID, placement.JobDone)
	if c := commission(); c != placement.Decommissioned {
		t.Errorf("commission %q", c)
	}
	for _, id := range []base.ShardID{1, 2, 3, 4} {
		if strings.Contains(b.desc(id), "n3") {
			t.Errorf("%s is on %s", id, b.desc(id))
		}
	}
}
