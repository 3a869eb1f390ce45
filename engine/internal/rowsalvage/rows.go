// Package rowsalvage reads the user rows of a store that does not start, and reports the key ranges that may be incomplete. It
// never writes to the store and never guesses a value.
//
//	Survey  It builds a manifest in memory from the rest of the real manifest, and finds the damaged blocks (tables.go).
//	Replay  It applies the readable batches of the write-ahead log on top of those tables, in memory.
//	Read    It scans the keys. One damaged block fails Pebble's iterator over all tables, so the keys of such a block are read
//	        from a second database that lacks the damaged tables.
package rowsalvage

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/batchrepr"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
)

// Loss is a range of routing keys, [Lo, Hi), in which salvaged rows may be missing or out of date, or may have been deleted.
type Loss struct {
	Lo, Hi []byte
	Reason string
}

// Config has the dependencies of Run.
type Config struct {
	Files wal.Files // its directory must be read-only
	Disk  *storefs.FS
	// Open opens Pebble read-only on the given file system, without checking that the files match the manifest.
	Open func(vfs.FS) (*pebble.DB, error)
}

// salvager is the state of one call of Run.
type salvager struct {
	Config
	visit    func(key, value []byte, expiry uint64) error
	visitErr error
	lost     func(Loss)
	values   *Loss // consecutive rows with unreadable values that have not been reported yet
}

// Run passes the readable user rows to visit, in key order, and the losses to lost.
func Run(cfg Config, visit func(key, value []byte, expiry uint64) error, lost func(Loss)) error {
	s := &salvager{Config: cfg, visit: visit, lost: lost}
	err := s.run()
	return cmp.Or(s.visitErr, storeerr.Classify(cfg.Files.Dir.Path, err))
}

// userKeys returns the user keys in [lo, hi), and whether there are any.
func userKeys(lo, hi []byte) (wire.Span, bool) {
	return wire.Span{Start: lo, End: hi}.Within(base.UserStart(), base.UserEnd())
}

// lose reports the user keys in [lo, hi) as a loss.
func (s *salvager) lose(lo, hi []byte, format string, args ...any) {
	if keys, ok := userKeys(lo, hi); ok {
		s.lost(Loss{bytes.Clone(keys.Start), bytes.Clone(keys.End), storeerr.OneLine(fmt.Sprintf(format, args...))})
	}
}

// loseAny reports a loss whose keys are not known.
func (s *salvager) loseAny(format string, args ...any) {
	s.lose(base.UserStart(), base.UserEnd(), format, args...)
}

func (s *salvager) run() (err error) {
	dir := s.Files.Dir
	names, err := dir.List(dir.Path)
	if err != nil {
		return err
	}
	slices.Sort(names)
	if !slices.ContainsFunc(names, isStoreFile) {
		return errors.New("there is no store in it")
	}
	lock, err := precheck.LockDir(dir.FS, dir.Path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	marker, _, err := precheck.ReadMarker(dir.FS, dir.Path) // a damaged marker does not matter here
	if err = errors.Join(err, precheck.CheckPebbleFormat(dir.FS, dir.Path)); errors.Is(err, base.ErrNewer) {
		return err
	}
	seen, _ := wal.ReadWitness(s.Files) // the witness only helps to detect losses
	log := newLogSalvage(s, names, &seen)
	tables := surveyTables(s, names, seen.Manifest)
	all, closer, err := tables.open(false)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, closer.Close()) }()
	hasPebbleLog := slices.ContainsFunc(names, func(name string) bool { return strings.HasSuffix(name, layout.LogSuffix) })
	hasOwnLog := !hasPebbleLog || layout.VersionOf(marker.Format) >= clusterversion.V3
	if err := log.run(all, tables, hasOwnLog); err != nil {
		return err
	}
	if err := s.checkShards(all, log.own.LastEntries()); err != nil {
		s.loseAny("the records of the replicas cannot be read, so their latest writes may be missing: %v", err)
	}
	return s.copyAround(all, tables)
}

