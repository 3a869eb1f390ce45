package convert

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/tableset"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/keyfile"
)

// Unreadable takes the place of the key's id if the disk cannot read the header of a file.
const Unreadable = "unreadable"

// KeyUse is what a store has under one key.
type KeyUse struct {
	Key   string // its id, "none" for files in clear, or "unreadable" for files whose header the disk cannot read
	Files int
	Bytes uint64
}

type file struct {
	path, key string
	bytes     uint64
}

// Survey is what the headers in a data directory say. It leaves out staging/, which a start empties before it writes there.
type Survey struct {
	files  []file
	dirs   []string
	others []string // names that the store does not know
}

// TakeSurvey reads the header of each file that can hold rows. dir must give the stored bytes. The store may be running: the restores
// are listed first, because an ingestion links their tables into the database before it removes them.
func TakeSurvey(dir storefs.Dir) (*Survey, error) {
	s, restores := &Survey{}, dir.File(tableset.DirName)
	sets, err := dir.List(restores)
	if storefs.IgnoreMissing(err) != nil {
		return nil, err
	}
	if err == nil {
		s.dirs = append(s.dirs, restores)
	}
	for _, set := range sets {
		err := s.add(storefs.Dir{FS: dir.FS, Path: dir.PathJoin(restores, set)})
		if err != nil && !errors.Is(err, syscall.ENOTDIR) {
			return nil, err
		}
	}
	return s, s.add(dir)
}

func (s *Survey) add(dir storefs.Dir) error {
	names, err := dir.List(dir.Path)
	if err != nil {
		return storefs.IgnoreMissing(err)
	}
	s.dirs = append(s.dirs, dir.Path)
	for _, name := range slices.Sorted(slices.Values(names)) {
		if !layout.HoldsRows(name) {
			if !holdsNoRows(name) {
				s.others = append(s.others, name)
			}
			continue
		}
		key, size, err := storefs.KeyOf(dir.FS, dir.File(name))
		switch {
		case storefs.BadSector(err):
			s.files = append(s.files, file{dir.File(name), Unreadable, uint64(size)})
		case errors.Is(err, os.ErrNotExist):
		case err != nil:
			return fmt.Errorf("read the header of %s: %w", name, err)
		case size > 0:
			s.files = append(s.files, file{dir.File(name), key, uint64(size)})
		}
	}
	return nil
}

// holdsNoRows reports whether a name is that of a directory of the store, or of a file that stays in clear.
func holdsNoRows(name string) bool {
	stem, _, _ := strings.Cut(strings.Replace(name, "-", ".", 1), ".")
	return slices.Contains([]string{
		layout.MarkerName, layout.ReserveName, wal.CheckpointName, wal.WitnessName, damage.ListName, ingest.StagingDir, tableset.DirName,
		FormerKeysName, "LOCK", "OPTIONS", "marker", "temporary", "lost+found",
	}, stem)
}

// Uses adds up the files by key, in the order of the ids.
func (s *Survey) Uses() (uses []KeyUse) {
	for _, f := range s.files {
		i, found := slices.BinarySearchFunc(uses, f.key, func(u KeyUse, key string) int { return strings.Compare(u.Key, key) })
		if !found {
			uses = slices.Insert(uses, i, KeyUse{Key: f.key})
		}
		uses[i].Files++
		uses[i].Bytes += f.bytes
	}
	return uses
}

// Missing returns the ids of the keys that files need, and that are not among keys.
func (s *Survey) Missing(keys keyfile.Ring) (ids []string) {
	for _, u := range s.Uses() {
		if _, ok := keys.Find(u.Key); !ok && u.Key != keyfile.None && u.Key != Unreadable {
			ids = append(ids, u.Key)
		}
	}
	return ids
}

// Check fails with storeerr.ErrKey if a file needs a key that is not among keys.
func (s *Survey) Check(keys keyfile.Ring) error {
	missing, has := s.Missing(keys), "is not set"
	if len(missing) == 0 {
		return nil
	}
	if len(keys) > 0 {
		has = "has only " + strings.Join(keys.IDs(), ", ")
	}
	return fmt.Errorf("%w: the files need the key %s, but store-key-file %s", storeerr.ErrKey, strings.Join(missing, " and the key "), has)
}
