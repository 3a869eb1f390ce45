package engine

import (
	"bytes"
	"encoding/binary"
	"slices"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/test/testutil"
)

// recordingStore is an engine with small segments that writes change records.
func recordingStore(t *testing.T, limit uint64) (*Engine, *Log, Options) {
	o := testOptions(t, NewMemFS())
	o.segmentBytes, o.MemTableBytes, o.KeptChangesBytes = 16<<10, 64<<10, limit
	e := mustOpen(t, o)
	testutil.Must(t, e.WriteIdent(testIdent()), e.SetRecording(&Recording{Timeline: 1, Start: "\x02", End: "\x03"}))
	return e, mustLog(t, e, newReplica(t, e, 7)), o
}

// recordValues appends n entries, and applies each with a change record that has its index and 1,000 of its bytes.
func recordValues(t *testing.T, e *Engine, l *Log, n int) {
	for range n {
		first, last := l.Bounds()
		ent := []raftpb.Entry{{Index: last + 1, Term: 6, Data: noise(int(last+1), 1000)}}
		commit(t, e, true, func(b *Batch) { l.Append(b, ent) })
		commit(t, e, false, func(b *Batch) {
			b.PutFrom(7, &ent[0], userKey(int(last)), ValueHeader{Version: 1}, ent[0].Data)
			b.RecordChanges(binary.BigEndian.AppendUint64(nil, last+1))
			b.RecordValue(7, &ent[0], ent[0].Data)
			b.SetApplied(7, &AppliedState{Index: last + 1, Term: 6})
			if last > first+2 {
				l.Truncate(b, last-2, 6, goldenConf)
			}
		})
	}
}

// recordedIndexes reads the change records in many calls, and checks their values.
func recordedIndexes(t *testing.T, e *Engine) (indexes []uint64) {
	t.Helper()
	visit := func(record []byte) error {
		index := binary.BigEndian.Uint64(record)
		if !bytes.Equal(record[8:], noise(int(index), 1000)) {
			t.Fatalf("the record of entry %d has another value", index)
		}
		indexes = append(indexes, index)
		return nil
	}
	stopped := 0
	enough := func(int64) bool {
		if len(indexes) < stopped+7 {
			return false
		}
		stopped = len(indexes)
		return true
	}
	for next := testutil.Result(e.ReadChanges(0, visit, enough))(t); next != 0; {
		next = testutil.Result(e.ReadChanges(next, visit, enough))(t)
	}
	return indexes
}

func TestChangeRecordsOutliveCheckpointsAndCrashesUntilTheyAreReleased(t *testing.T) {
	e, l, o := recordingStore(t, 0)
	const n = 600
	recordValues(t, e, l, n/2)
	bookmark, _ := e.ChangesBookmark()
	recordValues(t, e, l, n/2)
	if logged := e.wal.BytesWritten(); logged > n*1500 {
		t.Errorf("%d bytes logged for %d values of 1,000", logged, n)
	}
	all := recordedIndexes(t, e)
	if len(all) != n || !slices.IsSorted(all) || e.KeptChangesBytes() == 0 {
		t.Fatalf("%d of %d records, and %d kept bytes", len(all), n, e.KeptChangesBytes())
	}
	o.FS = o.FS.CrashClone(0, 1)
	mustClose(t, e)
	e = mustOpen(t, o)
	defer mustClose(t, e)
	if again := recordedIndexes(t, e); !slices.Equal(again, all) {
		t.Fatalf("%d of %d records after a crash", len(again), n)
	}
	testutil.Must(t, e.ReleaseChanges(bookmark))
	if rest := recordedIndexes(t, e); len(rest) < n/2 || len(rest) > n/2+1 {
		t.Errorf("%d records after the release of %d", len(rest), n/2)
	}

	segments := filesWith(t, o.FS, layout.SegmentSuffix)
	testutil.Must(t, o.FS.EditFile(testDir+"/"+segments[len(segments)-5], func(b []byte) []byte { return make([]byte, len(b)) }))
	if rest := recordedIndexes(t, e); len(rest) >= n/2 || len(rest) < n/2-30 || rest[len(rest)-1] != all[n-1] {
		t.Errorf("%d records beside a damaged segment", len(rest))
	}
	testutil.Must(t, e.SetRecording(nil))
	if kept := e.KeptChangesBytes(); kept > 0 {
		t.Errorf("%d bytes are kept without an archive", kept)
	}
}

func TestTheOldestChangeRecordsGoAtTheLimit(t *testing.T) {
	const limit = 100 << 10
	e, l, _ := recordingStore(t, limit)
	defer mustClose(t, e)
	recordValues(t, e, l, 1000)
	_, last := l.Bounds()
	left := recordedIndexes(t, e)
	if kept := e.KeptChangesBytes(); kept > limit || kept == 0 || len(left) > 700 || left[len(left)-1] != last {
		t.Errorf("%d bytes are kept, with %d records up to %d of %d", kept, len(left), left[len(left)-1], last)
	}
}
