package engine

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/clusterversion"
)

// Checks of a directory that Pebble does not make. Pebble reads its manifest and its newest log only up to the first record that
// does not check, and takes what follows as never written. That is right for a write that a crash tore. After damage it loses
// acknowledged data silently, and Pebble then deletes the tables that it no longer knows. So every file that decides what the
// others mean is checked by itself, and against the witness, before Pebble opens.

// checkedStore is what checkStore has learned about a directory.
type checkedStore struct {
	seen           witnessed
	noWitness      bool // WITNESS is missing or damaged
	manifest       *manifestState
	logged         *replay // nil if the store has no write-ahead log of its own
	pebbleLogBytes uint64  // that Pebble will replay
}

// checkStore refuses a directory that has lost something, given its STORE marker. It changes nothing.
func checkStore(c *core, format uint32, state byte) (s *checkedStore, err error) {
	s = &checkedStore{}
	if s.seen, err = readWitness(c); err != nil {
		return nil, err
	}
	s.noWitness = s.seen == witnessed{}
	if format < s.seen.format || state < s.seen.state {
		return nil, fmt.Errorf("%s marker is an old copy: it has format %d and state %d, and a later one had %d and %d: %w",
			layout.MarkerName, format, state, s.seen.format, s.seen.state, ErrCorrupt)
	}
	s.seen.format, s.seen.state = format, state
	if err := checkPebbleFormat(c.fs, c.opts.Dir); err != nil {
		return nil, err
	}
	if state == layout.MarkerReady && layout.VersionOf(format) >= clusterversion.V3 {
		if s.logged, err = checkWAL(c, &s.seen.checkpoint); err != nil {
			return nil, err
		}
		if s.seen.manifest.before(s.logged.manifest) {
			s.seen.manifest = s.logged.manifest
		}
	}
	if s.manifest, err = checkManifest(c.fs, c.opts.Dir); err != nil {
		return nil, err
	}
	if err := s.manifest.reaches(s.seen.manifest); err != nil {
		return nil, err
	}
	s.pebbleLogBytes, err = checkPebbleLogs(c, s.manifest.firstLog, s.seen.logs[:])
	return s, err
}

// optionsError names the OPTIONS file if that is why Pebble has not opened the directory: its own error does not.
func optionsError(fs vfs.FS, dir string, err error) error {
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

// checkPebbleLogs refuses Pebble's write-ahead logs from first on if they lack something that had been synced, and returns their
// bytes. Pebble does not miss a log that is gone or cut, and in the newest it looks for proof of damage only from the next block
// of 32 KiB on.
func checkPebbleLogs(c *core, first uint64, synced []fileEnd) (bytes uint64, err error) {
	nums, err := listPebbleLogs(c, first)
	if err != nil {
		return 0, err
	}
	ends := make(map[uint64]int)
	for i, num := range nums {
		b, err := storefs.ReadFile(c.fs, c.path(layout.LogName(num)))
		if err == nil && i == len(nums)-1 {
			err = checkLog(b, uint32(num))
		}
		if err != nil {
			return 0, fmt.Errorf("write-ahead log %s: %w", layout.LogName(num), err)
		}
		ends[num] = walkRecords(b, 0, uint32(num), func([]byte) {})
		bytes += uint64(ends[num])
	}
	for _, want := range synced {
		if want.num >= first && ends[want.num] < int(want.size) {
			return 0, fmt.Errorf("write-ahead log %s is gone or has lost its end: %d bytes are whole, and %d were synced: %w",
				layout.LogName(want.num), ends[want.num], want.size, ErrCorrupt)
		}
	}
	return bytes, nil
}

// listPebbleLogs returns the numbers of Pebble's logs from first on, ascending.
func listPebbleLogs(c *core, first uint64) (nums []uint64, err error) {
	names, err := c.fs.List(c.opts.Dir)
	for _, name := range names {
		if num, ok := layout.FileNumber(name, "", layout.LogSuffix); ok && num >= first {
			nums = append(nums, num)
		}
	}
	slices.Sort(nums)
	return nums, err
}
