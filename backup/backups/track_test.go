package backups

import (
	"context"
	"fmt"
	"log/slog"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
)

// openBatch is views in which a batch over [m, p) counts in shard 2.
type openBatch struct{ Views }

func (openBatch) Plan(context.Context, string) (*pb.ViewPlan, error) {
	participant := &pb.CountedPart{Start: base.UserKey([]byte("m")), End: base.UserKey([]byte("p"))}
	return &pb.ViewPlan{Shards: []*pb.ViewShard{
		{ShardId: 2, Start: base.UserStart(), End: base.UserEnd(), Nodes: []uint64{0}, Parts: []*pb.CountedPart{participant}},
	}}, nil
}

func newTrackingService(t *testing.T) *Service {
	e, err := engine.Open(engine.Options{Dir: "data", FS: engine.NewMemFS(), Fatal: func(err error) { t.Error(err) }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { e.Close() })
	s := New(Config{Engine: e, Views: openBatch{}, Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
	t.Cleanup(func() { s.trackers.drop(func(*tracker) bool { return true }) })
	return s
}

func TestWhatANodeTakesForChanged(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	s := newTrackingService(t)
	e := s.cfg.Engine
	track := func(url, token, view string, keep ...string) {
		_, err := s.TrackWrites(t.Context(), &pb.TrackWritesRequest{Target: &pb.BackupSpec{Url: url}, Token: token, ViewId: view, KeepViews: keep})
		check(err)
	}
	write := func(key string) {
		b := e.NewBatch()
		defer b.Close()
		b.Delete(base.UserKey([]byte(key)))
		check(e.Commit(b, false))
	}
	const whole = `[{"b" ""}]`
	expect := func(since, want string) {
		t.Helper()
		w := &shardWriter{s: s, req: &pb.BackUpShardRequest{BaseViewId: since},
			shard: backup.Shard{ID: 2, Span: backup.Span{Start: []byte("b")}, Files: make([]backup.File, 1)}}
		if changed, err := w.changes(t.Context()); err != nil || fmt.Sprintf("%q", changed) != want {
			t.Errorf("since %q: %q, %v; want %s", since, changed, err, want)
		}
	}
	write("before")
	track("u", "t1", "")
	write("a")
	write("c")
	expect("v1", whole)
	track("u", "t1", "v1")
	track("u", "t2", "", "v1")
	track("u", "t2", "v2")
	write("n")
	write("x")
	expect("v1", `[{"c" "c\x00"} {"m" "p"} {"x" "x\x00"}]`)
	expect("", whole)
	track("u", "", "", "v2")
	expect("v1", whole)
	for i := range maxTrackers {
		expect("v2", `[{"m" "p"} {"x" "x\x00"}]`)
		track(fmt.Sprint("other", i), "t", "")
	}
	expect("v2", whole)
}
