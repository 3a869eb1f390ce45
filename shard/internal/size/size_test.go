package size

import (
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
)

const (
	mib         = 1 << 20
	limit Limit = 256 * mib
)

var whole = &base.Descriptor{Start: []byte("a"), End: []byte("z")}

// measure measures a shard whose tables hold so many bytes of rows, and returns the time until the next measurement.
func measure(e *Estimate, tables uint64, epoch engine.FlushEpoch, now time.Duration) (wait time.Duration) {
	m := e.Begin(epoch, limit, 1)
	m.Rows.Found(tables)
	e.Finish(m, whole, now)
	return e.DueAt() - now
}

func TestBytesInMemtablesAreForgottenOnceTheyAreFlushed(t *testing.T) {
	var s part
	e := func(now, flushed uint64) engine.FlushEpoch { return engine.FlushEpoch{Now: now, Flushed: flushed} }
	s.wrote(10, e(1, 0))
	s.wrote(20, e(1, 0))
	s.wrote(5, e(2, 0))
	s.wrote(7, e(3, 1)) // epoch 1 is not flushed: what is flushed is below the number
	for _, c := range []struct{ flushed, want uint64 }{{0, 42}, {1, 42}, {2, 42}, {3, 7}, {4, 0}} {
		if got := s.unflushed(e(4, c.flushed)); got != c.want {
			t.Errorf("flushed up to %d: %d bytes in memory, want %d", c.flushed, got, c.want)
		}
	}
	s.wrote(1, e(9, 8)) // all that went before is in tables
	if got := s.unflushed(e(9, 8)); got != 1 {
		t.Errorf("%d bytes, want the last one", got)
	}
}

func TestAFlushBesideAMeasurementIsCountedTwiceOnlyUntilTheNext(t *testing.T) {
	var e Estimate
	e.Wrote(4*mib, 0, engine.FlushEpoch{Now: 1, Flushed: 1})
	flushing, flushed := engine.FlushEpoch{Now: 2, Flushed: 1}, engine.FlushEpoch{Now: 2, Flushed: 2}
	for _, step := range []struct {
		when         string
		epoch        engine.FlushEpoch
		tables, want uint64
	}{{"before", flushing, 0, 4 * mib}, {"during", flushing, 4 * mib, 8 * mib}, {"after", flushed, 4 * mib, 4 * mib}} {
		if measure(&e, step.tables, step.epoch, 1); e.Bytes() != step.want {
			t.Errorf("%s the end of the flush: %d bytes, want %d", step.when, e.Bytes(), step.want)
		}
	}
}

func TestWritesDuringAMeasurementAreKept(t *testing.T) {
	var e Estimate
	e.Wrote(100, 10, engine.FlushEpoch{})
	m := e.Begin(engine.FlushEpoch{}, limit, 1)
	e.Wrote(7, 3, engine.FlushEpoch{})
	m.Rows.Found(1000) // and the request records have been rotated away
	e.Finish(m, whole, 1)
	if e.RowBytes() != 1107 || e.RequestBytes() != 3 || e.TableBytes() != 1000 {
		t.Errorf("%d bytes of rows, %d of request records, %d in tables", e.RowBytes(), e.RequestBytes(), e.TableBytes())
	}
}

func TestAShardWithFewWritesIsMeasuredLessAndLessOften(t *testing.T) {
	for written, longest := range map[uint64]time.Duration{0: remeasureLast, 100: remeasureTrickle} {
		var e Estimate
		waitAfter := func(bytes uint64) time.Duration {
			e.Wrote(bytes, 0, engine.FlushEpoch{})
			return measure(&e, 0, engine.FlushEpoch{}, 1)
		}
		for want := remeasureFirst; want <= 2*longest; want *= 2 {
			if got := waitAfter(written); got != min(want, longest) {
				t.Fatalf("after %d bytes the next measurement is due in %s, want %s", written, got, min(want, longest))
			}
		}
		if got := waitAfter(limit.unit() / trickleFraction); got != remeasureFirst {
			t.Errorf("after a large write the next measurement is due in %s", got)
		}
	}
}

func TestAStoreWithManyReplicasWaitsLongerForItsSecondMeasurements(t *testing.T) {
	for replicas, want := range map[int64]time.Duration{16: remeasureFirst, 2000: 40 * time.Second, 50_000: remeasureTrickle} {
		var e Estimate
		e.Finish(e.Begin(engine.FlushEpoch{}, limit, replicas), whole, 0)
		if e.DueAt() != want {
			t.Errorf("with %d replicas, the second measurement is due in %s, want %s", replicas, e.DueAt(), want)
		}
	}
}

