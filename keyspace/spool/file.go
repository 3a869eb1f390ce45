// Package spool keeps data in temporary files if it is too large for the memory of the node. A Message is an encoded response that
// is built and sent in parts (file.go), and a Sorter sorts keys (sorter.go). The package reads no rows and starts no goroutines.
package spool

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"sort"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/keyspace/budget"
)

// ScratchFile is a temporary file that is written from its start, and read at any offset. Close deletes it.
type ScratchFile = interface {
	io.WriteCloser
	io.ReaderAt
}

// DiskError means that a temporary file cannot be created, written or read.
type DiskError struct{ cause error }

func (e DiskError) Error() string {
	return fmt.Sprintf("the request needs a temporary file at this node (%v): free some disk space, read fewer keys at once, or ask "+
		"another node", e.cause)
}

// GRPCStatus returns the status that the client receives.
func (e DiskError) GRPCStatus() *status.Status { return status.New(codes.ResourceExhausted, e.Error()) }

// diskError wraps the error of a file, unless the budget has refused the write.
func diskError(err error) error {
	if _, isStatus := status.FromError(err); isStatus {
		return err
	}
	return DiskError{err}
}

var errDamaged = errors.New("the file is damaged")

// Space creates the temporary files for the responses of one keyspace.
type Space struct {
	Create  func() (ScratchFile, error)
	Account *budget.Account
	// MaxMessageBytes bounds one message.
	MaxMessageBytes int64

	owner string
}

// Of returns the space for the files of an owner; see budget.OwnerOf.
func (s Space) Of(owner string) Space {
	s.owner = owner
	return s
}

// NewScratchFile creates a file whose size counts against the budget until it is closed.
func (s Space) NewScratchFile() (ScratchFile, error) {
	f, err := s.Create()
	if err != nil {
		return nil, err
	}
	disk := budget.ForFile()
	disk.Owner = s.owner
	return &countedFile{ScratchFile: f, account: s.Account, disk: disk}, nil
}

type countedFile struct {
	ScratchFile
	account *budget.Account
	disk    budget.Reservation
}

func (f *countedFile) Write(p []byte) (int, error) {
	if err := f.disk.Take(f.account, len(p)); err != nil {
		return 0, err
	}
	return f.ScratchFile.Write(p)
}

func (f *countedFile) Close() error {
	defer f.disk.Release()
	return f.ScratchFile.Close()
}

// BlockBytes is the unit in which a File is written, read and checked.
const BlockBytes = 128 << 10

// fileMemory is the memory of an open File: its tail, its cached block, and two blocks for the sender.
const fileMemory = 4 * BlockBytes

// File holds the bytes of some messages. Its last block stays in memory, so a small File never uses the disk. One goroutine builds
// the messages. Afterwards any goroutine may read them or close the file.
type File struct {
	space  Space
	memory budget.Reservation

	mu        sync.Mutex
	closed    bool
	disk      ScratchFile // nil until the first block is full
	checksums []uint32    // of the blocks on disk
	tail      []byte
	cached    []byte // the block that was read last; empty if there is none
	cachedAt  int    // its number
}

// NewFile returns an empty file, which the caller must close. memory is an empty reservation, from which its buffers are taken.
func (s Space) NewFile(memory budget.Reservation) (*File, error) {
	memory.Owner = s.owner
	if err := memory.Take(s.Account, fileMemory); err != nil {
		return nil, err
	}
	return &File{space: s, memory: memory}, nil
}

// Close deletes the file. It may be called more than once.
func (f *File) Close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.disk != nil {
		_ = f.disk.Close() // the next start of the node deletes a file that is left
	}
	f.memory.Release()
	f.closed, f.disk, f.tail, f.cached = true, nil, nil, nil
}

// write appends bytes, and returns their offset.
func (f *File) write(b []byte) (offset int64, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	offset = int64(len(f.checksums))*BlockBytes + int64(len(f.tail))
	for len(b) > 0 {
		n := min(len(b), BlockBytes-len(f.tail))
		f.tail, b = append(f.tail, b[:n]...), b[n:]
		if len(f.tail) == BlockBytes {
			if err := f.flushLocked(); err != nil {
				return 0, diskError(err)
			}
		}
	}
	return offset, nil
}

func (f *File) flushLocked() (err error) {
	if f.disk == nil {
		f.disk, err = f.space.NewScratchFile()
		if err != nil {
			return err
		}
	}
	f.checksums = append(f.checksums, crc32.ChecksumIEEE(f.tail))
	_, err = f.disk.Write(f.tail)
	f.tail = f.tail[:0]
	return err
}

