package engine

import (
	"bytes"
	"encoding/binary"
	"errors"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/batchrepr"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// The write-ahead logs of a store whose rows are salvaged. Unlike a start, this replay steps over what is damaged and goes on.
// If the manifest has lost flushes, it begins at the oldest segment that is left instead of at the checkpoint.

// logSalvage replays the logs for one rowSalvage.
type logSalvage struct {
	replay    replay
	s         *rowSalvage
	seen      *witnessed
	segments  []uint32 // ascending
	into      *pebble.Batch
	frames    []logRange              // the whole ones so far, those that touch joined
	lastEntry map[base.ShardID]uint64 // of each raft log
}

type logRange struct{ from, to walPos }

// newLogSalvage finds the latest checkpoint, and adds what that knows of the manifest to seen.
func newLogSalvage(s *rowSalvage, names []string, seen *witnessed) *logSalvage {
	l := &logSalvage{s: s, seen: seen, replay: replay{core: &s.e.core, checkpoint: seen.checkpoint}, lastEntry: map[base.ShardID]uint64{}}
	for _, name := range names {
		if n, ok := segmentNumber(name); ok {
			l.segments = append(l.segments, n)
		}
	}
	slices.Sort(l.segments)
	file, _ := storefs.ReadFile(s.e.fs, s.e.path(checkpointName))
	padded := make([]byte, maxBlock+checkpointLen) // one copy is enough
	copy(padded, file)
	if c, err := decodeCheckpoint(padded); err == nil && !c.before(&seen.checkpoint) {
		c.synced = max(c.synced, seen.checkpoint.synced)
		if l.replay.checkpoint = c; seen.manifest.before(c.manifest) {
			seen.manifest = c.manifest
		}
	}
	return l
}

// run puts the batches that the tables may lack into a batch over them.
func (l *logSalvage) run(into *pebble.Batch, tables *tableSurvey) error {
	l.into = into
	if err := l.pebbleLogs(tables.manifest.firstLog, tables.complete); err != nil {
		return err
	}
	r := &l.replay
	if r.block == 0 {
		if len(l.segments) == 0 {
			return nil
		}
		l.s.loseAny("%s and %s are both lost, so it is not known whether the write-ahead log is complete", checkpointName, witnessName)
		if !l.guessFraming() {
			return nil
		}
	}
	if !tables.complete {
		r.entries, r.checkpoint.redo = 0, 0
	}
	return l.ownLog()
}

// guessFraming takes the salt from the newest segment that begins with a whole frame.
func (l *logSalvage) guessFraming() bool {
	r := &l.replay
	for _, n := range slices.Backward(l.segments) {
		if r.load(n) != nil || len(r.segment) < frameHeaderLen {
			continue
		}
		r.framing = framing{block: frameBlock(r.opts.FS), salt: layout.U64At(r.segment, 0) - uint64(posOf(n, 0))}
		if _, _, ok := r.frameAt(r.segment, posOf(n, 0)); ok {
			return true
		}
	}
	return false
}

func (l *logSalvage) ownLog() error {
	r := &l.replay
	values := segmentReader{core: r.core}
	defer values.close()
	next := r.entries // where the next frame should be
	reach := func(pos walPos) {
		if pos > next && pos > r.checkpoint.redo && next != 0 {
			l.s.loseAny("the writes in the write-ahead log from %s to %s are lost", next, pos)
		}
	}
	for _, n := range l.segments {
		if n < r.entries.segment() || r.load(n) != nil {
			continue
		}
		for pos := max(r.entries, posOf(n, 0)); pos.offset() < len(r.segment); {
			frame, last, ok := r.frameAt(r.segment, pos)
			if !ok {
				pos += walPos(r.block)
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
	if reach(r.synced); next != 0 && next >= r.synced && !slices.Contains(l.segments, next.segment()) {
		l.s.loseAny("%s is gone, and may have held the latest writes", segmentName(next.segment()))
	}
	return nil
}

// frame replays the records of a whole frame.
func (l *logSalvage) frame(frame []byte, pos walPos, values *segmentReader) error {
	var repr []byte
	var holes []int // in repr: the ends of the values that are lost
	for parts := (partReader{frame: frame, pos: pos, at: frameHeaderLen}); parts.at < len(frame); {
		wanted := pos+walPos(parts.at) >= l.replay.checkpoint.redo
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

// batch replays a batch of Pebble, except for the rows whose values end at one of the holes.
func (l *logSalvage) batch(repr []byte, holes []int) error {
	for r := batchrepr.Read(repr); ; {
		kind, key, value, ok, err := r.Next()
		switch {
		case !ok:
			return err
		case len(holes) > 0 && holes[0] == len(repr)-len(r):
			holes = holes[1:]
			if l.replay.checkpoint.redo != 0 { // otherwise all keys have been reported
				l.s.lose(key, keyAfter(key), "a value was in a damaged part of the write-ahead log")
			}
		case kind == pebble.InternalKeyKindSet:
			err = l.into.Set(key, value, nil)
		case kind == pebble.InternalKeyKindDelete, kind == pebble.InternalKeyKindDeleteSized:
			err = l.into.Delete(key, nil)
		case kind == pebble.InternalKeyKindRangeDelete:
			err = l.into.DeleteRange(key, value, nil)
		}
		if err != nil {
			return err
		}
	}
}

// pebbleLogs replays the logs of a store below cluster version 3. Unless first is exact, a missing log may have been flushed.
func (l *logSalvage) pebbleLogs(first uint64, exact bool) error {
	c := l.replay.core
	nums, err := listPebbleLogs(c, first)
	if err != nil {
		return err
	}
	synced := make(map[uint64]uint64)
	for _, log := range l.seen.logs {
		synced[log.num] = log.size
	}
	for _, num := range nums {
		b, readErr := storefs.ReadFile(c.fs, c.path(layout.LogName(num)))
		batch := func(repr []byte) { err = errors.Join(err, l.batch(repr, nil)) }
		at := walkRecords(b, 0, uint32(num), batch)
		if readErr != nil || uint64(at) < synced[num] || checkLog(b, uint32(num)) != nil {
			l.s.loseAny("writes in the write-ahead log %s are lost, from byte %d on", layout.LogName(num), at)
			l.resume(b, at, uint32(num), batch)
		}
		delete(synced, num)
	}
	for _, num := range slices.Sorted(maps.Keys(synced)) {
		if exact && num >= first && synced[num] > 0 {
			l.s.loseAny("the write-ahead log %s is gone", layout.LogName(num))
		}
	}
	return err
}

// resume walks over the records of one of Pebble's logs that lie behind a damaged chunk.
func (l *logSalvage) resume(b []byte, at int, num uint32, f func(record []byte)) {
	number := binary.LittleEndian.AppendUint32(nil, num) // it follows the first bytes of each header
	for at++; at+chunkHeader < len(b); {
		i := bytes.Index(b[at+chunkHeader:], number)
		if i < 0 {
			return
		}
		at = max(walkRecords(b, at+i, num, f), at+i+1)
	}
}
