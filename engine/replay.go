package engine

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"os"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// Replay. Check: before Pebble opens, the write-ahead log is read from its checkpoint to its end, and damage is refused. Sync:
// what an earlier life wrote and never synced becomes durable, since it is about to enter the tables (rule D1). Redo: the
// batches behind the checkpoint go to Pebble in their order, and then all raft entries that are left. Flush. Begin: a new
// checkpoint starts an empty log. A crash before that leaves the same log over the same or newer tables.

// replayBatchBytes is how much is redone in one batch. Nothing reads meanwhile, and a crash redoes it all.
const replayBatchBytes = 1 << 20

// replay reads the log that an earlier life has left.
type replay struct {
	*core
	checkpoint
	end     walPos // behind the last whole frame
	segment []byte // the one at hand

	secondDamaged bool // the second copy in CHECKPOINT does not check
}

// listSegments returns the sizes of the segments in the directory.
func listSegments(c *core) (map[uint32]int64, error) {
	names, err := c.fs.List(c.opts.Dir)
	if err != nil {
		return nil, err
	}
	sizes := make(map[uint32]int64)
	for _, name := range names {
		if n, ok := segmentNumber(name); ok {
			info, err := c.fs.Stat(c.path(name))
			if err != nil {
				return nil, err
			}
			sizes[n] = info.Size()
		}
	}
	return sizes, nil
}

// checkWAL finds the end of the log. A frame that does not check is a torn write only if nothing says that it was synced:
// no later frame, not the checkpoint, and not the one that the witness has seen.
func checkWAL(c *core, seen *checkpoint) (r *replay, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("write-ahead log: %w", err)
		}
	}()
	r = &replay{core: c}
	b, err := storefs.ReadFile(c.fs, c.path(checkpointName))
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%s is gone: %w", checkpointName, ErrCorrupt)
	}
	if err == nil {
		r.checkpoint, err = decodeCheckpoint(b)
	}
	if err == nil && r.before(seen) {
		err = fmt.Errorf("%s is an old copy: it begins the log at %s, and a later one at %s: %w", checkpointName, r.checkpoint.redo, seen.redo, ErrCorrupt)
	}
	if err == nil {
		_, secondErr := decodeCheckpointCopy(b[maxBlock:])
		r.synced, r.secondDamaged = max(r.synced, seen.synced), secondErr != nil
		r.end, err = r.eachFrame(func([]byte, walPos) error { return nil })
	}
	if err != nil {
		return nil, err
	}
	if r.end < r.synced {
		return nil, fmt.Errorf("the frame at %s is damaged or gone, though all was synced up to %s: %w", r.end, r.synced, ErrCorrupt)
	}
	sizes, err := listSegments(c)
	if err != nil {
		return nil, err
	}
	for n := range sizes {
		if n < r.end.segment() {
			continue
		}
		if err := r.load(n); err != nil {
			return nil, err
		}
		for pos := max(r.end, posOf(n, 0)); pos.offset() < len(r.segment); pos += walPos(r.block) {
			if _, _, ok := r.frameAt(r.segment, pos); ok {
				return nil, fmt.Errorf("the frame at %s is damaged, which had been synced before the one at %s: %w", r.end, pos, ErrCorrupt)
			}
		}
	}
	return r, nil
}

// load reads a segment.
func (r *replay) load(n uint32) error {
	file, err := r.fs.Open(r.path(segmentName(n)))
	if errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%s is gone: %w", segmentName(n), ErrCorrupt)
	} else if err != nil {
		return err
	}
	info, err := file.Stat()
	if err == nil {
		r.segment = slices.Grow(r.segment[:0], int(info.Size()))[:info.Size()]
		_, err = io.ReadFull(file, r.segment)
	}
	return errors.Join(err, file.Close())
}

// eachFrame calls f for the whole frames from the checkpoint on, and returns the position behind them.
func (r *replay) eachFrame(f func(frame []byte, pos walPos) error) (walPos, error) {
	pos := r.entries
	err := r.load(pos.segment())
	for err == nil {
		b, last, ok := r.frameAt(r.segment, pos)
		if !ok {
			break
		}
		if err = errors.Join(base.CheckLayout("frame", b[16], layout.V1, layout.V1), f(b, pos)); err != nil {
			break
		}
		if pos = r.behind(pos, len(b)); last {
			pos = posOf(pos.segment()+1, 0)
			err = r.load(pos.segment())
		}
	}
	return pos, err
}

