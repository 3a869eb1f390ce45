// Package rowsort sorts the rows of a bulk import in bounded memory, with an external merge sort. It finds repeated keys, describes
// the rows in a plan, and then returns any range of them as often as it is asked. It does not talk to the cluster.
//
//	Add     Rows fill a buffer. A full buffer is sorted and written as a run, while the next one fills.
//	Finish  One pass merges all runs. It checks the keys, divides them into parts, and notes where each part begins in each run.
//	Rows    The runs are merged again, from the part with the first wanted key. The sorted rows are thus never written.
//
// A merge holds one block of each run. If the runs of a level need too much memory for that, they become one run of the next level.
// With rows of up to a few KiB, that first happens at about 30 GiB.
//
// The files have no names, and are encrypted with a key that only this process knows. Even a kill therefore leaves no row behind.
package rowsort

import (
	"bytes"
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"slices"
	"sort"
	"unsafe"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// RunBytes is the size of a buffer outside of tests. A Sorter has two, and its merges use as much memory as both.
	RunBytes = 32 << 20
	// maxParts bounds the size of a plan.
	maxParts = 4096
	// messageBytes ends a batch of blocks, so that most fit into a pooled buffer of 512 KiB.
	messageBytes = 440 << 10
)

// Sorter sorts rows. Call Add, Finish, Rows and Close in this order, and one at a time.
type Sorter struct {
	ctx      context.Context
	dir      string
	runBytes int
	cipher   cipher.AEAD

	filling, full *buffer
	bytes         uint64 // of all keys and values

	spilling errgroup.Group // owns full and the fields below while it runs
	levels   []*level
	runs     uint32 // the number so far
	blocks   backup.BlockEncoder
	out      []byte

	// Set by Finish.
	merger  *merger
	now     uint64
	parts   []*pb.BulkPart
	offsets [][]int64 // for each part, the block at which each reader of the merger begins
}

// New returns a Sorter with buffers of runBytes, and files in dir. Its methods fail once ctx has ended.
func New(ctx context.Context, dir string, runBytes int) (*Sorter, error) {
	key := make([]byte, 16)
	_, _ = rand.Read(key) // never fails
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	s := &Sorter{ctx: ctx, dir: dir, runBytes: runBytes, filling: &buffer{}, full: &buffer{}}
	if s.cipher, err = cipher.NewGCM(block); err != nil {
		return nil, err
	}
	return s, s.addLevel()
}

// Close frees the files.
func (s *Sorter) Close() {
	_ = s.spilling.Wait() // nobody needs the rows any more
	for _, l := range s.levels {
		_ = l.file.Close()
	}
}

// buffer holds rows in the order of their arrival. Neither slice has pointers, so the GC does not scan them.
type buffer struct {
	data    []byte // each key, followed by its value
	entries []entry
}

type entry struct {
	abbreviated  uint64 // the 8 bytes of the key after the buffer's common prefix; most comparisons need nothing else
	line, expiry uint64
	at, keyLen   uint32
	valueLen     uint32
}

func (b *buffer) key(e *entry) []byte { return b.data[e.at : e.at+e.keyLen] }

func (b *buffer) sort() {
	common := b.key(&b.entries[0])
	for i := range b.entries {
		common = common[:base.CommonPrefix(common, b.key(&b.entries[i]))]
	}
	for i := range b.entries {
		var head [8]byte
		copy(head[:], b.key(&b.entries[i])[len(common):])
		b.entries[i].abbreviated = binary.BigEndian.Uint64(head[:])
	}
	slices.SortFunc(b.entries, func(x, y entry) int {
		if x.abbreviated != y.abbreviated {
			return cmp.Compare(x.abbreviated, y.abbreviated)
		}
		return bytes.Compare(b.key(&x), b.key(&y))
	})
}

// Add copies a row of a valid size. Its line is only for a RepeatedKeyError, and its expiry is a timestamp or 0.
func (s *Sorter) Add(line int, key, value []byte, expiry uint64) error {
	const entryBytes = int(unsafe.Sizeof(entry{}))
	if b := s.filling; len(b.data)+len(key)+len(value)+len(b.entries)*entryBytes > s.runBytes {
		if err := s.spill(); err != nil {
			return err
		}
	}
	b := s.filling
	if b.data == nil {
		b.data = make([]byte, 0, s.runBytes)
	}
	b.entries = append(b.entries, entry{
		line: uint64(line), expiry: expiry, at: uint32(len(b.data)), keyLen: uint32(len(key)), valueLen: uint32(len(value)),
	})
	b.data = append(append(b.data, key...), value...)
	s.bytes += uint64(len(key) + len(value))
	return nil
}

