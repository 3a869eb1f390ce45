package snapshot

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Install.
//
//	Prepare  Small synced tables are written next to the staged rows. They replace the other records of the shard, and remove
//	         the replicas that the snapshot subsumes.
//	Ingest   One ingestion adds all tables and excises the range of data.
//
// A crash before the ingestion leaves the old replica, and a crash after it the new replica. Open removes the staged files.
//
// An ingestion is not ordered with the write-ahead log, so the whole change is in the tables (rule I8). Each table stays within the
// keys of one shard in one span. An ingested table that overlaps the memtable makes Pebble rotate the memtable while writers
// wait, and a table that crossed the keys of other shards would always overlap it. Within a table, the tombstone and the records
// have the same sequence number, so the tombstone does not delete the records.
//
// The id record and the hard state are left out if they are stored already. An uninitialised replica has written both just before its
// first snapshot, so they are in the memtable, and tables for them would force a flush.
//
// An ingestion waits for the syncs of its small tables, and sometimes for a flush. So a small snapshot that replaces little is committed as
// one synced batch instead, which is just as atomic and leaves open views valid. An ingestion is still needed to free the space of a
// large old replica at once, and to cut out damaged tables. It is also used when the disk is short of space, because a table that
// cannot be written does not stop the store.

// DefaultBatchBytes is the usual Receiver.BatchBytes. It is the size of a few client writes, so other commits are not delayed.
const DefaultBatchBytes = 1 << 20

// Install says how a staged Raft snapshot becomes the replica.
type Install struct {
	Staging *Staging
	IDs     layout.IDRecord  // of the new replica
	Hard    raftpb.HardState // term and vote; the commit index becomes the snapshot's
	Subsume []batch.Removal  // older replicas inside its range, removed in the same step (rule I3)
}

// Install replaces the shard's replica by the staged snapshot, removes the subsumed replicas, and removes the staging.
func (rc *Receiver) Install(in Install) (layout.ReplicaState, error) {
	s := in.Staging
	st := layout.ReplicaState{
		Shard: s.meta.Shard, IDs: in.IDs, Desc: s.meta.Desc, Applied: s.meta.Applied, Hard: in.Hard,
		Truncated: layout.TruncatedState{Index: s.meta.Applied.Index, Term: s.meta.Applied.Term, Conf: s.meta.Applied.Conf},
	}
	// The commit index must not be higher, because the Raft log ends at the snapshot until later entries are written.
	st.Hard.Commit = st.Applied.Index
	start := rc.State.Now()
	if err := rc.install(&in, &st); err != nil {
		return layout.ReplicaState{}, fmt.Errorf("install snapshot of %s: %w", layout.ReceiverName(s.meta), err)
	}
	rc.Installs.Inc()
	rc.InstallSeconds.Add((rc.State.Now() - start).Seconds())
	if err := s.Remove(); err != nil && !rc.State.Stopped() {
		rc.Logger.Warn("cannot remove the staged files of a Raft snapshot; the next start removes them", "error", err)
	}
	return st, nil
}

func (rc *Receiver) install(in *Install, st *layout.ReplicaState) error {
	if rc.State.Stopped() {
		return rc.State.StopErr()
	}
	if err := in.check(); err != nil {
		return err
	}
	if err := in.Staging.Finish(); err != nil {
		return err
	}
	shards := []base.ShardID{st.Shard}
	for _, r := range in.Subsume {
		shards = append(shards, r.Shard)
	}
	if err := rc.Late.Drain(shards...); err != nil { // rule D7
		return err
	}
	old, _, err := replicas.State(rc.DB, st.Shard)
	if err != nil {
		return err
	}
	var replaced []*base.Descriptor // the replicas whose data is removed
	for _, r := range append([]batch.Removal{{Desc: old.Desc}}, in.Subsume...) {
		if r.Desc != nil {
			replaced = append(replaced, r.Desc)
		}
	}
	if rc.fitsBatch(in.Staging, replaced) {
		return rc.commit(in, st, outside(st.Desc, replaced))
	}
	return rc.ingest(in, st, &old, shards, outside(st.Desc, replaced))
}

func (in *Install) check() error {
	s := in.Staging
	switch {
	case in.IDs.ReplicaID != s.meta.To:
		return fmt.Errorf("the replica mark names another replica, %d", in.IDs.ReplicaID)
	case in.Hard.Term < s.meta.Applied.Term:
		return fmt.Errorf("the hard state has term %d, which is below the snapshot's term %d", in.Hard.Term, s.meta.Applied.Term)
	}
	if err := layout.CheckIDRecord(in.IDs); err != nil {
		return err
	}
	for i, r := range in.Subsume {
		if err := batch.CheckRemoval(&r); err != nil {
			return err
		}
		same := func(o batch.Removal) bool { return o.Shard == r.Shard }
		if r.Shard == s.meta.Shard || slices.ContainsFunc(in.Subsume[:i], same) {
			return fmt.Errorf("the snapshot lists %s as a merged shard twice, or lists its own shard as merged", r.Shard)
		}
	}
	return nil
}

