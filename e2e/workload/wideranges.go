package workload

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"iter"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	// WideRangesName is the name with which WideRanges calls its Pacer.
	WideRangesName = "wide ranges"
	// wideAttemptTimeout bounds one attempt to read or delete a range.
	wideAttemptTimeout = 5 * time.Second
)

// WideRanges reads and deletes ranges that contain the rows of all keyspaces, through each API that takes a range. Such a range must
// have exactly the workload's own keys, some of which are below _etcd/. The workloads of the keyspaces notice if a deletion has
// reached their rows. No other workload may have a key from "A" to "a".
type WideRanges struct {
	t     testing.TB
	db    *client.DB
	ports Ports
	pace  Pacer

	// The fields below belong to the one client.
	rnd    *rand.Rand
	turn   int               // counts the exercises
	serial int               // makes values and request ids unique
	rows   map[string]string // that should exist
	// mayVanish says that a failed deletion may still happen, so that any of the rows may be missing.
	mayVanish bool
	succeeded map[string]int
}

// NewWideRanges returns a workload that is not running.
func NewWideRanges(t testing.TB, db *client.DB, ports Ports, pace Pacer, seed uint64) *WideRanges {
	return &WideRanges{t: t, db: db, ports: ports, pace: pace, rnd: rand.New(rand.NewPCG(seed, 0)), succeeded: map[string]int{}}
}

// ownKeys returns the keys of the workload. They lie before, between and after the keyspaces, and one looks like a keyspace's row.
func ownKeys() []string {
	return []string{"B", "_", "_etcd", "_etcd/backup/20261227/members", "_etcd/notes", "_etcd/zoo/key", "_etcd0", "`"}
}

// span is the keys from start up to end.
type span struct{ start, end string }

// wideSpans returns the ranges that the workload uses, the widest first.
func wideSpans() []span {
	return []span{{"A", "a"}, {"_", "`"}, {"_etcd/", "_etcd0"}, {"_etcd/b", "_f"}, {"A", "_etcd/x"}}
}

func (s span) contains(key string) bool { return s.start <= key && key < s.end }
func (s span) query() string            { return url.Values{"start": {s.start}, "end": {s.end}}.Encode() }

func (w *WideRanges) rangeOf(s span) *client.Range { return s.in(w.db) }

func (s span) in(db *client.DB) *client.Range {
	r, err := db.Range([]byte(s.start), []byte(s.end))
	if err != nil {
		panic(err) // the spans are constant
	}
	return r
}

// Succeeded returns how often each way to read or delete has succeeded. No round may be running.
func (w *WideRanges) Succeeded() map[string]int { return maps.Clone(w.succeeded) }

// Run starts the client, and a watcher of the widest range. Call finish once all faults have ended. It stops them, and then makes
// one check in which no row may be missing.
func (w *WideRanges) Run() (finish func()) {
	ctx, clients := newClientGroup(w.t.Context(), w.t)
	clients.Go(func() {
		for w.pace.wait(ctx, WideRangesName) && !w.t.Failed() {
			w.exercise()
		}
	})
	clients.Go(func() { w.watchChanges(ctx) })
	return func() {
		clients.stop()
		if w.mayVanish {
			time.Sleep(2 * wideAttemptTimeout) // for the nodes to give up the failed deletions
			w.mayVanish = false
		}
		w.exercise()
	}
}

// exercise writes all keys, reads one range, deletes another, and reads what is left. The ways to read and to delete take turns.
func (w *WideRanges) exercise() {
	readers, deleters := w.readers(), w.deleters()
	r, d := readers[w.turn%len(readers)], deleters[w.turn%len(deleters)]
	w.turn++
	read, deleted := oneOf(w.rnd, wideSpans()...), oneOf(w.rnd, wideSpans()...)
	if w.putAll() && w.read(r, read) && w.delete(d, deleted) {
		w.read(r, wideSpans()[0])
	}
}

// persist repeats try until it succeeds. It fails the test and returns false if that takes longer than any storm.
func (w *WideRanges) persist(name string, try func(context.Context) error) bool {
	pauses := ctxutil.Backoff{First: 100 * time.Millisecond, Most: 5 * time.Second}
	for began := time.Now(); !w.t.Failed(); {
		ctx, cancel := context.WithTimeout(w.t.Context(), wideAttemptTimeout)
		err := try(ctx)
		cancel()
		if err == nil {
			w.succeeded[WideRangesName+": "+name]++
			return true
		}
		if time.Since(began) > repeatWindow {
			w.t.Errorf("%s: %q has failed for %s: %v", WideRangesName, name, repeatWindow, err)
		}
		if !ctxutil.Sleep(w.t.Context(), pauses.Next()) {
			break
		}
	}
	return false
}

