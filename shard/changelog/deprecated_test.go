package changelog

import (
	"bytes"
	"maps"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/seeds"
	"github.com/shardd/shardd/internal/testutil"
	"github.com/shardd/shardd/internal/wire"
)

func TestUndoReturnsTheTruthOrNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := testutil.Result(engine.Open(engine.Options{Dir: "store", FS: engine.NewMemFS(), Fatal: func(err error) { t.Error(err) }}))(t)
		defer e.Close()
		const limit = 16 << 10
		u, rnd := NewUndo(limit, 0, e), rand.New(rand.NewPCG(uint64(seeds.One(t)), 0))
		anySpan := func() wire.Span {
			from := rnd.IntN(30)
			return wire.Span{Start: userKey("%02d", from), End: userKey("%02d", from+1+rnd.IntN(10))}
		}
		type reader struct {
			span wire.Span
			at   uint64
			want map[string]uint64
			era  uint32
		}
		var readers [6]reader
		var version atomic.Uint64
		stored, outcomes := map[string]uint64{}, map[bool]int{}
		for range 3000 {
			var events []feed.Event
			b := e.NewBatch()
			version.Add(1)
			for range 1 + rnd.IntN(4) {
				span := anySpan()
				change := feed.Event{Kind: feed.Put, Key: span.Start, Version: version.Add(rnd.Uint64N(2))}
				if rnd.IntN(10) == 0 {
					change.Kind, change.Value = feed.DeleteRange, span.End
					b.DeleteRange(span.Start, span.End)
					maps.DeleteFunc(stored, func(key string, _ uint64) bool { return span.Contains([]byte(key)) })
				} else {
					change.Value = make([]byte, rnd.IntN(100))
					b.Put(change.Key, engine.ValueHeader{Version: change.Version}, change.Value)
					stored[string(change.Key)] = change.Version
				}
				events = append(events, change)
			}
			u.Record(events)
			if err := e.Commit(b, false); err != nil || u.Bytes() > limit {
				t.Fatalf("%d bytes: %v", u.Bytes(), err)
			}
			b.Close()
			time.Sleep(time.Duration(rnd.IntN(300)) * time.Millisecond)

			r := &readers[rnd.IntN(len(readers))]
			if r.want == nil || rnd.IntN(8) == 0 {
				*r = reader{span: anySpan(), at: version.Load(), want: maps.Clone(stored)}
				p, _ := u.Keep(r.span, r.span, &version, 0)
				r.era = p.Era
			}
			u.Renew(r.span, r.era)
			reverse := rnd.IntN(2) == 0
			rows, _, ok := u.Rows(r.span, r.era, r.at, reverse)
			outcomes[ok]++
			got := maps.Clone(stored)
			var last []byte
			for row := range rows {
				if last != nil && (bytes.Compare(row.Key, last) < 0) != reverse {
					t.Fatalf("%q follows %q", row.Key, last)
				}
				last = row.Key
				got[string(row.Key)] = row.Version
			}
			for i := range 30 {
				if key := userKey("%02d", i); ok && r.span.Contains(key) && got[string(key)] != r.want[string(key)] {
					t.Fatalf("%q at %d has version %d, want %d", key, r.at, got[string(key)], r.want[string(key)])
				}
			}
		}
		time.Sleep(wire.RenewalKeeps + time.Second)
		if outcomes[true] < 300 || outcomes[false] < 30 || u.Bytes() != 0 || u.Wants(anySpan()) {
			t.Errorf("the reads were complete %v times, and %d bytes are left without readers", outcomes, u.Bytes())
		}
	})
}
