package views

import (
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/shard/changelog"
)

type manualClock struct{ now time.Duration }

func (c *manualClock) Boot() time.Duration { return c.now }
func (c *manualClock) Wall() time.Time     { return time.Unix(0, 0).Add(c.now) }

// historyOnly is a store without replicas.
type historyOnly struct {
	viewedStore
	log *changelog.Log
}

func (s historyOnly) History() *changelog.Log { return s.log }

func storeWithLimit(e *engine.Engine, diskLimit uint64) viewedStore {
	return historyOnly{log: changelog.New(changelog.Config{Engine: e, DiskLimit: diskLimit})}
}

func says(t *testing.T, err error, want string) {
	t.Helper()
	if (err == nil) != (want == "") || !strings.Contains(longjob.Text(err), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}

func TestANodeFreesCopiesThatExpireOrKeepTooMuch(t *testing.T) {
	const a, b, c, d = "000000000000000a", "000000000000000b", "000000000000000c", "000000000000000d"
	fs, clock := engine.NewMemFS(), &manualClock{}
	e := openEngine(t, fs)
	s := New(Config{Engine: e, Clock: clock, MaxViews: 2, Store: storeWithLimit(e, 1), Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
	defer s.table.close()
	open := func(id string) error {
		data := must(e.OpenMultiView([]*base.Descriptor{shardOver("", "").desc}))
		if err := s.table.addCopy(id, "", data); err != nil {
			data.Close()
			return err
		}
		s.table.addPlan(newPlan(&pb.ViewPlan{ViewId: id, TtlMs: 3000}))
		return nil
	}
	renewAfter := func(d time.Duration, id string) error {
		clock.now += d
		s.table.endOverdue()
		_, err := s.RenewCopy(t.Context(), &pb.RenewCopyRequest{ViewId: id})
		return err
	}
	says(t, open(a), "")
	says(t, open(b), "")
	says(t, open(c), "raise max-views")
	says(t, renewAfter(2*time.Second, a), "")
	says(t, renewAfter(2*time.Second, a), "")
	says(t, renewAfter(0, b), "did not renew")
	says(t, open(b), "too late")

	fs.SetFree(1 << 20)
	says(t, open(c), "low on space")
	says(t, renewAfter(0, a), "low on space")
	fs.SetFree(1 << 40)

	put := func(b *engine.Batch) { b.Put(base.UserKey([]byte("k")), engine.ValueHeader{Version: 1}, nil) }
	write(t, e, put)
	says(t, open(d), "")
	for deadline := time.Now().Add(time.Minute); renewAfter(0, d) == nil && time.Now().Before(deadline); {
		write(t, e, put)
		says(t, e.FreeKept(), "") // flushes, until a compaction replaces a table
	}
	says(t, renewAfter(0, d), "view-disk-limit")
	if s.table.endOverdue() {
		t.Error("the node goes on sweeping without a view")
	}
}

func TestABackupStopsYieldingBeforeItsViewFillsTheDisk(t *testing.T) {
	const id = "000000000000000a"
	fs, clock := engine.NewMemFS(), &manualClock{}
	fs.SetFree(8 << 30)
	e := openEngine(t, fs)
	g := governor.New(clock, nil, false)
	s := New(Config{Engine: e, Clock: clock, MaxViews: 2, Governor: g, Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
	defer s.table.close()
	for range 10 {
		g.NoteRequest()
		clock.now += 50 * time.Millisecond
		g.NoteWait(governor.CPU, time.Second, 0)
	}
	put := func(b *engine.Batch) { b.Put(base.UserKey([]byte("k")), engine.ValueHeader{Version: 1}, nil) }
	write(t, e, put)
	says(t, s.table.addCopy(id, "", must(e.OpenMultiView([]*base.Descriptor{shardOver("", "").desc}))), "")
	waitUntil := testutil.Poll{Limit: time.Minute, Every: time.Millisecond}.Until
	waitUntil(t, "the view keeps a table", func() bool {
		write(t, e, put)
		says(t, e.FreeKept(), "")
		return e.KeptBytes() > 0
	})
	shareWithin := func(limit uint64) float64 {
		s.cfg.Store = storeWithLimit(e, limit)
		s.table.endOverdue()
		return g.Share(governor.Backup)
	}
	if ample, tight := shareWithin(1<<30), shareWithin(e.KeptBytes()*3/2); ample > 0.1 || tight < 1 {
		t.Errorf("a backup gets %.2f with ample room, and %.2f with little", ample, tight)
	}
	fs.SetFree(3 << 30) // garbage that no repack removes
	if share := shareWithin(1 << 30); share < 1 {
		t.Errorf("a backup gets %.2f although most of the room has gone since it began", share)
	}
	s.table.end(id, ending{reasonClosed, "closed"})
	if share := shareWithin(1); share > 0.1 {
		t.Errorf("a restore gets %.2f after the backup has ended", share)
	}
}

func TestAViewThatCannotBeHadIsRefusedWithTheRemedy(t *testing.T) {
	s := &Service{}
	for want, req := range map[string]*pb.OpenViewRequest{
		"must be 1s to 10m": {TtlMs: 5},
		"less than the end": {Ranges: []*pb.ViewRange{{Start: []byte("b"), End: []byte("a")}}},
		"the limit is 4097": {Ranges: []*pb.ViewRange{{Start: make([]byte, 5000)}}},
		"fewer, wider":      {Ranges: slices.Repeat([]*pb.ViewRange{{}}, maxRanges+1)},
	} {
		_, err := s.OpenView(t.Context(), req)
		says(t, err, want)
	}
}
