// Package inspect lists the replicas of a stopped store and checks their records for consistency. A start refuses a store at the
// first bad record, whereas an inspection reads every record, including the Raft logs, and reports all problems. It never writes.
package inspect

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/convert"
	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/identity"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// ReplicaPhase is the state of a replica, as shown by its records on disk.
type ReplicaPhase uint8

// The states of a replica that has records.
const (
	ReplicaRemoved       ReplicaPhase = iota + 1 // only its id record remains, as a tombstone
	ReplicaUninitialised                         // it has an id record and perhaps a HardState: it may vote, and waits for a Raft snapshot
	ReplicaInitialised
	ReplicaUnmarked // it has records but no id record, which never happens in a healthy store
)

// String returns removed, uninitialised, initialised or unmarked.
func (l ReplicaPhase) String() string {
	names := map[ReplicaPhase]string{
		ReplicaRemoved: "removed", ReplicaUninitialised: "uninitialised", ReplicaInitialised: "initialised", ReplicaUnmarked: "unmarked",
	}
	return cmp.Or(names[l], "unknown")
}

// InspectedReplica describes the records of one shard on the store. A pointer is nil if the record is missing or unreadable.
type InspectedReplica struct {
	Shard        base.ShardID
	Phase        ReplicaPhase
	IDs          layout.IDRecord
	Desc         *base.Descriptor
	Applied      *layout.AppliedState
	Hard         *raftpb.HardState
	Truncated    *layout.TruncatedState
	LogFirst     uint64 // index of the first Raft entry, and LogLast of the last; 0 if there is none
	LogLast      uint64
	Entries      uint64 // number of entries in the Raft log
	LogBytes     uint64 // of the entries as stored, exact
	Sessions     uint64 // client session records
	Participants uint64 // participant records of cross-shard batches
	DataBytes    uint64 // estimate of the tables that hold the shard's range
	Damage       string // why the replica stays stopped until it is replaced; empty if no loss is known
}

// Problem is a finding that a healthy store does not have. Shard is 0 if the problem concerns no particular shard.
type Problem struct {
	Shard base.ShardID
	Text  string
}

// Inspection is the result of inspecting a store.
type Inspection struct {
	Dir          string
	Ident        *layout.Ident // nil if the store has none (yet)
	HasAccess    bool          // the store has an access document
	Replicas     []InspectedReplica
	Problems     []Problem
	FreeBytes    uint64   // on the file system; 0 if unknown
	UsedBytes    uint64   // of all files of the database
	Damaged      []string // files that the running store found damaged; the next start rewrites their readable parts
	ReserveBytes uint64   // size of the RESERVE file, which is freed on a full disk; 0 if there is none

	Keys []convert.KeyUse // the files that can hold rows, by their encryption key
}

// Config has the dependencies of an inspection.
type Config struct {
	Files  wal.Files // its directory must be read-only
	Disk   *storefs.FS
	Gate   *clusterversion.Gate
	Damage *damage.Registry
	// OnlyIdent reads no replicas, and makes an unreadable identity an error.
	OnlyIdent bool
	// NoLock reads the directory even if a process has it open.
	NoLock bool
	// WithDB opens Pebble read-only and calls use with the database and the size of its files.
	WithDB func(lock *pebble.Lock, use func(db *pebble.DB, usedBytes uint64) error) error
}

type inspector struct {
	Config
	db  *pebble.Batch // the tables, with the writes from the write-ahead log on top
	out *Inspection
	at  map[base.ShardID]*InspectedReplica
}

