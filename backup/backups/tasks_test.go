package backups

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/longjob"
)

// manyShards is a coordinator with a view of shards of 5 KiB.
type manyShards struct {
	*copier
	plan  *pb.ViewPlan
	about []*pb.CopiedShard
}

func newManyShards() *manyShards {
	const shards = 8192
	m := &manyShards{plan: &pb.ViewPlan{ViewId: "first"}}
	start := base.UserStart()
	for i := range shards {
		end := base.UserKey(fmt.Appendf(nil, "%07d", i+1))
		m.plan.Shards = append(m.plan.Shards, &pb.ViewShard{ShardId: uint64(i), Start: start, End: end, Nodes: []uint64{1, 2, 3}})
		m.about, start = append(m.about, &pb.CopiedShard{State: fmt.Sprintf("s%d@1", i), SizeBytes: 5 << 10}), end
	}
	m.plan.Shards[shards-1].End = base.UserEnd()
	s := &Service{cfg: Config{
		Describe: func(context.Context, *pb.ViewPlan) []*pb.CopiedShard { return m.about },
	}}
	m.copier = &copier{job: &job{s: s, claimed: &pb.BackupJob{Spec: &pb.BackupSpec{}}}}
	m.Progress = longjob.NewProgress(&pb.BackupProgress{})
	return m
}

// finish takes tasks as done, with one file each.
func (m *manyShards) finish(todo []*task) {
	for _, t := range todo {
		if t.members == 1 {
			t.shard.State = m.about[t.shard.ID].State
		}
		t.shard.Files = []backup.File{{Span: t.shard.Span, Totals: backup.Totals{Rows: 1}}}
		m.known = append(m.known, t.shard)
	}
}

func TestTheNumberOfTasksFollowsTheBytes(t *testing.T) {
	for size, want := range map[uint64]int{0: 32, 5 << 10: 32, 64 << 10: 128, 1 << 20: 2048, 100 << 20: 8192} {
		m := newManyShards()
		for _, sh := range m.about {
			sh.SizeBytes = size
		}
		if got := len(m.tasks(t.Context(), m.plan)); got != want {
			t.Errorf("shards of %d bytes make %d tasks, want %d", size, got, want)
		}
	}
}

func TestABackupThatNeedsTheNextVersionIsRefusedBeforeItBegins(t *testing.T) {
	m := newManyShards()
	for _, c := range []struct {
		shardBytes uint64
		version    clusterversion.Version
		want       codes.Code
	}{{512 << 20, clusterversion.V8, codes.OK}, {2 << 30, clusterversion.V8, codes.FailedPrecondition}, {128 << 30, clusterversion.V9, codes.OK}} {
		m.s.cfg.Gate = clusterversion.NewGate(c.version)
		for _, sh := range m.about {
			sh.SizeBytes = c.shardBytes
		}
		if err := m.checkSize(m.tasks(t.Context(), m.plan)); status.Code(err) != c.want {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

func TestATaskNamesTheListsOfAllShardsThatWereMergedIntoIt(t *testing.T) {
	m := newManyShards()
	clear(m.about)
	for _, task := range m.tasks(t.Context(), m.plan)[:2] {
		task.shard.Lists = []backup.FileList{{Index: backup.Index{Span: task.shard.Span, Summary: backup.Summary{Files: 256}}}}
		m.known = append(m.known, task.shard)
	}
	m.plan.ViewId = "second"
	m.plan.Shards[1].Start = m.plan.Shards[0].Start
	m.plan.Shards, m.about = m.plan.Shards[1:], m.about[1:]
	if sh := m.tasks(t.Context(), m.plan)[0].shard; len(sh.Lists) != 2 || len(sh.Files) != 0 || sh.Sum().Files != 512 {
		t.Errorf("the task has %+v", sh)
	}
}

func TestAShardThatNobodyDescribesJoinsNoRun(t *testing.T) {
	m := newManyShards()
	m.about[1] = nil
	if todo := m.tasks(t.Context(), m.plan); todo[0].members != 1 || todo[1].members != 1 || todo[2].members != 256 {
		t.Errorf("the first tasks have %d, %d and %d shards", todo[0].members, todo[1].members, todo[2].members)
	}
}

func TestAResumedBackupCountsEachRunOnce(t *testing.T) {
	m := newManyShards()
	m.finish(m.tasks(t.Context(), m.plan)[3:5])
	if todo, p := m.tasks(t.Context(), m.plan), m.Snapshot(); len(todo) != 30 || p.ShardsDone != 512 || p.Rows != 2 {
		t.Errorf("%d tasks are left after %v", len(todo), p)
	}
}

func TestRunsBuildOnABackupWithoutRuns(t *testing.T) {
	m := newManyShards()
	about := m.about
	m.about = make([]*pb.CopiedShard, len(about))
	todo := m.tasks(t.Context(), m.plan)
	m.about = about
	m.finish(todo)
	m.plan.ViewId = "second"
	m.about[7].State = "s7@2"
	m.about[8].State = "" // an open batch
	for _, sh := range m.about[256:300] {
		sh.State += "0"
	}
	todo = m.tasks(t.Context(), m.plan)
	if first := todo[0]; len(first.shard.Files) != 256 || first.since != "first" || len(first.unchanged) != 254 ||
		slices.Contains(first.unchanged, 7) || slices.Contains(first.unchanged, 8) {
		t.Errorf("a run with two changes keeps %d files and skips %v", len(first.shard.Files), first.unchanged)
	}
	if second := todo[1]; len(second.shard.Files)+len(second.unchanged) != 0 {
		t.Errorf("a run with many changes keeps %d files and skips %v", len(second.shard.Files), second.unchanged)
	}
}

func TestARunIsSkippedOnlyIfAllItsShardsAreKnownToBeUnchanged(t *testing.T) {
	m := newManyShards()
	m.about[0].State = "" // an open batch in both views
	m.finish(m.tasks(t.Context(), m.plan))
	m.plan.ViewId = "second"
	m.plan.Shards[300].End = m.plan.Shards[301].End // a merge that keeps the timestamp
	m.plan.Shards, m.about = slices.Delete(m.plan.Shards, 301, 302), slices.Delete(m.about, 301, 302)
	for i, task := range m.tasks(t.Context(), m.plan) {
		if changed := task.members - len(task.unchanged); task.shard.Unchanged != (i > 1) || (changed == 1) != (i <= 1) {
			t.Errorf("run %d: unchanged is %t, with %d changed shards", i, task.shard.Unchanged, changed)
		}
	}
}

func TestANodeTakesAChangedShardThatItLacksAsChangedEverywhere(t *testing.T) {
	s := newTrackingService(t)
	s.cfg.Node = 9
	for _, view := range []string{"", "v1"} {
		if _, err := s.TrackWrites(t.Context(), &pb.TrackWritesRequest{Target: &pb.BackupSpec{}, Token: "t", ViewId: view}); err != nil {
			t.Fatal(err)
		}
	}
	w := &shardWriter{s: s, req: &pb.BackUpShardRequest{BaseViewId: "v1", Joined: true}, shard: backup.Shard{Files: make([]backup.File, 1)}}
	if changed, err := w.changes(t.Context()); err != nil || fmt.Sprintf("%q", changed) != `[{"" ""}]` {
		t.Errorf("%q, %v", changed, err)
	}
}
