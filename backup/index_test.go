package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/keyfile"
)

// memoryStorage is a location in memory.
type memoryStorage struct {
	Storage
	onRead func(name string) // if set, is told of each Get and List

	mu      sync.Mutex
	folders map[string]map[string][]byte // a subfolder has the content nil
}

// newMemoryStorage also returns the location as Open would, with a key unless that is empty.
func newMemoryStorage(key string) (*memoryStorage, Storage) {
	s := &memoryStorage{folders: make(map[string]map[string][]byte)}
	location := &encrypted{Storage: s}
	if key != "" {
		location.ring = must(keyfile.Parse(key))
	}
	return s, location
}

func (s *memoryStorage) URL() string { return "memory" }

func (s *memoryStorage) Put(_ context.Context, name string, data []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for content := append([]byte{}, data...); name != "."; name, content = path.Dir(name), nil {
		if s.folders[path.Dir(name)] == nil {
			s.folders[path.Dir(name)] = make(map[string][]byte)
		}
		s.folders[path.Dir(name)][path.Base(name)] = content
	}
	return nil
}

func (s *memoryStorage) Delete(_ context.Context, name string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for ; name != "." && len(s.folders[name]) == 0; name = path.Dir(name) {
		delete(s.folders[path.Dir(name)], path.Base(name))
	}
	return nil
}