// Run locks the directory and inspects it. It fails where Open would refuse the directory before reading any record.
func Run(cfg Config) (out *Inspection, err error) {
	dir := cfg.Files.Dir
	marker, found, err := precheck.ReadMarker(dir.FS, dir.Path)
	if err != nil {
		return nil, err
	}
	if !found || marker.State != layout.MarkerReady {
		err := errors.New("there is no store in it, or the creation of the store did not finish")
		return nil, &storeerr.OpenError{Code: storeerr.ExitCorrupt, Dir: dir.Path, Err: err}
	}
	var locking vfs.FS = dir.FS
	if cfg.NoLock {
		locking = withoutLocks{dir.FS}
	}
	lock, err := precheck.LockDir(locking, dir.Path)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	checked, err := precheck.CheckStore(cfg.Files, marker.Format, marker.State)
	if err != nil {
		return nil, err
	}
	out = &Inspection{Dir: dir.Path}
	if info, err := dir.Stat(dir.File(layout.ReserveName)); err == nil {
		out.ReserveBytes = uint64(info.Size())
	}
	if free, _, known := storefs.Usage(cfg.Disk, dir.Path); known {
		out.FreeBytes = free
	}
	in := &inspector{Config: cfg, out: out, at: make(map[base.ShardID]*InspectedReplica)}
	return out, cfg.WithDB(lock, func(db *pebble.DB, usedBytes uint64) error {
		out.UsedBytes = usedBytes
		return in.read(db, checked)
	})
}

type withoutLocks struct{ vfs.FS }

func (withoutLocks) Lock(string) (io.Closer, error) { return io.NopCloser(nil), nil }

func (in *inspector) read(db *pebble.DB, checked *precheck.Result) error {
	in.db = db.NewIndexedBatch()
	defer in.db.Close()
	if checked.Logged != nil {
		sizes, err := wal.ListSegments(in.Files.Dir)
		if err = errors.Join(err, checked.Logged.Redo(in.db, func() error { return nil })); err != nil {
			return err
		}
		for _, n := range sizes {
			in.out.UsedBytes += uint64(n)
		}
	}
	if err := checked.Manifest.CheckBlobs(in.Files.Dir); err != nil {
		in.problem(0, "%v", err)
	}
	in.out.Damaged = in.Damage.DamagedFiles()
	for _, name := range in.out.Damaged {
		in.problem(0, "file %s was found damaged; the next start rewrites its readable parts", name)
	}
	records, err := identity.Load(in.db, identity.Config{Gate: in.Gate})
	if err != nil {
		in.problem(0, "%v", err)
	} else if id, ok := records.Ident(); ok {
		in.out.Ident, in.out.HasAccess = &id, records.Access() != nil
	}
	if in.OnlyIdent {
		return err
	}
	in.spans()
	in.checkReplicas(db)
	return nil
}

func (in *inspector) problem(shard base.ShardID, format string, args ...any) {
	in.out.Problems = append(in.out.Problems, Problem{Shard: shard, Text: storeerr.OneLine(fmt.Sprintf(format, args...))})
}

// replica returns the entry of a shard. A new entry is unmarked, because the id records are read first.
func (in *inspector) replica(shard base.ShardID) *InspectedReplica {
	r := in.at[shard]
	if r == nil {
		r = &InspectedReplica{Shard: shard, Phase: ReplicaUnmarked}
		in.at[shard] = r
	}
	return r
}

// each calls f for every key in [lo, hi). If an error ends the scan early, it reports a problem.
func (in *inspector) each(what string, lo, hi []byte, f func(k []byte, v pebble.LazyValue)) {
	at := bytes.Clone(lo)
	err := lsm.Iterate(in.db, lo, hi, func(it *pebble.Iterator) error {
		for ok := it.First(); ok; ok = it.Next() {
			at = append(at[:0], it.Key()...)
			f(it.Key(), it.LazyValue())
		}
		return nil
	})
	if err != nil {
		in.problem(0, "read %s, from key %x on: %v", what, at, err)
	}
}

// record calls f for every record of a span that has one record per shard.
func (in *inspector) record(what string, span byte, f func(shard base.ShardID, v []byte) error) {
	lo, hi := layout.SpanBounds(span)
	in.each(what, lo, hi, func(k []byte, lazy pebble.LazyValue) {
		if len(k) != layout.ShardKeyLen {
			in.problem(0, "%s: key %x is not a valid key of this span", what, k)
			return
		}
		shard := base.ShardID(layout.U64At(k, 2))
		v, _, err := lazy.Value(nil)
		if err == nil {
			err = f(shard, v)
		}
		if err != nil {
			in.problem(shard, "%s: %v", what, storeerr.FromPebble(err))
		}
	})
}

