package engine

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestTheSpaceLevelFollowsFreeBytesWithHysteresis(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.LowSpaceBytes, o.CriticalSpaceBytes = 800, 400
	o.Registerer = prometheus.NewRegistry()
	e := mustOpen(t, o)
	defer mustClose(t, e)
	level, free, low, critical := e.Space()
	if level != SpaceOK || free != math.MaxUint64 || low != 800 || critical != 400 {
		t.Fatalf("of a disk that does not tell: %s, %d, %d, %d", level, free, low, critical)
	}
	for _, s := range []struct {
		free uint64
		want SpaceLevel
	}{
		{5000, SpaceOK}, {800, SpaceOK}, {799, SpaceLow}, {800, SpaceLow}, {899, SpaceLow}, {900, SpaceOK},
		{0, SpaceCritical}, {400, SpaceCritical}, {449, SpaceCritical}, {450, SpaceLow}, {399, SpaceCritical},
		{899, SpaceLow}, {900, SpaceOK}, {400, SpaceLow}, {399, SpaceCritical}, {10_000, SpaceOK},
	} {
		fs.SetFree(s.free)
		level, free, _, _ := e.Space()
		if level != s.want || free != s.free {
			t.Fatalf("%d bytes free: %s of %d, want %s", s.free, level, free, s.want)
		}
		if disk, _ := e.DiskStats(); disk != s.free {
			t.Fatalf("DiskStats says %d", disk)
		}
	}
	fs.SetFree(399)
	metric := func(name string) float64 { return testutil.Metric(t, o.Registerer.(*prometheus.Registry), name) }
	if n := metric("shardd_engine_disk_free_bytes"); n != 399 {
		t.Fatalf("metric of %v bytes free", n)
	}
	if n := metric("shardd_engine_disk_space_level"); n != 2 {
		t.Fatalf("metric of level %v", n)
	}
	fs.SetFree(FreeUnknown)
	if level, _, _, _ := e.Space(); level != SpaceOK {
		t.Fatalf("level %s with the override gone", level)
	}
}

func TestTheProbeLooksAtTheDiskWithoutBeingAsked(t *testing.T) {
	fs := NewMemFS()
	storefs.Raw(fs).(*vfs.MemFS).TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: 1 << 20, TotalBytes: 1 << 40})
	o := testOptions(t, fs)
	o.ProbeInterval = time.Millisecond
	o.ReserveBytes = -1
	e := mustOpen(t, o)
	defer mustClose(t, e)
	level, free, low, _ := e.Space()
	if level != SpaceCritical || free != 1<<20 || low != 128<<20 {
		t.Fatalf("%s, %d free, low %d", level, free, low)
	}
	storefs.Raw(fs).(*vfs.MemFS).TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: 1 << 30, TotalBytes: 1 << 40})
	waitFor(t, "the level rises", func() bool { level, _, _, _ := e.Space(); return level == SpaceOK })
}

func TestTheReserveIsMadeWhenThereIsRoomAndFreedAtAStartOnAFullDisk(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.LowSpaceBytes, o.CriticalSpaceBytes, o.ReserveBytes = 8<<20, 1<<20, 3<<20|1
	size := func() int64 {
		info, err := storefs.Raw(fs).Stat(testDir + "/" + layout.ReserveName)
		if err != nil {
			return -1
		}
		return info.Size()
	}
	open := func(free uint64) *Engine {
		fs.SetFree(free)
		return mustOpen(t, o)
	}
	e := open(9 << 20) // not enough for the reserve above low
	if n := size(); n != -1 {
		t.Fatalf("a reserve of %d bytes was made on an almost full disk", n)
	}
	fs.SetFree(100 << 20)
	e.Space()
	if n := size(); n != o.ReserveBytes {
		t.Fatalf("reserve of %d bytes, want %d", n, o.ReserveBytes)
	}
	mustClose(t, e)
	mustClose(t, open(5<<20)) // low: kept
	if n := size(); n != o.ReserveBytes {
		t.Fatalf("reserve of %d bytes after a start at low", n)
	}
	e = open(1<<20 - 1)
	if n := size(); n != -1 {
		t.Fatal("the reserve was not freed on a full disk")
	}
	if level, _, _, _ := e.Space(); level != SpaceCritical {
		t.Fatalf("level %s", level)
	}
	fs.SetFree(50 << 20)
	e.Space()
	if n := size(); n != o.ReserveBytes {
		t.Fatal("the reserve did not come back with the space")
	}
	mustClose(t, e)
	writeFile(t, fs, layout.ReserveName, []byte("half")) // a crash while it was made
	mustClose(t, open(50<<20))
	if n := size(); n != o.ReserveBytes {
		t.Fatalf("half a reserve became one of %d bytes", n)
	}
	o.ReserveBytes = -1
	mustClose(t, open(50<<20))
	if n := size(); n != -1 {
		t.Fatal("the reserve stayed though none is wanted")
	}
}

