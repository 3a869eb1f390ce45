package eventlog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/stores"
)

// world is a meta shard in memory, a clock, and the nodes of a cluster. Package node tests the log with real nodes.
type world struct {
	t       *testing.T
	rows    map[string]placement.Row
	writes  uint64
	onApply func(apply func() error) error // runs the next write, if it is set
	now     time.Duration
	nodes   []placement.Node
	down    map[base.StoreID]bool
	log     *Log
}

func newWorld(t *testing.T, nodes int) *world {
	w := &world{t: t, rows: map[string]placement.Row{}, now: time.Hour, down: map[base.StoreID]bool{}}
	w.log = &Log{KV: w, Dir: placement.NewDirectory(w), Clock: w, Logger: slog.New(slog.DiscardHandler)}
	for range nodes {
		w.join()
	}
	return w
}

func (w *world) join() {
	n := placement.Node{ID: base.StoreID(len(w.nodes) + 1), Incarnation: 1, Address: "db:7400", Version: "v1"}
	w.nodes = append(w.nodes, n)
	w.rows[string(placement.NodeKey(n.ID))] = placement.Row{Value: n.Append(nil), Version: 1}
}

func (w *world) Boot() time.Duration { return w.now }
func (w *world) Wall() time.Time     { return time.Unix(1_700_000_000, 0).Add(w.now) }

func (w *world) Get(_ context.Context, key []byte) ([]byte, uint64, error) {
	return w.rows[string(key)].Value, w.rows[string(key)].Version, nil
}

func (w *world) Scan(_ context.Context, lo, hi []byte, limit int, reverse bool) (rows []placement.Row, _ error) {
	for _, key := range slices.Sorted(maps.Keys(w.rows)) {
		if string(lo) <= key && key < string(hi) {
			rows = append(rows, w.rows[key])
		}
	}
	if reverse {
		slices.Reverse(rows)
	}
	if limit > 0 {
		rows = rows[:min(limit, len(rows))]
	}
	return rows, nil
}

func (w *world) Apply(ctx context.Context, steps []wire.Sub) error {
	if run := w.onApply; run != nil {
		w.onApply = nil
		return run(func() error { return w.Apply(ctx, steps) })
	}
	for _, s := range steps {
		if (s.Code == wire.OpCheckAbsent || s.Code == wire.OpCheckVersion) && w.rows[string(s.Key)].Version != s.Arg {
			return placement.ErrConflict
		}
	}
	w.writes++
	for _, s := range steps {
		switch s.Code {
		case wire.OpPut:
			w.rows[string(s.Key)] = placement.Row{Key: s.Key, Value: s.Value, Version: 1 + w.writes}
		case wire.OpDelete:
			delete(w.rows, string(s.Key))
		}
	}
	return nil
}

// leader returns the Recorder of a node that believes that it leads in a term.
func (w *world) leader(self base.StoreID, term uint64) *Recorder {
	return NewRecorder(RecorderConfig{
		Log: w.log, Self: self, Leads: func() (uint64, bool) { return term, true }, Interval: time.Second,
		Reports: stores.NewReports(w), Nodes: func(context.Context) ([]placement.Node, error) { return w.nodes, nil },
		Drains: &jobs.DrainCache{}, Policy: func() (placement.Part, uint64) { return 0, 0 }, AccessVersion: func() uint64 { return 0 },
	})
}

// run lets seconds pass, with the reports of the nodes that are up and one round in each.
func (w *world) run(r *Recorder, seconds int) {
	for range seconds {
		w.now += time.Second
		for _, n := range w.nodes {
			if !w.down[n.ID] {
				err := r.cfg.Reports.Add(&stores.Report{Node: n})
				w.check(err)
			}
		}
		if err := r.record(w.t.Context()); !errors.Is(err, errUnknown) {
			w.check(err)
		}
	}
}

func (w *world) check(err error) {
	if w.t.Helper(); err != nil {
		w.t.Fatal(err)
	}
}

