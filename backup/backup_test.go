package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func openDir(t *testing.T, dir string) Storage {
	s := must(Open(".", Access{Dir: dir}))
	t.Cleanup(func() { s.Close() })
	return s
}

func filesOf(t *testing.T, s Storage, m *Manifest) []File {
	return collect(m.Files(t.Context(), s, Span{}))
}

// garbageOf returns the sorted names of the garbage, or those that were found before an error.
func garbageOf(ctx context.Context, s Storage, cluster, first, last string) (names []string, _ error) {
	garbage, err := FindGarbage(ctx, s, cluster, first, last, archiveBegun)
	if err != nil {
		return nil, err
	}
	var mu sync.Mutex
	err = garbage.Each(ctx, func(name string) error {
		mu.Lock()
		defer mu.Unlock()
		names = append(names, name)
		return nil
	})
	slices.Sort(names)
	return names, err
}

type model map[string]Row

func (m model) rows(span Span, visit func(Row) error) error {
	for _, k := range slices.Sorted(maps.Keys(m)) {
		if !span.Contains([]byte(k)) {
			continue
		}
		if err := visit(m[k]); err != nil {
			return err
		}
	}
	return nil
}

func (m model) put(i int, value string, version, expiry uint64) {
	k := fmt.Sprintf("k\xff%%%03d", i)
	if m[k] = (Row{[]byte(k), []byte(value), version, expiry}); version == 0 {
		delete(m, k)
	}
}

// backUp makes the backup with the number n, of two shards.
func (m model) backUp(t *testing.T, s Storage, n, cut int, earlier []File) *Manifest {
	out := &Manifest{ID: NewID(time.Unix(int64(n), 0)), Cluster: "c"}
	check(Begin(t.Context(), s, out.ID, out.Cluster))
	w, at := &Writer{Storage: s, ID: out.ID, FileBytes: 1500}, fmt.Appendf(nil, "k\xff%%%03d", cut)
	for _, span := range []Span{{End: at}, {Start: at}} {
		out.Shards = append(out.Shards, Shard{Span: span, Files: must(w.Write(t.Context(), span, m.rows, earlier))})
	}
	check(WriteManifest(t.Context(), s, out))
	return out
}

func (m model) expectIn(t *testing.T, s Storage, id string) {
	t.Helper()
	n := 0
	for _, f := range filesOf(t, s, must(ReadManifest(t.Context(), s, id))) {
		check(verifyFile(t.Context(), s, f))
		check(ReadFile(t.Context(), s, f, func(r Row) error {
			if want := m[string(r.Key)]; r.Version != want.Version || r.Expiry != want.Expiry || !bytes.Equal(r.Value, want.Value) {
				t.Fatalf("%s has %v, want %v", id, r, want)
			}
			n++
			return nil
		}))
	}
	if n != len(m) {
		t.Fatalf("%s has %d rows, want %d", id, n, len(m))
	}
}

func TestEveryKeptBackupStaysWhole(t *testing.T) {
	dir, rng := t.TempDir(), rand.New(rand.NewPCG(1, 2))
	s, now, kept := openDir(t, dir), model{}, map[string]model{}
	last, diffs := &Manifest{}, 0
	drop := func(id string) {
		check(DeleteManifest(t.Context(), s, id))
		delete(kept, id)
		if others := must(garbageOf(t.Context(), s, "another", "", last.ID)); len(others) > 0 {
			t.Fatalf("another cluster would delete %v", others)
		}
		for _, name := range must(garbageOf(t.Context(), s, "c", "", id)) {
			check(s.Delete(t.Context(), name))
		}
		for id, m := range kept {
			m.expectIn(t, s, id)
		}
	}
	for n := range 16 {
		for range []int{600, 5, 0, 30, 1, 60}[n%6] { // so few values that rows often differ in one field only
			now.put(rng.IntN(200), strings.Repeat("v", 40*rng.IntN(2)), rng.Uint64N(3), rng.Uint64N(2))
		}
		for i := 100; n == 9 && i < 200; i++ {
			now.put(i, "", 0, 0)
		}
		older := slices.Sorted(maps.Keys(kept))
		last = now.backUp(t, s, n, 50+n/7*60, filesOf(t, s, last))
		now.expectIn(t, s, "")
		if added := last.info().AddedBytes; n == 2 && added > 0 || n == 1 && added > 300 {
			t.Errorf("backup %d adds %d bytes", n, added)
		}
		diffs += len(slices.DeleteFunc(filesOf(t, s, last), func(f File) bool { return f.Diff.Path == "" }))
		if kept[last.ID] = maps.Clone(now); len(older) > 2 {
			drop(older[rng.IntN(len(older))])
		}
	}
	for id := range kept {
		drop(id)
	}
	if left := must(os.ReadDir(dir)); len(left) > 0 || diffs < 10 {
		t.Errorf("%d diffs; left over: %v", diffs, left)
	}
}

func TestTheLargestRowsComeBack(t *testing.T) {
	key, value := strings.Repeat("k", base.MaxKeySize), make([]byte, base.MaxValueSize)
	must(rand.NewChaCha8([32]byte{}).Read(value))
	s, m := openDir(t, t.TempDir()), model{key: {[]byte(key), value, 1<<64 - 1, 1<<64 - 1}}
	m.expectIn(t, s, m.backUp(t, s, 1, 0, nil).ID)
}

