package engine

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
)

// agedStore is a store that has been through restarts and ingestions, with earlier copies of its disk.
type agedStore struct {
	*walModel
	options          Options
	earlier          []*FS
	crashed, stopped *FS
	written          map[string]bool // each key with each value that it has had
	staged           TableSet
}

func ageStore(t *testing.T, keys string) *agedStore {
	fs := NewMemFS()
	fs.SetFree(1 << 40)
	o := withKeys(t, testOptions(t, fs), keys)
	o.segmentBytes, o.MemTableBytes, o.blockBytes, o.ReserveBytes, o.CacheBytes = 8<<10, 128<<10, 1<<10, 100, 1<<20
	s := &agedStore{walModel: newWALModel(t, rand.New(rand.NewPCG(1, 1)), mustOpen(t, o)), options: o, written: map[string]bool{}}
	steps := func(n int) {
		s.earlier = append(s.earlier, fs.CrashClone(100, 1))
		for range n {
			s.step()
			for k, v := range s.rows {
				s.written[k+string(v)] = true
			}
		}
	}
	steps(20)
	steps(30)
	mustClose(t, s.e)
	steps(0)
	s.e = mustOpen(t, o)
	for i := range s.logs {
		s.logs[i] = mustLog(t, s.e, loadReplica(t, s.e, walDesc(i).Shard))
	}
	steps(40)
	steps(5)
	s.ingest(0)
	steps(30)
	steps(10)
	s.staged = TableSet{Shard: 1, ID: 1, Version: 1}
	if err := s.e.StageTables(s.staged, 1, func(add RowFunc) error { return add(userKey(1), userValue(1), 0) }); err != nil {
		t.Fatal(err)
	}
	writeFile(t, fs, damage.ListName, []byte("000001.sst\n"))
	commit(t, s.e, true, func(b *Batch) { b.Delete(userKey(0)) })
	s.e.witness.RecordLogs(s.e.wal) // a second passes
	s.crashed = fs.CrashClone(100, 1)
	mustClose(t, s.e)
	s.stopped = fs
	return s
}

// kindOf returns a name without its numbers.
func kindOf(name string) string { return regexp.MustCompile(`[0-9]+`).ReplaceAllString(name, "") }

// eachLoss calls check with a copy of the disk for each way in which a file can lose something. Of each kind of file it takes the
// oldest and the two newest.
func (s *agedStore) eachLoss(t *testing.T, from *FS, check func(fs *FS, name, how string)) {
	sizes, err := from.Files(testDir)
	if err != nil {
		t.Fatal(err)
	}
	byKind := map[string][]string{}
	staged := fmt.Sprintf("ingest/%d-%x-%x-1-false/000000.sst", uint64(s.staged.Shard), s.staged.ID, s.staged.Version)
	for _, name := range append(slices.Sorted(maps.Keys(sizes)), staged) {
		names := append(byKind[kindOf(name)], name)
		if len(names) > 3 {
			names = slices.Delete(names, 1, 2)
		}
		byKind[kindOf(name)] = names
	}
	for _, kind := range []string{".sst", ".blob", "MANIFEST-", "OPTIONS-", layout.MarkerName, wal.WitnessName, layout.ReserveName, "marker.manifest..MANIFEST-"} {
		if byKind[kind] == nil {
			t.Fatalf("no file of the kind %s among %v", kind, sizes)
		}
	}
	for _, name := range slices.Concat(slices.Collect(maps.Values(byKind))...) {
		fs := from.CrashClone(100, 1)
		remove(t, fs, name)
		check(fs, name, "missing")
		whole := readFile(t, from, name)
		n, tried := len(whole), [][]byte{whole}
		try := func(how string, content []byte) {
			if !slices.ContainsFunc(tried, func(b []byte) bool { return bytes.Equal(b, content) }) {
				tried = append(tried, content)
				fs := from.CrashClone(100, 1)
				writeFile(t, fs, name, content)
				check(fs, name, how)
			}
		}
		try("empty", nil)
		try("without its last byte", whole[:max(n-1, 0)])
		try("halved", whole[:n/2])
		try("zeroed", make([]byte, n))
		try("zeroed at its start", append(make([]byte, n/4), whole[n/4:]...))
		try("zeroed at its end", append(bytes.Clone(whole[:n/2]), make([]byte, n-n/2)...))
		for i, old := range s.earlier {
			if _, err := storefs.Raw(old).Stat(testDir + "/" + name); err == nil {
				try(fmt.Sprintf("as in copy %d", i), readFile(t, old, name))
			}
		}
	}
}

