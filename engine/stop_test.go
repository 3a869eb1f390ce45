package engine

import (
	"bytes"
	"errors"
	"math"
	"sync"
	"syscall"
	"testing"

	"github.com/shardd/shardd/engine/internal/compactsched"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/wal"
)

// checkFilled fails unless a store has the rows and the entries that fillWAL has written for shard 7, without truncation.
func checkFilled(t *testing.T, o Options, n int) {
	t.Helper()
	e := mustOpen(t, o)
	defer mustClose(t, e)
	ents, err := mustLog(t, e, loadReplica(t, e, 7)).Entries(InitialIndex+1, InitialIndex+1+uint64(n), math.MaxUint64)
	if err != nil || len(ents) != n {
		t.Fatalf("%d of %d entries: %v", len(ents), n, err)
	}
	for i := range n {
		if _, v, _, err := e.Get(userKey(i), nil); err != nil || !bytes.Equal(v, ents[i].Data[20:]) {
			t.Fatalf("row %d is missing or wrong: %v", i, err)
		}
	}
}

// fillAndSync writes n rows and their entries, and makes them durable.
func fillAndSync(t *testing.T, e *Engine, n int) {
	t.Helper()
	fillWAL(t, e, mustLog(t, e, newReplica(t, e, 7)), n, false)
	commit(t, e, true, func(b *Batch) { b.Delete(userKey(n)) })
}

// Rule D4. The entries fill more memtables than Pebble allows at once.
func TestAnOrderlyStopLeavesNothingThatAStartNeedsInTheLog(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.segmentBytes, o.MemTableBytes = 64<<10, 64<<10
	e := mustOpen(t, o)
	fillAndSync(t, e, 350)
	mustClose(t, e)
	for _, name := range filesWith(t, fs, layout.SegmentSuffix) {
		writeFile(t, fs, name, noise(1, len(readFile(t, fs, name))))
	}
	checkFilled(t, o, 350)
}

func TestACrashAtAnyMomentOfAStopLosesNothing(t *testing.T) {
	fs := NewMemFS()
	o := smallWAL(testOptions(t, fs))
	e := mustOpen(t, o)
	fillAndSync(t, e, 10)
	var mu sync.Mutex
	var clones []*FS
	stop := crashesAtEveryStep(fs, 1, 1, func(clone *FS) {
		mu.Lock()
		defer mu.Unlock()
		clones = append(clones, clone)
	})
	mustClose(t, e)
	stop()
	if len(clones) < 10 {
		t.Fatalf("only %d moments seen", len(clones))
	}
	for _, o.FS = range clones {
		checkFilled(t, o, 10)
	}
}

func TestAStopThatCannotWriteTablesEndsAndLosesNothing(t *testing.T) {
	for name, fill := range map[string]func(*FS){
		"known to be full": func(fs *FS) { fs.LimitSpace(testDir, 0) },
		"found to be full": func(fs *FS) { failTables(fs, syscall.ENOSPC) },
	} {
		t.Run(name, func(t *testing.T) {
			fs := NewMemFS()
			o := testOptions(t, fs)
			e := mustOpen(t, o)
			fillAndSync(t, e, 20)
			fill(fs)
			mustClose(t, e)
			o.FS = fs.CrashClone(0, 1)
			checkFilled(t, o, 20)
		})
	}
}

func TestAStopDoesNotWaitForCompactionsThatAreBehind(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	o := testOptions(t, NewMemFS())
	o.MemTableBytes, o.segmentBytes = 64<<10, 1<<20
	e := mustOpen(t, o)
	e.scheduler.SetPaused(true)
	for e.db.Metrics().Levels[0].Sublevels < compactsched.MaxSublevels {
		commit(t, e, false, func(b *Batch) { b.Put(userKey(100), ValueHeader{Version: 1}, nil) })
		if err := e.db.Flush(); err != nil {
			t.Fatal(err)
		}
	}
	fillAndSync(t, e, 2)
	mustClose(t, e)
	checkFilled(t, o, 2)
}

// Rule D6.
func TestAPowerLossThatDestroysAWriteOfTheCheckpointLosesNothing(t *testing.T) {
	for _, c := range []struct {
		name string
		skip int
	}{{wal.CheckpointName, 0}, {wal.CheckpointName, 1}, {wal.CheckpointName, 2}, {wal.CheckpointName, 3}, {wal.WitnessName, 0}, {wal.WitnessName, 1}} {
		fs := NewMemFS()
		o := testOptions(t, fs)
		o.Fatal = func(error) {}
		e := mustOpen(t, o)
		fillAndSync(t, e, 5)
		fs.TearOverwrite(c.name, c.skip)
		if err := e.Close(); !errors.Is(err, ErrPowerOff) {
			t.Fatalf("%+v: %v", c, err)
		}
		fs = fs.PowerOff(0, 1)
		checkFilled(t, testOptions(t, fs.CrashClone(0, 1)), 5)

		fs.TearOverwrite(wal.CheckpointName, 0) // the power fails again during the start
		if _, err := Open(testOptions(t, fs)); !errors.Is(err, ErrPowerOff) {
			t.Fatalf("%+v: %v", c, err)
		}
		checkFilled(t, testOptions(t, fs.PowerOff(0, 1)), 5)
	}
}
