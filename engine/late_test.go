package engine

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// applyOne commits what an apply of one entry writes. The row's version, the timestamp and the session's sequence all equal index.
func applyOne(t testing.TB, e *Engine, d *base.Descriptor, index uint64) {
	t.Helper()
	commit(t, e, false, func(b *Batch) {
		b.PutSession(d.Shard, Session{ID: 1, Sequence: index})
		b.Put(d.Start, ValueHeader{Version: index}, nil)
		b.SetApplied(d.Shard, &AppliedState{Index: index, Term: InitialTerm, Conf: ConfStateOf(d), Timestamp: index})
	})
}

// result fails the test if a call has returned an error, and otherwise returns the call's value.
func result[T any](v T, err error) func(testing.TB) T { return testutil.Result(v, err) }

// sequenceOf returns the sequence of the session that applyOne writes, or 0 if the shard has no such record.
func sequenceOf(t testing.TB, e *Engine, shard base.ShardID) uint64 {
	t.Helper()
	s, _, err := e.Session(shard, 1)
	return result(s.Sequence, err)(t)
}

func TestAnApplyInsertsOnlyItsRowIntoTheMemTable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const shards, rounds = 50, 20
		e := newEngine(t)
		desc := func(i int) *base.Descriptor {
			return testDesc(base.ShardID(i+1), fmt.Sprintf("%03d", i), fmt.Sprintf("%03d", i+1))
		}
		for i := range shards {
			commit(t, e, false, func(b *Batch) { b.CreateReplica(desc(i), 1, 1, nil) })
		}
		synctest.Wait() // a checkpoint that began while there were no late records would drain the first ones
		before := testutil.Value(t, e.metrics.wal.MemTableKeys)
		for n := range shards * rounds {
			applyOne(t, e, desc(n%shards), uint64(100+n))
		}
		if keys := testutil.Value(t, e.metrics.wal.MemTableKeys) - before; keys != shards*rounds {
			t.Errorf("%d applies have inserted %g keys", shards*rounds, keys)
		}
		if err := e.checkpoints.FlushAll(); err != nil {
			t.Fatal(err)
		}
		if keys := testutil.Value(t, e.metrics.wal.MemTableKeys) - before - shards*rounds; keys != 2*shards {
			t.Errorf("the checkpoint has inserted %g keys for %d shards", keys, shards)
		}
	})
}