// startsWhole reports whether the store starts and can be read. It fails the test if the store serves anything but its last state.
func (s *agedStore) startsWhole(t *testing.T, fs *FS, what string) bool {
	o := s.options
	o.FS, o.damageDelay = fs, time.Minute
	e, err := Open(o)
	if err != nil {
		if ExitCode(err) != ExitCorrupt {
			t.Errorf("%s: %v", what, err)
		}
		return false
	}
	defer mustClose(t, e)
	err = lsm.Iterate(e.db, []byte{layout.SpaceLocal}, []byte{layout.DataEnd}, func(it *pebble.Iterator) (err error) {
		for ok := it.First(); ok && err == nil; ok = it.Next() {
			_, err = it.ValueAndErr()
		}
		return err
	})
	if errors.Is(err, ErrCorrupt) {
		return false
	}
	s.check(e, len(s.states)-1, what)
	rows := 0
	err = e.ReadTables(s.staged, func(key, value []byte, _ uint64) error {
		if rows++; !bytes.Equal(key, userKey(1)) || !bytes.Equal(value, userValue(1)) {
			t.Errorf("%s: the staged row %q is wrong", what, key)
		}
		return nil
	})
	if err == nil && rows != 1 {
		t.Errorf("%s: %d staged rows", what, rows)
	}
	return err == nil
}

// salvagesWhole reports whether all rows are salvaged without a doubt. It fails the test if a row is wrong and not in doubt.
func (s *agedStore) salvagesWhole(t *testing.T, fs *FS, what string) bool {
	rows, losses := salvageWith(t, fs, s.options.KeyFile)
	losses = slices.DeleteFunc(losses, func(l Loss) bool { return strings.Contains(l.Reason, "had not applied") }) // the model has not either
	want := maps.Clone(s.rows)
	maps.DeleteFunc(want, func(k string, _ []byte) bool { return k[0] != base.SpaceUser }) // a salvage returns no records
	for k, v := range rows {
		if !s.written[k+string(v)] {
			t.Errorf("%s: %q is salvaged with a value that it never had", what, k)
		}
	}
	checkSalvaged(t, what, rows, want, losses)
	return len(losses) == 0
}

// Rule D3.
func TestWhicheverFileIsCutZeroedStaleOrMissingAStoreIsWholeOrRefused(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	for _, keys := range []string{"", "1"} {
		s := ageStore(t, keys)
		for end, from := range map[string]*FS{"a crash": s.crashed, "a stop": s.stopped} {
			s.eachLoss(t, from, func(fs *FS, name, how string) {
				what := fmt.Sprintf("with keys %q after %s, %s %s", keys, end, name, how)
				salvaged, started := s.salvagesWhole(t, fs, what), s.startsWhole(t, fs, what)
				needless := slices.Contains([]string{wal.WitnessName, layout.ReserveName, damage.ListName, "LOCK"}, name) ||
					end == "a stop" && strings.HasSuffix(name, layout.SegmentSuffix) && how != "missing"
				if needless && !started {
					t.Errorf("%s: the store does not serve, though it does not need the file", what)
				}
				if !salvaged && (needless || name == layout.MarkerName || name == wal.CheckpointName || strings.HasPrefix(name, "OPTIONS") ||
					strings.HasPrefix(name, "marker.") || strings.HasPrefix(name, layout.ManifestPrefix) && how == "without its last byte") {
					t.Errorf("%s: salvaged rows are in doubt", what)
				}
			})
		}
	}
}

func TestAManifestThatHasLostAnEditIsRefusedBeforePebbleDeletesItsTables(t *testing.T) {
	for _, lost := range []string{"", wal.WitnessName} { // CHECKPOINT knows it too
		fs := NewMemFS()
		filled(t, fs)
		name := currentManifest(t, fs)
		whole := readFile(t, fs, name)
		writeFile(t, fs, name, whole[:len(whole)/2])
		if lost != "" {
			remove(t, fs, lost)
		}
		_, inspected := Inspect(testOptions(t, fs))
		_, opened := Open(testOptions(t, fs))
		for _, err := range []error{inspected, opened} {
			if ExitCode(err) != ExitCorrupt || !strings.Contains(err.Error(), name+" has lost its end") {
				t.Fatalf("without %q: %v", lost, err)
			}
		}
		writeFile(t, fs, name, whole)
		e := mustOpen(t, testOptions(t, fs))
		if _, _, ok, err := e.Get(userKey(119), nil); !ok || err != nil {
			t.Errorf("with the manifest back: %t, %v", ok, err)
		}
		mustClose(t, e)
	}
}

