package storefs

import (
	"bytes"
	"math/rand/v2"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// readsSeen counts reads, and fails those that include the byte at bad.
type readsSeen struct {
	vfs.File
	reads int
	bad   int64
}

func (f *readsSeen) ReadAt(p []byte, off int64) (int, error) {
	f.reads++
	if off <= f.bad && f.bad < off+int64(len(p)) {
		return 0, syscall.EIO
	}
	return f.File.ReadAt(p, off)
}

func TestACompactionReadsABlobFileInLargePieces(t *testing.T) {
	const block, blocks, index, values = 8000, 100, 500, 4 * 100
	data := make([]byte, blocks*block+index)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	for name, c := range map[string]struct {
		limit, bad  int64
		least, most int
	}{
		"with memory":       {1 << 20, -1, 1, 20},
		"without memory":    {windowBytes, -1, 2 * values, 2 * values},
		"with a bad sector": {1 << 20, 50 * block, 1, 100},
	} {
		disk, buffers := &readsSeen{File: vfs.NewMemFile(data), bad: c.bad}, &ReadBuffers{Limit: c.limit}
		f := &bufferedBlob{File: disk, buffers: buffers, indexEnd: int64(len(data))}
		read := func(off, n int64) {
			p := make([]byte, n)
			_, err := f.ReadAt(p, off)
			if (err != nil) != (off == c.bad) || err == nil && !bytes.Equal(p, data[off:off+n]) {
				t.Fatalf("%s: wrong result at %d: %v", name, off, err)
			}
		}
		buffers.CompactionBegan()
		for i := range int64(values) {
			read(blocks*block, index)
			read(i*blocks/values*block, block)
		}
		if disk.reads < c.least || disk.reads > c.most {
			t.Errorf("%s: %d reads, want %d to %d", name, disk.reads, c.least, c.most)
		}
		for i := range int64(values) {
			read(i*i%blocks*block, block)
		}
		buffers.CompactionEnded()
		read(0, block)
		read(block, block)
		if f.buffer.Load() != nil {
			t.Errorf("%s: the file has a buffer after the compaction", name)
		}
	}
}
