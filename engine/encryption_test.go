package engine

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/internal/test/testutil"
)

// keyFile writes a key for each hex digit, and the line "none" for a hyphen. Without digits there is no file.
func keyFile(t testing.TB, digits string) string {
	if digits == "" {
		return ""
	}
	var text string
	for _, d := range digits {
		if d == '-' {
			text += "none\n"
		} else {
			text += strings.Repeat(string(d), 64) + "\n"
		}
	}
	return testutil.WriteFile(t, filepath.Join(t.TempDir(), "keys"), text)
}

func keyID(t testing.TB, digit string) string {
	return testutil.Result(keyfile.ReadForStore(keyFile(t, digit)))(t).Current()
}

func withKeys(t testing.TB, o Options, digits string) Options {
	o.KeyFile = keyFile(t, digits)
	return o
}

// storedFiles returns the bytes of all files below a directory, by path.
func storedFiles(t testing.TB, fs vfs.FS, dir string) map[string]string {
	all := map[string]string{}
	for _, name := range testutil.Result(fs.List(dir))(t) {
		path := fs.PathJoin(dir, name)
		if testutil.Result(fs.Stat(path))(t).IsDir() {
			maps.Copy(all, storedFiles(t, fs, path))
		} else {
			all[path] = string(testutil.Result(storefs.ReadFile(fs, path))(t))
		}
	}
	return all
}

// keystreamAudit sees all that reaches the disk, and fails the test if two contents are stored under one salt and offset.
type keystreamAudit struct {
	t  *testing.T
	mu sync.Mutex
	at map[string][]byte // the ciphertext so far, by header
}

func (a *keystreamAudit) watch(fs *FS) { storefs.SetRaw(fs, auditedFS{storefs.Raw(fs), a}) }

type auditedFS struct {
	vfs.FS
	audit *keystreamAudit
}

// auditedFile takes the header from the disk, so it also notices a writer that goes on under an old one.
type auditedFile struct {
	vfs.File
	audit *keystreamAudit
	next  int64
}

func (fs auditedFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return fs.wrap(fs.FS.Create(name, c))
}

func (fs auditedFS) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return fs.wrap(fs.FS.OpenReadWrite(name, c, opts...))
}

func (fs auditedFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if err := fs.Rename(from, to); err != nil {
		return nil, err
	}
	return fs.OpenReadWrite(to, c) // in memory, a reused file cannot be read
}

func (fs auditedFS) wrap(file vfs.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return &auditedFile{File: file, audit: fs.audit}, nil
}

func (f *auditedFile) Write(p []byte) (int, error) {
	f.note(p, f.next)
	f.next += int64(len(p))
	return f.File.Write(p)
}

func (f *auditedFile) WriteAt(p []byte, off int64) (int, error) {
	f.note(p, off)
	return f.File.WriteAt(p, off)
}

func (f *auditedFile) note(p []byte, off int64) {
	header := make([]byte, 128)
	_, _ = f.ReadAt(header, 0)
	if off < storefs.HeaderLen || !bytes.HasPrefix(header, []byte("shardd encrypted")) {
		return
	}
	a := f.audit
	a.mu.Lock()
	defer a.mu.Unlock()
	if known := a.at[string(header)]; off-storefs.HeaderLen != int64(len(known)) {
		a.t.Errorf("a write at %d uses a keystream of which %d bytes are used up", off-storefs.HeaderLen, len(known))
	}
	a.at[string(header)] = append(a.at[string(header)], p...)
}