// redo writes what the log adds to Pebble's tables into a batch, and calls full whenever that is large, and at the end.
func (r *replay) redo(into *pebble.Batch, full func() error) error {
	logs, values := make(recentLogs), segmentReader{core: r.core}
	defer values.close()
	var repr []byte
	var one pebble.Batch
	_, err := r.eachFrame(func(frame []byte, pos walPos) error {
		parts := partReader{frame: frame, pos: pos, at: frameHeaderLen}
		for parts.at < len(frame) {
			wanted := pos+walPos(parts.at) >= r.checkpoint.redo
			p, err := parts.next()
			switch {
			case err != nil:
			case p.kind == partEntries:
				err = r.enter(logs, p)
			case p.kind == partTruncate:
				logs.dropTo(p.shard, p.index)
			case p.kind == partClear:
				delete(logs, p.shard)
			case !wanted:
			case p.kind == partBytes:
				repr = append(repr, p.bytes...)
			case p.kind == partReference:
				repr, err = r.appendValue(repr, p, pos.segment(), &values)
			case len(repr) > 0:
				if err = errors.Join(one.SetRepr(repr), into.Apply(&one, nil)); err == nil && into.Len() >= replayBatchBytes {
					err = full()
				}
				repr = repr[:0]
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	if err == nil {
		err = readSpilled(r.core, logs.before(math.MaxUint64), func(some []spilled) error {
			return errors.Join(setSpilled(into, some), full())
		})
	}
	if err == nil {
		err = full()
	}
	if err != nil {
		return fmt.Errorf("replay the write-ahead log: %w", err)
	}
	return nil
}

// enter adds entries of the segment at hand to the index.
func (r *replay) enter(logs recentLogs, p *walPart) error {
	if len(p.entries) == 0 {
		return fmt.Errorf("no entries for %s: %w", p.shard, ErrCorrupt)
	}
	l, err := logs.replaceFrom(p.shard, p.index)
	if err != nil {
		return err
	}
	for _, e := range p.entries {
		e.crc = layout.Checksum(r.segment[e.pos.offset():][:e.size])
		l.entries = append(l.entries, e)
	}
	return nil
}

// appendValue appends the bytes that a part refers to. They are in a frame that has been checked.
func (r *replay) appendValue(repr []byte, p *walPart, segment uint32, values *segmentReader) ([]byte, error) {
	if p.pos < r.entries || p.pos.segment() == segment && p.pos.offset()+p.length > len(r.segment) {
		return nil, fmt.Errorf("a value at %s lies outside the log: %w", p.pos, ErrCorrupt)
	}
	if p.pos.segment() == segment {
		return append(repr, r.segment[p.pos.offset():][:p.length]...), nil
	}
	repr = slices.Grow(repr, p.length)[:len(repr)+p.length]
	return repr, values.readAt(repr[len(repr)-p.length:], p.pos)
}

// secureWAL makes a log that has been checked durable to its end. On a disk that is short of space it deletes the segments
// that were kept for reuse, since the replay needs room for tables.
func (e *Engine) secureWAL(r *replay, short bool) error {
	// The last frame may be the only one in its segment, or the last of the one before.
	for n := max(r.entries.segment(), r.end.segment()-1); n <= r.end.segment(); n++ {
		file, err := e.fs.OpenReadWrite(e.path(segmentName(n)), vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		if err := errors.Join(file.SyncData(), file.Close()); err != nil {
			return err
		}
	}
	c := r.checkpoint
	c.synced = r.end
	e.checkpoints.file.Lock()
	defer e.checkpoints.file.Unlock()
	e.checkpoints.file.secondDamaged = r.secondDamaged
	if err := e.checkpoints.recordLocked(c); err != nil || !short {
		return err
	}
	sizes, err := listSegments(&e.core)
	for n := range sizes {
		if n < r.entries.segment() {
			err = errors.Join(err, e.fs.Remove(e.path(segmentName(n))))
		}
	}
	return err
}

// recoverWAL brings a log that has been secured into Pebble's tables.
func (e *Engine) recoverWAL(r *replay) error {
	if r.end == r.entries {
		return nil
	}
	start := e.state.Now()
	b, bytes := e.db.NewBatch(), 0
	defer b.Close()
	err := r.redo(b, func() error {
		defer b.Reset()
		bytes += b.Len()
		return errors.Join(e.db.Apply(b, pebble.NoSync), e.state.Failure())
	})
	if err == nil {
		err = e.flushes.flush()
	}
	if err == nil {
		e.events.Log(slog.LevelInfo, "write-ahead log replayed", slog.Int("segments", int(r.end.segment()-r.entries.segment())+1),
			slog.Int("bytes", bytes), slog.Duration("took", e.state.Now()-start))
	}
	return err
}
