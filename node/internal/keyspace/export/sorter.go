package export

import (
	"bufio"
	"bytes"
	"container/heap"
	"encoding/binary"
	"errors"
	"hash"
	"hash/crc32"
	"io"
	"iter"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/node/internal/keyspace/rows"
)

// ScratchFile is a temporary file that is written from its start, and read at any offset. Close deletes it.
type ScratchFile = interface {
	io.WriteCloser
	io.ReaderAt
}

const (
	// entryOverhead is the memory of an entry in a sorter, beside its key.
	entryOverhead = 128
	// runBuffer is the buffer with which a run is written or read. The readers get less if there are very many runs.
	runBuffer, leastRunBuffer = 64 << 10, 1 << 10
)

// sorter sorts entries by their positions, without their values. If they do not fit in its memory, it writes them to a scratch file
// in sorted runs, and merges those.
type sorter struct {
	limit   int                   // of the memory, in bytes
	reserve func(bytes int) error // is told of each growth of the memory
	create  func() (ScratchFile, error)

	entries         []*rows.Entry // that are in no run yet
	bytes, reserved int
	file            ScratchFile // nil until the first run
	runs            []run
}

// run is a part of the scratch file. Each entry has two bytes with its length, and then its meta and its key.
type run struct {
	start, end int64
	checksum   uint32
}

func scratchError(err error) error {
	return status.Errorf(codes.ResourceExhausted, "this node cannot sort the keys in a temporary file (%v): free some disk space, "+
		"or ask another node", err)
}

// add adds a copy of an entry.
func (s *sorter) add(e *rows.Entry) error {
	s.entries, s.bytes = append(s.entries, &rows.Entry{Key: bytes.Clone(e.Key), Meta: e.Meta}), s.bytes+len(e.Key)+entryOverhead
	if s.bytes > s.reserved {
		if err := s.reserve(runBuffer); err != nil {
			return err
		}
		s.reserved += runBuffer
	}
	if s.bytes < s.limit {
		return nil
	}
	return s.writeRun()
}

// finish must be called after the last add.
func (s *sorter) finish() error {
	if s.file == nil {
		s.sort()
		return nil
	}
	err := s.writeRun()
	s.entries = nil // the buffers of the merge take their memory
	if more := len(s.runs)*leastRunBuffer - s.reserved; err == nil && more > 0 {
		return s.reserve(more)
	}
	return err
}

// close deletes the scratch file.
func (s *sorter) close() {
	if s.file != nil {
		_ = s.file.Close() // the next start of the node deletes a file that is left
	}
}

func (s *sorter) sort() {
	slices.SortFunc(s.entries, func(a, b *rows.Entry) int { return a.At.Compare(b.At) })
}

func (s *sorter) writeRun() (err error) {
	var r run
	if s.file != nil {
		r.start = s.runs[len(s.runs)-1].end
	} else if s.file, err = s.create(); err != nil {
		return scratchError(err)
	}
	s.sort()
	r.end = r.start
	w := bufio.NewWriterSize(s.file, runBuffer)
	var b []byte
	for _, e := range s.entries {
		b = append(e.Meta.Append(append(b[:0], 0, 0)), e.Key...)
		binary.BigEndian.PutUint16(b, uint16(len(b)-2))
		r.end, r.checksum = r.end+int64(len(b)), crc32.Update(r.checksum, crc32.IEEETable, b)
		_, _ = w.Write(b) // Flush returns the error
	}
	if err := w.Flush(); err != nil {
		return scratchError(err)
	}
	s.runs, s.entries, s.bytes = append(s.runs, r), slices.Delete(s.entries, 0, len(s.entries)), 0
	return nil
}

// sorted iterates over the entries in the order of their positions. The caller must not modify them. It may iterate several times.
func (s *sorter) sorted() iter.Seq2[*rows.Entry, error] {
	return func(yield func(*rows.Entry, error) bool) {
		for _, e := range s.entries {
			if !yield(e, nil) {
				return
			}
		}
		if err := s.merge(func(e *rows.Entry) bool { return yield(e, nil) }); err != nil {
			yield(nil, scratchError(err))
		}
	}
}

// merge visits the entries of all runs, until visit returns false.
func (s *sorter) merge(visit func(*rows.Entry) bool) error {
	var open runHeap
	for _, r := range s.runs {
		sum, size := crc32.NewIEEE(), min(max(s.reserved/len(s.runs), leastRunBuffer), runBuffer)
		source := io.TeeReader(io.NewSectionReader(s.file, r.start, r.end-r.start), sum)
		reader := &runReader{in: bufio.NewReaderSize(source, size), sum: sum, want: r.checksum}
		if err := reader.next(); err != nil {
			return err
		} else if reader.entry != nil {
			open = append(open, reader)
		}
	}
	for heap.Init(&open); len(open) > 0 && visit(open[0].entry); {
		if err := open[0].next(); err != nil {
			return err
		} else if open[0].entry == nil {
			heap.Pop(&open)
		} else {
			heap.Fix(&open, 0)
		}
	}
	return nil
}

type runReader struct {
	in    *bufio.Reader
	sum   hash.Hash32 // of the bytes so far
	want  uint32
	entry *rows.Entry // nil after the last one
}

var errBadRun = errors.New("the file is damaged")

func (r *runReader) next() error {
	var length [2]byte
	switch _, err := io.ReadFull(r.in, length[:]); {
	case err == io.EOF && r.sum.Sum32() == r.want:
		r.entry = nil
		return nil
	case err == io.EOF:
		return errBadRun
	case err != nil:
		return err
	}
	b := make([]byte, binary.BigEndian.Uint16(length[:]))
	if _, err := io.ReadFull(r.in, b); err != nil {
		return err
	}
	m, key, err := rows.DecodeMeta(b)
	if err != nil {
		return errBadRun
	}
	r.entry = &rows.Entry{Key: key, Meta: m}
	return nil
}

// runHeap implements heap.Interface.
type runHeap []*runReader

func (h runHeap) Len() int           { return len(h) }
func (h runHeap) Less(i, j int) bool { return h[i].entry.At.Compare(h[j].entry.At) < 0 }
func (h runHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *runHeap) Push(r any)        { *h = append(*h, r.(*runReader)) }

func (h *runHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