// Rule D7. Shards 7 and 9 have each applied an entry with the index last, and nothing has asked for their records since.
func TestLateRecordsAreNeverMissedAndNeverComeBack(t *testing.T) {
	const last = 20
	left, right := ranged(7, "a", "c"), ranged(9, "c", "e")
	type store struct {
		*Engine
		fs *FS
	}
	install := func(t *testing.T, e store) {
		meta, chunks, _ := installCase{lo: "a", hi: "e"}.snapshotOf(t)
		in := installOf(mustStage(t, e.Engine, meta, chunks))
		in.Subsume = []Removal{{Shard: 9, IDs: IDRecord{NextReplicaID: 5}, Desc: right}}
		mustInstall(t, e.Engine, in)
	}
	// Each case returns the number that it has seen.
	for name, c := range map[string]struct {
		want uint64
		run  func(t *testing.T, e store) uint64
	}{
		"one session":  {last, func(t *testing.T, e store) uint64 { return sequenceOf(t, e.Engine, 7) }},
		"all sessions": {last, func(t *testing.T, e store) uint64 { return result(e.Sessions(7))(t)[0].Sequence }},
		"all replicas": {last, func(t *testing.T, e store) uint64 { return result(e.LoadReplicas())(t)[0].Applied.Index }},
		"one replica": {last, func(t *testing.T, e store) uint64 {
			st, _, err := e.ReplicaState(7)
			return result(st.Applied.Index, err)(t)
		}},
		"a view": {last, func(t *testing.T, e store) uint64 {
			v := mustView(t, e.Engine, 7)
			defer closeView(t, v)
			return v.Applied().Index
		}},
		"a view of many shards": {last, func(t *testing.T, e store) uint64 {
			v := result(e.OpenMultiView([]*base.Descriptor{left}))(t)
			timestamp := result(v.Applied(9))(t).Timestamp
			return result(timestamp, v.Close())(t)
		}},
		"a stamped page": {last, func(t *testing.T, e store) uint64 {
			it, timestamp, err := e.NewTimestampedPage(7, left.Start, left.End, Work{Keys: 10})
			return result(timestamp, result(it, err)(t).Close())(t)
		}},
		"a split": {last, func(t *testing.T, e store) uint64 {
			commit(t, e.Engine, true, func(b *Batch) { b.SplitReplica(7, SplitRight{Desc: ranged(8, "b", "c"), Replica: 1}) })
			return sequenceOf(t, e.Engine, 8)
		}},
		"a copy over a late session": {last, func(t *testing.T, e store) uint64 {
			applyOne(t, e.Engine, right, last+1)
			commit(t, e.Engine, true, func(b *Batch) { b.CopySessions(7, 9) })
			return sequenceOf(t, e.Engine, 9)
		}},
		"a merge that the right session wins": {last + 1, func(t *testing.T, e store) uint64 {
			applyOne(t, e.Engine, right, last+1)
			commit(t, e.Engine, true, func(b *Batch) { b.MergeReplica(9, 7) })
			return sequenceOf(t, e.Engine, 7) + sequenceOf(t, e.Engine, 9)
		}},
		"a merge that the left session wins": {last + 1, func(t *testing.T, e store) uint64 {
			applyOne(t, e.Engine, left, last+1)
			commit(t, e.Engine, true, func(b *Batch) { b.MergeReplica(9, 7) })
			return sequenceOf(t, e.Engine, 7)
		}},
		"a removal": {0, func(t *testing.T, e store) uint64 {
			commit(t, e.Engine, true, func(b *Batch) { b.RemoveReplica(Removal{Shard: 7, IDs: IDRecord{NextReplicaID: 5}, Desc: left}) })
			return sequenceOf(t, e.Engine, 7)
		}},
		"a deleted session": {0, func(t *testing.T, e store) uint64 {
			commit(t, e.Engine, false, func(b *Batch) {
				b.PutSession(7, Session{ID: 1, Sequence: last + 1})
				b.DeleteSession(7, 1)
			})
			return sequenceOf(t, e.Engine, 7)
		}},
		"a synced write": {last + 1, func(t *testing.T, e store) uint64 {
			commit(t, e.Engine, true, func(b *Batch) { b.PutSession(7, Session{ID: 1, Sequence: last + 1}) })
			return sequenceOf(t, e.Engine, 7)
		}},
		"an installed snapshot": {50, func(t *testing.T, e store) uint64 {
			install(t, e)
			return loadReplica(t, e.Engine, 7).Applied.Index + sequenceOf(t, e.Engine, 7) + sequenceOf(t, e.Engine, 9)
		}},
		"a crash": {last + 1, func(t *testing.T, e store) uint64 {
			commit(t, e.Engine, false, func(b *Batch) { b.PutSession(7, Session{ID: 1, Sequence: last + 1}) }) // without a row
			commit(t, e.Engine, true, func(b *Batch) { b.SetHardState(9, hardOf(9)) })
			after := mustOpen(t, testOptions(t, e.fs.CrashClone(0, 1)))
			defer mustClose(t, after)
			return sequenceOf(t, after, 7)
		}},
		"a crash after a checkpoint": {last, func(t *testing.T, e store) uint64 {
			if err := e.checkpoints.FlushAll(); err != nil {
				t.Fatal(err)
			}
			after := mustOpen(t, testOptions(t, e.fs.CrashClone(0, 1)))
			defer mustClose(t, after)
			return min(sequenceOf(t, after, 7), loadReplica(t, after, 7).Applied.Index)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				fs := NewMemFS()
				e := mustOpen(t, installedBy(testOptions(t, fs), false))
				defer mustClose(t, e)
				for _, d := range []*base.Descriptor{left, right} {
					commit(t, e, true, func(b *Batch) { b.CreateReplica(d, 2, 1, nil) })
					applyOne(t, e, d, last-1)
				}
				if err := e.checkpoints.FlushAll(); err != nil {
					t.Fatal(err)
				}
				synctest.Wait()
				applyOne(t, e, left, last)
				applyOne(t, e, right, last)
				if e.late.Bytes() == 0 {
					t.Fatal("there are no late records")
				}
				if got := c.run(t, store{e, fs}); got != c.want {
					t.Errorf("got %d, want %d", got, c.want)
				}
			})
		})
	}
}

// An apply without rows leaves nothing in the memtable that would make the installation flush.
func TestAnInstallOutlastsLateRecordsWithoutRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		meta, chunks, _ := installCase{lo: "a", hi: "c"}.snapshotOf(t)
		fs := NewMemFS()
		r := receiver{t, fs, mustOpen(t, installedBy(testOptions(t, fs), false))}
		defer mustClose(t, r.e)
		r.createOld()
		r.checkpoint()
		synctest.Wait()
		commit(t, r.e, false, func(b *Batch) { b.PutSession(7, Session{ID: 1, Sequence: 5}) })
		mustInstall(t, r.e, installOf(mustStage(t, r.e, meta, chunks)))
		after := mustOpen(t, testOptions(t, fs.CrashClone(100, 1)))
		defer mustClose(t, after)
		if running, crashed := sequenceOf(t, r.e, 7), sequenceOf(t, after, 7); running != 0 || crashed != 0 {
			t.Errorf("the old replica's session has the sequence %d, and %d after a crash", running, crashed)
		}
	})
}

func TestASalvageKeepsLateRecords(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	logsStore(t, o)
	name := localTables(t, o)[0]
	damageTable(t, fs, name, filterOf(t, fs, name)+1)
	e := mustOpen(t, o)
	defer mustClose(t, e)
	commit(t, e, false, func(b *Batch) { b.PutSession(7, Session{ID: 1, Sequence: 5}) })
	if lost, got := result(e.Salvage())(t), sequenceOf(t, e, 7); lost != 0 || got != 5 {
		t.Errorf("%d replicas are lost, and the session has the sequence %d", lost, got)
	}
}
