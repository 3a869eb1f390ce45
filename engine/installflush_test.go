package engine

import (
	"testing"
	"testing/synctest"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/batch"
)

// receiver is a store that is about to install a snapshot of shard 7, [a, c). Its methods are the events that may come before.
type receiver struct {
	t  *testing.T
	fs *FS
	e  *Engine
}

// awaited is the hard state with which the snapshot is installed.
var awaited = raftpb.HardState{Term: 9, Vote: 2}

func (r receiver) createUninitialised() {
	commit(r.t, r.e, true, func(b *Batch) { b.CreateUninitialised(7, 3, awaited) })
}

func (r receiver) createOld() { oldReplica(r.t, r.e, ranged(7, "a", "c")) }

func (r receiver) removeOld() {
	commit(r.t, r.e, true, func(b *Batch) {
		b.RemoveReplica(Removal{Shard: 7, IDs: IDRecord{NextReplicaID: 3}, Desc: ranged(7, "a", "c")})
	})
}

func (r receiver) writeRow() {
	commit(r.t, r.e, true, func(b *Batch) { b.Put(dataKey("a", 2), ValueHeader{Version: 3}, []byte("late")) })
}

func (r receiver) writeSession() {
	commit(r.t, r.e, true, func(b *Batch) { batch.Raw(b).DeleteLocal(sessionKey(7, 0)) })
}

func (r receiver) writeHardState() {
	commit(r.t, r.e, true, func(b *Batch) { b.SetHardState(7, raftpb.HardState{Term: 8}) })
}

func (r receiver) appendEntry() {
	l := mustLog(r.t, r.e, loadReplica(r.t, r.e, 7))
	defer l.Close()
	_, last := l.Bounds()
	commit(r.t, r.e, true, func(b *Batch) { l.Append(b, entries(6, last+1, "late")) })
}

func (r receiver) spill() { mustSpill(r.t, r.e) }

func (r receiver) writeNeighbour() {
	commit(r.t, r.e, true, func(b *Batch) { b.Put(dataKey("g", 1), ValueHeader{Version: 3}, []byte("neighbour")) })
}

func (r receiver) checkpoint() {
	if err := r.e.checkpoints.FlushAll(); err != nil {
		r.t.Fatal(err)
	}
}

// flushWithoutCheckpoint moves the writes so far to tables, but leaves them to be replayed.
func (r receiver) flushWithoutCheckpoint() {
	release := r.fs.HoldTableSyncs()
	flushed, err := r.e.db.AsyncFlush()
	if err != nil {
		r.t.Fatal(err)
	}
	r.writeNeighbour() // the mark that follows the flush has to wait for this write
	release()
	<-flushed
}

// Rules D2 and I8.
func TestAnInstallFlushesOnlyIfAReplayCouldOverwriteIt(t *testing.T) {
	crashEvery := 3 // steps of the file system
	if testing.Short() {
		crashEvery = 10
	}
	type events = []func(receiver)
	lagging := func(more ...func(receiver)) events {
		return append(events{receiver.createOld, receiver.checkpoint}, more...)
	}
	for name, c := range map[string]struct {
		before  events
		flushes bool
	}{
		"no replica":                      {events{receiver.flushWithoutCheckpoint}, false},
		"an uninitialised replica":        {events{receiver.flushWithoutCheckpoint, receiver.createUninitialised}, false},
		"a lagging replica":               {lagging(), false},
		"a replica that left long ago":    {lagging(receiver.removeOld, receiver.checkpoint, receiver.createUninitialised), false},
		"a replica that has just left":    {lagging(receiver.removeOld), true},
		"a removal that is only flushed":  {lagging(receiver.removeOld, receiver.flushWithoutCheckpoint), true},
		"a row in the memtable":           {lagging(receiver.writeRow), true},
		"a row that is only flushed":      {lagging(receiver.writeRow, receiver.flushWithoutCheckpoint), true},
		"a session in the memtable":       {lagging(receiver.writeSession), true},
		"a hard state in the memtable":    {lagging(receiver.writeHardState), true},
		"an entry in the log":             {lagging(receiver.appendEntry), true},
		"an entry that is only spilled":   {lagging(receiver.appendEntry, receiver.spill), true},
		"a replica that was just created": {events{receiver.createOld}, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { // so that no timer flushes
				meta, chunks, want := installCase{lo: "a", hi: "c"}.snapshotOf(t)
				fs := NewMemFS()
				r := receiver{t, fs, mustOpen(t, installedBy(testOptions(t, fs), false))}
				in := installCase{}.prepare(t, r.e)
				r.checkpoint()
				for _, event := range append(c.before, receiver.writeNeighbour) {
					synctest.Wait()
					event(r)
				}
				in.Staging = mustStage(t, r.e, meta, chunks)
				synctest.Wait()

				clones, steps := []*FS{fs.CrashClone(0, 1)}, 0
				setHook(fs, func() {
					if steps++; steps%crashEvery == 0 {
						clones = append(clones, fs.CrashClone(keepPercents[len(clones)%3], int64(steps)))
					}
				})
				epoch := r.e.FlushEpoch().Now
				st := mustInstall(t, r.e, in)
				setHook(fs, nil)
				clones = append(clones, fs.CrashClone(0, 1))
				if flushed := r.e.FlushEpoch().Now > epoch; flushed != c.flushes {
					t.Errorf("flushed: %t, want %t", flushed, c.flushes)
				}
				checkInstalled(t, r.e, st, want)
				after := everything(t, r.e)
				mustClose(t, r.e)

				var before []row
				for i, clone := range clones {
					e := mustOpen(t, testOptions(t, clone))
					got := everything(t, e)
					if i == 0 {
						before = got
					} else if !equalRows(got, after) && (i == len(clones)-1 || !equalRows(got, before)) {
						t.Errorf("crash %d of %d leaves %d rows; there were %d before and %d after", i, len(clones), len(got), len(before), len(after))
					}
					mustClose(t, e)
				}
			})
		})
	}
}
