package precheck

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// ReadMarker reads the STORE marker. found is false if the directory is missing, or holds only what a crashed first open leaves.
// A directory that has other files but no marker is an error.
func ReadMarker(fs vfs.FS, dir string) (format uint32, state byte, found bool, err error) {
	names, err := fs.List(dir)
	if errors.Is(err, os.ErrNotExist) {
		return 0, 0, false, nil
	}
	if err != nil {
		return 0, 0, false, err
	}
	if !slices.Contains(names, layout.MarkerName) {
		for _, n := range names {
			switch n {
			case "LOCK", layout.MarkerTemp, "lost+found":
			default:
				return 0, 0, false, fmt.Errorf("the directory has no STORE marker, but is not empty (it contains %q): %w", n, storeerr.ErrCorrupt)
			}
		}
		return 0, 0, false, nil
	}
	file, err := fs.Open(fs.PathJoin(dir, layout.MarkerName))
	if err != nil {
		return 0, 0, false, err
	}
	b, err := io.ReadAll(file)
	if err = errors.Join(err, file.Close()); err != nil {
		return 0, 0, false, err
	}
	if format, state, err = layout.DecodeMarker(b); err != nil {
		return 0, 0, false, err
	}
	return format, state, true, nil
}

// WriteMarker replaces the marker: the new content is whole and synced before it gets the name.
func WriteMarker(fs vfs.FS, dir string, format uint32, state byte) error {
	tmp := fs.PathJoin(dir, layout.MarkerTemp)
	file, err := fs.Create(tmp, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	_, err = file.Write(layout.AppendMarker(nil, format, state))
	if err == nil {
		err = file.Sync()
	}
	if err = errors.Join(err, file.Close()); err != nil {
		return err
	}
	if err := fs.Rename(tmp, fs.PathJoin(dir, layout.MarkerName)); err != nil {
		return err
	}
	return storefs.SyncDir(fs, dir)
}

// CheckPebbleFormat refuses a database of a newer Pebble before Pebble sees it: Pebble has no error of its own kind for
// that, and would call it unknown.
func CheckPebbleFormat(fs vfs.FS, dir string) error {
	names, err := fs.List(dir)
	if err != nil {
		return err
	}
	for _, n := range names {
		rest, ok := strings.CutPrefix(n, "marker.format-version.")
		if !ok {
			continue
		}
		_, value, _ := strings.Cut(rest, ".")
		v, err := strconv.ParseUint(value, 10, 64)
		if err != nil {
			return fmt.Errorf("format marker %q: %w", n, storeerr.ErrCorrupt)
		}
		if v > uint64(layout.FormatMajor) {
			return fmt.Errorf("pebble format %d, this binary supports up to %d: %w", v, layout.FormatMajor, base.ErrNewer)
		}
	}
	return nil
}

// LockDir takes the directory's lock. An error that is not about space, permission or a missing directory means that
// another process holds the lock.
func LockDir(fs vfs.FS, dir string) (*pebble.Lock, error) {
	lock, err := pebble.LockDirectory(dir, fs)
	switch {
	case err == nil:
		return lock, nil
	case vfs.IsNoSpaceError(err):
		return nil, &storeerr.OpenError{Code: storeerr.ExitNoSpace, Dir: dir, Err: err}
	case errors.Is(err, os.ErrNotExist), isPathError(err):
		return nil, fmt.Errorf("lock data directory %s: %w", dir, err)
	}
	return nil, &storeerr.OpenError{Code: storeerr.ExitInUse, Dir: dir, Err: err}
}

// isPathError tells a LOCK file that cannot be opened from one that is locked: the system may answer EACCES for both,
// but only opening comes back with the path.
func isPathError(err error) bool {
	var pe *os.PathError
	return errors.As(err, &pe)
}
