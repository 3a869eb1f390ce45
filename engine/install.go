package engine

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

// Install. Prepare: the staged chunks are synced; beside them go small tables, synced as well, that replace
// everything else the store has of the shard, and remove the replicas that the snapshot subsumes. Ingest: one
// IngestAndExcise takes all tables in and cuts the data range out; Pebble makes it durable before it returns, in its
// log or its manifest. A crash before that leaves the old replica, after it the new one, and in both cases a staging
// that Open removes. A small snapshot is committed as a batch in place of all that: see below.
//
// An ingest is not ordered with the write-ahead log, so all of it is in the tables (rule I8). Each table stays within
// one shard's keys of one span: an ingested table that overlaps the memtable makes Pebble rotate log and memtable
// while writers wait, and one that crossed other shards' keys always would. In a table the tombstone and the records
// have the same sequence number, so the one does not delete the others.

// Install says how a staged snapshot becomes the replica.
type Install struct {
	Staging *Staging
	Mark    ReplicaMark      // of the new replica
	Hard    raftpb.HardState // term and vote; the commit index becomes the snapshot's
	Subsume []Removal        // older replicas inside its range, removed in the same step (rule I3)
}

// Install replaces whatever the store has of the shard by the staged snapshot, removes the subsumed replicas, and
// removes the staging. When it returns, all of that is durable and visible. The replicas concerned must be parked: no
// batch about them may be committed meanwhile. Entries of the Ready that carried the snapshot are written after it.
//
// After an error nothing has changed and the staging is still there, unless the error wraps ErrStopped: then the store
// has failed, and the next start finds the old replica or the new one. The log's Reset is the caller's.
func (set *snapshots) Install(in Install) (ReplicaState, error) {
	s := in.Staging
	st, err := set.install(in)
	if err != nil {
		return ReplicaState{}, fmt.Errorf("install snapshot of %s: %w", layout.ReceiverName(s.meta), err)
	}
	if err := s.Remove(); err != nil && !set.e.state.Stopped() {
		set.e.opts.Logger.Warn("a staging is left until the next start", "error", err)
	}
	return st, nil
}

func (set *snapshots) install(in Install) (ReplicaState, error) {
	e := set.e
	start := e.state.Now()
	if e.state.Stopped() {
		return ReplicaState{}, e.state.StopErr()
	}
	if err := in.check(); err != nil {
		return ReplicaState{}, err
	}
	s := in.Staging
	st := ReplicaState{
		Shard: s.meta.Shard, Mark: in.Mark, Desc: s.meta.Desc, Applied: s.meta.Applied, Hard: in.Hard,
		Truncated: TruncatedState{Index: s.meta.Applied.Index, Term: s.meta.Applied.Term, Conf: s.meta.Applied.Conf},
	}
	// Not higher: a log must never end below its commit index, and the entries behind the snapshot come after it.
	st.Hard.Commit = st.Applied.Index

	old, _, err := e.ReplicaState(st.Shard)
	if err != nil {
		return ReplicaState{}, err
	}
	if in.small(old.Desc) {
		err = set.commit(&in, &st, old.Desc)
	} else {
		err = set.ingest(&in, &st, old.Desc)
	}
	if err != nil {
		return ReplicaState{}, err
	}
	e.metrics.installs.Inc()
	e.metrics.installSeconds.Add((e.state.Now() - start).Seconds())
	return st, nil
}

// ingest installs a snapshot by its tables.
func (set *snapshots) ingest(in *Install, st *ReplicaState, old *base.Descriptor) error {
	files, err := in.tables(st, old)
	if err == nil {
		err = in.Staging.enterExpiries()
	}
	if err != nil {
		return err
	}
	for _, gap := range outside(st.Desc, in.olds(old)) { // the tables delete these as well
		defer set.e.trackers.end(set.e.trackers.beginSpan(pebble.KeyRange{Start: gap.Start, End: gap.End}))
	}
	span := pebble.KeyRange{Start: bytes.Clone(st.Desc.Start), End: bytes.Clone(st.Desc.End)}
	return set.e.ingester.ingest(append(slices.Clone(in.Staging.files), files...), span)
}

func (in *Install) check() error {
	s := in.Staging
	switch {
	case s.removed:
		return errors.New("its staging has been removed")
	case in.Mark.ReplicaID != s.meta.To:
		return fmt.Errorf("its mark names replica %d", in.Mark.ReplicaID)
	case in.Hard.Term < s.meta.Applied.Term:
		return fmt.Errorf("hard state of term %d, but applied in term %d", in.Hard.Term, s.meta.Applied.Term)
	}
	if err := layout.CheckMark(in.Mark); err != nil {
		return err
	}
	for i, r := range in.Subsume {
		if err := r.Check(); err != nil {
			return err
		}
		same := func(o Removal) bool { return o.Shard == r.Shard }
		if r.Shard == s.meta.Shard || slices.ContainsFunc(in.Subsume[:i], same) {
			return fmt.Errorf("it subsumes %s twice, or itself", r.Shard)
		}
	}
	return nil
}

