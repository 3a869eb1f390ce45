package wal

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
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// A start recovers the log in four stages:
//
//   - Check: before Pebble opens, the log is read from its checkpoint to its end, and corruption is refused.
//   - Secure: what the previous process wrote but never synced is synced, because it is about to enter the tables (rule D1).
//   - Recover: the batches after the checkpoint, and then the remaining Raft entries, are applied to Pebble and flushed.
//   - Begin: a new checkpoint starts an empty log. A crash before that leaves the same log over the same or newer tables.

// replayBatchBytes is how much is redone in one batch. Nothing reads meanwhile, and a crash redoes it all.
const replayBatchBytes = 1 << 20

// Replay reads the log that the previous process run has left. Check returns it.
type Replay struct {
	Files
	checkpoint
	end     Pos    // behind the last whole frame
	segment []byte // the loaded segment

	secondDamaged bool // the second copy in CHECKPOINT does not check
}

// ListSegments returns the sizes of the segments in the directory.
func ListSegments(dir storefs.Dir) (map[uint32]int64, error) {
	names, err := dir.List(dir.Path)
	if err != nil {
		return nil, err
	}
	sizes := make(map[uint32]int64)
	for _, name := range names {
		if n, ok := SegmentNumber(name); ok {
			info, err := dir.Stat(dir.File(name))
			if err != nil {
				return nil, err
			}
			sizes[n] = info.Size()
		}
	}
	return sizes, nil
}

// Check finds the end of the log. A bad frame counts as a torn write only if nothing proves that it was synced: no later frame,
// not CHECKPOINT, and not the checkpoint that the witness has seen. Otherwise Check fails with ErrCorrupt.
func Check(files Files, seen *checkpoint) (r *Replay, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("write-ahead log: %w", err)
		}
	}()
	r = &Replay{Files: files}
	b, err := storefs.ReadFile(r.Dir, r.Dir.File(CheckpointName))
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%s is missing: %w", CheckpointName, storeerr.ErrCorrupt)
	}
	if err == nil {
		r.checkpoint, err = decodeCheckpoint(b)
	}
	if err == nil && r.before(seen) {
		err = fmt.Errorf("%s is an old copy: its replay position is %s, but a newer checkpoint had the replay position %s: %w",
			CheckpointName, r.checkpoint.redo, seen.redo, storeerr.ErrCorrupt)
	}
	if err == nil {
		_, secondErr := decodeCheckpointCopy(b[MaxBlock:])
		r.synced, r.secondDamaged = max(r.synced, seen.synced), secondErr != nil
		r.end, err = r.eachFrame(func([]byte, Pos) error { return nil })
	}
	if err != nil {
		return nil, err
	}
	if r.end < r.synced {
		return nil, fmt.Errorf("the frame at %s is damaged or missing, although the write-ahead log was synced up to %s: %w",
			r.end, r.synced, storeerr.ErrCorrupt)
	}
	if err := r.checkHeader(); err != nil {
		return nil, err
	}
	sizes, err := ListSegments(r.Dir)
	if err != nil {
		return nil, err
	}
	for n := range sizes {
		if n < r.end.Segment() {
			continue
		}
		if err := r.load(n); err != nil {
			return nil, err
		}
		for pos := max(r.end, posOf(n, 0)); pos.offset() < len(r.segment); pos += Pos(r.block) {
			if _, _, ok := r.frameAt(r.segment, pos); ok {
				return nil, fmt.Errorf("the frame at %s is damaged, and the later frame at %s proves that it was synced: %w",
					r.end, pos, storeerr.ErrCorrupt)
			}
		}
	}
	return r, nil
}

// checkHeader fails if the last segment has lost the header of its encryption. All its frames would then look like one torn write.
func (r *Replay) checkHeader() error {
	if !r.needsHeader {
		return nil
	}
	name := SegmentName(r.end.Segment())
	info, err := r.Dir.Stat(r.Dir.File(name))
	if err == nil && !storefs.IsEncrypted(info) {
		return fmt.Errorf("the header of %s is damaged: %w", name, storeerr.ErrCorrupt)
	}
	return err
}

