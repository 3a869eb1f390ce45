package engine

import (
	"bytes"
	"maps"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/testutil"
)

// A store below clusterversion.V3 has its last commits in Pebble's log. The engine reads such a log, but never writes one.

// A crasher syncs each batch to the log of a closed store, or of a new one. It returns the disk after a crash.
type crasher func(t *testing.T, o Options, batches []func(*Batch)) *FS

// withBothLogs runs a test on a store with Pebble's log, and on one with its own.
func withBothLogs(t *testing.T, test func(*testing.T, crasher)) {
	t.Run("pebble", func(t *testing.T) { test(t, crashWithPebblesLog) })
	t.Run("own", func(t *testing.T) { test(t, crashWithOwnLog) })
}

func crashWithOwnLog(t *testing.T, o Options, batches []func(*Batch)) *FS {
	e := mustOpen(t, o)
	defer mustClose(t, e)
	for _, fill := range batches {
		commit(t, e, true, fill)
	}
	return o.FS.CrashClone(100, 1)
}

// oldFormat is the last format with Pebble's log.
var oldFormat = layout.FormatOf(clusterversion.V3 - 1)

func crashWithPebblesLog(t *testing.T, o Options, batches []func(*Batch)) *FS {
	mustClose(t, mustOpen(t, o))
	makeOld(t, o.FS, oldFormat)
	po := o.withDefaults().pebbleOptions()
	po.FS, po.DisableAutomaticCompactions = storefs.Raw(o.FS), true
	db := testutil.Result(pebble.Open(o.Dir, po))(t)
	pool := batch.NewPool(db, rowcache.New(0), lifecycle.New(nil))
	for _, fill := range batches {
		b := pool.Get()
		fill(b)
		testutil.Must(t, b.Err(), db.Apply(batch.Raw(b).Pebble(), pebble.Sync))
		b.Close()
	}
	crashed := o.FS.CrashClone(100, 1)
	testutil.Must(t, db.Close())
	return crashed
}

// makeOld gives a closed store an old marker, and removes the files that a store of that format lacks.
func makeOld(t *testing.T, fs *FS, format uint32) {
	for _, name := range append(filesWith(t, fs, layout.SegmentSuffix), wal.CheckpointName, wal.WitnessName) {
		remove(t, fs, name)
	}
	writeFile(t, fs, layout.MarkerName, layout.EncodeMarker(layout.Marker{Format: format, State: layout.MarkerReady}))
}

// singlePuts returns a batch for each of the first n rows.
func singlePuts(n int) (batches []func(*Batch)) {
	for i := range n {
		batches = append(batches, func(b *Batch) { b.Put(userKey(i), ValueHeader{Version: 1}, userValue(i)) })
	}
	return batches
}

// checkUpgraded opens a store, which must have the first n rows, and must have left Pebble's log behind.
func checkUpgraded(t *testing.T, o Options, n int) {
	t.Helper()
	e := mustOpen(t, o)
	for i := range n {
		if _, v, _, err := e.Get(userKey(i), nil); err != nil || !bytes.Equal(v, userValue(i)) {
			t.Fatalf("row %d is missing or wrong: %v", i, err)
		}
	}
	mustClose(t, e)
	if marked := testutil.Result(MarkedVersion(o))(t); marked < clusterversion.Oldest {
		t.Fatalf("the store is still marked with version %s", marked)
	}
}

func TestACrashAnywhereInTheFirstStartOnPebblesLogLosesNothing(t *testing.T) {
	const n = 60
	for _, keys := range []string{"", "1"} {
		o := testOptions(t, NewMemFS())
		o.FS = crashWithPebblesLog(t, o, singlePuts(n))
		o = smallWAL(withKeys(t, o, keys))
		var mu sync.Mutex
		var clones []*FS
		stop := crashesAtEveryStep(o.FS, 1, 1, func(clone *FS) {
			mu.Lock()
			defer mu.Unlock()
			clones = append(clones, clone)
		})
		checkUpgraded(t, o, n)
		stop()
		if len(clones) < 20 {
			t.Fatalf("only %d moments seen", len(clones))
		}
		for _, o.FS = range clones {
			checkUpgraded(t, o, n)
		}
	}
}

func TestAFirstStartThatLacksSpaceLeavesTheStoreToItsRelease(t *testing.T) {
	const n = 200
	o := testOptions(t, NewMemFS())
	o.FS = crashWithPebblesLog(t, o, singlePuts(n))
	before, _ := o.FS.Files(testDir)
	o.FS.LimitSpace(testDir, 100<<10)
	wantRefusal(t, o, ExitNoSpace)
	if after, _ := o.FS.Files(testDir); !maps.Equal(before, after) {
		t.Errorf("the files were %v, and are %v", before, after)
	}
	if marker, _ := formats(t, o.FS); marker != oldFormat {
		t.Errorf("the marker has format %d", marker)
	}
	o.FS.SetFree(FreeUnknown)
	checkUpgraded(t, o, n)
}

func TestPebblesLogIsRefusedIfItIsShorterThanTheWitnessSays(t *testing.T) {
	const n = 60
	o := testOptions(t, NewMemFS())
	o.FS = crashWithPebblesLog(t, o, singlePuts(n))
	name := lastLog(t, o.FS)
	whole := readFile(t, o.FS, name)
	seen := wal.Witnessed{Format: oldFormat, State: layout.MarkerReady}
	seen.Logs[0].Num, _ = layout.FileNumber(name, "", layout.LogSuffix)
	seen.Logs[0].Size = uint64(len(whole)) * 3 / 4
	e := assemble(o.withDefaults(), nil)
	testutil.Must(t, e.witness.Adopt(seen, false, wal.FileEnd{}))
	e.witness.Sync()
	testutil.Must(t, e.witness.Close())
	e.events.Close()

	writeFile(t, o.FS, name, whole[:len(whole)/2])
	wantRefusal(t, o, ExitCorrupt)
	writeFile(t, o.FS, name, whole)
	checkUpgraded(t, o, n)
}