// Each process run begins on a crashed disk of the one before, with the next key file. It converts the files beside random commits.
func TestACrashAnywhereInAChangeOfKeysLosesNothingAndReusesNoKeystream(t *testing.T) {
	rng, seed := seeded(t)
	audit := &keystreamAudit{t: t, at: map[string][]byte{}}
	o := smallWAL(testOptions(t, NewMemFS()))
	m := newWALModel(t, rng, mustOpen(t, o))
	oneIn, checked := 8, 0
	if testing.Short() {
		oneIn = 60
	}
	for run, keys := range []string{"1", "1", "21", "-2", "3"} {
		commit(t, m.e, true, func(b *Batch) { b.Delete(userKey(0)) })
		m.expect()()
		o.FS = o.FS.CrashClone(50, seed)
		mustClose(t, m.e)
		audit.watch(o.FS)

		var crashes []*FS
		durable := []int{m.durable} // read before the next clone is made, so never too high for it
		stop := crashesAtEveryStep(o.FS, seed+int64(run), oneIn, func(clone *FS) {
			m.mu.Lock()
			defer m.mu.Unlock()
			crashes, durable = append(crashes, clone), append(durable, m.durable)
		})
		o = withKeys(t, o, keys)
		m.e = mustOpen(t, o)
		for i := range m.logs {
			m.logs[i] = mustLog(t, m.e, loadReplica(t, m.e, walDesc(i).Shard))
		}
		var converting sync.WaitGroup
		converting.Go(func() { m.e.convertFiles(t.Context()) })
		for range 80 {
			m.step()
		}
		converting.Wait()
		stop()

		reopen := func(fs *FS, keys string, from int, when string) {
			again := withKeys(t, o, keys)
			again.FS = fs
			audit.watch(fs)
			e := mustOpen(t, again)
			defer mustClose(t, e)
			m.check(e, from, fmt.Sprintf("keys %s, %s", keys, when))
			if rng.IntN(4) == 0 {
				e.convertFiles(t.Context())
				m.check(e, from, fmt.Sprintf("keys %s, %s, converted", keys, when))
			}
			checked++
		}
		reopen(o.FS.CrashClone(0, seed), strings.Trim(keys[:1], "-"), m.durable, "without the old key")
		for i, fs := range crashes {
			reopen(fs, keys, durable[i], fmt.Sprint("crash ", i))
		}
	}
	mustClose(t, m.e)
	t.Logf("%d crashes, %d keystreams", checked, len(audit.at))
	if checked < 800/oneIn || len(audit.at) < 100 {
		t.Error("too little happened")
	}
}

// markedStore leaves a marker in every kind of file that can hold rows, and returns the open store.
func markedStore(t *testing.T, o Options, marker string) *Engine {
	e := mustOpen(t, o)
	key := func(i int) []byte { return base.UserKey(fmt.Appendf(nil, "%s%04d", marker, i)) }
	value := func(i int) []byte { return append(noise(i, i%2*400), marker...) }
	l := mustLog(t, e, newReplica(t, e, 7))
	for i := range 300 {
		commit(t, e, true, func(b *Batch) {
			b.Put(key(i), ValueHeader{Version: 1}, value(i))
			l.Append(b, entries(6, InitialIndex+1+uint64(i), string(value(i))))
		})
		if i == 200 {
			testutil.Must(t, e.checkpoints.FlushAll())
		}
	}
	testutil.Must(t,
		e.StageTables(TableSet{Shard: 7, ID: 1, Version: 1}, 1, func(add RowFunc) error { return add(key(1), value(1), 0) }),
		storefs.WriteFile(e.reclaimer.Unguarded, e.dir.File(layout.StripesName), key(1)))
	return e
}

// kindsWith returns the kinds of the files that hold a text in clear.
func kindsWith(t *testing.T, fs *FS, text string) (kinds []string) {
	for path, content := range storedFiles(t, storefs.Raw(fs.CrashClone(100, 1)), testDir) {
		if strings.Contains(content, text) {
			kinds = append(kinds, kindOf(strings.Split(path, "/")[1]))
		}
	}
	slices.Sort(kinds)
	return slices.Compact(kinds)
}

func TestNoRowReachesTheDiskInClear(t *testing.T) {
	const marker = "a-secret-marker"
	for _, keys := range []string{"", "1"} {
		o := withKeys(t, testOptions(t, NewMemFS()), keys)
		e := markedStore(t, o, marker)
		scratch, got := testutil.Result(e.NewScratchFile())(t), make([]byte, len(marker)-1)
		testutil.Result(scratch.Write([]byte(marker)))(t)
		testutil.Result(scratch.ReadAt(got, 1))(t)
		want := []string{".blob", ".sst", ".wal", "MANIFEST-", "STRIPES", "ingest", "staging"}
		if keys != "" {
			want = nil
		}
		if kinds := kindsWith(t, o.FS, marker); !slices.Equal(kinds, want) || string(got) != marker[1:] {
			t.Errorf("keys %q: the marker is in %v, and the scratch file has %q", keys, kinds, got)
		}
		if st := testutil.Result(e.SurveyEncryption())(t); len(st.Others) > 0 || len(st.Uses) != 1 || st.Left() > 0 {
			t.Errorf("keys %q: %+v", keys, st)
		}
		testutil.Must(t, scratch.Close())
		mustClose(t, e)
	}
}