// spill begins to write the rows that have gathered as a run. In a run, the version of a row is its line.
func (s *Sorter) spill() error {
	if err := s.spilling.Wait(); err != nil || len(s.filling.entries) == 0 {
		return err
	}
	b := s.filling
	s.filling, s.full = s.full, b
	s.spilling.Go(func() error {
		b.sort()
		w := s.newRun(s.levels[0])
		for i := range b.entries {
			e := &b.entries[i]
			value := b.data[e.at+e.keyLen:][:e.valueLen]
			if err := w.add(&backup.Row{Key: b.key(e), Value: value, Version: e.line, Expiry: e.expiry}); err != nil {
				return err
			}
		}
		b.data, b.entries = b.data[:0], b.entries[:0]
		if err := w.finish(); err != nil {
			return err
		}
		return s.mergeIfFull(0)
	})
	return nil
}

// RepeatedKeyError says that two rows have the same key.
type RepeatedKeyError struct {
	Key           []byte
	First, Second uint64 // lines
}

func (e *RepeatedKeyError) Error() string {
	return fmt.Sprintf("lines %d and %d have the same key %.100q", e.First, e.Second, e.Key)
}

// Finish returns the plan of all rows, or a *RepeatedKeyError. It calls progress with the share of the rows that it has checked.
//
// Rows that expire before the timestamp now are neither counted nor returned by Rows. They do belong to the plan's range and
// checksum, so that a later call with the same rows continues the same import.
func (s *Sorter) Finish(now uint64, progress func(share float64)) (*pb.BulkPlan, error) {
	if err := cmp.Or(s.spill(), s.spilling.Wait()); err != nil {
		return nil, err
	}
	s.filling, s.full, s.now = nil, nil, now
	for i := 0; i < len(s.levels)-1 && s.isTooWide(s.allRuns()); i++ {
		if err := s.mergeLevel(i); err != nil {
			return nil, err
		}
	}
	s.merger = s.newMerger(s.allRuns())
	var storedBytes int64
	for _, l := range s.levels {
		storedBytes += l.size
	}

	var last backup.Row
	var part *pb.BulkPart
	var checked, nextPart uint64
	var header [16]byte
	checksum, partBytes := xxhash.New(), max(uint64(s.runBytes/8), s.bytes/maxParts+1)
	err := s.merger.each(nil, func(row *backup.Row) (bool, error) {
		if bytes.Equal(row.Key, last.Key) {
			return false, &RepeatedKeyError{last.Key, min(last.Version, row.Version), max(last.Version, row.Version)}
		}
		last.Key, last.Version = append(last.Key[:0], row.Key...), row.Version
		if checked >= nextPart {
			part, nextPart = &pb.BulkPart{StartKey: bytes.Clone(row.Key)}, checked+partBytes
			s.parts, s.offsets = append(s.parts, part), append(s.offsets, s.merger.offsets())
			progress(float64(checked) / float64(s.bytes))
		}
		size := uint64(len(row.Key) + len(row.Value))
		checked += size
		if !s.hasExpired(row) {
			part.Rows, part.Bytes = part.Rows+1, part.Bytes+size
		}
		binary.BigEndian.PutUint64(header[:], uint64(len(row.Key))<<32|uint64(len(row.Value)))
		binary.BigEndian.PutUint64(header[8:], row.Expiry)
		for _, b := range [...][]byte{header[:], row.Key, row.Value} {
			_, _ = checksum.Write(b) // never fails
		}
		return true, nil
	})
	if err != nil || len(s.parts) == 0 {
		return nil, err
	}
	for _, part := range s.parts {
		part.StoredBytes = uint64(float64(part.Bytes) / float64(s.bytes) * float64(storedBytes))
	}
	end := wire.ShortBound(append(base.UserKey(last.Key), 0))
	return &pb.BulkPlan{StartKey: s.parts[0].StartKey, EndKey: end[1:], Parts: s.parts, Checksum: checksum.Sum(nil)}, nil
}

func (s *Sorter) hasExpired(row *backup.Row) bool { return row.Expiry != 0 && row.Expiry < s.now }

// Rows implements admin.BulkRows. The blocks are valid during the call of send.
func (s *Sorter) Rows(start, end []byte, send func(blocks []byte) error) error {
	above := sort.Search(len(s.parts), func(i int) bool { return bytes.Compare(s.parts[i].StartKey, start) > 0 })
	skipped := 0
	err := s.merger.each(s.offsets[max(above-1, 0)], func(row *backup.Row) (bool, error) {
		switch {
		case len(end) > 0 && bytes.Compare(row.Key, end) >= 0:
			return false, nil
		case bytes.Compare(row.Key, start) < 0 || s.hasExpired(row):
			skipped += len(row.Key) + len(row.Value)
			if skipped >= s.runBytes { // the nodes give up a caller that is silent
				skipped = 0
				s.blocks.EndBlock()
				return true, send(s.blocks.Take())
			}
		case s.blocks.Add(backup.Row{Key: row.Key, Value: row.Value, Expiry: row.Expiry}) >= messageBytes:
			return true, send(s.blocks.Take())
		}
		return true, nil
	})
	if rest := s.blocks.Take(); err == nil && len(rest) > 0 {
		return send(rest)
	}
	return err
}
