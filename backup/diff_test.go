package backup

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strings"
	"testing"
	"time"
)

// inMemory spares a test with many backups their syncs.
type inMemory struct {
	Storage
	objects map[string][]byte
}

func (s inMemory) Put(_ context.Context, name string, data []byte) error {
	s.objects[name] = bytes.Clone(data)
	return nil
}

func (s inMemory) Get(_ context.Context, name string) (io.ReadCloser, error) {
	return io.NopCloser(bytes.NewReader(s.objects[name])), nil
}

// writeChanged makes a backup of one shard, and returns how many rows it has read.
func (m model) writeChanged(t *testing.T, s Storage, n int, earlier []File, changed []Span) (files []File, read int) {
	out := &Manifest{ID: NewID(time.Unix(int64(n), 0))}
	w := &Writer{Storage: s, ID: out.ID, FileBytes: 3000}
	files = must(w.WriteChanged(t.Context(), Span{}, func(span Span, visit func(Row) error) error {
		return m.rows(span, func(r Row) error {
			read++
			return visit(r)
		})
	}, earlier, changed))
	out.Shards = []Shard{{Files: files}}
	check(WriteManifest(t.Context(), s, out))
	m.expectIn(t, s, out.ID)
	return files, read
}

func keysOf(from, to int) Span {
	return Span{fmt.Appendf(nil, "k\xff%%%03d", from), fmt.Appendf(nil, "k\xff%%%03d", to)}
}

func TestDiffsOfChangedSpansAddUp(t *testing.T) {
	const keys, seed = 300, 1
	s, m, rng := inMemory{objects: make(map[string][]byte)}, model{}, rand.New(rand.NewPCG(seed, 2))
	put := func(i int) { m.put(i, strings.Repeat("v", 30*rng.IntN(3)), rng.Uint64N(4), rng.Uint64N(2)) }
	for i := range keys {
		put(i)
	}
	files, _ := m.writeChanged(t, s, 0, nil, nil)
	for n := 1; n < 100; n++ {
		var changed []Span
		for at := rng.IntN(50); at < keys; at += rng.IntN(1 << rng.IntN(9)) {
			span, end := keysOf(at, 0), at+1+rng.IntN(1<<rng.IntN(5))
			for clear := rng.IntN(8) == 0; at < end; at++ {
				if clear {
					m.put(at, "", 0, 0)
				} else if rng.IntN(2) == 0 {
					put(at)
				}
			}
			if end < keys {
				span.End = keysOf(0, end).End
			} else {
				span.End = nil
			}
			changed = append(changed, span)
		}
		files, _ = m.writeChanged(t, s, n, files, changed)
	}
}

func TestOnlyChangedSpansAreRead(t *testing.T) {
	dir, m := t.TempDir(), model{}
	s := openDir(t, dir)
	for i := range 500 {
		m.put(i, "the first value", uint64(i+1), 0)
	}
	files, _ := m.writeChanged(t, s, 0, nil, nil)
	m.put(7, "second", 600, 0)
	m.put(499, "", 0, 0) // its file's highest version
	files, read := m.writeChanged(t, s, 1, files, []Span{keysOf(7, 8), keysOf(499, 500)})
	m.put(9, "third", 601, 0)
	files, again := m.writeChanged(t, s, 2, files, []Span{keysOf(9, 10)})
	if read != 1 || again != 1 {
		t.Errorf("%d rows were read, and then %d", read, again)
	}

	// A diff that cannot be carried on is replaced with its file.
	check(os.WriteFile(dir+"/"+files[0].Diff.Path, bytes.Repeat([]byte{1}, int(files[0].Diff.Size)), 0o600))
	if _, read := m.writeChanged(t, s, 3, files, []Span{keysOf(9, 10)}); read != int(files[0].Rows) {
		t.Errorf("%d rows were read for a file of %d", read, files[0].Rows)
	}
}

func TestSumsWithoutTotalsAreBuiltOn(t *testing.T) {
	dir := t.TempDir()
	check(os.CopyFS(dir, os.DirFS("testdata/format1")))
	s := openDir(t, dir)
	_, m := sample()
	earlier := filesOf(t, s, must(ReadManifest(t.Context(), s, "")))
	m.put(3, "changed", 20, 0)
	if files, _ := m.writeChanged(t, s, 3, earlier, []Span{keysOf(3, 4)}); files[0].Data != earlier[0].Data {
		t.Errorf("%+v does not build on %+v", files[0], earlier[0])
	}
}
