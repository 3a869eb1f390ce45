// Package scratch creates temporary files among a store's staged files, which the next start deletes. Closing a file deletes it, and
// a write fails if the disk lacks the space. The files are never synced.
package scratch

import (
	"errors"
	"fmt"
	"math/rand/v2"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/tableset"
	"github.com/shardd/shardd/internal/freespace"
)

// Create creates a file in the data directory of a store. Its writes ask for space with the given rank.
func Create(fs vfs.FS, dataDir string, space *freespace.Account, rank freespace.Rank) (vfs.File, error) {
	dir := fs.PathJoin(dataDir, ingest.StagingDir)
	if err := fs.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	path := fs.PathJoin(dir, fmt.Sprintf("%s%016x", layout.ScratchPrefix, rand.Uint64()))
	file, err := fs.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	return &scratchFile{File: file, remove: func() error { return fs.Remove(path) }, space: space, rank: rank}, nil
}

type scratchFile struct {
	vfs.File
	remove func() error
	space  *freespace.Account
	rank   freespace.Rank
}

func (f *scratchFile) Write(p []byte) (int, error) {
	if f.space.Check(f.rank, uint64(len(p))) != nil {
		return 0, tableset.ErrNoRoom
	}
	return f.File.Write(p)
}

func (f *scratchFile) Close() error { return errors.Join(f.File.Close(), f.remove()) }
