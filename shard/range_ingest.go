package shard

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Ingestion (docs/design/backup.md). Stage: the caller has the stores write the rows as a table set. Propose: one boundary
// entry names the set. Append: a replica takes the entry into its log only if it has the set (G2). One that lacks it copies
// the leader's, or gets a snapshot once the leader has applied the entry. Apply: the entry is decided from the shard's state
// alone, and one ingestion brings the rows and the applied state. A crash before that leaves the entry and its set, a crash
// after it the rows.
//
// INVARIANT(staged): for each ingest entry with rows in a replica's log, the store has its set, or the shard's timestamp has
// reached its version. Timestamps never fall, so in that case the entry is applied already or will be refused.
// TestAnIngestionCommitsOnlyOnceAQuorumHasTheTables tests that the set comes before the entry, and
// TestAllReplicasMayCrashBeforeTheyApplyAnIngestion tests that it is kept.

const (
	ingestName = "ingest into"
	// ingestRetry is the pause after an ingestion that may succeed later, as on a full disk.
	ingestRetry = time.Second
)

// ingestions adds staged tables to shards.
type ingestions struct {
	engine    *engine.Engine
	onMissing func(engine.TableSet, base.StoreID) // Config.OnMissingTables
}

// TablesOf returns the set that a command names.
func TablesOf(shard base.ShardID, c *wire.Ingest) engine.TableSet {
	return engine.TableSet{Shard: shard, ID: c.ID, Version: c.Version}
}

// Ingest adds staged rows to a shard that this store leads, and returns once that is applied here. A command without rows
// makes sure that the shard's timestamp has reached its version, after which no set up to that version can be ingested. Errors
// are those of Split.
func (s *Store) Ingest(ctx context.Context, shard base.ShardID, c *wire.Ingest) error {
	if _, err := wire.DecodeIngest(c.Append(nil)); err != nil { // it would fault all replicas
		return &BoundaryError{Shard: shard, Command: ingestName, Reason: err.Error()}
	}
	_, _, err := s.onLeader(ctx, shard, ingestName, func(r *replica, done boundaryDone) { s.ingestions.proposeIngest(r, c, done) })
	return err
}

func (g *ingestions) proposeIngest(r *replica, c *wire.Ingest, done boundaryDone) {
	if c.Rows == 0 && r.appliedState().Timestamp >= c.Version {
		done(nil, 0, nil)
	} else if !g.canApply(r, c) {
		done(nil, 0, &BoundaryError{Shard: r.shard, Command: ingestName, Reason: "the shard's leader has not staged the rows"})
	} else {
		r.proposeBoundary(wire.EntryIngest, ingestName, c.Append, done)
	}
}

// canApply reports whether the replica may have a command in its log.
func (g *ingestions) canApply(r *replica, c *wire.Ingest) bool {
	return c.Rows == 0 || g.engine.HasTables(TablesOf(r.shard, c)) || r.appliedState().Timestamp >= c.Version
}

// DropObsoleteTables deletes the staged sets that no log entry can need any more (G3).
func (s *Store) DropObsoleteTables() {
	err := s.engine.DropTables(func(set engine.TableSet) bool {
		r := s.replicas.lookup(set.Shard)
		return r == nil || r.appliedState().Timestamp >= set.Version
	})
	if err != nil {
		s.log.Warn("cannot delete staged tables; they remain until the next start", "error", err)
	}
}

// ingestIn returns the command of an entry that needs tables, or nil. What cannot be decoded is left to apply.
func ingestIn(e *raftpb.Entry) *wire.Ingest {
	if e.Type != raftpb.EntryNormal || wire.KindOf(e.Data) != wire.EntryIngest {
		return nil
	}
	c, err := wire.DecodeIngest(e.Data[wire.EntryHeaderSize:])
	if err != nil || c.Rows == 0 {
		return nil
	}
	return &c
}