// tables writes the small tables: for the shard and each subsumed one, one for each span of the local space, and
// tombstones over data of the old replicas that the excise does not reach.
func (in *Install) tables(st *ReplicaState, old *base.Descriptor) (files []string, err error) {
	add := func(t *tableBuilder) {
		b, ferr := t.finish()
		if err == nil {
			err = ferr
		}
		if err != nil || !t.any {
			return
		}
		in.Staging.local++
		var path string
		if path, err = in.Staging.write(fmt.Sprintf("local%06d.sst", in.Staging.local), b); err == nil {
			files = append(files, path)
		}
	}
	in.records(st, add)
	for _, r := range in.Subsume {
		in.removed(r, add)
	}
	for _, gap := range outside(st.Desc, in.olds(old)) {
		t := in.Staging.newTable(0)
		t.deleteRange(gap.Start, gap.End)
		add(t)
	}
	return files, err
}

// olds lists whose data goes.
func (in *Install) olds(old *base.Descriptor) (descs []*base.Descriptor) {
	if old != nil {
		descs = append(descs, old)
	}
	for _, r := range in.Subsume {
		if r.Desc != nil {
			descs = append(descs, r.Desc)
		}
	}
	return descs
}

// records builds the tables with the new replica's records.
func (in *Install) records(st *ReplicaState, add func(*tableBuilder)) {
	one := func(key, value []byte) {
		t := in.Staging.newTable(len(value))
		t.set(key, value)
		add(t)
	}
	applied := make([]byte, layout.AppliedLen(&st.Applied))
	layout.PutApplied(applied, &st.Applied)
	one(layout.ShardKey(layout.SpanApplied, st.Shard), applied)

	_, hi := layout.ShardSpan(layout.SpanSession, st.Shard)
	t := in.Staging.newTable(0)
	t.deleteRange(in.Staging.session, hi) // behind the staged sessions
	add(t)

	one(layout.ShardKey(layout.SpanDesc, st.Shard), st.Desc.Append(nil))

	mark := make([]byte, layout.MarkLen)
	layout.PutMark(mark, st.Mark)
	one(layout.ShardKey(layout.SpanMark, st.Shard), mark)

	hard, trunc := make([]byte, layout.HardLen), make([]byte, layout.TruncLen(&st.Truncated))
	layout.PutHard(hard, st.Hard)
	layout.PutTruncated(trunc, &st.Truncated)
	lo, hi := layout.ShardSpan(layout.SpanRaft, st.Shard)
	t = in.Staging.newTable(0)
	t.set(layout.StateKey(st.Shard, layout.RaftHard), hard)
	t.set(layout.StateKey(st.Shard, layout.RaftTruncated), trunc)
	t.deleteRange(lo, hi)
	add(t)
}

// removed builds the tables that do to the local space what RemoveReplica does.
func (in *Install) removed(r Removal, add func(*tableBuilder)) {
	for _, span := range [...]byte{layout.SpanApplied, layout.SpanSession, layout.SpanDesc, layout.SpanMark, layout.SpanRaft} {
		t := in.Staging.newTable(0)
		switch span {
		case layout.SpanApplied, layout.SpanDesc:
			t.delete(layout.ShardKey(span, r.Shard))
		case layout.SpanMark:
			mark := make([]byte, layout.MarkLen)
			layout.PutMark(mark, r.Mark)
			t.set(layout.ShardKey(span, r.Shard), mark)
		default:
			t.deleteRange(layout.ShardSpan(span, r.Shard))
		}
		add(t)
	}
}

// outside returns the parts of the old ranges that the new one does not cover, ascending and merged. Live replicas
// never overlap (rule I3), so nobody else's data is in them.
func outside(d *base.Descriptor, olds []*base.Descriptor) (gaps []pebble.KeyRange) {
	cut := func(lo, hi []byte) {
		if bytes.Compare(lo, hi) < 0 {
			gaps = append(gaps, pebble.KeyRange{Start: lo, End: hi})
		}
	}
	for _, o := range olds {
		left, right := o.End, o.Start
		if bytes.Compare(d.Start, left) < 0 {
			left = d.Start
		}
		if bytes.Compare(d.End, right) > 0 {
			right = d.End
		}
		cut(o.Start, left)
		cut(right, o.End)
	}
	slices.SortFunc(gaps, func(a, b pebble.KeyRange) int { return bytes.Compare(a.Start, b.Start) })
	merged := gaps[:0]
	for _, g := range gaps {
		if n := len(merged); n > 0 && bytes.Compare(g.Start, merged[n-1].End) <= 0 {
			merged[n-1].End = maxKey(merged[n-1].End, g.End)
			continue
		}
		merged = append(merged, g)
	}
	return merged
}

