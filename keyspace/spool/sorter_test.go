package spool

import (
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/shardd/shardd/keyspace/rows"
)

// memoryFile is a ScratchFile.
type memoryFile struct {
	data   []byte
	room   int
	closed bool
}

func (f *memoryFile) Write(p []byte) (int, error) {
	if len(f.data)+len(p) > f.room {
		return 0, io.ErrShortWrite
	}
	f.data = append(f.data, p...)
	return len(p), nil
}

func (f *memoryFile) ReadAt(p []byte, offset int64) (int, error) {
	return bytes.NewReader(f.data).ReadAt(p, offset)
}

func (f *memoryFile) Close() error {
	f.closed = true
	return nil
}

const (
	testSorterBytes = 128 << 10
	entriesPerRun   = testSorterBytes / (entryOverhead + 8)
)

func keyAt(rev int) []byte { return fmt.Appendf(nil, "%08d", rev) }

// sortRevisions adds the revisions from 0 to n-1 in a random order.
func sortRevisions(n int, file *memoryFile) (*Sorter, error) {
	s := &Sorter{
		Compare:     func(a, b *rows.Entry) int { return a.At.Compare(b.At) },
		MemoryBytes: testSorterBytes, Reserve: func(int) error { return nil }, Create: func() (ScratchFile, error) { return file, nil },
	}
	for _, rev := range rand.New(rand.NewPCG(1, 2)).Perm(n) {
		if err := s.Add(&rows.Entry{Key: keyAt(rev), Meta: rows.Meta{At: rows.Position{Rev: int64(rev)}}}); err != nil {
			return s, err
		}
	}
	return s, s.Finish()
}

func TestASorterWritesEachEntryOnceAndStaysWithinItsMemory(t *testing.T) {
	for _, n := range []int{0, entriesPerRun, entriesPerRun + 1, entriesPerRun + 2, 30 * entriesPerRun} {
		file := &memoryFile{room: 24 * n}
		s, err := sortRevisions(n, file)
		if err != nil {
			t.Fatalf("%d entries: %v", n, err)
		}
		for range 2 {
			next := 0
			for e, err := range s.Sorted() {
				if err != nil || e.At.Rev != int64(next) || !bytes.Equal(e.Key, keyAt(next)) {
					t.Fatalf("entry %d of %d is %+v, %v", next, n, e, err)
				}
				next++
			}
			if next != n {
				t.Fatalf("got %d of %d entries", next, n)
			}
		}
		if s.Close(); file.closed != (n > entriesPerRun) || s.reserved > testSorterBytes+runBuffer {
			t.Errorf("%d entries: the file is closed: %t, and the sorter has reserved %d bytes", n, file.closed, s.reserved)
		}
	}
}

func TestASorterReportsAFullDiskAndADamagedFile(t *testing.T) {
	if _, err := sortRevisions(3*entriesPerRun, &memoryFile{room: 30 * entriesPerRun}); err == nil || !strings.Contains(err.Error(), "disk space") {
		t.Errorf("a full disk: %v", err)
	}
	file := &memoryFile{room: 1 << 20}
	s, err := sortRevisions(3*entriesPerRun, file)
	if err != nil {
		t.Fatal(err)
	}
	file.data[len(file.data)-1]++
	for _, err = range s.Sorted() {
	}
	if err == nil || !strings.Contains(err.Error(), "damaged") {
		t.Errorf("a damaged key: %v", err)
	}
}