// cutUnstaged ends an append before the first entry whose tables are missing (G2). To raft that is a shorter append, and the
// leader offers the rest again after the next heartbeat.
func (g *ingestions) cutUnstaged(r *replica, m *inMessage) {
	for i := range m.msg.Entries {
		if c := ingestIn(&m.msg.Entries[i]); c != nil && !g.canApply(r, c) {
			m.msg.Entries = m.msg.Entries[:i:i]
			if g.onMissing != nil && !r.uninitialised() {
				g.onMissing(TablesOf(r.shard, c), m.store)
			}
			return
		}
	}
}

// noteIngestsSent looks at the entries of an append that leaves. The tables of an applied ingestion cannot be copied any more,
// so the next tick truncates the log there, and a follower that has not taken the entry gets a snapshot.
func (c *compaction) noteIngestsSent(r *replica, ents []raftpb.Entry) {
	for i := 0; i < len(ents) && ents[i].Index <= r.applied.Load(); i++ {
		if ingestIn(&ents[i]) != nil {
			c.ingested = max(c.ingested, ents[i].Index)
		}
	}
}

// ingestCommand is a committed Ingest entry that is ready to be applied.
type ingestCommand struct {
	solo[wire.Ingest]
	outcome boundaryOutcome
	failed  bool // before, which was logged
}

// run decides the command and ingests its tables. Both may take long, so it runs where snapshots are installed. The step then
// ends like any other, with a batch that repeats the applied state.
func (c *ingestCommand) run(h *halt) {
	r, s := h.r, h.store
	if !h.holds() {
		h.end(errGaveUp)
		return
	}
	next, refused, err := r.machine.DecideIngest(&c.cmd)
	if err != nil {
		h.fail(err)
		return
	}
	c.outcome = boundaryOutcome{applied: next, refused: refused}
	if refused == nil && c.cmd.Rows > 0 {
		next.Index, next.Term = h.entry.Index, h.entry.Term
		if err := s.engine.IngestTables(TablesOf(r.shard, &c.cmd), c.cmd.Span.Start, c.cmd.Span.End, next); err != nil {
			c.retry(h, err)
			return
		}
		c.outcome.publish = func(ownLocked func()) {
			s.replicas.Lock()
			defer s.replicas.Unlock()
			s.feeds.log.Skip(c.cmd.Span, c.cmd.Version, next.Timestamp, wire.LossRestore) // N1; see invalidateHistoryLocked
			ownLocked()
		}
		r.size.Forget()
		s.log.Info("rows ingested", "replica", r.String(), "index", next.Index, "rows", c.cmd.Rows, "bytes", c.cmd.Bytes)
	}
	s.lifecycle.post(h.decide)
}

// retry faults a replica whose tables are lost or damaged. After any other error the step begins again.
func (c *ingestCommand) retry(h *halt, err error) {
	if errors.Is(err, engine.ErrNotStaged) || errors.Is(err, engine.ErrCorrupt) || errors.Is(err, engine.ErrStopped) {
		h.fail(err)
		return
	}
	if !c.failed {
		h.store.log.Warn("cannot ingest rows; the replica waits and tries again", "replica", h.r.String(), "error", err)
	}
	c.failed = true
	h.end(err)
	time.AfterFunc(ingestRetry, func() { h.store.lifecycle.post(h.start) })
}

// decide implements boundaryCommand. Ingested rows have no change records, so their span is a hole for an archive.
func (c *ingestCommand) decide(h *halt, b *engine.Batch) (boundaryOutcome, error) {
	if c.outcome.refused != nil {
		return c.outcome, nil
	}
	m := h.r.machine
	d, from, to := m.Descriptor(), m.Applied().Timestamp, c.outcome.applied.Timestamp
	hole := wire.Span{Start: d.End, End: d.End}
	if c.cmd.Rows > 0 {
		hole = c.cmd.Span
	}
	m.RecordJump(b, wire.Span{Start: d.Start, End: hole.Start}, from, to)
	m.RecordJump(b, hole, to, to) // it moves nothing, but shows the archive that the store is not idle
	m.RecordJump(b, wire.Span{Start: hole.End, End: d.End}, from, to)
	return c.outcome, nil
}