// sample returns the rows of the two backups in testdata/format1.
func sample() (first, second model) {
	first = model{}
	for i := range 8 {
		first.put(i, fmt.Sprint("value ", i), uint64(i+1), uint64(i%2))
	}
	second = maps.Clone(first)
	second.put(2, "", 0, 0)
	second.put(9, "new", 10, 0)
	return first, second
}

func TestFormat1StaysReadable(t *testing.T) {
	s := openDir(t, "testdata/format1")
	first, second := sample()
	first.expectIn(t, s, NewID(time.Unix(1, 0)))
	second.expectIn(t, s, "")
}

func TestAnyDamageIsFound(t *testing.T) {
	dir := t.TempDir()
	check(os.CopyFS(dir, os.DirFS("testdata/format1")))
	s := openDir(t, dir)
	m := must(ReadManifest(t.Context(), s, ""))
	f := filesOf(t, s, m)[0]
	for _, o := range f.objects() {
		path := filepath.Join(dir, o.Path)
		good := must(os.ReadFile(path))
		bad := [][]byte{append(slices.Clone(good), 0)}
		for i := range good {
			flipped := slices.Clone(good)
			flipped[i] ^= 1
			bad = append(bad, flipped, good[:i])
		}
		for _, b := range bad {
			check(errors.Join(os.Remove(path), os.WriteFile(path, b, 0o600)))
			if err := verifyFile(t.Context(), s, f); !errors.Is(err, ErrDamaged) || !strings.Contains(err.Error(), o.Path) {
				t.Fatalf("%s as %x: %v", o.Path, b, err)
			}
		}
		check(os.Remove(path))
		if len(must(Verify(t.Context(), s, &pb.VerifyBackupRequest{Id: ""})).Problems) != 1 || len(must(Present(t.Context(), s, m.Shards))) != 1 {
			t.Errorf("%s is not missed", o.Path)
		}
		check(os.WriteFile(path, good, 0o600))
	}
	path := filepath.Join(dir, m.ID, manifestName)
	check(os.WriteFile(path, bytes.Replace(must(os.ReadFile(path)), []byte(`"rows": 8`), []byte(`"rows": 9`), 1), 0o600))
	if _, err := ReadManifest(t.Context(), s, ""); !errors.Is(err, ErrDamaged) {
		t.Errorf("edited manifest: %v", err)
	}
	if names, err := garbageOf(t.Context(), s, "c", "", m.ID); err == nil {
		t.Errorf("beside a damaged manifest, %v count as garbage", names)
	}
}

func TestLocationsAreConfinedAndShowNoSecrets(t *testing.T) {
	dir, outside := t.TempDir(), t.TempDir()
	check(os.Symlink(outside, filepath.Join(dir, "link")))
	keysFile := filepath.Join(outside, "keys")
	check(os.WriteFile(keysFile, []byte("[default]\naws_secret_access_key SECRET\n"), 0o600))
	for _, c := range []struct {
		url    string
		access Access
		names  string
	}{
		{"b", Access{}, "--backup-dir"}, {"../b", Access{Dir: dir}, "backup-dir"}, {"file://" + outside, Access{Dir: dir}, "backup-dir"},
		{"link/b", Access{Dir: dir}, "backup-dir"}, {"b", Access{Dir: dir + "/none"}, "mounted"}, {"file://b", Access{Dir: dir}, "three slashes"},
		{"gs://bucket", Access{Dir: dir}, "s3://"}, {"s3:/bucket", Access{Dir: dir}, "s3://"}, {"s3://bucket", Access{}, "backup-s3-endpoint"},
		{"s3:bucket/b", Access{Dir: dir}, "mistyped"}, {"s3//bucket", Access{}, "mistyped"}, {"S3;//bucket", Access{Dir: dir}, "mistyped"},
		{"file:b", Access{Dir: dir}, "mistyped"}, {"~/b", Access{Dir: dir}, "mistyped"}, {"b ", Access{Dir: dir}, "mistyped"},
		{`s3:\\bucket`, Access{Dir: dir}, "mistyped"}, {"s3://host:9000/bucket", Access{}, "belongs in the setting"},
		{"s3://https://host/bucket", Access{}, "belongs in the setting"}, {"s3://", Access{}, "s3://BUCKET"},
		{"s3://id:SECRET@bucket", Access{}, "credentials"}, {"s3://bucket?key=SECRET", Access{}, "credentials"},
	} {
		if _, err := Open(c.url, c.access); !errors.Is(err, ErrLocation) || !strings.Contains(err.Error(), c.names) || strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%s: %v", c.url, err)
		}
	}
	check(os.Mkdir(filepath.Join(dir, "s3:old"), 0o700))
	for _, url := range []string{"s3:old", "s3", "s3-copy/prod", "prod:2030", "two words"} {
		check(must(Open(url, Access{Dir: dir})).Close())
	}
	if _, err := (keys{keysFile}).Retrieve(); err == nil || strings.Contains(err.Error(), "SECRET") {
		t.Errorf("broken credentials: %v", err)
	}
	if _, err := ReadManifest(t.Context(), openDir(t, dir), ""); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("empty location: %v", err)
	}
}

type hungStorage struct {
	Storage
	until <-chan struct{}
}

func (h hungStorage) Put(context.Context, string, []byte) error {
	<-h.until
	return nil
}

func TestAMountThatHangsIsGivenUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := bounded{hungStorage{until: t.Context().Done()}}
		if err := s.Put(t.Context(), "a", nil); !errors.Is(err, context.DeadlineExceeded) {
			t.Error(err)
		}
	})
}
