package engine

import (
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/engine/internal/storefs"
)

// mountedReadOnly fails Pebble's lock, which opens its file for writing.
type mountedReadOnly struct{ vfs.FS }

func (mountedReadOnly) Lock(name string) (io.Closer, error) {
	return nil, &os.PathError{Op: "open", Path: name, Err: unix.EROFS}
}

func TestSalvageReadsAReadOnlyMountUnlessTheStoreRuns(t *testing.T) {
	o := testOptions(t, nil)
	o.Dir, o.ReserveBytes, o.MemTableBytes = t.TempDir(), -1, 64<<10
	e := mustOpen(t, o)
	commit(t, e, true, func(b *Batch) { b.Put(userKey(1), ValueHeader{Version: 1}, userValue(1)) })
	mustClose(t, e)
	o.FS = storefs.Wrap(mountedReadOnly{vfs.Default})
	rows := 0
	salvage := func() error {
		return SalvageRows(o, func(_, _ []byte, _ uint64) error { rows++; return nil }, func(Loss) {})
	}
	if err := salvage(); err != nil || rows != 1 {
		t.Fatalf("%d rows: %v", rows, err)
	}

	// A lock of this kind conflicts with those of its own process too, so it can stand for a store in another one.
	file, err := os.OpenFile(filepath.Join(o.Dir, "LOCK"), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if err := unix.FcntlFlock(file.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_WRLCK}); err != nil {
		t.Fatal(err)
	}
	if err := salvage(); ExitCode(err) != ExitInUse {
		t.Errorf("while the store runs: %v", err)
	}
}
