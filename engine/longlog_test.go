package engine

import (
	"bytes"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

const (
	longLogs     = 4
	longLogRound = 8 // entries of each log in one flush
	longLogEntry = 2000
)

// longLogEntryAt returns an entry that cannot be compressed.
func longLogEntryAt(shard base.ShardID, index uint64) raftpb.Entry {
	data := make([]byte, longLogEntry)
	_, _ = rand.NewChaCha8([32]byte{byte(shard), byte(index), byte(index >> 8)}).Read(data)
	return raftpb.Entry{Term: 6, Index: index, Data: data}
}

// growLongLogs adds entries to the logs of the shards from 1 on, and flushes and compacts them after each round.
func growLongLogs(t *testing.T, e *Engine, rounds int) (logs []*Log) {
	for shard := range base.ShardID(longLogs) {
		logs = append(logs, mustLog(t, e, newReplica(t, e, shard+1)))
	}
	for range rounds {
		commit(t, e, false, func(b *Batch) {
			for i, l := range logs {
				for range longLogRound {
					_, last := l.Bounds()
					l.Append(b, []raftpb.Entry{longLogEntryAt(base.ShardID(i+1), last+1)})
				}
			}
		})
		compactLocal(t, e)
	}
	return logs
}

func compactLocal(t *testing.T, e *Engine) {
	t.Helper()
	testutil.Must(t, e.checkpoints.FlushAll())
	testutil.Must(t, e.db.Compact(t.Context(), []byte{layout.SpaceLocal}, []byte{layout.DataStart}, false))
}

func checkLongLog(t *testing.T, l *Log, shard base.ShardID) {
	t.Helper()
	first, last := l.Bounds()
	l.UncacheTo(last)
	ents, err := l.Entries(first, last+1, math.MaxUint64)
	testutil.Must(t, err)
	for i, got := range ents {
		if !bytes.Equal(got.Data, longLogEntryAt(shard, first+uint64(i)).Data) {
			t.Fatalf("entry %d of %s has changed", got.Index, shard)
		}
	}
}

func TestCompactionsDoNotCopyTheEntriesOfLongLogs(t *testing.T) {
	const rounds, logBytes = 10, 10 * longLogRound * longLogEntry
	o := testOptions(t, NewMemFS())
	e := mustOpen(t, o)
	e.SetLogBacklog(math.MaxUint64)
	growLongLogs(t, e, rounds)
	var written uint64
	for _, level := range e.db.Metrics().Levels {
		written += level.TableBytesFlushed + level.TableBytesCompacted + level.BlobBytesCompacted // the last includes flushes
	}
	if t.Logf("%d bytes were written for %d", written, longLogs*logBytes); written > longLogs*logBytes*5/4 {
		t.Error("the entries were written more than once")
	}
	mustClose(t, e)

	e = mustOpen(t, o)
	defer mustClose(t, e)
	var logs []*Log
	for shard := range base.ShardID(longLogs) {
		l := mustLog(t, e, loadReplica(t, e, shard+1))
		checkLongLog(t, l, shard+1)
		if got := l.Bytes(); got < logBytes/2 {
			t.Errorf("after a restart, a log of %d bytes counts as %d", logBytes, got)
		}
		logs = append(logs, l)
	}

	// Without a backlog, the entries that are left return to the tables.
	commit(t, e, false, func(b *Batch) {
		for _, l := range logs {
			_, last := l.Bounds()
			l.Truncate(b, last-2, 6, goldenConf)
		}
	})
	compactLocal(t, e)
	if n := e.db.Metrics().BlobFiles.LiveCount; n > 0 {
		t.Errorf("%d blob files are left", n)
	}
	for i, l := range logs {
		checkLongLog(t, l, base.ShardID(i+1))
	}
}

func TestADamagedEntryOfALongLogCostsOnlyItsReplica(t *testing.T) {
	const shard, index = 2, InitialIndex + 3
	o := testOptions(t, NewMemFS())
	o.blockBytes = 1 << 10 // each entry has a block of its own
	e := mustOpen(t, o)
	e.SetLogBacklog(math.MaxUint64)
	growLongLogs(t, e, 1)
	l := mustLog(t, e, loadReplica(t, e, shard))
	commit(t, e, false, func(b *Batch) { l.Append(b, entries(6, InitialIndex+longLogRound+1, "last")) })
	mustClose(t, e)
	file := filesWith(t, o.FS, ".blob")[0]
	damageTable(t, o.FS, file, bytes.Index(readFile(t, o.FS, file), longLogEntryAt(shard, index).Data[100:120]))

	reports := newReported(&o)
	e = mustOpen(t, o)
	l = mustLog(t, e, loadReplica(t, e, shard))
	if _, err := l.Entries(index, index+1, math.MaxUint64); !errors.Is(err, ErrCorrupt) {
		t.Fatalf("the read of a damaged entry: %v", err)
	}
	if first, last, ok := LocalShards(reports.next(t)); !ok || first != shard || last != shard {
		t.Errorf("the shards %s to %s were reported", first, last)
	}
	compactLocal(t, e) // it must not meet the damage
	mustClose(t, e)

	e = mustOpen(t, o)
	defer mustClose(t, e)
	if lost, err := e.Salvage(); lost != 1 || err != nil {
		t.Fatalf("%d replicas are lost: %v", lost, err)
	}
	for _, other := range []base.ShardID{1, 3, 4} {
		checkLongLog(t, mustLog(t, e, loadReplica(t, e, other)), other)
	}
}

func TestTwoDamagedEntriesSpareTheLogsBetweenThem(t *testing.T) {
	const index = InitialIndex + 3
	o := testOptions(t, NewMemFS())
	o.blockBytes = 1 << 10 // each entry has a block of its own
	e := mustOpen(t, o)
	e.SetLogBacklog(math.MaxUint64)
	growLongLogs(t, e, 1)
	mustClose(t, e)
	file, damaged := filesWith(t, o.FS, ".blob")[0], []base.ShardID{1, longLogs}
	for _, shard := range damaged {
		damageTable(t, o.FS, file, bytes.Index(readFile(t, o.FS, file), longLogEntryAt(shard, index).Data[100:120]))
	}

	reports := newReported(&o)
	e = mustOpen(t, o)
	defer mustClose(t, e)
	if _, err := mustLog(t, e, loadReplica(t, e, 1)).Entries(index, index+1, math.MaxUint64); !errors.Is(err, ErrCorrupt) {
		t.Fatalf("the read of a damaged entry: %v", err)
	}
	for range damaged {
		if first, last, ok := LocalShards(reports.next(t)); !ok || first != last || !slices.Contains(damaged, first) {
			t.Fatalf("the shards %s to %s were reported", first, last)
		}
	}
}