// A kill may come before the sync of an edit, or between that sync and the witness. A start with nothing to replay goes on with
// that manifest.
func TestAStartSyncsAndWitnessesTheManifestThatItFinds(t *testing.T) {
	fs := NewMemFS()
	filled(t, fs)
	name := currentManifest(t, fs)
	whole := readFile(t, fs, name)
	writeFile(t, fs, name, whole[:len(whole)-1])
	file, err := storefs.Raw(fs).OpenReadWrite(testDir+"/"+name, vfs.WriteCategoryUnspecified)
	if err != nil {
		t.Fatal(err)
	}
	_, err = file.WriteAt(bytes.Clone(whole), 0)
	err = errors.Join(err, file.Close(), fs.EditFile(testDir+"/"+wal.CheckpointName, func(b []byte) []byte {
		clear(b[wal.CheckpointLen:wal.MaxBlock])
		return b
	}))
	if err != nil {
		t.Fatal(err)
	}
	remove(t, fs, wal.WitnessName)

	e := mustOpen(t, testOptions(t, fs))
	defer mustClose(t, e)
	mustClose(t, mustOpen(t, testOptions(t, fs.CrashClone(0, 1))))

	cut := fs.CrashClone(100, 1)
	name = currentManifest(t, cut)
	whole = readFile(t, cut, name)
	writeFile(t, cut, name, whole[:len(whole)-1])
	wantRefusal(t, testOptions(t, cut), ExitCorrupt)
}

// badSector fails all access to one file until it is removed.
type badSector struct {
	vfs.FS
	path    string
	removed atomic.Bool
}

func (f *badSector) Open(path string, opts ...vfs.OpenOption) (vfs.File, error) {
	if path == f.path && !f.removed.Load() {
		return nil, syscall.EIO
	}
	return f.FS.Open(path, opts...)
}

func (f *badSector) OpenReadWrite(path string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	if path == f.path && !f.removed.Load() {
		return nil, syscall.EIO
	}
	return f.FS.OpenReadWrite(path, c, opts...)
}

func (f *badSector) Remove(path string) error {
	if path == f.path {
		f.removed.Store(true)
	}
	return f.FS.Remove(path)
}

func TestAWitnessThatTheDiskCannotReadIsReplaced(t *testing.T) {
	fs := NewMemFS()
	filled(t, fs)
	storefs.SetRaw(fs, &badSector{FS: storefs.Raw(fs), path: testDir + "/" + wal.WitnessName})
	mustClose(t, mustOpen(t, testOptions(t, fs)))
	if w, err := wal.DecodeWitness(readFile(t, fs, wal.WitnessName)); err != nil || w.Manifest.Size == 0 {
		t.Errorf("%+v, %v", w, err)
	}
}

func TestAMissingFileOfValuesIsNotHiddenByALeftover(t *testing.T) {
	fs := NewMemFS()
	filled(t, fs)
	name := filesWith(t, fs, ".blob")[0]
	writeFile(t, fs, layout.BlobName(999), readFile(t, fs, name))
	remove(t, fs, name)
	if _, err := Open(testOptions(t, fs)); ExitCode(err) != ExitCorrupt || !strings.Contains(err.Error(), name) {
		t.Fatal(err)
	}
}

func TestTheEndOfTheLogIsWitnessedWithinASecondAndNotAgainWhileIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := NewMemFS()
		o := testOptions(t, fs)
		o.ProbeInterval = time.Second
		e := mustOpen(t, o)
		defer mustClose(t, e)
		commit(t, e, true, func(b *Batch) { b.Put(userKey(1), ValueHeader{Version: 1}, userValue(1)) })
		synctest.Sleep(time.Second)
		o.FS = fs.CrashClone(0, 1)
		for _, name := range filesWith(t, fs, layout.SegmentSuffix) {
			writeFile(t, o.FS, name, nil)
		}
		wantRefusal(t, o, ExitCorrupt)
		before := readFile(t, fs, wal.WitnessName)
		time.Sleep(time.Minute)
		if !bytes.Equal(readFile(t, fs, wal.WitnessName), before) {
			t.Error("an idle store writes its witness")
		}
	})
}