func isStoreFile(name string) bool {
	_, table := layout.TableNumber(name)
	_, segment := wal.SegmentNumber(name)
	return table || segment || name == layout.MarkerName
}

// checkShards reports the keys for which the store has no replica, the replicas with writes that are not in their rows yet, and those
// that may lag behind the replicas on other nodes.
func (s *salvager) checkShards(r pebble.Reader, lastEntry map[base.ShardID]uint64) error {
	var descs []*base.Descriptor
	err := replicas.ScanSpan(r, layout.SpanDesc, func(shard base.ShardID, v []byte) error {
		d, err := layout.DecodeDescriptor(shard, bytes.Clone(v))
		descs = append(descs, d)
		return err
	})
	if err != nil {
		return err
	}
	slices.SortFunc(descs, func(a, b *base.Descriptor) int { return bytes.Compare(a.Start, b.Start) })
	const noReplica = "no replica of these keys was found on this node"
	covered := base.UserStart()
	for _, d := range descs {
		s.lose(covered, d.Start, noReplica)
		covered = d.End
		if err := s.checkReplica(r, d, lastEntry[d.Shard]); err != nil {
			s.lose(d.Start, d.End, "the state of %s cannot be read, so its latest writes may be missing: %v",
				d.Shard, storeerr.FromPebble(err))
		}
	}
	s.lose(covered, base.UserEnd(), noReplica)
	s.checkReplicated(descs)
	return nil
}

// checkReplicated reports the shards that have other replicas, with adjacent ones joined. descs is in key order.
func (s *salvager) checkReplicated(descs []*base.Descriptor) {
	var spans []wire.Span
	for _, d := range descs {
		switch last := len(spans) - 1; {
		case len(d.Replicas) == 1:
		case last >= 0 && bytes.Equal(spans[last].End, d.Start):
			spans[last].End = d.End
		default:
			spans = append(spans, wire.Span{Start: d.Start, End: d.End})
		}
	}
	for _, span := range spans {
		s.lose(span.Start, span.End, "other nodes had replicas of these keys, and may have acknowledged writes that this node never received")
	}
}

// checkReplica checks one replica. last is the index of its last Raft entry in the write-ahead log, or 0 if there is none.
func (s *salvager) checkReplica(r pebble.Reader, d *base.Descriptor, last uint64) error {
	v, closer, err := r.Get(layout.ShardKey(layout.SpanApplied, d.Shard))
	if err != nil {
		return err
	}
	applied, err := layout.DecodeApplied(v)
	if err = errors.Join(err, closer.Close()); err != nil {
		return err
	}
	it, err := r.NewIter(nil)
	if err != nil {
		return err
	}
	finds := func(lo, hi []byte) bool {
		it.SetBounds(lo, hi)
		found := it.First()
		err = errors.Join(err, it.Error())
		return found
	}
	if last > applied.Index || last == 0 && finds(layout.LogKey(d.Shard, applied.Index+1), layout.LogKey(d.Shard, applied.Index+2)) {
		s.lose(d.Start, d.End, "%s had not applied its latest Raft entries, so their writes are missing", d.Shard)
	}
	if applied.Atomic.Participants > 0 {
		s.lose(d.Start, d.End, "%s took part in unfinished batches over several shards, so their writes may be missing", d.Shard)
	}
	if finds(layout.StateKey(d.Shard, layout.RaftTruncated), lsm.KeyAfter(layout.StateKey(d.Shard, layout.RaftTruncated))) {
		if why, damaged := layout.DamageOf(it.Value()); damaged {
			s.lose(d.Start, d.End, "an earlier start marked the replica of %s as damaged: %s", d.Shard, why)
		}
	}
	return errors.Join(err, it.Close())
}