// load reads a segment.
func (r *Replay) load(n uint32) error {
	file, err := r.Dir.Open(r.Dir.File(SegmentName(n)))
	if errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%s is missing: %w", SegmentName(n), storeerr.ErrCorrupt)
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
func (r *Replay) eachFrame(f func(frame []byte, pos Pos) error) (Pos, error) {
	pos := r.entries
	err := r.load(pos.Segment())
	for err == nil {
		b, last, ok := r.frameAt(r.segment, pos)
		if !ok {
			break
		}
		if err = errors.Join(base.CheckLayout("frame", b[16], layout.V1, layout.V1), f(b, pos)); err != nil {
			break
		}
		if pos = r.behind(pos, len(b)); last {
			pos = posOf(pos.Segment()+1, 0)
			err = r.load(pos.Segment())
		}
	}
	return pos, err
}

// Redo writes what the log adds to Pebble's tables into a batch, and calls full whenever that is large, and at the end.
func (r *Replay) Redo(into *pebble.Batch, full func() error) error {
	logs, values := make(recentLogs), segmentReader{Files: r.Files}
	defer values.close()
	var repr []byte
	var one pebble.Batch
	_, err := r.eachFrame(func(frame []byte, pos Pos) error {
		for parts := readParts(frame, pos); len(parts.Rest) > 0; {
			wanted := parts.pos() >= r.checkpoint.redo
			p, err := parts.next()
			switch {
			case err != nil:
			case p.kind == partEntries:
				err = r.enter(logs, p)
			case p.kind == partTruncate:
				logs.dropTo(p.shard, p.index)
			case p.kind == partClear:
				delete(logs, p.shard)
			case !wanted, p.kind == partChanges, p.kind == partChangedValue:
			case p.kind == partBytes:
				repr = append(repr, p.bytes...)
			case p.kind == partReference:
				repr, err = r.appendValue(repr, p, pos.Segment(), &values)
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
		readFirst := func(left []spilled) error { return values.readEntry(left[0].stored, left[0].walEntry) }
		err = readSpilled(r.Files, logs.before(math.MaxUint64), readFirst, func(some []spilled) error {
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

// enter adds entries of the loaded segment to the index.
func (r *Replay) enter(logs recentLogs, p *walPart) error {
	if len(p.entries) == 0 {
		return fmt.Errorf("a record in the write-ahead log has no entries for %s: %w", p.shard, storeerr.ErrCorrupt)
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
func (r *Replay) appendValue(repr []byte, p *walPart, segment uint32, values *segmentReader) ([]byte, error) {
	if p.pos < r.entries || p.pos.Segment() == segment && p.pos.offset()+p.length > len(r.segment) {
		return nil, fmt.Errorf("a value at %s lies outside the write-ahead log: %w", p.pos, storeerr.ErrCorrupt)
	}
	if p.pos.Segment() == segment {
		return append(repr, r.segment[p.pos.offset():][:p.length]...), nil
	}
	repr = slices.Grow(repr, p.length)[:len(repr)+p.length]
	return repr, values.readAt(repr[len(repr)-p.length:], p.pos)
}

// Cost returns an upper bound of the table bytes that replaying the log would write.
func (r *Replay) Cost() (bytes uint64, err error) {
	var b pebble.Batch
	err = r.Redo(&b, func() error {
		bytes += WithSlack(uint64(b.Len()) + keyOverhead*uint64(b.Count()))
		b.Reset()
		return nil
	})
	return bytes, err
}

// FirstSegment returns the number of the oldest segment that the replay needs.
func (r *Replay) FirstSegment() uint32 { return r.entries.Segment() }

// Secure makes a log that has been checked durable to its end. On a disk that is short of space it deletes the segments
// that were kept for reuse, since the replay needs room for tables.
func (c *Checkpoints) Secure(r *Replay, short bool) error {
	// The last frame may be the only one in its segment, or the last of the one before.
	for n := max(r.entries.Segment(), r.end.Segment()-1); n <= r.end.Segment(); n++ {
		file, err := c.cfg.Dir.OpenReadWrite(c.cfg.Dir.File(SegmentName(n)), vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		if err := errors.Join(file.SyncData(), file.Close()); err != nil {
			return err
		}
	}
	next := r.checkpoint
	next.synced = r.end
	c.file.Lock()
	defer c.file.Unlock()
	c.file.secondDamaged = r.secondDamaged
	if err := c.recordLocked(next); err != nil || !short {
		return err
	}
	sizes, err := ListSegments(c.cfg.Dir)
	for n := range sizes {
		if n < r.entries.Segment() {
			err = errors.Join(err, c.cfg.Dir.Remove(c.cfg.Dir.File(SegmentName(n))))
		}
	}
	return err
}

// Recover brings a log that has been secured into Pebble's tables.
func (c *Checkpoints) Recover(r *Replay) error {
	if r.end == r.entries {
		return nil
	}
	start := c.cfg.State.Now()
	b, bytes := c.db.NewBatch(), 0
	defer b.Close()
	err := r.Redo(b, func() error {
		defer b.Reset()
		bytes += b.Len()
		return errors.Join(c.db.Apply(b, pebble.NoSync), c.cfg.State.Failure())
	})
	if err == nil {
		err = c.flushes.Flush()
	}
	if err == nil {
		c.cfg.Events.Log(slog.LevelInfo, "write-ahead log replayed", slog.Int("segments", int(r.end.Segment()-r.entries.Segment())+1),
			slog.Int("bytes", bytes), slog.Duration("took", c.cfg.State.Now()-start))
	}
	return err
}