// read copies bytes from an offset, at most up to the end of its block.
func (f *File) read(p []byte, offset int64) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	block, within := int(offset/BlockBytes), offset%BlockBytes
	switch {
	case f.closed:
		return 0, errors.New("the file is closed")
	case block == len(f.checksums):
		return copy(p, f.tail[within:]), nil
	case len(f.cached) == 0 || f.cachedAt != block:
		if err := f.loadLocked(block); err != nil {
			f.cached = nil
			return 0, err
		}
	}
	return copy(p, f.cached[within:]), nil
}

func (f *File) loadLocked(block int) error {
	if f.cached == nil {
		f.cached = make([]byte, BlockBytes)
	}
	f.cachedAt = block
	if n, err := f.disk.ReadAt(f.cached, int64(block)*BlockBytes); n < BlockBytes {
		return err
	}
	if crc32.ChecksumIEEE(f.cached) != f.checksums[block] {
		return errDamaged
	}
	return nil
}

// Message is an encoded protobuf message in a File. It relies on a rule of protobuf: the concatenation of two encoded messages is
// the encoding of one message with the fields of both, in which the items of a list keep their order.
type Message struct {
	file    *File
	extents []extent
	size    int64
}

// extent is a part of a message that is contiguous in the file.
type extent struct {
	offset int64 // in the file
	length int64
	end    int64 // in the message
}

// NewMessage returns an empty message.
func (f *File) NewMessage() *Message { return &Message{file: f} }

// Size returns the length of the encoding.
func (m *Message) Size() int64 { return m.size }

// Close closes the file of the message, and thereby all messages in that file.
func (m *Message) Close() { m.file.Close() }

// HasRoomFor reports whether fields can be added, and a header and a few numbers after them.
func (m *Message) HasRoomFor(fields proto.Message) bool {
	const spare = 1 << 10
	return m.checkSize(int64(proto.Size(fields))+spare) == nil
}

func (m *Message) checkSize(more int64) error {
	if most := m.file.space.MaxMessageBytes; m.size+more > most {
		return status.Errorf(codes.ResourceExhausted, "the response would exceed %d bytes, which is the limit of a gRPC message: "+
			"read the keys in pages with a limit, or watch them with fragments", most)
	}
	return nil
}

// Add adds the fields of another message of the same type. All items of one list must be added before any other field.
func (m *Message) Add(fields proto.Message) error {
	encoded, err := proto.Marshal(fields)
	if err != nil {
		return err
	}
	return m.write(encoded)
}

// Nest adds a field whose value is another message of the same file.
func (m *Message) Nest(field protowire.Number, inner *Message) error {
	prefix := protowire.AppendVarint(protowire.AppendTag(nil, field, protowire.BytesType), uint64(inner.size))
	if err := m.write(prefix); err != nil {
		return err
	}
	if err := m.checkSize(inner.size); err != nil {
		return err
	}
	for _, e := range inner.extents {
		m.extend(e.offset, e.length)
	}
	return nil
}

func (m *Message) write(b []byte) error {
	if err := m.checkSize(int64(len(b))); err != nil {
		return err
	}
	offset, err := m.file.write(b)
	if err == nil && len(b) > 0 {
		m.extend(offset, int64(len(b)))
	}
	return err
}

func (m *Message) extend(offset, length int64) {
	m.size += length
	if n := len(m.extents); n > 0 && m.extents[n-1].offset+m.extents[n-1].length == offset {
		m.extents[n-1].length += length
		m.extents[n-1].end = m.size
		return
	}
	m.extents = append(m.extents, extent{offset: offset, length: length, end: m.size})
}

// ReadAt implements io.ReaderAt.
func (m *Message) ReadAt(p []byte, offset int64) (done int, err error) {
	for done < len(p) {
		at := offset + int64(done)
		if at >= m.size {
			return done, io.EOF
		}
		e := m.extents[sort.Search(len(m.extents), func(i int) bool { return m.extents[i].end > at })]
		left := e.end - at
		n, err := m.file.read(p[done:done+int(min(int64(len(p)-done), left))], e.offset+e.length-left)
		if err != nil {
			return done, diskError(err)
		}
		done += n
	}
	return done, nil
}

// Decode reads the whole message into memory.
func (m *Message) Decode(into proto.Message) error {
	encoded := make([]byte, m.size)
	if _, err := m.ReadAt(encoded, 0); err != nil {
		return err
	}
	return proto.Unmarshal(encoded, into)
}