func (w *WideRanges) newID() string {
	w.serial++
	return fmt.Sprint("wide/", w.serial)
}

func (w *WideRanges) putAll() bool {
	req := &pb.BatchRequest{RequestId: w.newID()}
	w.rows = map[string]string{}
	for _, key := range ownKeys() {
		w.rows[key] = req.RequestId
		req.Steps = append(req.Steps, &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: []byte(key), Value: []byte(req.RequestId)}}})
	}
	return w.persist("put", func(ctx context.Context) error { return w.unaryBatch(ctx, req) })
}

func (w *WideRanges) unaryBatch(ctx context.Context, req *pb.BatchRequest) error {
	return w.ports.unary(w.rnd, func(kv pb.KVServiceClient) error {
		_, err := kv.Batch(ctx, req)
		return err
	})
}

// read reports whether a range has the rows that it should have.
func (w *WideRanges) read(r rangeReader, s span) bool {
	got := map[string]string{}
	if !w.persist(r.name, func(ctx context.Context) error {
		clear(got)
		return r.read(ctx, s, got)
	}) {
		return false
	}
	want := maps.Clone(w.rows)
	maps.DeleteFunc(want, func(key, _ string) bool { return !s.contains(key) || w.mayVanish && got[key] == "" })
	if !maps.Equal(got, want) {
		w.t.Errorf("%s: the %s from %q to %q should find %q, but finds %.600s",
			WideRangesName, r.name, s.start, s.end, want, fmt.Sprintf("%.60q", got))
	}
	return !w.t.Failed()
}

func (w *WideRanges) delete(d rangeDeleter, s span) bool {
	id := ""
	if d.hasID {
		id = w.newID()
	}
	maps.DeleteFunc(w.rows, func(key, _ string) bool { return s.contains(key) })
	return w.persist(d.name, func(ctx context.Context) error {
		err := d.delete(ctx, s, id)
		w.mayVanish = w.mayVanish || err != nil && !d.hasID
		return err
	})
}

// watchChanges fails the test if a watch of the widest range tells of a key that is not the workload's.
func (w *WideRanges) watchChanges(ctx context.Context) {
	for ev, err := range w.rangeOf(wideSpans()[0]).Watch(ctx, client.ResetIfLost()) {
		if err != nil {
			if ctx.Err() == nil {
				w.t.Errorf("%s: the watch has ended: %v", WideRangesName, err)
			}
			return
		}
		ofOneKey := ev.Kind == client.EventRow || ev.Kind == client.EventPut || ev.Kind == client.EventDelete
		if ofOneKey && !slices.Contains(ownKeys(), string(ev.Key)) {
			w.t.Errorf("%s: a watch from \"A\" to \"a\" delivers a %s of %q", WideRangesName, ev.Kind, ev.Key)
			return
		}
	}
}

// rangeReader is one way to read a range. read adds the rows to a map.
type rangeReader struct {
	name string
	read func(ctx context.Context, s span, rows map[string]string) error
}

func (w *WideRanges) readers() []rangeReader {
	return []rangeReader{
		{"scan", func(ctx context.Context, s span, rows map[string]string) error {
			options := oneOf(w.rnd, nil, []client.ScanOption{client.Reverse()}, []client.ScanOption{client.Parallel(4)})
			return collect(w.rangeOf(s).Scan(ctx, options...), rows)
		}},
		{"scan of a snapshot", func(ctx context.Context, s span, rows map[string]string) error {
			snapshot, err := w.db.Snapshot(ctx, w.rangeOf(s))
			if err != nil {
				return err
			}
			defer snapshot.Close() // it expires if that fails
			return collect(snapshot.Scan(ctx, w.rangeOf(s)), rows)
		}},
		{"scan in a transaction", func(ctx context.Context, s span, rows map[string]string) error {
			return w.db.View(ctx, func(tx *client.Txn) error {
				clear(rows)
				return collect(tx.Scan(w.rangeOf(s)), rows)
			})
		}},
		{"watch", w.initialRows},
		{"unary scan", w.unaryScan},
		{"HTTP scan", w.httpScan},
		{"HTTP watch", w.httpInitialRows},
	}
}

func collect(scan iter.Seq2[client.Row, error], rows map[string]string) error {
	for row, err := range scan {
		if err != nil {
			return err
		}
		rows[string(row.Key)] = string(row.Value)
	}
	return nil
}

func (w *WideRanges) initialRows(ctx context.Context, s span, rows map[string]string) error {
	for ev, err := range w.rangeOf(s).Watch(ctx) {
		if err != nil || ev.Kind == client.EventMark {
			return err
		}
		if ev.Kind == client.EventRow {
			rows[string(ev.Key)] = string(ev.Value)
		}
	}
	return ctx.Err()
}

