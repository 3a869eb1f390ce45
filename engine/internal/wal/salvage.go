package wal

import (
	"slices"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// Salvage reads whatever is left of a damaged log, which Check would refuse. It changes nothing.
type Salvage struct {
	replay    Replay
	disk      *storefs.FS
	lost      func(format string, args ...any)
	batch     func(repr []byte, holes []int) error
	segments  []uint32                // ascending
	frames    []logRange              // the intact frames so far, with adjacent ones joined
	lastEntry map[base.ShardID]uint64 // of each Raft log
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
	}
	return l
}

// Run passes each readable batch that the tables may lack to batch. holes lists the ends, within repr, of the values that are
// lost. Unless tablesComplete is true, Run starts at the oldest segment instead of at the checkpoint.
func (l *Salvage) Run(tablesComplete bool, batch func(repr []byte, holes []int) error) error {
	l.batch = batch
	r := &l.replay
	if r.block == 0 {
		if len(l.segments) == 0 {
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
		if r.load(n) != nil || len(r.segment) < frameHeaderLen {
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
		if n < r.entries.Segment() || r.load(n) != nil {
			continue
		}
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
	if reach(r.synced); next != 0 && next >= r.synced && !slices.Contains(l.segments, next.Segment()) {
		l.lost("%s is gone, and may have held the latest writes", SegmentName(next.Segment()))
	}
	return nil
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