func (in *inspector) spans() {
	in.record("mark", layout.SpanIDRecord, func(shard base.ShardID, v []byte) error {
		r := in.replica(shard)
		var err error
		r.IDs, err = layout.DecodeIDRecord(v)
		r.Phase = ReplicaRemoved
		if r.IDs.ReplicaID != 0 || err != nil {
			r.Phase = ReplicaUninitialised
		}
		return err
	})
	in.record("descriptor", layout.SpanDesc, func(shard base.ShardID, v []byte) error {
		r := in.replica(shard)
		d, err := layout.DecodeDescriptor(shard, v)
		if err == nil {
			r.Desc = d
		}
		return err
	})
	in.record("applied state", layout.SpanApplied, func(shard base.ShardID, v []byte) error {
		r := in.replica(shard)
		a, err := layout.DecodeApplied(v)
		if err == nil {
			r.Applied = &a
		}
		return err
	})
	lo, hi := layout.SpanBounds(layout.SpanSession)
	in.each("session", lo, hi, func(k []byte, _ pebble.LazyValue) {
		if len(k) <= layout.ShardKeyLen {
			in.problem(0, "session: key %x is not a valid key of this span", k)
			return
		}
		if r := in.replica(base.ShardID(layout.U64At(k, 2))); len(k) == layout.ParticipantKeyLen {
			r.Participants++
		} else {
			r.Sessions++
		}
	})
	lo, hi = layout.SpanBounds(layout.SpanRaft)
	in.each("raft state", lo, hi, in.raft)
}

// raft handles one record of the Raft span.
func (in *inspector) raft(k []byte, lazy pebble.LazyValue) {
	if len(k) < layout.StateKeyLen {
		in.problem(0, "raft state: key %x is not a valid key of this span", k)
		return
	}
	shard := base.ShardID(layout.U64At(k, 2))
	r := in.replica(shard)
	v, _, err := lazy.Value(nil)
	if err != nil {
		in.problem(shard, "raft record %x: %v", k, storeerr.FromPebble(err))
		return
	}
	if why, damaged := layout.DamageOf(v); damaged && k[layout.ShardKeyLen] == layout.RaftTruncated {
		r.Damage = why
		in.problem(shard, "the replica stays stopped until it is replaced: %s", why)
		return
	}
	switch kind := k[layout.ShardKeyLen]; {
	case kind == layout.RaftHard && len(k) == layout.StateKeyLen:
		h, derr := layout.DecodeHard(v)
		if err = derr; err == nil {
			r.Hard = &h
		}
	case kind == layout.RaftTruncated && len(k) == layout.StateKeyLen:
		t, derr := layout.DecodeTruncated(v)
		if err = derr; err == nil {
			r.Truncated = &t
		}
	case kind == layout.RaftLog && len(k) == layout.LogKeyLen:
		index := layout.U64At(k, layout.StateKeyLen)
		_, err = layout.DecodeEntry(index, v)
		if r.Entries == 0 {
			r.LogFirst = index
		} else if index != r.LogLast+1 {
			in.problem(shard, "Raft log: entries %d to %d are missing", r.LogLast+1, index-1)
		}
		r.LogLast = index
		r.Entries++
		r.LogBytes += uint64(len(v))
	default:
		err = fmt.Errorf("key %x is not a valid key of this span", k)
	}
	if err != nil {
		in.problem(shard, "raft state: %v", err)
	}
}

