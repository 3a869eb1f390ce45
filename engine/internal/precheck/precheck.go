// Package precheck checks a data directory before Pebble opens it, and maintains the STORE marker and the directory lock.
//
// Pebble reads its manifest and its newest log only up to the first bad record, and treats the rest as never written. That is
// right after a torn write. After corruption it silently loses acknowledged data, and Pebble then deletes the tables that it no
// longer knows. So this package checks each such file, by itself and against the WITNESS file. It never repairs anything.
package precheck

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// Result is what CheckStore has learned about a directory.
type Result struct {
	Seen           wal.Witnessed
	NoWitness      bool // WITNESS is missing or damaged
	Manifest       *Manifest
	Logged         *wal.Replay // nil if the store has no write-ahead log of its own
	PebbleLogBytes uint64      // that Pebble will replay
}

// CheckStore refuses a directory that has lost something, given its STORE marker. It changes nothing.
func CheckStore(files wal.Files, format uint32, state byte) (s *Result, err error) {
	s, dir := &Result{}, files.Dir
	if s.Seen, err = wal.ReadWitness(files); err != nil {
		return nil, err
	}
	s.NoWitness = s.Seen == wal.Witnessed{}
	if format < s.Seen.Format || state < s.Seen.State {
		return nil, fmt.Errorf("%s marker is an old copy: it has format %d and state %d, but a newer marker had format %d and state %d: %w",
			layout.MarkerName, format, state, s.Seen.Format, s.Seen.State, storeerr.ErrCorrupt)
	}
	s.Seen.Format, s.Seen.State = format, state
	if err := CheckPebbleFormat(dir, dir.Path); err != nil {
		return nil, err
	}
	if state == layout.MarkerReady && layout.VersionOf(format) >= clusterversion.V3 {
		if s.Logged, err = wal.Check(files, &s.Seen.Checkpoint); err != nil {
			return nil, err
		}
		if s.Seen.Manifest.Before(s.Logged.Manifest) {
			s.Seen.Manifest = s.Logged.Manifest
		}
	}
	if s.Manifest, err = checkManifest(dir, dir.Path); err != nil {
		return nil, err
	}
	if err := s.Manifest.Reaches(s.Seen.Manifest); err != nil {
		return nil, err
	}
	storefs.ExpectTables(dir.FS, s.Manifest.tableSizes)
	s.PebbleLogBytes, err = checkPebbleLogs(dir, s.Manifest.FirstLog, s.Seen.Logs[:])
	return s, err
}

// OptionsError names the OPTIONS file if that is why Pebble has not opened the directory: its own error does not.
func OptionsError(fs vfs.FS, dir string, err error) error {
	desc, perr := pebble.Peek(dir, fs)
	if perr != nil || desc.OptionsFilename == "" {
		return err
	}
	b, rerr := storefs.ReadFile(fs, desc.OptionsFilename)
	// The names of a comparer and of a merger may be any for Parse, and are compared by Open.
	if rerr != nil || (&pebble.Options{}).Parse(string(b), nil) == nil && !strings.Contains(err.Error(), "name from file") {
		return err
	}
	return fmt.Errorf("options file %s: %w", fs.PathBase(desc.OptionsFilename), err)
}

// checkPebbleLogs fails if one of Pebble's write-ahead logs, from number first on, lacks synced data. It returns their total
// size. Pebble itself does not notice a missing or truncated log, and looks for proof of corruption only from the next 32 KiB
// block on.
func checkPebbleLogs(dir storefs.Dir, first uint64, synced []wal.FileEnd) (bytes uint64, err error) {
	nums, err := ListPebbleLogs(dir, first)
	if err != nil {
		return 0, err
	}
	ends := make(map[uint64]int)
	for i, num := range nums {
		b, err := storefs.ReadFile(dir, dir.File(layout.LogName(num)))
		if err == nil && i == len(nums)-1 {
			err = CheckLog(b, uint32(num))
		}
		if err != nil {
			return 0, fmt.Errorf("write-ahead log %s: %w", layout.LogName(num), err)
		}
		ends[num] = WalkRecords(b, 0, uint32(num), func([]byte) {})
		bytes += uint64(ends[num])
	}
	for _, want := range synced {
		if want.Num >= first && ends[want.Num] < int(want.Size) {
			return 0, fmt.Errorf("write-ahead log %s is missing or truncated: %d bytes are intact, but %d were synced: %w",
				layout.LogName(want.Num), ends[want.Num], want.Size, storeerr.ErrCorrupt)
		}
	}
	return bytes, nil
}

// ListPebbleLogs returns the numbers of Pebble's logs from first on, ascending.
func ListPebbleLogs(dir storefs.Dir, first uint64) (nums []uint64, err error) {
	names, err := dir.List(dir.Path)
	for _, name := range names {
		if num, ok := layout.FileNumber(name, "", layout.LogSuffix); ok && num >= first {
			nums = append(nums, num)
		}
	}
	slices.Sort(nums)
	return nums, err
}

// ReadMarker reads the STORE marker. found is false if the directory is missing, or holds only what a crashed first open leaves.
// A directory that has other files but no marker is an error.
func ReadMarker(fs vfs.FS, dir string) (m layout.Marker, found bool, err error) {
	names, err := fs.List(dir)
	if errors.Is(err, os.ErrNotExist) {
		return m, false, nil
	}
	if err != nil {
		return m, false, err
	}
	if !slices.Contains(names, layout.MarkerName) {
		for _, n := range names {
			switch n {
			case "LOCK", layout.MarkerTemp, "lost+found":
			default:
				return m, false, fmt.Errorf("the directory has no STORE marker, but is not empty (it contains %q): %w", n, storeerr.ErrCorrupt)
			}
		}
		return m, false, nil
	}
	b, err := storefs.ReadFile(fs, fs.PathJoin(dir, layout.MarkerName))
	if err == nil {
		m, err = layout.DecodeMarker(b)
	}
	return m, err == nil, err
}

// WriteMarker replaces the marker: the new content is whole and synced before it gets the name.
func WriteMarker(fs vfs.FS, dir string, m layout.Marker) error {
	tmp := fs.PathJoin(dir, layout.MarkerTemp)
	if err := storefs.WriteFile(fs, tmp, layout.EncodeMarker(m)); err != nil {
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
	case storeerr.IsNoSpace(err):
		return nil, &storeerr.OpenError{Code: storeerr.ExitNoSpace, Dir: dir, Err: err}
	case errors.Is(err, os.ErrNotExist), errors.As(err, new(*os.PathError)): // a held lock may give EACCES too, but without a path
		return nil, fmt.Errorf("lock data directory %s: %w", dir, err)
	}
	return nil, &storeerr.OpenError{Code: storeerr.ExitInUse, Dir: dir, Err: err}
}
