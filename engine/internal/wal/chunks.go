package wal

import (
	"slices"

	"github.com/shardd/shardd/engine/internal/storefs"
)

const (
	// blocksPerChunk makes a chunk 512 KiB on a disk.
	blocksPerChunk = 128
	// keptChunks is how many chunks a reader of changes keeps in memory, for the values that change records refer to.
	keptChunks = 8
	// denseEntries is how many single reads cost more than that of a chunk.
	denseEntries = 16
)

// chunkReader reads durable parts of the log in large chunks, with direct I/O. An archive reads all that a store logs, and a
// checkpoint much of it while a follower is away. The page cache would cost a copy, and would evict tables.
type chunkReader struct {
	direct, plain segmentReader
	size          int
	chunks        []frame // the newest last; never more than its capacity
}

// newChunkReader reads chunks from unguarded, which is the directory of files. A failure there never stops the store.
// The last kept chunks stay in memory.
func newChunkReader(files, unguarded Files, block, kept int) *chunkReader {
	return &chunkReader{
		direct: segmentReader{Files: unguarded}, plain: segmentReader{Files: files}, size: blocksPerChunk * block, chunks: make([]frame, 0, kept),
	}
}

// unguarded returns the log's files without the guard, so that one which cannot be read does not stop the store.
func (c *Config) unguarded() Files {
	return Files{Dir: storefs.Dir{FS: c.Unguarded, Path: c.Dir.Path}}
}

// readAhead is readAt for a caller that reads in order.
func (r *chunkReader) readAhead(p []byte, pos Pos) error {
	for len(p) > 0 {
		start := pos - Pos(pos.offset()%r.size)
		if len(r.chunks) == 0 || r.chunks[len(r.chunks)-1].pos < start {
			r.load(start)
		}
		n := min(len(p), r.size-int(pos-start))
		if err := r.readAt(p[:n], pos); err != nil {
			return err
		}
		p, pos = p[n:], pos+Pos(n)
	}
	return nil
}

// load reads as much of a chunk as it can. It leaves the rest to readAt, so a bad block costs only the frame that it is in.
func (r *chunkReader) load(start Pos) {
	c := frame{pos: start}
	if len(r.chunks) == cap(r.chunks) {
		c.buf = r.chunks[0].buf[:0]
		r.chunks = slices.Delete(r.chunks, 0, 1)
	} else {
		c.buf = alignedBuffer(r.size)
	}
	if r.direct.open(start.Segment()) == nil {
		c.buf = c.buf[:storefs.ReadDirect(r.direct.file, c.buf[:r.size], int64(start.offset()))]
	}
	r.chunks = append(r.chunks, c)
}

// readAt fills p from the chunks in memory, and with an ordinary read of what they lack.
func (r *chunkReader) readAt(p []byte, pos Pos) error {
	for _, c := range r.chunks {
		if c.pos <= pos && pos < c.end() {
			n := copy(p, c.buf[pos-c.pos:])
			if p, pos = p[n:], pos+Pos(n); len(p) == 0 {
				return nil
			}
		}
	}
	return r.plain.readAt(p, pos)
}

// readFirst reads the first of some entries that are in the order of the log, and checks it. It reads ahead if many are close.
func (r *chunkReader) readFirst(all []spilled) error {
	e, read := &all[0], r.readAt
	if len(all) > denseEntries && all[denseEntries].pos-e.pos < Pos(r.size) {
		read = r.readAhead
	}
	if err := read(e.stored, e.pos); err != nil {
		return err
	}
	return r.plain.checkEntry(e.stored, e.walEntry)
}

// has reports whether a segment has at least size bytes.
func (r *chunkReader) has(segment uint32, size int) bool {
	if r.plain.open(segment) != nil {
		return false
	}
	info, err := r.plain.file.Stat()
	return err == nil && int64(size) <= info.Size()
}

func (r *chunkReader) close() {
	r.direct.close()
	r.plain.close()
}