func TestAReserveThatCannotBeMadeDoesNoHarm(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.Dir = t.TempDir()
	o.FS = nil
	o.ReserveBytes = 1 << 20
	o.LowSpaceBytes, o.CriticalSpaceBytes = 2, 1
	e := mustOpen(t, o) // on the real disk: allocated, not written
	info, err := storefs.Raw(e.opts.FS).Stat(e.dir.File(layout.ReserveName))
	if err != nil || info.Size() != 1<<20 {
		t.Fatal(info, err)
	}
	if level, free, low, critical := e.Space(); level != SpaceOK || free == 0 || low != 2 || critical != 1 {
		t.Fatal(level, free, low, critical)
	}
	mustClose(t, e)
}

// logLines collects what is logged, by message.
type logLines struct {
	mu    sync.Mutex
	lines map[string]int
	total int
}

func (l *logLines) Enabled(context.Context, slog.Level) bool { return true }
func (l *logLines) WithAttrs([]slog.Attr) slog.Handler       { return l }
func (l *logLines) WithGroup(string) slog.Handler            { return l }
func (l *logLines) Handle(_ context.Context, r slog.Record) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lines == nil {
		l.lines = make(map[string]int)
	}
	if r.Level >= slog.LevelWarn {
		l.lines[r.Message]++
		l.total++
	}
	return nil
}

func (l *logLines) count() (total int, all string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.total, fmt.Sprint(l.lines)
}

// failTables makes each new table fail as on a full disk, and leaves the log and the manifest alone.
func failTables(fs *FS, err error) {
	storefs.FailOnly(fs, ".sst")
	fs.FailWrites(err)
}

func TestAFlushOnAFullDiskTriesAgainWithoutASpinAndEndsWhenSpaceReturns(t *testing.T) {
	lines := &logLines{}
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.Logger = slog.New(lines)
	o.spaceWait = 20 * time.Millisecond
	e := mustOpen(t, o)
	failTables(fs, syscall.ENOSPC)
	commit(t, e, true, func(b *Batch) { b.SetIDRecord(7, IDRecord{NextReplicaID: 3}) })
	start := time.Now() // before the first attempt, however late this goroutine runs again
	done, err := e.db.AsyncFlush()
	if err != nil {
		t.Fatal(err)
	}
	waitFor(t, "ten tries", func() bool { return testutil.Value(t, e.metrics.backgroundErrors) >= 10 })
	took := time.Since(start)
	if least := 8 * o.spaceWait; took < least {
		t.Errorf("ten tries in %s: at least %s apart each", took, o.spaceWait)
	}
	commit(t, e, true, func(b *Batch) { b.SetIDRecord(8, IDRecord{NextReplicaID: 3}) }) // the log has space
	failTables(fs, nil)
	<-done
	if m, ok, err := e.ReplicaIDs(7); !ok || err != nil || m.NextReplicaID != 3 {
		t.Fatal(m, ok, err)
	}
	mustClose(t, e)
	if n, all := lines.count(); n > 6 {
		t.Errorf("%d lines about ten failures: %s", n, all)
	}
}