func TestGrowthAndDeletionsBringTheNextMeasurementForward(t *testing.T) {
	var e Estimate
	for range 20 {
		measure(&e, 160*mib, engine.FlushEpoch{}, time.Second)
	}
	if e.Wrote(9*mib, 0, engine.FlushEpoch{}); e.Outgrown(limit) {
		t.Error("less than a sixteenth of the size calls for a measurement")
	}
	if e.Wrote(0, mib, engine.FlushEpoch{}); !e.Outgrown(limit) {
		t.Error("a sixteenth of the size calls for no measurement")
	}
	e.Deleted(time.Minute)
	if e.Due(whole, time.Minute) || !e.Due(whole, time.Minute+remeasureFirst) {
		t.Errorf("after a deletion at 1m, the next measurement is due at %s", e.DueAt())
	}
}

func TestTheSizeOfAnotherRangeCausesNoSplitAndNoRefusal(t *testing.T) {
	var e Estimate
	measure(&e, limit.Full(), engine.FlushEpoch{}, 1)
	if same := whole.Clone(); e.Due(same, 1) || e.DueBeforeRefusal(same, 1) || e.ForSplit(same, limit) != limit.Full() {
		t.Error("a fresh measurement does not count for the same range")
	}
	left := &base.Descriptor{Start: whole.Start, End: []byte("m")}
	if !e.Due(left, 1) || !e.DueBeforeRefusal(left, 1) || e.ForSplit(left, limit) > uint64(limit) {
		t.Error("a measurement counts for another range")
	}
}

func TestTheScheduleReturnsShardsWhenTheyAreDue(t *testing.T) {
	var s Schedule
	for _, id := range []base.ShardID{3, 9, 1, 5} {
		s.Add(id, time.Duration(id))
	}
	var got []base.ShardID
	for id, ok := s.TakeDue(5); ok; id, ok = s.TakeDue(5) {
		got = append(got, id)
	}
	if want := []base.ShardID{1, 3, 5}; !slices.Equal(got, want) {
		t.Errorf("due are %v, want %v", got, want)
	}
}

func TestASplitDividesTheBytesInMemtablesAndAMergeAddsThem(t *testing.T) {
	var left, right Estimate
	var epoch engine.FlushEpoch
	left.Wrote(100, 0, epoch)
	right.TakeFrom(&left, 0.25, epoch)
	left.Share(0.75)
	measure(&left, 0, epoch, 1)
	measure(&right, 0, epoch, 1)
	if left.Bytes() != 75 || right.Bytes() != 25 {
		t.Errorf("the sides have %d and %d bytes", left.Bytes(), right.Bytes())
	}
	left.TakeFrom(&right, 1, epoch)
	if measure(&left, 0, epoch, 1); left.Bytes() != 100 {
		t.Errorf("the merged shard has %d bytes", left.Bytes())
	}
}

func TestRowsAreCountedOnlyAfterASplitAndOnlyWhileThatIsCheap(t *testing.T) {
	var e Estimate
	for i, step := range []struct {
		what                  string
		split, many, counts   bool
		written, tables, want uint64
	}{
		{what: "no split", tables: 3000, want: 3000},
		{what: "a split", split: true, tables: 3000, counts: true, want: 1200},
		{what: "no change", tables: 3000, want: 1200},
		{what: "a write", written: 10, tables: 3000, want: 1210},
		{what: "a compaction", tables: 200, counts: true, want: 1200},
		{what: "a compaction and many writes", written: mib, tables: 500, want: mib + 510},
		{what: "too many keys", many: true, tables: 500, counts: true, want: mib + 510},
		{what: "a later compaction", tables: 600, want: mib + 610},
	} {
		if step.split {
			e.Share(1)
		}
		e.Wrote(step.written, 0, engine.FlushEpoch{})
		m, counted := e.Begin(engine.FlushEpoch{}, limit, 1), false
		m.Rows.Found(step.tables)
		e.Refine(&m, limit, func() (uint64, bool) {
			counted = true
			return 1200, !step.many
		})
		e.Finish(m, whole, time.Duration(i))
		if counted != step.counts || e.Bytes() != step.want {
			t.Errorf("after %s: counted %t, and the size is %d, want %d", step.what, counted, e.Bytes(), step.want)
		}
	}
}