func TestAnIdleStoreConvertsEveryFileAndBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const marker = "a-secret-marker"
		o := upkeptOptions(t)
		mustClose(t, markedStore(t, o, marker))
		writeFile(t, o.FS, "000007.sst.bak", nil)
		for _, keys := range []string{"1", "21", "-2"} {
			e := mustOpen(t, withKeys(t, o, keys))
			time.Sleep(time.Second)
			st := testutil.Result(e.SurveyEncryption())(t)
			if len(st.Uses) != 1 || st.Uses[0].Key != keyID(t, keys) || st.Blocked != nil || e.Encryption().Left() > 0 {
				t.Errorf("keys %s: %+v", keys, st)
			}
			if kinds := kindsWith(t, o.FS, marker); (len(kinds) > 0) != (keys == "-2") || !slices.Equal(st.Others, []string{"000007.sst.bak"}) {
				t.Errorf("keys %s: the marker is in %v, and the other files are %v", keys, kinds, st.Others)
			}
			testutil.Must(t, e.ReadTables(TableSet{Shard: 7, ID: 1, Version: 1}, func(_, _ []byte, _ uint64) error { return nil }))
			mustClose(t, e)
			if m, _, err := precheck.ReadMarker(storefs.Raw(o.FS), testDir); err != nil || m.Encrypted != (keys != "-2") {
				t.Errorf("keys %s: the marker is %+v: %v", keys, m, err)
			}
		}
		mustClose(t, mustOpen(t, o))
	})
}

func TestAMissingKeyIsNamedAndChangesNothing(t *testing.T) {
	o := testOptions(t, NewMemFS())
	mustClose(t, markedStore(t, withKeys(t, o, "1"), "x"))
	mustClose(t, mustOpen(t, withKeys(t, o, "21"))) // it now has files under both keys
	before := storedFiles(t, storefs.Raw(o.FS), testDir)
	for file, needs := range map[string]string{
		"": "2", keyFile(t, "1"): "2", keyFile(t, "2"): "1", keyFile(t, "-3"): "1", filepath.Join(t.TempDir(), "gone"): "2",
	} {
		o.KeyFile = file
		_, opened := Open(o)
		_, inspected := Inspect(o)
		for _, err := range []error{opened, inspected, SalvageRows(o, nil, nil)} {
			if ExitCode(err) != ExitKey || errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), "the key "+keyID(t, needs)) {
				t.Errorf("without key %s: %v", needs, err)
			}
		}
	}
	if !maps.Equal(before, storedFiles(t, storefs.Raw(o.FS), testDir)) {
		t.Error("a file has changed")
	}
	if in := testutil.Result(Inspect(withKeys(t, o, "12")))(t); len(in.Keys) != 2 {
		t.Errorf("the inspection lists %v", in.Keys)
	}
}

func loseHeader(t *testing.T, fs *FS, name string) {
	testutil.Must(t, fs.EditFile(testDir+"/"+name, func(b []byte) []byte {
		clear(b[:storefs.HeaderLen])
		return b
	}))
}

func TestAFileThatHasLostItsHeaderIsRepairedAndNotConverted(t *testing.T) {
	for _, kind := range []string{".sst", ".blob"} {
		synctest.Test(t, func(t *testing.T) {
			o := withKeys(t, upkeptOptions(t), "1")
			e := mustOpen(t, o)
			rowSet{}.write(t, e, 10, always(spreadValue))
			settleTables(t, e)
			mustClose(t, e)
			name := filesWith(t, o.FS, kind)[0]
			loseHeader(t, o.FS, name)

			o = withKeys(t, o, "21")
			r := newReported(&o)
			e = mustOpen(t, o)
			defer mustClose(t, e)
			if lo, _ := r.next(t); !bytes.Equal(lo, userKey(0)) {
				t.Errorf("%s: reported from %q", name, lo)
			}
			synctest.Wait()
			if st := e.Encryption(); st.Left() == 0 || !errors.Is(st.Blocked, ErrCorrupt) {
				t.Errorf("%s: %+v", name, st)
			}
			testutil.Result(e.Salvage())(t)
			time.Sleep(3 * time.Minute)
			if st := e.Encryption(); st.Left() > 0 || st.Blocked != nil || len(e.DamagedFiles()) > 0 {
				t.Errorf("%s: after the salvage %v are damaged: %+v", name, e.DamagedFiles(), st)
			}
		})
	}
}

func TestAHeaderThatIsLostLaterIsNoticedByASurvey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := withKeys(t, upkeptOptions(t), "1")
		e := mustOpen(t, o)
		defer mustClose(t, e)
		rowSet{}.write(t, e, 10, always(spreadValue))
		settleTables(t, e)
		synctest.Wait()
		loseHeader(t, o.FS, filesWith(t, o.FS, ".sst")[0])
		testutil.Result(e.SurveyEncryption())(t)
		time.Sleep(10 * time.Second)
		if st := e.Encryption(); st.Blocked == nil || len(e.DamagedFiles()) == 0 {
			t.Errorf("%v are damaged: %+v", e.DamagedFiles(), st)
		}
	})
}