// widePage is a limit that makes most scans take several pages.
const widePage = 3

func (w *WideRanges) unaryScan(ctx context.Context, s span, rows map[string]string) error {
	req := &pb.ScanRequest{Start: []byte(s.start), End: []byte(s.end), Limit: widePage, Reverse: oneOf(w.rnd, false, true)}
	return w.ports.unary(w.rnd, func(kv pb.KVServiceClient) error {
		for {
			page, err := kv.Scan(ctx, req)
			for _, row := range page.GetRows() {
				rows[string(row.Key)] = string(row.Value)
			}
			switch {
			case len(page.GetNext()) == 0:
				return err
			case req.Reverse:
				req.End = page.Next
			default:
				req.Start = page.Next
			}
		}
	})
}

// jsonRow is a row of a scan or a line of a watch.
type jsonRow struct {
	Kind, Key, Value string
	KeyBase64        []byte `json:"key_base64"`
}

func (r *jsonRow) addTo(rows map[string]string) { rows[r.Key+string(r.KeyBase64)] = r.Value }

func (w *WideRanges) httpScan(ctx context.Context, s span, rows map[string]string) error {
	first := fmt.Sprintf("kv?%s&limit=%d%s", s.query(), widePage, oneOf(w.rnd, "", "&reverse"))
	for target := first; ; {
		var page struct {
			Rows []jsonRow
			Next string
		}
		err := w.ports.stream(ctx, w.rnd, httpRequest{method: http.MethodGet, target: target}, func(in io.Reader) error {
			return json.NewDecoder(in).Decode(&page)
		})
		for _, row := range page.Rows {
			row.addTo(rows)
		}
		if err != nil || page.Next == "" {
			return err
		}
		target = first + "&page=" + page.Next
	}
}

func (w *WideRanges) httpInitialRows(ctx context.Context, s span, rows map[string]string) error {
	return w.ports.stream(ctx, w.rnd, httpRequest{method: http.MethodGet, target: "watch?" + s.query()}, func(in io.Reader) error {
		for lines := json.NewDecoder(in); ; {
			var line jsonRow
			if err := lines.Decode(&line); err != nil || line.Kind == "mark" {
				return err
			}
			if line.Kind == "row" {
				line.addTo(rows)
			}
		}
	})
}

// rangeDeleter is one way to delete a range. All attempts of one deletion get the same request id, which is empty unless hasID.
type rangeDeleter struct {
	name   string
	hasID  bool
	delete func(ctx context.Context, s span, id string) error
}

func (w *WideRanges) deleters() []rangeDeleter {
	unary := func(ctx context.Context, s span, id string) error {
		return w.ports.unary(w.rnd, func(kv pb.KVServiceClient) error {
			_, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Start: []byte(s.start), End: []byte(s.end), RequestId: id})
			return err
		})
	}
	overHTTP := func(ctx context.Context, req httpRequest, id string) error {
		if id != "" {
			req.header = map[string]string{"Idempotency-Key": id}
		}
		_, err := w.ports.send(ctx, w.rnd, req)
		return err
	}
	return []rangeDeleter{
		{"deletion", false, func(ctx context.Context, s span, _ string) error { return w.rangeOf(s).DeleteAll(ctx) }},
		{"deletion in a batch", false, func(ctx context.Context, s span, _ string) error {
			_, err := w.db.All().Batch(ctx, client.NewBatch().DeleteRange([]byte(s.start), []byte(s.end)))
			return err
		}},
		{"deletion in a transaction", false, func(ctx context.Context, s span, _ string) error {
			return w.db.Update(ctx, func(tx *client.Txn) error { return tx.DeleteAll(w.rangeOf(s)) })
		}},
		{"unary deletion", false, unary},
		{"unary deletion with a request id", true, unary},
		{"unary deletion in a batch", true, func(ctx context.Context, s span, id string) error {
			step := &pb.BatchStep_DeleteRange{DeleteRange: &pb.DeleteRangeStep{Start: []byte(s.start), End: []byte(s.end)}}
			return w.unaryBatch(ctx, &pb.BatchRequest{RequestId: id, Steps: []*pb.BatchStep{{Step: step}}})
		}},
		{"HTTP deletion", false, func(ctx context.Context, s span, id string) error {
			return overHTTP(ctx, httpRequest{method: http.MethodDelete, target: "kv?" + s.query()}, id)
		}},
		{"HTTP deletion in a batch", true, func(ctx context.Context, s span, id string) error {
			body := fmt.Sprintf(`{"steps": [{"op": "del-range", "start": %q, "end": %q}]}`, s.start, s.end)
			return overHTTP(ctx, httpRequest{method: http.MethodPost, target: "batch", body: body}, id)
		}},
	}
}
