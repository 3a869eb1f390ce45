package engine

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/freespace"
)

// ScratchFile is a temporary file that is written from its start, and read at any offset. Close deletes it.
type ScratchFile = interface {
	io.WriteCloser
	io.ReaderAt
}

// NewScratchFile creates a temporary file in the data directory. The file is never synced, and the next Open deletes it if the
// process dies. Its errors do not stop the store. A write fails with ErrNoRoom before the free space becomes critical.
func (e *Engine) NewScratchFile() (ScratchFile, error) { return e.newScratchFile(freespace.Urgent) }

// NewExportFile is NewScratchFile for a file that grows with the rows of the store. It leaves the space that writes need, unless the
// store already rejects them.
func (e *Engine) NewExportFile() (ScratchFile, error) {
	if level, _, _, _ := e.Space(); level != SpaceOK {
		return e.NewScratchFile()
	}
	return e.newScratchFile(freespace.Foreign)
}

func (e *Engine) newScratchFile(rank freespace.Rank) (ScratchFile, error) {
	fs := e.files
	dir := fs.PathJoin(e.opts.Dir, ingest.StagingDir)
	if err := fs.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	path := fs.PathJoin(dir, fmt.Sprintf("%s%016x", layout.ScratchPrefix, rand.Uint64()))
	file, err := fs.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	return &scratchFile{File: file, remove: func() error { return fs.Remove(path) }, space: e.account, rank: rank}, nil
}

// ScratchRoom returns how many more bytes temporary files may take. They may use half of the space between the two thresholds, so
// that data can still be exported from a disk that is low on space.
func (e *Engine) ScratchRoom() uint64 { return e.account.Room(freespace.Urgent) }

type scratchFile struct {
	vfs.File
	remove func() error
	space  *freespace.Account
	rank   freespace.Rank
}

func (f *scratchFile) Write(p []byte) (int, error) {
	if f.space.Check(f.rank, uint64(len(p))) != nil {
		return 0, ErrNoRoom
	}
	return f.File.Write(p)
}

func (f *scratchFile) Close() error { return errors.Join(f.File.Close(), f.remove()) }
