package spool

import (
	"bufio"
	"bytes"
	"container/heap"
	"encoding/binary"
	"hash"
	"hash/crc32"
	"io"
	"iter"
	"slices"

	"github.com/shardd/shardd/keyspace/rows"
)

const (
	// entryOverhead is the memory of an entry in a sorter, beside its key.
	entryOverhead = 128
	// runBuffer is the buffer with which a run is written or read. The readers get less if there are very many runs.
	runBuffer, leastRunBuffer = 64 << 10, 1 << 10
)

// Sorter sorts entries. If they do not fit in its memory, it writes them to a scratch file in sorted runs, and merges those.
type Sorter struct {
	Compare func(a, b *rows.Entry) int
	// Values makes the sorter keep the values of the entries. Otherwise it drops them.
	Values bool
	// Keep allows the sorter to drop any entry that is not among the first so many. With 0, it keeps all.
	Keep int64

	MemoryBytes int
	Reserve     func(bytes int) error // is told of each growth of the memory
	Create      func() (ScratchFile, error)

	entries         []*rows.Entry // that are in no run yet
	bytes, reserved int
	largest         int         // the size of the largest value
	file            ScratchFile // nil until the first run
	runs            []run
}

// run is a part of the scratch file. An entry there begins with the length of its meta and its key, in two bytes. The meta and the
// key follow, and then the value if the sorter keeps values.
type run struct {
	start, end int64
	checksum   uint32
}

func sizeOf(e *rows.Entry) int { return len(e.Key) + len(e.Value) + entryOverhead }

// Add adds a copy of an entry.
func (s *Sorter) Add(e *rows.Entry) error {
	own := &rows.Entry{Key: bytes.Clone(e.Key), Meta: e.Meta}
	if s.Values {
		own.Value, own.Loaded = bytes.Clone(e.Value), true
	}
	s.entries, s.bytes, s.largest = append(s.entries, own), s.bytes+sizeOf(own), max(s.largest, len(own.Value))
	if s.bytes > s.reserved {
		more := max(s.bytes-s.reserved, runBuffer)
		if err := s.Reserve(more); err != nil {
			return err
		}
		s.reserved += more
	}
	if s.bytes < s.MemoryBytes {
		return nil
	}
	s.sort()
	if s.bytes < s.MemoryBytes/2 { // the sort has dropped enough
		return nil
	}
	return s.writeRun()
}

// Finish must be called after the last Add.
func (s *Sorter) Finish() error {
	s.sort()
	if s.file == nil {
		return nil
	}
	err := s.writeRun()
	s.entries = nil // the merge takes their memory: for each run, it has a buffer and one entry
	if more := len(s.runs)*(leastRunBuffer+s.largest) - s.reserved; err == nil && more > 0 {
		return s.Reserve(more)
	}
	return err
}

// Close deletes the scratch file.
func (s *Sorter) Close() {
	if s.file != nil {
		_ = s.file.Close() // the next start of the node deletes a file that is left
	}
}

func (s *Sorter) sort() {
	slices.SortFunc(s.entries, s.Compare)
	if s.Keep == 0 || int64(len(s.entries)) <= s.Keep {
		return
	}
	for _, e := range s.entries[s.Keep:] {
		s.bytes -= sizeOf(e)
	}
	s.entries = slices.Delete(s.entries, int(s.Keep), len(s.entries))
}

// writeRun writes the entries, which must be sorted.
func (s *Sorter) writeRun() (err error) {
	var r run
	if s.file != nil {
		r.start = s.runs[len(s.runs)-1].end
	} else if s.file, err = s.Create(); err != nil {
		return diskError(err)
	}
	r.end = r.start
	w := bufio.NewWriterSize(s.file, runBuffer)
	var b []byte
	for _, e := range s.entries {
		b = append(e.Meta.Append(append(b[:0], 0, 0)), e.Key...)
		binary.BigEndian.PutUint16(b, uint16(len(b)-2))
		b = append(b, e.Value...)
		r.end, r.checksum = r.end+int64(len(b)), crc32.Update(r.checksum, crc32.IEEETable, b)
		_, _ = w.Write(b) // Flush returns the error
	}
	if err := w.Flush(); err != nil {
		return diskError(err)
	}
	s.runs, s.entries, s.bytes = append(s.runs, r), slices.Delete(s.entries, 0, len(s.entries)), 0
	return nil
}

// Sorted iterates over the entries in order. The caller must not modify them. It may iterate several times.
func (s *Sorter) Sorted() iter.Seq2[*rows.Entry, error] {
	return func(yield func(*rows.Entry, error) bool) {
		for _, e := range s.entries {
			if !yield(e, nil) {
				return
			}
		}
		if err := s.merge(func(e *rows.Entry) bool { return yield(e, nil) }); err != nil {
			yield(nil, diskError(err))
		}
	}
}

// merge visits the entries of all runs, until visit returns false.
func (s *Sorter) merge(visit func(*rows.Entry) bool) error {
	open := runHeap{compare: s.Compare}
	for _, r := range s.runs {
		sum, size := crc32.NewIEEE(), min(max(s.reserved/len(s.runs), leastRunBuffer), runBuffer)
		source := io.TeeReader(io.NewSectionReader(s.file, r.start, r.end-r.start), sum)
		reader := &runReader{in: bufio.NewReaderSize(source, size), sum: sum, want: r.checksum, values: s.Values, largest: s.largest}
		if err := reader.next(); err != nil {
			return err
		} else if reader.entry != nil {
			open.readers = append(open.readers, reader)
		}
	}
	for heap.Init(&open); open.Len() > 0 && visit(open.readers[0].entry); {
		first := open.readers[0]
		if err := first.next(); err != nil {
			return err
		}
		if first.entry == nil {
			heap.Pop(&open)
		} else {
			heap.Fix(&open, 0)
		}
	}
	return nil
}

type runReader struct {
	in      *bufio.Reader
	sum     hash.Hash32 // of the bytes so far
	want    uint32
	values  bool
	largest int
	entry   *rows.Entry // nil after the last one
}

func (r *runReader) next() error {
	var length [2]byte
	switch _, err := io.ReadFull(r.in, length[:]); {
	case err == io.EOF && r.sum.Sum32() == r.want:
		r.entry = nil
		return nil
	case err == io.EOF:
		return errDamaged
	case err != nil:
		return err
	}
	b := make([]byte, binary.BigEndian.Uint16(length[:]))
	if _, err := io.ReadFull(r.in, b); err != nil {
		return err
	}
	m, key, err := rows.DecodeMeta(b)
	if err != nil || r.values && int(m.Size) > r.largest {
		return errDamaged
	}
	r.entry = &rows.Entry{Key: key, Meta: m, Loaded: r.values}
	if r.values {
		r.entry.Value = make([]byte, m.Size)
		_, err = io.ReadFull(r.in, r.entry.Value)
	}
	return err
}

// runHeap implements heap.Interface.
type runHeap struct {
	readers []*runReader
	compare func(a, b *rows.Entry) int
}

func (h *runHeap) Len() int           { return len(h.readers) }
func (h *runHeap) Less(i, j int) bool { return h.compare(h.readers[i].entry, h.readers[j].entry) < 0 }
func (h *runHeap) Swap(i, j int)      { h.readers[i], h.readers[j] = h.readers[j], h.readers[i] }
func (h *runHeap) Push(r any)         { h.readers = append(h.readers, r.(*runReader)) }

func (h *runHeap) Pop() any {
	last := h.readers[len(h.readers)-1]
	h.readers = h.readers[:len(h.readers)-1]
	return last
}