// outside returns the parts of the replaced ranges that d does not cover. Live replicas never overlap (rule I3), so these parts
// hold no data of other replicas.
func outside(d *base.Descriptor, replaced []*base.Descriptor) wire.Spans {
	var parts []wire.Span
	for _, o := range replaced {
		old := wire.Span{Start: o.Start, End: o.End}
		if below, ok := old.Within(o.Start, d.Start); ok {
			parts = append(parts, below)
		}
		if above, ok := old.Within(d.End, o.End); ok {
			parts = append(parts, above)
		}
	}
	return wire.Union(parts)
}

// ingest installs a snapshot by its tables. It replaces the records of shards. stale is the old data outside the snapshot's range.
func (rc *Receiver) ingest(in *Install, st, old *layout.ReplicaState, shards []base.ShardID, stale wire.Spans) error {
	s := in.Staging
	files := slices.Concat(s.files, s.writing.data.Files)
	data := pebble.KeyRange{Start: bytes.Clone(st.Desc.Start), End: bytes.Clone(st.Desc.End)}
	sessions, sessionsEnd := layout.ShardSpan(layout.SpanSession, st.Shard)
	extent := ingest.Extent{Shards: shards}
	if old.Hard.Term == st.Hard.Term && old.Hard.Vote == st.Hard.Vote && old.Hard.Commit <= st.Hard.Commit {
		st.Hard = old.Hard // a commit index below the applied index counts as the applied index (rule R3)
	}
	tables := in.smallTables(st, old, stale)
	for _, r := range rc.requestSpans(s, stale) {
		tables, extent.Spans = append(tables, smallTable{lo: r.rest, hi: r.End}), append(extent.Spans, r.Span)
	}
	for _, t := range tables {
		extent.Spans = append(extent.Spans, t.span())
		table, err := sst.Build(rc.Gate.Active(), 0, t.write)
		if err != nil {
			return fmt.Errorf("build table: %w", err)
		}
		path, err := s.write(table)
		if err != nil {
			return err
		}
		files = append(files, path)
	}
	if err := s.indexExpiries(); err != nil {
		return err
	}
	for _, span := range stale { // the Ingester registers only the excised range
		defer rc.Trackers.End(rc.Trackers.BeginSpan(pebble.KeyRange(span)))
	}
	extent.Spans = append(extent.Spans, wire.Span{Start: sessions, End: sessionsEnd}, wire.Span(data))
	return rc.Ingester.IngestWithin(files, data, &extent)
}

// requestSpans returns the spans of request records that an ingestion changes: those with staged records, and those in which the
// old replicas have records.
func (rc *Receiver) requestSpans(s *Staging, stale wire.Spans) []recordSpan {
	spans := slices.Clone(s.records[1:])
	for _, data := range stale {
		for _, span := range layout.RequestSpans(data.Start, data.End) {
			spans = append(spans, recordSpan{span, span.Start})
		}
	}
	return slices.DeleteFunc(spans, func(r recordSpan) bool {
		return bytes.Equal(r.rest, r.Start) && !batch.MayHaveKeys(rc.DB, r.Span)
	})
}

// smallTable is the content of a table that Install ingests together with the staged rows.
type smallTable struct {
	records []layout.KV // ascending; a nil value deletes the key
	lo, hi  []byte      // a range to delete, or nil
}

// span returns the keys that the table changes. A table has either one record, or a range that contains all its records.
func (t smallTable) span() wire.Span {
	if t.hi != nil {
		return wire.Span{Start: t.lo, End: t.hi}
	}
	return wire.Span{Start: t.records[0].Key, End: lsm.KeyAfter(t.records[0].Key)}
}

func (t smallTable) write(w *sstable.Writer) (err error) {
	for _, r := range t.records {
		if r.Value == nil {
			err = errors.Join(err, w.Delete(r.Key))
		} else {
			err = errors.Join(err, w.Set(r.Key, r.Value))
		}
	}
	if t.hi != nil {
		err = errors.Join(err, w.DeleteRange(t.lo, t.hi))
	}
	return err
}