// copyAround reads the rows between the damaged blocks from all tables, and the other rows from the intact tables.
func (s *salvager) copyAround(all *pebble.Batch, tables *tableSurvey) (err error) {
	var intact *pebble.Batch
	end := base.UserEnd()
	from := base.UserStart()
	for _, gap := range append(tables.gaps(), Loss{Lo: end, Hi: end}) {
		stopped, readErr := s.copy(all, from, gap.Lo)
		if s.visitErr != nil {
			return s.visitErr
		}
		if from = gap.Hi; bytes.Compare(stopped, gap.Hi) >= 0 {
			continue
		}
		if gap.Reason == "" {
			gap.Reason = readErr.Error()
		}
		s.lose(stopped, gap.Hi, "%s", gap.Reason)
		if intact == nil {
			var closer io.Closer
			if intact, closer, err = tables.open(true); err != nil {
				return err
			}
			defer func() { err = errors.Join(err, closer.Close()) }()
			if err := intact.Apply(all, nil); err != nil {
				return err
			}
		}
		_, _ = s.copy(intact, stopped, gap.Hi) // these keys have been reported
	}
	return s.visitErr
}

// copy visits the rows in [lo, hi), and returns the first key that it has not handled.
func (s *salvager) copy(r pebble.Reader, lo, hi []byte) (stopped []byte, err error) {
	if bytes.Compare(lo, hi) >= 0 || s.visitErr != nil {
		return lo, nil
	}
	it, err := r.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return lo, err
	}
	defer s.reportValues()
	stopped = bytes.Clone(lo)
	for ok := it.First(); ok && s.visitErr == nil; ok = it.Next() {
		if bytes.Compare(it.Key(), stopped) < 0 {
			continue // two tables that the manifest does not list may both have the key, without a sequence number
		}
		stopped = append(append(stopped[:0], it.Key()...), 0)
		s.row(it.Key(), it.LazyValue())
	}
	if err := errors.Join(it.Error(), it.Close()); err != nil {
		return stopped, storeerr.FromPebble(err)
	}
	return hi, nil
}

// row visits one row. It fetches the value itself, because an error in the iterator's own fetch would end the scan.
func (s *salvager) row(key []byte, lazy pebble.LazyValue) {
	stored, _, err := lazy.Value(nil)
	var h layout.ValueHeader
	var value []byte
	if err == nil {
		h, value, err = layout.DecodeValue(stored)
	}
	if err == nil {
		s.reportValues()
		s.visitErr = s.visit(key, value, h.Expiry)
		return
	}
	if s.values == nil {
		s.values = &Loss{Lo: bytes.Clone(key), Reason: "the values cannot be read: " + err.Error()}
	}
	s.values.Hi = lsm.KeyAfter(key)
}

func (s *salvager) reportValues() {
	if l := s.values; l != nil {
		s.lose(l.Lo, l.Hi, "%s", l.Reason)
		s.values = nil
	}
}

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
func (l *logSalvage) run(into *pebble.Batch, tables *tableSurvey, hasOwnLog bool) error {
	l.into = into
	if err := l.pebbleLogs(tables.manifest.FirstLog, tables.complete); err != nil {
		return err
	}
	return l.own.Run(tables.complete, hasOwnLog, l.batch)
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
		if readErr != nil || uint64(at) < synced[num] || precheck.CheckLog(b, uint32(num)) != nil || breaksOff(b, at, uint32(num)) {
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

// breaksOff reports whether the intact part of one of Pebble's logs ends at a damaged chunk of that log, or whether nothing at all
// can be read in it, as without the header of its encryption. A recycled log begins with a chunk of an older one.
func breaksOff(b []byte, at int, num uint32) bool {
	if _, intact := precheck.ChunkAt(b, at); intact || at+precheck.ChunkHeader+4 > len(b) {
		return false
	}
	return at == 0 || binary.LittleEndian.Uint32(b[at+precheck.ChunkHeader:]) == num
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
