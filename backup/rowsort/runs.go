package rowsort

import (
	"bytes"
	"container/heap"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/shardd/shardd/backup"
)

// A run is a sequence of frames in the file of its level. A frame is a u32 length, and one block of a backup's file that is sealed
// with AES-GCM. Its nonce is the number of the run and the offset of the frame.

const (
	frameHeader = 4
	rowHeader   = 8 // about, in a block
	writeBytes  = 256 << 10
)

type level struct {
	file *os.File
	size int64
	runs []run
}

type run struct {
	file       *os.File
	number     uint32
	start, end int64
	largest    int // the memory that its largest block needs
}

func (r *run) nonce(buf *[12]byte, offset int64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(buf[:0], r.number), uint64(offset))
}

// FileError is a failure of a temporary file.
type FileError struct{ error }

func (s *Sorter) fileError(err error) error {
	if err == nil {
		return nil
	}
	if e, ok := errors.AsType[*os.PathError](err); ok { // no file has that name
		err = e.Err
	}
	return FileError{fmt.Errorf("sort the rows in a temporary file in %s: %w", s.dir, err)}
}

func (s *Sorter) addLevel() error {
	file, err := os.CreateTemp(s.dir, "shardd-import-")
	if err != nil {
		return s.fileError(err)
	}
	s.levels = append(s.levels, &level{file: file})
	return s.fileError(os.Remove(file.Name()))
}

func (s *Sorter) allRuns() (runs []run) {
	for _, l := range s.levels {
		runs = append(runs, l.runs...)
	}
	return runs
}

// isTooWide reports whether a merge of runs needs more memory than the two buffers.
func (s *Sorter) isTooWide(runs []run) bool {
	memory := 0
	for _, r := range runs {
		memory += r.largest
	}
	return len(runs) > 1 && memory > 2*s.runBytes
}

func (s *Sorter) mergeIfFull(i int) error {
	if !s.isTooWide(s.levels[i].runs) {
		return nil
	}
	return s.mergeLevel(i)
}

// mergeLevel replaces the runs of a level with one run of the next.
func (s *Sorter) mergeLevel(i int) error {
	l := s.levels[i]
	if i+1 == len(s.levels) {
		if err := s.addLevel(); err != nil {
			return err
		}
	}
	w := s.newRun(s.levels[i+1])
	if err := s.newMerger(l.runs).each(nil, func(row *backup.Row) (bool, error) { return true, w.add(row) }); err != nil {
		return err
	}
	if err := w.finish(); err != nil {
		return err
	}
	l.runs, l.size = nil, 0
	if err := l.file.Truncate(0); err != nil {
		return s.fileError(err)
	}
	return s.mergeIfFull(i + 1)
}

// runWriter appends a run to a level. Its end includes the frames that are still in Sorter.out.
type runWriter struct {
	*Sorter
	run
	level      *level
	blockBytes int // of the rows since the last block
	nonceBuf   [12]byte
}

func (s *Sorter) newRun(l *level) *runWriter {
	s.runs++
	return &runWriter{Sorter: s, level: l, run: run{file: l.file, number: s.runs, start: l.size, end: l.size}}
}

func (w *runWriter) add(row *backup.Row) error {
	w.blockBytes += len(row.Key) + len(row.Value) + rowHeader
	if w.blocks.Add(*row) == 0 {
		return nil
	}
	w.endBlock()
	if len(w.out) < writeBytes {
		return nil
	}
	return w.flush()
}

func (w *runWriter) endBlock() {
	block := w.blocks.Take()
	if len(block) == 0 {
		return
	}
	sealed := len(block) + w.cipher.Overhead()
	w.out = binary.BigEndian.AppendUint32(w.out, uint32(sealed))
	w.out = w.cipher.Seal(w.out, w.nonce(&w.nonceBuf, w.end), block, nil)
	w.end += int64(frameHeader + sealed)
	w.largest, w.blockBytes = max(w.largest, w.blockBytes, len(block)), 0
}

