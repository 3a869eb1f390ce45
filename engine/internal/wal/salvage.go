package wal

import (
	"errors"
	"io"
	"math/bits"
	"slices"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// Salvage reads whatever is left of a damaged log, which Check would refuse. It changes nothing.
//
// Damage in the middle of the log shows in the frames behind it, and damage before the synced position in WITNESS, which is at most a
// second old. Behind both, a damaged frame looks much like the end of the log. A start has to accept that end, because every power
// failure may tear the last write. A salvage runs on a disk that is known to be bad, so it reports every sign of a further frame:
// see checkEnd.
type Salvage struct {
	replay    Replay
	disk      *storefs.FS
	lost      func(format string, args ...any)
	batch     func(repr []byte, holes []int) error
	segments  []uint32                // ascending
	frames    []logRange              // the intact frames so far, with adjacent ones joined
	lastEntry map[base.ShardID]uint64 // of each Raft log

	unreadable Pos // behind the last bytes that the disk has failed to read
}

type logRange struct{ from, to Pos }

// NewSalvage finds the latest checkpoint, and adds what it knows about the manifest to seen. names lists the directory. lost is
// called for each loss of writes whose keys are unknown.
func NewSalvage(files Files, disk *storefs.FS, names []string, seen *Witnessed, lost func(format string, args ...any)) *Salvage {
	l := &Salvage{disk: disk, lost: lost, replay: Replay{Files: files, checkpoint: seen.Checkpoint}, lastEntry: map[base.ShardID]uint64{}}
	for _, name := range names {
		if n, ok := SegmentNumber(name); ok {
			l.segments = append(l.segments, n)
		}
	}
	slices.Sort(l.segments)
	file, _ := storefs.ReadFile(files.Dir, files.Dir.File(CheckpointName))
	padded := make([]byte, MaxBlock+CheckpointLen) // one copy is enough
	copy(padded, file)
	if c, err := decodeCheckpoint(padded); err == nil && !c.before(&seen.Checkpoint) {
		c.synced = max(c.synced, seen.Checkpoint.synced)
		if l.replay.checkpoint = c; seen.Manifest.Before(c.Manifest) {
			seen.Manifest = c.Manifest
		}
	} else { // WITNESS does not say whether the log is encrypted
		l.replay.needsHeader = slices.ContainsFunc(names, func(name string) bool {
			info, err := files.Dir.Stat(files.Dir.File(name))
			return err == nil && storefs.IsEncrypted(info)
		})
	}
	return l
}

// Run passes each readable batch that the tables may lack to batch. holes lists the ends, within repr, of the values that are
// lost. Unless tablesComplete is true, Run starts at the oldest segment instead of at the checkpoint. expected is false if the store
// may be from before it had such a log.
func (l *Salvage) Run(tablesComplete, expected bool, batch func(repr []byte, holes []int) error) error {
	l.batch = batch
	r := &l.replay
	if r.block == 0 {
		if len(l.segments) == 0 && !expected {
			return nil
		}
		l.lost("%s and %s are both lost, so it is not known whether the write-ahead log is complete", CheckpointName, WitnessName)
		if !l.guessFraming() {
			return nil
		}
	}
	if !tablesComplete {
		r.entries, r.checkpoint.redo = 0, 0
	}
	return l.ownLog()
}

// FromStart reports whether Run replays all segments, because no checkpoint could be trusted.
func (l *Salvage) FromStart() bool { return l.replay.checkpoint.redo == 0 }

// LastEntries returns the last index of each Raft log that Run has seen.
func (l *Salvage) LastEntries() map[base.ShardID]uint64 { return l.lastEntry }

// guessFraming takes the salt from the newest segment that begins with a whole frame.
func (l *Salvage) guessFraming() bool {
	r := &l.replay
	for _, n := range slices.Backward(l.segments) {
		l.load(n)
		if len(r.segment) < frameHeaderLen {
			continue
		}
		r.framing = framing{block: frameBlock(l.disk), salt: layout.U64At(r.segment, 0) - uint64(posOf(n, 0))}
		if _, _, ok := r.frameAt(r.segment, posOf(n, 0)); ok {
			return true
		}
	}
	return false
}

func (l *Salvage) ownLog() error {
	r := &l.replay
	values := segmentReader{Files: r.Files}
	defer values.close()
	next := r.entries // where the next frame should be
	reach := func(pos Pos) {
		if pos > next && pos > r.checkpoint.redo && next != 0 {
			l.lost("the writes in the write-ahead log from %s to %s are lost", next, pos)
		}
	}
	for _, n := range l.segments {
		if n < r.entries.Segment() {
			continue
		}
		l.load(n)
		for pos := max(r.entries, posOf(n, 0)); pos.offset() < len(r.segment); {
			frame, last, ok := r.frameAt(r.segment, pos)
			if !ok {
				pos += Pos(r.block)
				continue
			}
			if err := base.CheckLayout("frame", frame[16], layout.V1, layout.V1); err != nil {
				return err
			}
			if reach(pos); pos != next || len(l.frames) == 0 {
				l.frames = append(l.frames, logRange{from: pos})
			}
			if next = r.behind(pos, len(frame)); last {
				next = posOf(n+1, 0)
			}
			l.frames[len(l.frames)-1].to = next
			if err := l.frame(frame, pos, &values); err != nil {
				return err
			}
			if pos = next; last {
				break
			}
		}
	}
	reach(r.synced)
	if next != 0 && next >= r.synced {
		l.checkEnd(next)
	}
	return nil
}

// load reads a segment, with zeros in place of the pages that the disk cannot read.
func (l *Salvage) load(n uint32) {
	r := &l.replay
	if r.load(n) == nil {
		return
	}
	r.segment = r.segment[:0]
	file, err := r.Dir.Open(r.Dir.File(SegmentName(n)))
	if err != nil {
		l.unreadable = max(l.unreadable, posOf(n+1, 0))
		return
	}
	defer file.Close() // it is only read
	info, err := file.Stat()
	if err != nil {
		l.unreadable = max(l.unreadable, posOf(n+1, 0))
		return
	}
	r.segment = append(r.segment, make([]byte, info.Size())...)
	for at := 0; at < len(r.segment); at += MaxBlock {
		end := min(at+MaxBlock, len(r.segment))
		if _, err := file.ReadAt(r.segment[at:end], int64(at)); err != nil && !errors.Is(err, io.EOF) {
			clear(r.segment[at:end])
			l.unreadable = max(l.unreadable, posOf(n, end))
		}
	}
}

// checkEnd reports a loss if the log may have gone on behind its last whole frame.
func (l *Salvage) checkEnd(end Pos) {
	r, name := &l.replay, SegmentName(end.Segment())
	r.end = end
	switch {
	case !slices.Contains(l.segments, end.Segment()):
		l.lost("%s is gone, and may have held the latest writes", name)
	case l.unreadable > end:
		l.lost("the disk cannot read the write-ahead log behind %s, where the latest writes may be", end)
	case r.checkHeader() != nil:
		l.lost("the header of %s is damaged, so the latest writes cannot be decrypted", name)
	case l.hasBrokenFrame(end):
		l.lost("the write-ahead log ends at %s with a damaged write, which was acknowledged unless a crash has interrupted it", end)
	}
}

// hasBrokenFrame reports whether the tag of a frame stands at or behind end, where no whole frame does.
func (l *Salvage) hasBrokenFrame(end Pos) bool {
	r := &l.replay
	for _, n := range l.segments {
		if n < end.Segment() {
			continue
		}
		l.load(n)
		for pos := max(end, posOf(n, 0)); pos.offset()+8 <= len(r.segment); pos += Pos(r.block) {
			tag := layout.U64At(r.segment, pos.offset())
			tagged := Pos(tag - r.salt)
			fromReusedFile := tagged < pos && tagged.offset() == pos.offset()
			if bits.OnesCount64(tag^(r.salt+uint64(pos))) <= 1 && !fromReusedFile { // one bit of the tag may be the damage
				return true
			}
		}
	}
	return false
}

// frame replays the records of a whole frame.
func (l *Salvage) frame(frame []byte, pos Pos, values *segmentReader) error {
	var repr []byte
	var holes []int // in repr: the ends of the values that are lost
	for parts := readParts(frame, pos); len(parts.Rest) > 0; {
		wanted := parts.pos() >= l.replay.checkpoint.redo
		p, err := parts.next()
		switch {
		case err != nil:
			return err
		case p.kind == partEntries:
			l.lastEntry[p.shard] = p.index + uint64(len(p.entries)) - 1
		case p.kind == partClear:
			delete(l.lastEntry, p.shard)
		case !wanted:
		case p.kind == partBytes:
			repr = append(repr, p.bytes...)
		case p.kind == partReference:
			repr = append(repr, make([]byte, p.length)...)
			whole := slices.ContainsFunc(l.frames, func(r logRange) bool { return r.from <= p.pos && p.pos < r.to })
			if !whole || values.readAt(repr[len(repr)-p.length:], p.pos) != nil {
				holes = append(holes, len(repr))
			}
		case p.kind == partEndOfRecord:
			if err := l.batch(repr, holes); err != nil {
				return err
			}
			repr, holes = repr[:0], holes[:0]
		}
	}
	return nil
}
