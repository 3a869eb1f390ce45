package tail

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// table is a rows.Source in memory.
type table map[string]string

func tableOf(b *rows.Batch) table {
	stored := table{}
	for _, step := range wire.Steps(b.Steps) {
		stored[string(step.Key)] = string(step.Value)
	}
	return stored
}

func (m table) Get(_ context.Context, _ router.ReadMode, keys [][]byte) (found []wire.Row, _ error) {
	for _, key := range keys {
		value, ok := m[string(key)]
		found = append(found, wire.Row{Key: key, Value: []byte(value), Version: uint64(rows.Flag(ok))})
	}
	return found, nil
}

func (m table) Scan(_ context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		keys := slices.DeleteFunc(slices.Sorted(maps.Keys(m)), func(key string) bool { return !span.Contains([]byte(key)) })
		if o.Reverse {
			slices.Reverse(keys)
		}
		for i, key := range keys {
			if !yield(wire.Row{Key: []byte(key), Value: []byte(m[key]), Version: 1}, nil) || i+1 == o.Limit {
				return
			}
		}
	}
}

func TestATailOverItsCheckpointEqualsAllWrites(t *testing.T) {
	rnd, r := rand.New(rand.NewPCG(uint64(seeds.One(t)), 0)), rows.New(nil, "a", 1)
	key := func() []byte { return r.CurrentKey(fmt.Append(nil, rnd.IntN(60))) }
	tail := newTail(&rows.Checkpoint{})
	indexing, stored, want := tail, table{}, table{}
	for step := range 3000 {
		record := r.NewRecord()
		for range 1 + rnd.IntN(6) {
			if k, value := key(), fmt.Sprint(step)[rnd.IntN(2):]; rnd.IntN(2) == 0 {
				record.Put(k, []byte(value))
				want[string(k)] = value
			} else {
				record.Delete(k)
				delete(want, string(k))
			}
		}
		tail = testutil.Result(tail.Append(record.Steps))(t)
		if rnd.IntN(8) == 0 { // a round ends, which began some records ago
			for _, w := range indexing.sorted() {
				k := string(r.FullKey(string(w.key)))
				stored[k] = string(w.value)
				if w.value == nil {
					delete(stored, k)
				}
			}
			tail = tail.From(&rows.Checkpoint{Start: indexing.end, RowVersion: uint64(step + 1)})
			indexing = tail
		}

		keys := [][]byte{key(), key()}
		slices.SortFunc(keys, bytes.Compare)
		options := router.ScanOptions{Limit: rnd.IntN(5), Reverse: rnd.IntN(2) == 0}
		read := func(from rows.Source) (text string) {
			for _, row := range testutil.Result(from.Get(t.Context(), rows.AtLeader, keys))(t) {
				text += fmt.Sprintf("%d:%s ", row.Version, row.Value)
			}
			for row, err := range from.Scan(t.Context(), wire.Span{Start: keys[0], End: keys[1]}, options) {
				text += fmt.Sprintf("%s=%s,%v ", r.Suffix(row.Key), row.Value, err)
			}
			return text
		}
		if got, want := read(tail.Over(r.From(stored))), read(want); got != want {
			t.Fatalf("step %d, %q, %+v:\ngot  %s\nwant %s", step, keys, options, got, want)
		}
	}
}

func TestAGapInTheLogIsDamage(t *testing.T) {
	r, h := rows.New(nil, "a", 1), rows.Head{LogEnd: 1}
	record, b := r.NewRecord(), &rows.Batch{Rows: r}
	record.Put(r.CurrentKey([]byte("k")), make([]byte, 2<<20))
	b.PutCheckpoint(&rows.Checkpoint{Start: h.LogEnd})
	b.PutRecord(&h, record.Steps, true)
	stored := tableOf(b)
	if whole := testutil.Result(Load(t.Context(), r.From(stored), &h))(t); len(whole.find([]byte("ck")).value) != 2<<20 {
		t.Error("a record of three rows has not come back")
	}
	for key := range stored {
		damaged := maps.Clone(stored)
		delete(damaged, key)
		if _, err := Load(t.Context(), r.From(damaged), &h); !rows.IsDamage(err) {
			t.Errorf("without %q: %v", key, err)
		}
	}
}

// indexedLater is a log whose checkpoint moves to its end at some time.
type indexedLater struct {
	table
	after table
	at    time.Time
}

func (l *indexedLater) Get(ctx context.Context, mode router.ReadMode, keys [][]byte) ([]wire.Row, error) {
	if time.Now().Before(l.at) {
		return l.table.Get(ctx, mode, keys)
	}
	return l.after.Get(ctx, mode, keys)
}

func TestAReadWhoseTailDoesNotFitWaitsForTheIndexer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 100 << 10
		r, h := rows.New(nil, "a", 1), rows.Head{LogEnd: 1, RowVersion: 1}
		key, record := r.CurrentKey([]byte("k")), r.NewRecord()
		record.Put(key, make([]byte, size))
		before, after := &rows.Batch{Rows: r}, &rows.Batch{Rows: r}
		before.PutCheckpoint(&rows.Checkpoint{Start: h.LogEnd})
		before.PutRecord(&h, record.Steps, true)
		after.PutCheckpoint(&rows.Checkpoint{Start: h.LogEnd})
		after.Put(key, make([]byte, size))

		budget := &Budget{Limit: size * 5 / 2}
		for i, c := range []struct {
			indexedAfter, takes time.Duration
			err                 error
		}{
			{time.Hour, 0, nil},
			{time.Second, time.Second, nil},
			{time.Hour, 2*keepFor - time.Second, nil}, // until the first reader has dropped its tail
			{time.Hour, roomTimeout, errNoRoom},
		} {
			if c.err != nil {
				budget.Limit = size
			}
			began := time.Now()
			reader := NewReader(Config{
				Rows:    r.From(&indexedLater{tableOf(before), tableOf(after), began.Add(c.indexedAfter)}),
				Replica: func([]byte) *rows.Replica { return nil }, Open: t.Context(), Budget: budget,
			})
			reader.NoteHead(&h, nil)
			found, err := reader.Get(t.Context(), rows.AtLeader, [][]byte{key})
			if took := time.Since(began); !errors.Is(err, c.err) || took < c.takes || took > c.takes+roomPoll {
				t.Fatalf("read %d took %s, and returned %v", i, took, err)
			}
			if err == nil && len(found[0].Value) != size {
				t.Errorf("read %d has %d bytes", i, len(found[0].Value))
			}
		}
		if budget.used.Load() != 0 {
			t.Errorf("idle readers keep %d bytes", budget.used.Load())
		}
	})
}
