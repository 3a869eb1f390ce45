package engine

import (
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
)

const crashedRows = 900

// crashWithALongLog returns the options of a store that has crashed with all its rows and entries in its log.
func crashWithALongLog(t *testing.T, o Options) Options {
	t.Helper()
	storefs.Raw(o.FS).(*vfs.MemFS).TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: 20 << 20, TotalBytes: 20 << 20})
	o.LowSpaceBytes, o.segmentBytes, o.MemTableBytes = 1<<20, 192<<10, 8<<20
	e := mustOpen(t, o)
	defer mustClose(t, e)
	fillAndSync(t, e, crashedRows)
	e.Space()
	o.FS = o.FS.CrashClone(100, 1)
	o.MemTableBytes = 256 << 10 // the replay flushes several times
	return o
}

// Rule D5.
func TestAStartThatLacksSpaceChangesNothingAndSaysHowMuchToFree(t *testing.T) {
	o := testOptions(t, NewMemFS())
	o.ReserveBytes = 300 << 10
	o = crashWithALongLog(t, o)
	before, _ := o.FS.Files(testDir)
	o.FS.LimitSpace(testDir, 100<<10)
	_, err := Open(o)
	if ExitCode(err) != ExitNoSpace {
		t.Fatal(err)
	}
	if after, _ := o.FS.Files(testDir); !maps.Equal(before, after) {
		t.Errorf("the files were %v, and are %v", before, after)
	}
	var mib uint64
	_, advice, _ := strings.Cut(err.Error(), "free at least ")
	if _, scanErr := fmt.Sscanf(advice, "%d MiB", &mib); scanErr != nil || mib > 3 {
		t.Fatalf("%v: %v", err, scanErr)
	}
	o.FS.LimitSpace(testDir, 100<<10+mib<<20)
	e := mustOpen(t, o)
	o.FS.SetFree(FreeUnknown)
	mustClose(t, e)
	checkFilled(t, o, crashedRows)
}

func TestTheSpaceForAStartCountsTheKeysInItsNewManifest(t *testing.T) {
	o := testOptions(t, NewMemFS())
	e := mustOpen(t, o)
	defer mustClose(t, e)
	e.scheduler.SetPaused(true)
	for i := range 5 {
		commit(t, e, false, func(b *Batch) { b.Put(append(userKey(i), noise(i, 4000)...), ValueHeader{Version: 1}, nil) })
		if err := e.checkpoints.FlushAll(); err != nil {
			t.Fatal(err)
		}
	}
	found, err := precheck.CheckStore(e.walFiles(), layout.FormatOf(e.AcceptedVersion()), layout.MarkerReady)
	if err != nil {
		t.Fatal(err)
	}
	if plan, err := space.PlanStart(e.dir, found, 1<<40); err != nil || plan.Need < wal.StartBytes+5*2*4000 {
		t.Errorf("%d bytes beyond the small files: %v", plan.Need-wal.StartBytes, err)
	}
}

func TestTheReserveGrowsToWhatAReplayNeeds(t *testing.T) {
	o := crashWithALongLog(t, testOptions(t, NewMemFS()))
	o.FS.LimitSpace(testDir, 0)
	e := mustOpen(t, o)
	o.FS.SetFree(FreeUnknown)
	mustClose(t, e)
	checkFilled(t, o, crashedRows)
}

func TestAStartOnAFullDiskTakesTheSpaceOfUnfinishedTables(t *testing.T) {
	fs := NewMemFS()
	filled(t, fs)
	writeFile(t, fs, layout.TableName(999), make([]byte, 1<<20))
	fs.LimitSpace(testDir, 0)
	mustClose(t, mustOpen(t, testOptions(t, fs)))
}