func TestAStoreThatHasFailedDoesNotSpinOnAFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := NewMemFS()
		o := testOptions(t, fs)
		o.Fatal, o.spaceWait = func(error) {}, time.Second
		e := mustOpen(t, o)
		putRows(t, e, 0, 100)
		fs.SetFree(0)
		e.state.Fail(syscall.ENOSPC)
		flushed := testutil.Result(e.db.AsyncFlush())(t)
		time.Sleep(10*time.Second + o.spaceWait/2) // ends within a pause, and never during a spin
		if n := testutil.Value(t, e.metrics.backgroundErrors); n < 2 || n > 11 {
			t.Errorf("%v flushes have failed in 10 s, want about one a second", n)
		}
		fs.SetFree(100 << 30)
		<-flushed
		began := time.Now()
		testutil.Must(t, errors.Join(e.db.Set(rowKey(0), nil, nil), e.db.Flush()))
		if took := time.Since(began); took >= o.spaceWait {
			t.Errorf("a flush has taken %s, although the disk has space again", took)
		}
		if err := e.Close(); !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("Close returned %v, want the failure", err)
		}
	})
}

func TestAStoreThatAFullDiskHasEndedStartsAgainWithTheReserveFreed(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.LowSpaceBytes, o.CriticalSpaceBytes, o.ReserveBytes = 8<<20, 2<<20, 1<<20
	fatal := make(chan error, 1)
	o.Fatal = func(err error) { fatal <- err }
	fs.SetFree(100 << 20)
	e := mustOpen(t, o)
	commit(t, e, true, func(b *Batch) { b.Put(userKey(1), ValueHeader{Version: 1}, []byte("kept")) })
	fs.SetFree(0)
	fs.FailSyncs(syscall.ENOSPC)
	b := e.NewBatch()
	b.Put(userKey(2), ValueHeader{Version: 1}, []byte("lost"))
	if err := e.Commit(b, true); err == nil || !strings.Contains(err.Error(), syscall.ENOSPC.Error()) {
		t.Fatalf("a write to a full disk: %v", err)
	}
	if err := <-fatal; !vfs.IsNoSpaceError(err) {
		t.Fatal(err)
	}
	if err := e.Close(); err == nil {
		t.Fatal("closed without a word")
	}
	fs.FailSyncs(nil)
	fs.FailWrites(syscall.ENOSPC)
	wantRefusal(t, o, ExitNoSpace) // still nothing: the reserve of this disk is no help
	if n := filesWith(t, fs, layout.ReserveName); len(n) != 0 {
		t.Fatal("the reserve was not freed")
	}
	fs.FailWrites(nil) // the reserve's space
	fs.SetFree(1 << 20)
	o.Fatal = func(err error) { t.Errorf("fatal: %v", err) }
	e = mustOpen(t, o)
	defer mustClose(t, e)
	if _, v, ok, err := e.Get(userKey(1), nil); !ok || err != nil || string(v) != "kept" {
		t.Fatal(ok, err)
	}
	if level, _, _, _ := e.Space(); level != SpaceCritical {
		t.Fatalf("level %s", level)
	}
	commit(t, e, true, func(b *Batch) { b.Delete(userKey(1)) })
}

// What a store uses does not change by its being opened again, and what it gave back is never counted below zero.
func TestDiskStatsCountSeparatedValuesOfEarlierIncarnations(t *testing.T) {
	const rows, size = 100, 10_000
	rng, _ := seeded(t)
	value := make([]byte, size) // that does not compress
	fs := NewMemFS()
	o := testOptions(t, fs)
	e := mustOpen(t, o)
	commit(t, e, false, func(b *Batch) {
		for i := range rows {
			for j := range value {
				value[j] = byte(rng.Uint32())
			}
			b.Put(userKey(i), ValueHeader{Version: 1}, value)
		}
	})
	if err := e.checkpoints.FlushAll(); err != nil {
		t.Fatal(err)
	}
	if len(filesWith(t, fs, ".blob")) == 0 {
		t.Fatal("no values were separated")
	}
	mustClose(t, e)
	e = mustOpen(t, o)
	defer mustClose(t, e)
	_, before := e.DiskStats()
	if before < rows*size || before > 3*rows*size {
		t.Errorf("%d bytes used when opened again", before)
	}
	commit(t, e, false, func(b *Batch) {
		for i := range rows {
			b.Delete(userKey(i))
		}
	})
	if err := e.db.Compact(t.Context(), userKey(0), userKey(rows), false); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the files of values to go", func() bool { return len(filesWith(t, fs, ".blob")) == 0 })
	waitFor(t, "their bytes to be given back", func() bool {
		_, left := e.DiskStats()
		_, logged := e.wal.Usage()
		return left-logged < rows*size/2
	})
}
