package engine

import (
	"io"

	"github.com/shardd/shardd/engine/internal/scratch"
	"github.com/shardd/shardd/internal/freespace"
)

// ScratchFile is a temporary file that is written from its start, and read at any offset. Close deletes it.
type ScratchFile = interface {
	io.WriteCloser
	io.ReaderAt
}

// NewScratchFile creates a temporary file in the data directory. The file is never synced, and the next Open deletes it if the
// process dies. Its errors do not stop the store. A write fails with ErrNoRoom before the free space becomes critical.
func (e *Engine) NewScratchFile() (ScratchFile, error) {
	return scratch.Create(e.files, e.opts.Dir, e.account, freespace.Urgent)
}

// NewExportFile is NewScratchFile for a file that grows with the rows of the store. It leaves the space that writes need, unless the
// store already rejects them.
func (e *Engine) NewExportFile() (ScratchFile, error) {
	if level, _, _, _ := e.Space(); level != SpaceOK {
		return e.NewScratchFile()
	}
	return scratch.Create(e.files, e.opts.Dir, e.account, freespace.Foreign)
}

// ScratchRoom returns how many more bytes temporary files may take. They may use half of the space between the two thresholds, so
// that data can still be exported from a disk that is low on space.
func (e *Engine) ScratchRoom() uint64 { return e.account.Room(freespace.Urgent) }