// want compares the events after the first one, oldest first.
func (w *world) want(want ...string) {
	w.t.Helper()
	list, err := w.log.List(w.t.Context(), "", Capacity)
	w.check(err)
	var got []string
	for _, e := range slices.Backward(list.Events) {
		got = append(got, e.Summary)
	}
	if len(got) == 0 || !strings.HasPrefix(got[0], "The event log begins") || !slices.Equal(got[1:], want) {
		w.t.Errorf("the events are\n%s\nwant after the first\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

var errUnknown = errors.New("the outcome is unknown")

func TestEachChangeOfANodeIsOneEvent(t *testing.T) {
	w := newWorld(t, 2)
	w.log.Gate = clusterversion.NewGate(4) // the golden head names the version
	r, ctx := w.leader(1, 5), t.Context()
	w.run(r, 60)
	if w.writes != 1 {
		t.Errorf("%d writes in a cluster in which nothing happens, want only the first", w.writes)
	}
	w.join()
	w.down[3] = true // its first report comes a little later
	w.run(r, 5)
	w.down[3], w.down[2] = false, true
	w.run(r, 30)
	w.down[2] = false
	w.run(r, 2)
	w.nodes[1].Incarnation, w.nodes[1].Version = 2, "v2"
	w.run(r, 2)
	w.check(w.log.Dir.SetDraining(ctx, 2, placement.DrainLeaders))
	w.run(r, 2)
	for _, c := range []placement.Commission{placement.Decommissioning, placement.Decommissioned, placement.Removed} {
		w.check(w.log.Dir.SetCommission(ctx, 3, c))
		w.down[3] = c != placement.Decommissioning
		w.run(r, 30)
	}
	w.want("n3 joined the cluster", "n2 is down", "n2 is up again", "n2 restarted, and runs version v2 instead of v1",
		"n2 is being drained of its leaderships", "n3 is being decommissioned", "n3 is decommissioned", "n3 was removed from the cluster")

	var file golden.File
	file.Text(fmt.Sprintf("head %x", headKey()), string(w.rows[string(headKey())].Value)+"\n")
	file.Add(fmt.Sprintf("event %x", eventKey(2)), w.rows[string(eventKey(2))].Value)
	file.Check(t, "log.golden")
}

func TestAChangeIsRecordedOnceWhateverHappensToItsWrite(t *testing.T) {
	const joined, tookOver = "n4 joined the cluster", "n2 took over from n1 as the meta leader, in term 6"
	for _, arrives := range []bool{false, true} {
		for _, newLeader := range []bool{false, true} {
			w := newWorld(t, 3)
			r := w.leader(1, 5)
			w.run(r, 1)
			w.join()
			w.onApply = func(apply func() error) error {
				if arrives {
					w.check(apply())
				}
				return errUnknown
			}
			w.run(r, 1)
			if newLeader {
				r = w.leader(2, 6)
			}
			switch w.run(r, 30); {
			case !newLeader:
				w.want(joined)
			case arrives:
				w.want(joined, tookOver)
			default:
				w.want(tookOver, joined)
			}
		}
	}
}

func TestAReplacedLeaderRecordsNothing(t *testing.T) {
	w := newWorld(t, 3)
	old, next := w.leader(1, 5), w.leader(2, 6)
	w.run(old, 1)
	w.join()
	w.onApply = func(apply func() error) error { // the write is delayed until the next leader has written
		w.run(next, 1)
		return apply()
	}
	w.run(old, 1)
	w.down[2], w.down[3] = true, true // they report to the next leader
	w.run(old, 30)
	w.want("n2 took over from n1 as the meta leader, in term 6", "n4 joined the cluster")
}

func TestALeaderThatWasSuspendedBlamesNoNode(t *testing.T) {
	w := newWorld(t, 3)
	r := w.leader(1, 5)
	w.run(r, 30)
	w.now += time.Minute
	w.check(r.record(t.Context()))
	w.run(r, 30)
	w.want()
}

func TestTheLogKeepsTheNewestEventsWithinItsBounds(t *testing.T) {
	w := newWorld(t, 0)
	long := strings.Repeat("é\xff", 200)
	for i := range Capacity + 50 {
		w.log.Add(t.Context(), &pb.ClusterEvent{Topic: Cluster, Summary: fmt.Sprint(i, long), Detail: long})
	}
	size := 0
	for key, row := range w.rows {
		size += len(key) + len(row.Value)
	}
	list, err := w.log.List(t.Context(), Cluster, Capacity)
	if w.check(err); len(w.rows) != Capacity+1 || size > 1<<20 || len(list.Events) != Capacity {
		t.Fatalf("%d rows of %d bytes, and %d events", len(w.rows), size, len(list.Events))
	}
	if first, last := list.Events[0].Summary, list.Events[Capacity-1].Summary; !strings.HasPrefix(first, "1049é") || !strings.HasPrefix(last, "50é") {
		t.Errorf("the events go from %.10q back to %.10q", first, last)
	}
}

func TestKeysAndErrorsStayOutOfTheSummary(t *testing.T) {
	for kind := placement.JobMove; kind <= placement.JobDecommission; kind++ {
		e := jobEvent(&placement.Job{
			ID: 7, State: placement.JobFailed, Error: "key secret\xff",
			Spec: placement.JobSpec{Kind: kind, Shard: 2, Keys: [][]byte{[]byte("\x02secret")}, Origin: placement.OriginDriver, Reason: "rules: secret rule"},
		})
		if strings.Contains(e.Summary, "secret") || strings.Contains(e.Summary, "kind") || !e.Warning ||
			e.Detail != "secret rule (job j7); key secret?" || !utf8.ValidString(e.Detail) {
			t.Errorf("%s: %v", kind, e)
		}
	}
	e := backupEvent(&pb.BackupJob{
		Id: "b", State: pb.BackupState_BACKUP_STATE_FAILED, Error: `Put "https://ada:pw@s3.example/b?X-Amz-Signature=abc": refused`,
	})
	if !strings.HasSuffix(e.Detail, `Put "https://s3.example": refused`) {
		t.Errorf("a failed backup: %v", e)
	}
}