func (w *runWriter) flush() error {
	_, err := w.file.WriteAt(w.out, w.level.size)
	w.level.size, w.out = w.end, w.out[:0]
	if err != nil {
		return w.fileError(err)
	}
	return w.ctx.Err()
}

func (w *runWriter) finish() error {
	w.endBlock()
	w.level.runs = append(w.level.runs, w.run)
	return w.flush()
}

// reader reads one run.
type reader struct {
	run
	rows     backup.BlockDecoder
	row      *backup.Row // nil at the end
	at, next int64       // the offsets of the row's frame, and of the one after it
}

// merger reads runs in key order.
type merger struct {
	*Sorter
	readers  []*reader
	heap     readerHeap // those that have a row
	frame    []byte
	nonceBuf [12]byte
}

func (s *Sorter) newMerger(runs []run) *merger {
	m := &merger{Sorter: s}
	for _, r := range runs {
		m.readers = append(m.readers, &reader{run: r})
	}
	return m
}

// offsets returns the place from which each would pass the present row and all later ones, and perhaps some earlier ones.
func (m *merger) offsets() []int64 {
	offsets := make([]int64, len(m.readers))
	for i, r := range m.readers {
		offsets[i] = r.at
	}
	return offsets
}

// each passes rows to visit for as long as that wants more. It begins at a result of offsets, or with the first row for nil.
func (m *merger) each(from []int64, visit func(*backup.Row) (more bool, _ error)) error {
	m.heap = m.heap[:0]
	for i, r := range m.readers {
		r.next = r.start
		if from != nil {
			r.next = from[i]
		}
		if err := m.nextBlock(r); err != nil {
			return err
		}
		if r.row != nil {
			m.heap = append(m.heap, r)
		}
	}
	heap.Init(&m.heap)
	for len(m.heap) > 0 {
		r := m.heap[0]
		more, err := visit(r.row)
		if !more || err != nil {
			return err
		}
		r.row, err = r.rows.Next()
		if r.row == nil && err == nil {
			err = m.nextBlock(r)
		}
		switch {
		case err != nil:
			return err
		case r.row == nil:
			heap.Pop(&m.heap)
		default:
			heap.Fix(&m.heap, 0)
		}
	}
	return nil
}

// nextBlock moves a reader to the first row of its next block.
func (m *merger) nextBlock(r *reader) error {
	r.at, r.row = r.next, nil
	if r.at == r.end {
		return nil
	}
	if err := m.ctx.Err(); err != nil {
		return err
	}
	block, err := m.readFrame(r)
	if err == nil {
		_, err = r.rows.Load(block)
	}
	if err == nil {
		r.row, err = r.rows.Next()
	}
	return m.fileError(err)
}

func (m *merger) readFrame(r *reader) (block []byte, _ error) {
	m.frame = slices.Grow(m.frame[:0], frameHeader)[:frameHeader]
	if _, err := r.file.ReadAt(m.frame, r.at); err != nil {
		return nil, err
	}
	size := int(binary.BigEndian.Uint32(m.frame))
	if size > r.largest+m.cipher.Overhead() {
		return nil, errors.New("the file is damaged")
	}
	m.frame = slices.Grow(m.frame[:0], size)[:size]
	if _, err := r.file.ReadAt(m.frame, r.at+frameHeader); err != nil {
		return nil, err
	}
	r.next = r.at + int64(frameHeader+size)
	return m.cipher.Open(m.frame[:0], r.nonce(&m.nonceBuf, r.at), m.frame, nil)
}

// readerHeap implements heap.Interface. The reader with the lowest key comes first.
type readerHeap []*reader

func (h readerHeap) Len() int           { return len(h) }
func (h readerHeap) Less(i, j int) bool { return bytes.Compare(h[i].row.Key, h[j].row.Key) < 0 }
func (h readerHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *readerHeap) Push(r any)        { *h = append(*h, r.(*reader)) }

func (h *readerHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