// Small installs. An ingest waits for a flush of everything that the memtable holds, and for the syncs of its own small
// tables. A snapshot of few rows that replaces little is committed as one synced batch in its place: a crash leaves the old
// replica or the new one, as with an ingest, and views that are open stay good, as with any batch. What an excise is needed
// for stays with the ingest: to give back the space of a large old replica at once, and to cut out damaged tables. So does an
// install on a disk that is short of space, since a table that cannot be written costs the store nothing.

// batchInstall is up to how many bytes of rows a snapshot may bring, and replace, to be installed by a batch: as many as a
// few writes of clients, which no other commit notices.
const batchInstall = 1 << 20

// copyOf returns what is to be kept of a chunk as long as all of them may go into one batch; its table is nil past that. The
// file system may change what it is given to write.
func (s *Staging) copyOf(c *Chunk) keptChunk {
	if s.raw+c.RawBytes > uint64(max(s.e.opts.batchInstall, 0)) {
		return keptChunk{}
	}
	return keptChunk{span: c.Span, sst: bytes.Clone(c.SST)}
}

// keep remembers a chunk that has been staged.
func (s *Staging) keep(k keptChunk, raw uint64) {
	if s.raw += raw; k.sst == nil {
		s.rows = nil
		return
	}
	s.rows = append(s.rows, k)
}

// keptChunk is a chunk of a small snapshot, with the table as it came.
type keptChunk struct {
	span byte
	sst  []byte
}

// small reports whether a batch can take the place of the ingest.
func (in *Install) small(old *base.Descriptor) bool {
	s := in.Staging
	limit := uint64(max(s.e.opts.batchInstall, 0))
	if level, _, _, _ := s.e.Space(); limit == 0 || s.raw > limit || level != SpaceOK {
		return false
	}
	d := s.meta.Desc
	replaced := s.e.ApproxBytes(d.Start, d.End)
	for _, o := range in.olds(old) {
		replaced += s.e.ApproxBytes(o.Start, o.End)
	}
	return replaced <= limit && keysReadable(s.e.db, d.Start, d.End)
}

// keysReadable reports whether all keys in [lo, hi) can be read. Rows that are written over a damaged table could not be: reads
// of them look into it.
func keysReadable(db *pebble.DB, lo, hi []byte) bool {
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return false
	}
	for ok := it.First(); ok; ok = it.Next() {
	}
	return errors.Join(it.Error(), it.Close()) == nil
}

// fill writes into b what the ingest does: everything that the old replicas have goes, and the new one comes.
func (in *Install) fill(b *Batch, st *ReplicaState, old *base.Descriptor) error {
	batch.Raw(b).ClearLocal(st.Shard)
	for _, r := range in.Subsume {
		batch.Raw(b).ClearLocal(r.Shard)
		b.SetMark(r.Shard, r.Mark)
	}
	batch.Raw(b).DeleteRange(st.Desc.Start, st.Desc.End)
	for _, gap := range outside(st.Desc, in.olds(old)) {
		batch.Raw(b).DeleteRange(gap.Start, gap.End)
	}
	for _, c := range in.Staging.rows {
		lo, hi := st.Desc.Start, st.Desc.End
		if c.span == SpanSession {
			lo, hi = layout.ShardSpan(layout.SpanSession, st.Shard)
		}
		_, err := walkTable(c.sst, lo, hi, func(key, value []byte) error {
			k, v := batch.Raw(b).Set(len(key), len(value))
			copy(k, key)
			copy(v, value)
			return batch.Raw(b).Err
		})
		if err != nil {
			return fmt.Errorf("staged rows: %w", err)
		}
	}
	b.SetMark(st.Shard, st.Mark)
	b.SetDescriptor(st.Desc)
	b.SetApplied(st.Shard, &st.Applied)
	b.SetHardState(st.Shard, st.Hard)
	b.SetTruncated(st.Shard, st.Truncated)
	return batch.Raw(b).Err
}

// commit installs a small snapshot by a batch.
func (set *snapshots) commit(in *Install, st *ReplicaState, old *base.Descriptor) error {
	b := set.e.NewBatch()
	defer b.Close()
	if err := in.fill(b, st, old); err != nil {
		return err
	}
	if err := in.Staging.enterExpiries(); err != nil {
		return err
	}
	return set.e.Commit(b, true)
}
