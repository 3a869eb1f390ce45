package storefs

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sys/unix"
)

// The blocks overlap, so they are cached wholly, partly or not at all. The result must not depend on that.
func TestAYieldingReadReturnsTheBytesOfTheFile(t *testing.T) {
	data, path := make([]byte, 100_000), filepath.Join(t.TempDir(), "table")
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	file, err := vfs.Default.Open(path, vfs.RandomReadsOption)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if err := errors.Join(file.Sync(), unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED)); err != nil {
		t.Fatal(err)
	}
	f, p := &yielding{File: file, readCached: readCached}, make([]byte, 8000)
	for off := 0; off <= len(data); off += 2500 {
		want := data[off:min(off+len(p), len(data))]
		n, err := f.ReadAt(p, int64(off))
		if !bytes.Equal(p[:n], want) || len(want) == len(p) && err != nil || len(want) < len(p) && !errors.Is(err, io.EOF) {
			t.Errorf("at byte %d: read %d bytes, want the file's %d: %v", off, n, len(want), err)
		}
	}
}
