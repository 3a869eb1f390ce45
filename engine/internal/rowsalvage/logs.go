package rowsalvage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/batchrepr"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
)

// logSalvage replays the write-ahead logs. Unlike a start, it skips damaged parts and continues. If the manifest has lost flushes,
// it begins at the oldest remaining segment instead of at the checkpoint.
type logSalvage struct {
	own  *wal.Salvage
	s    *salvager
	seen *wal.Witnessed
	into *pebble.Batch
}

// newLogSalvage finds the latest checkpoint, and updates seen with the checkpoint's position in the manifest.
func newLogSalvage(s *salvager, names []string, seen *wal.Witnessed) *logSalvage {
	return &logSalvage{s: s, seen: seen, own: wal.NewSalvage(s.Files, s.Disk, names, seen, s.loseAny)}
}

// run applies the batches that the tables may lack to into.
func (l *logSalvage) run(into *pebble.Batch, tables *tableSurvey) error {
	l.into = into
	if err := l.pebbleLogs(tables.manifest.FirstLog, tables.complete); err != nil {
		return err
	}
	return l.own.Run(tables.complete, l.batch)
}

// batch replays a Pebble batch. It skips the rows whose values are lost; holes has the offsets at which those values end.
func (l *logSalvage) batch(repr []byte, holes []int) error {
	for r := batchrepr.Read(repr); ; {
		kind, key, value, ok, err := r.Next()
		switch {
		case !ok:
			return err
		case len(holes) > 0 && holes[0] == len(repr)-len(r):
			holes = holes[1:]
			if !l.own.FromStart() { // otherwise all keys have been reported
				l.s.lose(key, lsm.KeyAfter(key), "a value was in a damaged part of the write-ahead log")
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

// pebbleLogs replays Pebble's own write-ahead logs, which a store has below cluster version 3. If first is not exact, a missing
// file may have been flushed, and is no loss.
func (l *logSalvage) pebbleLogs(first uint64, exact bool) error {
	dir := l.s.Files.Dir
	nums, err := precheck.ListPebbleLogs(dir, first)
	if err != nil {
		return err
	}
	synced := make(map[uint64]uint64)
	for _, log := range l.seen.Logs {
		synced[log.Num] = log.Size
	}
	for _, num := range nums {
		b, readErr := storefs.ReadFile(dir, dir.File(layout.LogName(num)))
		batch := func(repr []byte) { err = errors.Join(err, l.batch(repr, nil)) }
		at := precheck.WalkRecords(b, 0, uint32(num), batch)
		if readErr != nil || uint64(at) < synced[num] || precheck.CheckLog(b, uint32(num)) != nil {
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

// resume calls f for the records that follow a damaged chunk in one of Pebble's write-ahead logs.
func (l *logSalvage) resume(b []byte, at int, num uint32, f func(record []byte)) {
	number := binary.LittleEndian.AppendUint32(nil, num) // the log number follows the first bytes of each chunk header
	for at++; at+precheck.ChunkHeader < len(b); {
		i := bytes.Index(b[at+precheck.ChunkHeader:], number)
		if i < 0 {
			return
		}
		at = max(precheck.WalkRecords(b, at+i, num, f), at+i+1)
	}
}