func TestALogThatHasLostItsHeaderIsNotTakenForATornWrite(t *testing.T) {
	o := withKeys(t, testOptions(t, NewMemFS()), "1")
	e := mustOpen(t, o)
	commit(t, e, true, func(b *Batch) { b.Put(userKey(1), ValueHeader{Version: 1}, nil) })
	o.FS = o.FS.CrashClone(0, 1)
	mustClose(t, e)
	loseHeader(t, o.FS, lastLog(t, o.FS))
	wantRefusal(t, o, ExitCorrupt)
}

func TestTheZeroedEndOfAManifestIsATornWriteUnderEveryKey(t *testing.T) {
	o := testOptions(t, NewMemFS())
	corruptStore(t, withKeys(t, o, "1"), 2)
	testutil.Must(t, o.FS.EditFile(testDir+"/"+currentManifest(t, o.FS), func(b []byte) []byte { return append(b, make([]byte, 700)...) }))
	for _, keys := range []string{"21", "-2", ""} {
		e := mustOpen(t, withKeys(t, o, keys))
		e.convertFiles(t.Context())
		mustClose(t, e)
	}
}

func TestAConversionWaitsForSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, rows := upkeptOptions(t), rowSet{}
		e := mustOpen(t, o)
		rows.write(t, e, 100, always(spreadValue))
		mustClose(t, e)
		o.LowSpaceBytes = 8 << 20
		o.FS.LimitSpace(testDir, 6<<20)
		e = mustOpen(t, withKeys(t, o, "1"))
		defer mustClose(t, e)
		time.Sleep(time.Minute)
		if st := e.Encryption(); st.Left() == 0 || !strings.Contains(fmt.Sprint(st.Blocked), "too little disk space") {
			t.Errorf("on a full disk: %+v", st)
		}
		o.FS.LimitSpace(testDir, 10<<20)
		time.Sleep(2 * time.Minute)
		if st := e.Encryption(); st.Left() > 0 || st.Blocked != nil || e.account.Reserved() > 0 {
			t.Errorf("with space: %+v", st)
		}
		rows.check(t, e, 100)
	})
}

func TestChangeRecordsOutliveTheirKey(t *testing.T) {
	e, l, o := recordingStore(t, 0)
	for i, keys := range []string{"1", "21", "2"} {
		recordValues(t, e, l, 100)
		mustClose(t, e)
		e = mustOpen(t, withKeys(t, o, keys))
		l = mustLog(t, e, loadReplica(t, e, 7))
		e.convertFiles(t.Context())
		if got := len(recordedIndexes(t, e)); got != 100*(i+1) {
			t.Errorf("keys %s: %d records", keys, got)
		}
	}
	mustClose(t, e)
}

// This needs the disk: direct I/O, reads from the page cache, and files that stay open after their replacement.
func TestReadersMoveToTheConvertedFiles(t *testing.T) {
	o, rows := testOptions(t, nil), rowSet{}
	o.Dir, o.MemTableBytes, o.CacheBytes, o.RowCacheBytes, o.ReserveBytes = t.TempDir(), 1<<20, 1<<10, -1, -1
	rng, _ := seeded(t)
	const n = 2000
	for _, keys := range []string{"", "1", "21", "-2"} {
		e := mustOpen(t, withKeys(t, o, keys))
		if keys != "" {
			rows.check(t, e, n) // opens all tables
			done := make(chan struct{})
			go func() {
				defer close(done)
				e.convertFiles(t.Context())
			}()
			for converting := true; converting; {
				select {
				case <-done:
					converting = false
				default:
				}
				i := rng.IntN(n)
				if _, v, _, err := e.Get(userKey(i), nil); err != nil || !bytes.Equal(v, rows[i]) {
					t.Fatalf("keys %s, row %d: %v", keys, i, err)
				}
			}
			rows.check(t, e, n)
			waitFor(t, "no replaced file is open", func() bool {
				return !slices.ContainsFunc(testutil.Result(filepath.Glob("/proc/self/fd/*"))(t), func(fd string) bool {
					path, _ := os.Readlink(fd)
					return strings.HasPrefix(path, o.Dir) && strings.HasSuffix(path, "(deleted)")
				})
			})
		}
		rows.write(t, e, n, always(1000))
		mustClose(t, e)
	}
}