// checkReplicas compares the records of each replica with one another, and the replicas with their neighbours.
func (in *inspector) checkReplicas(db *pebble.DB) {
	var live []*InspectedReplica
	for _, shard := range slices.Sorted(maps.Keys(in.at)) {
		r := in.at[shard]
		in.checkReplica(r)
		if r.Desc != nil && r.IDs.ReplicaID != 0 {
			r.Phase = ReplicaInitialised
			live = append(live, r)
			r.DataBytes = lsm.ApproxBytes(db, r.Desc.Start, r.Desc.End)
		}
	}
	slices.SortFunc(live, func(a, b *InspectedReplica) int { return bytes.Compare(a.Desc.Start, b.Desc.Start) })
	for i, r := range live {
		for _, next := range live[i+1:] {
			if !r.Desc.Overlaps(next.Desc) {
				break
			}
			in.problem(r.Shard, "the replica overlaps %s: %s and %s", next.Shard, r.Desc, next.Desc)
		}
	}
	in.strayData(live)
	for _, shard := range slices.Sorted(maps.Keys(in.at)) {
		in.out.Replicas = append(in.out.Replicas, *in.at[shard])
	}
	for _, f := range in.Damage.Unreported() {
		in.problem(0, "damaged file %s", f.Path)
	}
}

func (in *inspector) checkReplica(r *InspectedReplica) {
	if r.Damage != "" {
		return // any other problem follows from the damage
	}
	p := func(format string, args ...any) { in.problem(r.Shard, format, args...) }
	if r.Phase == ReplicaRemoved || r.Phase == ReplicaUnmarked {
		if r.Desc != nil || r.Applied != nil || r.Hard != nil || r.Truncated != nil || r.Entries > 0 || r.Sessions+r.Participants > 0 {
			p("the replica is %s, but has other records: descriptor %t, applied %t, hard %t, truncated %t, %d log entries, %d sessions",
				r.Phase, r.Desc != nil, r.Applied != nil, r.Hard != nil, r.Truncated != nil, r.Entries, r.Sessions+r.Participants)
		}
		return
	}
	if r.Desc == nil { // uninitialised
		if r.Applied != nil || r.Truncated != nil || r.Entries > 0 || r.Sessions+r.Participants > 0 {
			p("incomplete state: there is no descriptor, but other records exist: applied %t, truncated %t, %d log entries, %d sessions",
				r.Applied != nil, r.Truncated != nil, r.Entries, r.Sessions+r.Participants)
		}
		return
	}
	if r.Applied == nil || r.Truncated == nil || r.Hard == nil {
		p("incomplete state: there is a descriptor, but records are missing: applied %t, truncated %t, hard %t",
			r.Applied != nil, r.Truncated != nil, r.Hard != nil)
	}
	if _, ok := r.Desc.Replica(r.IDs.ReplicaID); !ok {
		p("replica %d is not listed in its descriptor %s", r.IDs.ReplicaID, r.Desc)
	}
	if r.Truncated == nil {
		return
	}
	t, last := r.Truncated.Index, max(r.LogLast, r.Truncated.Index)
	if r.Entries > 0 && r.LogFirst != t+1 {
		p("the Raft log starts at %d, but is truncated at %d", r.LogFirst, t)
	}
	if r.Applied != nil && t > r.Applied.Index {
		p("the Raft log is truncated at %d, but applied only to %d", t, r.Applied.Index)
	}
	if r.Applied != nil && r.Applied.Index > last {
		p("the Raft log ends at %d, but %d is applied", last, r.Applied.Index)
	}
	if r.Hard != nil && r.Hard.Commit > last {
		p("the Raft log ends at %d, but %d is committed", last, r.Hard.Commit)
	}
}

// strayData looks for keys outside the ranges of the live replicas, which must be in key order. It makes one seek per gap.
func (in *inspector) strayData(live []*InspectedReplica) {
	at := []byte{layout.DataStart}
	gap := func(hi []byte) {
		if bytes.Compare(at, hi) >= 0 {
			return
		}
		if key, err := lsm.FirstKey(in.db, at, hi); err != nil {
			in.problem(0, "read data in [%x, %x): %v", at, hi, err)
		} else if key != nil {
			in.problem(0, "there is data at key %x, which no replica on this store owns", key)
		}
	}
	for _, r := range live {
		gap(r.Desc.Start)
		if bytes.Compare(r.Desc.End, at) > 0 {
			at = r.Desc.End
		}
	}
	gap([]byte{layout.DataEnd})
}