// smallTables returns a table for each span of the local space, for the shard and for each subsumed shard, and a table for each
// range of stale data. It leaves out the id record and the hard state if old has the same.
func (in *Install) smallTables(st, old *layout.ReplicaState, stale wire.Spans) []smallTable {
	record := func(span byte, shard base.ShardID, value []byte) smallTable {
		return smallTable{records: []layout.KV{{Key: layout.ShardKey(span, shard), Value: value}}}
	}
	ids := func(shard base.ShardID, m layout.IDRecord) smallTable {
		value := make([]byte, layout.IDRecordLen)
		layout.PutIDRecord(value, m)
		return record(layout.SpanIDRecord, shard, value)
	}
	deletion := func(lo, hi []byte) smallTable { return smallTable{lo: lo, hi: hi} }

	applied := make([]byte, layout.AppliedLen(&st.Applied))
	hard, trunc := make([]byte, layout.HardLen), make([]byte, layout.TruncLen(&st.Truncated))
	layout.PutApplied(applied, &st.Applied)
	layout.PutHard(hard, st.Hard)
	layout.PutTruncated(trunc, &st.Truncated)
	raft := deletion(layout.ShardSpan(layout.SpanRaft, st.Shard))
	raft.records = []layout.KV{
		{Key: layout.StateKey(st.Shard, layout.RaftHard), Value: hard},
		{Key: layout.StateKey(st.Shard, layout.RaftTruncated), Value: trunc},
	}
	if st.Hard == old.Hard && st.Hard.Term > 0 {
		raft.lo, raft.records = lsm.KeyAfter(raft.records[0].Key), raft.records[1:]
	}
	sessions := in.Staging.records[0]
	tables := []smallTable{
		record(layout.SpanApplied, st.Shard, applied), deletion(sessions.rest, sessions.End),
		record(layout.SpanDesc, st.Shard, st.Desc.Append(nil)), raft,
	}
	if st.IDs != old.IDs {
		tables = append(tables, ids(st.Shard, st.IDs))
	}
	for _, r := range in.Subsume { // the same changes as Batch.RemoveReplica makes
		tables = append(tables, record(layout.SpanApplied, r.Shard, nil), deletion(layout.ShardSpan(layout.SpanSession, r.Shard)),
			record(layout.SpanDesc, r.Shard, nil), ids(r.Shard, r.IDs), deletion(layout.ShardSpan(layout.SpanRaft, r.Shard)))
	}
	for _, span := range stale {
		tables = append(tables, deletion(span.Start, span.End))
	}
	return tables
}

// fitsBatch reports whether the snapshot can be installed by a batch.
func (rc *Receiver) fitsBatch(s *Staging, replaced []*base.Descriptor) bool {
	if level, _, _, _ := rc.Space(); rc.BatchBytes == 0 || s.raw > rc.BatchBytes || level != space.SpaceOK {
		return false
	}
	spans := []wire.Span{{Start: s.meta.Desc.Start, End: s.meta.Desc.End}}
	for _, o := range replaced {
		spans = append(spans, wire.Span{Start: o.Start, End: o.End})
	}
	// The estimate counts whole blocks of each table, with all their separated values. So it only bounds the cost of an exact count.
	const overestimate = 8
	var estimate, size uint64
	for _, span := range wire.Union(spans) {
		if estimate += lsm.ApproxBytes(rc.DB, span.Start, span.End); estimate > overestimate*rc.BatchBytes {
			return false
		}
		// All old keys must be readable. Reads of rows that were written over a damaged table would still look into that table.
		err := lsm.Iterate(rc.DB, span.Start, span.End, func(it *pebble.Iterator) error {
			for ok := it.First(); ok; ok = it.Next() {
				value := it.LazyValue()
				size += uint64(len(it.Key()) + value.Len())
			}
			return nil
		})
		if err != nil {
			return false
		}
	}
	return min(size, estimate) <= rc.BatchBytes
}

// commit installs a small snapshot by a batch that makes the same changes as ingest.
func (rc *Receiver) commit(in *Install, st *layout.ReplicaState, stale wire.Spans) error {
	b := rc.Batches.Get()
	defer b.Close()
	w := batch.Raw(b)
	w.ClearLocal(st.Shard)
	for _, r := range in.Subsume {
		w.ClearLocal(r.Shard)
		b.SetIDRecord(r.Shard, r.IDs)
	}
	for _, span := range append(wire.Spans{{Start: st.Desc.Start, End: st.Desc.End}}, stale...) {
		w.DeleteRange(span.Start, span.End)
		w.ClearRequests(span.Start, span.End)
	}
	for _, c := range in.Staging.rows {
		_, err := sst.Walk(c.sst, c.span.Start, c.span.End, func(key, value []byte) error {
			w.SetRecord(key, value)
			return b.Err()
		})
		if err != nil {
			return fmt.Errorf("read the staged rows: %w", err)
		}
	}
	batch.SetReplica(b, st)
	if err := b.Err(); err != nil {
		return err
	}
	if err := in.Staging.indexExpiries(); err != nil {
		return err
	}
	return rc.Commit(b, true)
}