func (s *memoryStorage) Get(_ context.Context, name string) (io.ReadCloser, error) {
	if s.onRead != nil {
		s.onRead(name)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	content := s.folders[path.Dir(name)][path.Base(name)]
	if content == nil {
		return nil, fs.ErrNotExist
	}
	return io.NopCloser(bytes.NewReader(content)), nil
}

func (s *memoryStorage) List(_ context.Context, dir string) (entries []Entry, _ error) {
	if s.onRead != nil {
		s.onRead(dir)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, content := range s.folders[path.Clean(dir)] {
		entries = append(entries, Entry{name, int64(len(content)), content == nil})
	}
	return entries, nil
}

func (s *memoryStorage) objects() (names []string) {
	for dir, folder := range s.folders {
		for name, content := range folder {
			if content != nil {
				names = append(names, dir+"/"+name)
			}
		}
	}
	slices.Sort(names)
	return names
}

func collect[T any](items func(func(T, error) bool)) (all []T) {
	for item, err := range items {
		all = append(all, must(item, err))
	}
	return all
}

// backUpShards makes the backup with the number n as a cluster does. Its shards have the spans, and build on those of base, which may
// be nil. A shard without changed keys keeps its list.
func backUpShards(t *testing.T, w *Writer, n int, spans []Span, rows Source, base *Manifest, changed []Span) *Manifest {
	ctx, keyID := t.Context(), w.Storage.(*encrypted).keyID
	m := &Manifest{ID: NewID(time.Unix(int64(n), 0)), Cluster: "c", MayPage: w.Lists, KeyID: keyID}
	check(Begin(ctx, w.Storage, m.ID, m.Cluster))
	var known []Shard
	if base != nil {
		known = collect(base.ShardsIn(ctx, w.Storage, Span{}))
	}
	w.ID = m.ID
	for _, span := range spans {
		sh, earlier := Shard{Span: span}, overlapping(known, span)
		for _, old := range earlier {
			sh.Files, sh.Lists = append(sh.Files, old.Files...), append(sh.Lists, old.Lists...)
		}
		if len(earlier) != 1 || !earlier[0].Equal(span) || len(clip(changed, span)) > 0 {
			check(w.WriteShard(ctx, &sh, rows, changed))
		}
		m.Shards = append(m.Shards, sh)
	}
	check(WriteManifest(ctx, w.Storage, m))
	return must(ReadManifest(ctx, w.Storage, m.ID))
}

// spansAt returns shards that begin at the keys of a model. With pages, enough empty shards follow to need a second page.
func spansAt(pages bool, cuts ...int) (spans []Span) {
	var bounds []Key
	for _, cut := range cuts {
		bounds = append(bounds, keysOf(cut, 0).Start)
	}
	for i := 0; pages && i < pageEntries; i++ {
		bounds = append(bounds, fmt.Appendf(nil, "z%03d", i))
	}
	var start Key
	for _, end := range append(bounds, nil) {
		spans, start = append(spans, Span{start, end}), end
	}
	return spans
}

// neededBy returns the names of all objects that a backup consists of, except the owners of other folders.
func neededBy(t *testing.T, s Storage, m *Manifest) []string {
	names := []string{m.ID + "/" + manifestName}
	for _, page := range m.Pages {
		names = append(names, page.Path)
	}
	check(m.EachShard(t.Context(), s, Span{}, func(sh Shard, files []File) error {
		for _, l := range sh.Lists {
			names = append(names, l.Path)
		}
		for _, f := range files {
			for _, o := range f.objects() {
				names = append(names, o.Path)
			}
		}
		return nil
	}))
	return names
}

// Rule B3. The first backups are from before the upgrade, and shards split and merge between all of them.
func TestExactlyTheObjectsOfKeptBackupsStay(t *testing.T) {
	const keys = 120
	ctx, rng := t.Context(), rand.New(rand.NewPCG(1, 2))
	stored, location := newMemoryStorage(goldenKey)
	s, now := WithKey(location, goldenKeyID), model{}
	type backup struct {
		rows    model
		objects []string
	}
	kept := map[string]backup{}
	drop := func(id string) {
		check(DeleteManifest(ctx, s, id))
		delete(kept, id)
		for _, name := range must(garbageOf(ctx, location, "c", "", id)) {
			check(s.Delete(ctx, name))
		}
		var want []string
		for _, b := range kept {
			for _, name := range b.objects {
				want = append(want, name, backupOf(name)+"/"+ownerName)
			}
		}
		isLater := func(name string) bool { return backupOf(name) > id }
		got := stored.objects()
		for _, name := range want {
			if _, found := slices.BinarySearch(got, name); !found {
				t.Fatalf("%s went with %s", name, id)
			}
		}
		if left := slices.DeleteFunc(got, func(name string) bool { return isLater(name) || slices.Contains(want, name) }); len(left) > 0 {
			t.Fatalf("%s leaves %q", id, left)
		}
	}
	var last *Manifest
	cuts, reusedLists := []int{20, 40, 60, 80, 100}, 0
	for n := range 14 {
		var changed []Span
		for i := range keys {
			if n == 0 || rng.IntN(25) == 0 {
				now.put(i, strings.Repeat("v", 40), uint64(n+1)*min(rng.Uint64N(8), 1), 0)
				changed = append(changed, keysOf(i, i+1))
			}
		}
		if n%2 == 1 {
			cuts[rng.IntN(len(cuts))] += rng.IntN(5) - 2
		}
		spans := spansAt(n%4 == 3, slices.DeleteFunc(slices.Clone(cuts), func(int) bool { return rng.IntN(8) == 0 })...)
		older := slices.Sorted(maps.Keys(kept))
		last = backUpShards(t, &Writer{Storage: s, FileBytes: 300, Lists: n >= 2}, n, spans, now.rows, last, changed)
		if last.IsIndexed() != (n >= 2) || (len(last.Pages) > 0) != (n%4 == 3) {
			t.Fatalf("backup %d has format %d and %d pages", n, last.Format, len(last.Pages))
		}
		b := backup{maps.Clone(now), neededBy(t, location, last)}
		kept[last.ID] = b
		if slices.ContainsFunc(b.objects, func(name string) bool { return path.Ext(name) == ".list" && backupOf(name) != last.ID }) {
			reusedLists++
		}
		if len(older) > 2 {
			drop(older[rng.IntN(len(older))])
		}
	}
	for _, id := range slices.Sorted(maps.Keys(kept)) {
		kept[id].rows.expectIn(t, WithKey(location, goldenKeyID), id)
		drop(id)
	}
	if left := stored.objects(); len(left) > 0 || reusedLists < 3 {
		t.Errorf("%d backups have reused a list; left over: %q", reusedLists, left)
	}
}

func TestFormat3StaysReadable(t *testing.T) {
	s := openDir(t, "testdata/format3")
	first, second := sample()
	first.expectIn(t, s, NewID(time.Unix(1, 0)))
	second.expectIn(t, s, "")
	m := must(ReadManifest(t.Context(), s, ""))
	if info := m.info(); !m.IsIndexed() || len(m.Pages) != 2 || int(info.Files) != len(filesOf(t, s, m)) || int(info.Rows) != len(second) {
		t.Errorf("format %d with %d pages: %v", m.Format, len(m.Pages), info)
	}
}

func TestABackupWithListsBuildsOnFormat1(t *testing.T) {
	dir := t.TempDir()
	check(os.CopyFS(dir, os.DirFS("testdata/format1")))
	s := openDir(t, dir)
	base := must(ReadManifest(t.Context(), s, ""))
	_, rows := sample()
	rows["a"] = Row{Key: []byte("a"), Version: 20}
	m := backUpShards(t, &Writer{Storage: s, Lists: true}, 3, spansAt(false), rows.rows, base, []Span{{Key("a"), Key("b")}})
	rows.expectIn(t, s, m.ID)
	if files := filesOf(t, s, m); !m.IsIndexed() || files[1].Data != filesOf(t, s, base)[0].Data {
		t.Errorf("format %d with the files %+v", m.Format, files)
	}
}

func TestADamagedPageOrListIsFoundAndCostsNoOtherFile(t *testing.T) {
	dir, ctx := t.TempDir(), t.Context()
	check(os.CopyFS(dir, os.DirFS("testdata/format3")))
	s := openDir(t, dir)
	m := must(ReadManifest(ctx, s, ""))
	check(DeleteManifest(ctx, s, NewID(time.Unix(1, 0))))
	needed, shards := neededBy(t, s, m), collect(m.ShardsIn(ctx, s, Span{}))
	for _, name := range slices.DeleteFunc(slices.Clone(needed), func(name string) bool { return path.Ext(name) != ".page" && path.Ext(name) != ".list" }) {
		file := filepath.Join(dir, name)
		good := must(os.ReadFile(file))
		check(os.WriteFile(file, good[:len(good)-1], 0o600))
		resp := must(Verify(ctx, s, &pb.VerifyBackupRequest{}))
		if len(resp.Problems) != 1 || !strings.Contains(resp.Problems[0], name) || resp.NextFile != resp.Backup.Files {
			t.Errorf("%s is damaged, but: %v", name, resp)
		}
		if err := NewInventory(s).CheckRows(ctx, m, Span{}); !errors.Is(err, ErrDamaged) {
			t.Errorf("%s is damaged, but a restore would begin: %v", name, err)
		}
		if garbage, _ := garbageOf(ctx, s, "c", "", m.ID); slices.ContainsFunc(garbage, func(name string) bool { return slices.Contains(needed, name) }) {
			t.Errorf("%s is damaged, and %q count as garbage", name, garbage)
		}
		if path.Ext(name) == ".list" && len(must(Present(ctx, s, shards))) != len(shards)-1 {
			t.Errorf("%s is damaged, but the next backup would build on it", name)
		}
		check(os.WriteFile(file, good, 0o600))
	}
}

func TestACheckpointWithPagesReplacesTheLast(t *testing.T) {
	stored, s := newMemoryStorage("")
	id := NewID(time.Unix(1, 0))
	var shards []Shard
	for _, span := range slices.Delete(spansAt(true, 1, 2, 3), 1, 2) { // one shard is not finished
		shards = append(shards, Shard{Span: span, View: "v"})
	}
	var checkpoints Checkpoints
	for range 3 {
		check(checkpoints.Write(t.Context(), s, &Manifest{ID: id, Shards: shards, MayPage: true}, 1))
	}
	m := must(ReadProgress(t.Context(), s, id))
	if got := collect(m.ShardsIn(t.Context(), s, Span{})); len(got) != len(shards) || m.View != "v" || len(stored.objects()) != 1+2 {
		t.Errorf("%d of %d shards in %q", len(got), len(shards), stored.objects())
	}
	if err := WriteProgress(t.Context(), s, &Manifest{ID: id, Shards: shards, MayPage: true}); err == nil {
		t.Error("a page hides a gap")
	}
}

// uniformBackup is a backup in which each shard has the same number of files, and each file has one row.
type uniformBackup struct{ shards, filesPerShard int }

func (u uniformBackup) key(file int) Key { return fmt.Appendf(nil, "%08d", file) }

func (u uniformBackup) write(t *testing.T, w *Writer, n int, base *Manifest, changed []Span) *Manifest {
	spans := make([]Span, u.shards)
	for i := 1; i < u.shards; i++ {
		spans[i-1].End, spans[i].Start = u.key(i*u.filesPerShard), u.key(i*u.filesPerShard)
	}
	rows := func(span Span, visit func(Row) error) (err error) {
		file := 0
		_, _ = fmt.Sscanf(string(span.Start), "%d", &file) // the empty key leaves 0
		for ; err == nil && file < u.shards*u.filesPerShard && span.Contains(u.key(file)); file++ {
			err = visit(Row{Key: u.key(file), Version: uint64(n)})
		}
		return err
	}
	w.FileBytes = 1
	return backUpShards(t, w, n, spans, rows, base, changed)
}

func liveHeap() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// idleHeap is liveHeap without the contents of pools, which outlive one collection.
func idleHeap() int64 {
	runtime.GC()
	return liveHeap()
}

// memoryOf returns the most live memory that f has at a few reads, which are spread over those of so many lists.
func memoryOf(s *memoryStorage, lists int, f func()) (most int64) {
	var mu sync.Mutex
	before, reads := idleHeap(), 0
	s.onRead = func(name string) {
		mu.Lock()
		defer mu.Unlock()
		if path.Ext(name) == ".list" {
			if reads++; reads%(lists/3) == 0 {
				most = max(most, liveHeap()-before)
			}
		}
	}
	defer func() { s.onRead = nil }()
	f()
	return most
}

// Rule B10. A manifest of format 1 would have 5 MB at the last size, and each of these steps would keep all of it in memory.
func TestNeitherTheManifestNorMemoryFollowsTheNumberOfFiles(t *testing.T) {
	const filesPerShard, mostManifest, mostMemory, mostPerShard = 16, 4 << 10, 1200 << 10, 1 << 10
	sizes := []int{6, 60, 600}
	if testing.Short() {
		sizes = sizes[:2]
	}
	for _, shards := range sizes {
		ctx, u := t.Context(), uniformBackup{shards, filesPerShard}
		stored, s := newMemoryStorage("")
		w := &Writer{Storage: s, Lists: true}
		full := u.write(t, w, 1, nil, nil)
		var changed []Span
		for shard := range shards {
			changed = append(changed, Span{u.key(shard * filesPerShard), u.key(shard*filesPerShard + 1)})
		}
		m := u.write(t, w, 2, full, changed)
		check(DeleteManifest(ctx, s, full.ID))

		manifest := len(stored.folders[m.ID][manifestName])
		before := idleHeap()
		known := collect(m.ShardsIn(ctx, s, Span{}))
		perShard := (idleHeap() - before) / int64(shards)
		if manifest > mostManifest && len(m.Pages) > 0 || manifest > shards*mostPerShard || shards > 100 && perShard > mostPerShard {
			t.Errorf("%d shards: the manifest has %d bytes, and the coordinator %d for each shard", shards, manifest, perShard)
		}
		t.Logf("%d files: manifest %d bytes, coordinator %d for each shard", shards*filesPerShard, manifest, perShard)

		stored.onRead = func(name string) {
			if ext := path.Ext(name); ext == ".page" || ext == ".list" {
				t.Errorf("a listing reads %s", name)
			}
		}
		if list := must(List(ctx, s)); int(list[0].Files) != shards*filesPerShard {
			t.Errorf("the listing is %v", list)
		}
		for step, f := range map[string]func(){
			"finishing": func() {
				if present := must(Present(ctx, s, known)); len(present) != shards {
					t.Errorf("%d of %d shards are present", len(present), shards)
				}
			},
			"verifying": func() {
				for next := uint32(0); int(next) < shards*filesPerShard; {
					next = must(Verify(ctx, s, &pb.VerifyBackupRequest{Id: m.ID, FirstFile: next})).NextFile
				}
			},
			"planning a restore": func() { check(m.EachShard(ctx, s, Span{}, func(Shard, []File) error { return nil })) },
			"pruning": func() {
				garbage := must(FindGarbage(ctx, s, "c", "", m.ID, archiveBegun))
				check(garbage.Each(ctx, func(string) error { return nil }))
			},
		} {
			memory := memoryOf(stored, shards, f)
			if memory == 0 && shards > 100 || memory > mostMemory {
				t.Errorf("%d shards: %s takes %d bytes", shards, step, memory)
			}
			t.Logf("%d files: %s takes %d bytes", shards*filesPerShard, step, memory)
		}
	}
}

func TestAReaderOpensOnlyThePagesAndListsOfItsFiles(t *testing.T) {
	ctx, u := t.Context(), uniformBackup{pageEntries + 20, 3}
	stored, s := newMemoryStorage("")
	m := u.write(t, &Writer{Storage: s, Lists: true}, 1, nil, nil)
	opened := 0
	stored.onRead = func(name string) {
		if ext := path.Ext(name); ext == ".page" || ext == ".list" {
			opened++
		}
	}
	wantOpened := func(what string, want int) {
		t.Helper()
		if opened != want {
			t.Errorf("%s opens %d pages and lists, want %d", what, opened, want)
		}
		opened = 0
	}
	last := u.shards*u.filesPerShard - 1
	if sum := must(m.Sum(ctx, s, Span{Start: u.key(4)})); int(sum.Files) != last+1-4 || sum.Rows != sum.Files {
		t.Errorf("the sum is %+v", sum)
	}
	wantOpened("a sum", 2)
	if files := collect(m.filesAfter(ctx, s, Span{Start: u.key(4)}, uint64(last-4))); len(files) != 1 || !files[0].Contains(u.key(last)) {
		t.Errorf("a feed goes on with %+v", files)
	}
	wantOpened("a feed", 4)
	if resp := must(Verify(ctx, s, &pb.VerifyBackupRequest{Id: m.ID, FirstFile: uint32(last)})); int(resp.NextFile) != last+1 {
		t.Errorf("the verification ends with %v", resp)
	}
	wantOpened("the last call of a verification", 2)
}

func TestAVerificationReadsSeveralFilesAtOnceAndEachOnlyOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rounds, readTime = 9, time.Second
		u := uniformBackup{rounds, verifiedAtOnce()}
		stored, s := newMemoryStorage("")
		m := u.write(t, &Writer{Storage: s, Lists: true}, 1, nil, nil)
		stored.onRead = func(name string) {
			if path.Ext(name) == ".rows" {
				time.Sleep(readTime)
			}
		}
		began, calls := time.Now(), 0
		for next := uint32(0); int(next) < u.shards*u.filesPerShard; calls++ {
			next = must(Verify(t.Context(), s, &pb.VerifyBackupRequest{Id: m.ID, FirstFile: next})).NextFile
		}
		if took := time.Since(began); took != rounds*readTime || calls != 2 {
			t.Errorf("%d calls took %s, want 2 calls and %s", calls, took, rounds*readTime)
		}
	})
}

func TestAuditsTakeALargeBaseInTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, u := t.Context(), uniformBackup{pageEntries + 1, 2}
		stored, s := newMemoryStorage("")
		m := u.write(t, &Writer{Storage: s, Lists: true}, 1, nil, nil)
		lost := collect(m.Files(ctx, s, m.Pages[1].Span))[0].Data
		content := must(readAll(s, lost.Path))
		check(s.Delete(ctx, lost.Path))
		p := &part{partID: partID{base: m.ID}, needed: true}
		for turn, want := range []struct{ checked, lost bool }{{false, false}, {true, true}, {true, true}, {true, false}} {
			if turn == 3 {
				check(s.Put(ctx, lost.Path, content))
			}
			check(new(Auditor).checkParts(ctx, s, []*part{p}, Base{}, 0))
			if p.checked.IsZero() == want.checked || (p.lost != nil) != want.lost {
				t.Errorf("audit %d: %+v", turn, p)
			}
			time.Sleep(costlyPause)
		}

		stored.onRead = func(string) { time.Sleep(time.Second) }
		began := time.Now()
		if err := checkRowsBriefly(ctx, s, m); !errors.Is(err, errTimeIsUp) || time.Since(began) > 2*briefCheck {
			t.Errorf("the choice of a base waits for %s: %v", time.Since(began), err)
		}
	})
}

func TestMaxFlatFilesRefusesOnlyWhatCannotFit(t *testing.T) {
	const files = 100
	stored, s := newMemoryStorage("")
	m := uniformBackup{1, files}.write(t, &Writer{Storage: s}, 1, nil, nil)
	if size := len(stored.folders[m.ID][manifestName]); m.IsIndexed() || size < files*flatFileBytes || size > files*flatFileBytes*5/4 {
		t.Errorf("a manifest of format %d has %d bytes for %d files", m.Format, size, files)
	}
}
