package engine

import (
	"context"

	"github.com/shardd/shardd/engine/internal/chunk"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/engine/internal/snapshot"
	"github.com/shardd/shardd/engine/internal/tableset"
	"github.com/shardd/shardd/engine/internal/tracker"
	"github.com/shardd/shardd/internal/wire"
)

// This file has the API for moving rows in bulk: Raft snapshots (packages chunk and snapshot), restores (package tableset) and
// incremental backups (package tracker).

type (
	// Chunk is a piece of a Raft snapshot: an sstable in memory with rows of one span.
	Chunk = chunk.Chunk
	// Staging collects the chunks of one Raft snapshot. It ends with Install or Remove.
	Staging = snapshot.Staging
	// Install says how a staged Raft snapshot becomes the replica.
	Install = snapshot.Install
	// ChunkError says why a chunk was rejected.
	ChunkError = snapshot.ChunkError
	// StagingFullError reports that staging more bytes would exceed Options.StagingBytes.
	StagingFullError = ingest.StagingFullError
	// TableSet identifies the staged rows of a restore for one shard.
	TableSet = tableset.TableSet
	// RowFunc receives a row, which is valid only during the call. The key is a routing key.
	RowFunc = tableset.RowFunc
	// A WriteTracker knows which keys of a span were written since it began.
	WriteTracker = tracker.WriteTracker
)

// The spans that a Raft snapshot carries, in this order.
const (
	SpanSession = chunk.SpanSession // client sessions
	SpanRequest = chunk.SpanRequest // results of writes with request ids
	SpanData    = chunk.SpanData    // the shard's range in the data families
)

var (
	// ErrChunkOrder reports a chunk that arrives out of order.
	ErrChunkOrder = snapshot.ErrChunkOrder
	// ErrChunkChecksum reports a chunk that was damaged on its way, and can be sent again. It matches ErrCorrupt.
	ErrChunkChecksum = snapshot.ErrChunkChecksum
	// ErrNoRoom reports that a table set would take the free space below the low threshold.
	ErrNoRoom = tableset.ErrNoRoom
	// ErrNotStaged reports that the store does not have a table set, or not all of it.
	ErrNotStaged = tableset.ErrNotStaged
)

// trackedShare is the part of the block cache's size that all write trackers may use together.
const trackedShare = 32

// trackedBytes grows with the store as the block cache does. By default that is from 8 MiB up to 1/256 of the memory.
func (s *sizes) trackedBytes() int { return int(s.cacheBytes.Load() / trackedShare) }

// assembleTransfers creates the parts behind this file. Pebble must be open.
func (e *Engine) assembleTransfers() {
	o, m := &e.opts, &e.metrics
	expiries := ingest.Expiries{Stage: e.expiries.Stage, Unstage: e.expiries.Unstage}
	e.staged.Limit = uint64(o.StagingBytes)
	e.views = read.NewViews(e.reader,
		&chunk.Builder{Gate: o.Gate, ReadError: e.damage.ReadError, Chunks: m.chunksBuilt, Bytes: m.chunkBytesBuilt})
	e.trackers = &tracker.Set{Budget: e.sizes.trackedBytes, State: e.state, RecoveryID: e.recoveryID, ApproxBytes: e.ApproxBytes}
	e.ingester = &ingest.Ingester{
		DB: e.db, Dir: e.dir, State: e.state, Damage: e.damage, Rows: e.rows, Gaps: &e.gaps, Trackers: e.trackers,
		Reclaimer: e.reclaimer, FlushAll: e.checkpoints.FlushAll, Prepare: e.checkpoints.PrepareIngestion, Announce: e.views.Announce,
	}
	e.snapshots = &snapshot.Receiver{
		DB: e.db, Dir: e.dir, State: e.state, Logger: o.Logger, Gate: o.Gate, Tables: e.ingestedTables, Quota: &e.staged, Ingester: e.ingester,
		Trackers: e.trackers, Expiries: expiries, Batches: e.batches, Late: e.late, Commit: e.Commit, Space: e.Space,
		BatchBytes: uint64(max(o.batchInstall, 0)),
		Chunks:     m.chunksStaged, ChunkBytes: m.chunkBytesStaged, Installs: m.installs, InstallSeconds: m.installSeconds,
	}
	e.tableSets = &tableset.Store{
		Dir: e.dir, State: e.state, Tables: e.ingestedTables, Quota: &e.staged, Ingester: e.ingester, Expiries: expiries, Space: e.account,
	}
}

// DecodeChunkHeader decodes the output of Chunk.AppendHeader. The caller sets SST when the table has arrived. The result shares no
// memory with b. It fails with ErrCorrupt for a header that no sender writes.
func DecodeChunkHeader(b []byte) (*Chunk, error) { return chunk.DecodeHeader(b) }

// NewStaging creates the directory for one Raft snapshot. id tells the attempts to send it apart. NewStaging reserves the announced
// size, and fails with a *StagingFullError if that exceeds Options.StagingBytes.
func (e *Engine) NewStaging(m *SnapshotMeta, id [16]byte) (*Staging, error) {
	return e.snapshots.NewStaging(m, id)
}

// StagedBytes returns the bytes that all Raft snapshots and table sets in progress have staged or announced.
func (e *Engine) StagedBytes() uint64 { return e.staged.Used() }

// Install replaces everything that the store has of the shard by the staged Raft snapshot, removes the subsumed replicas, and
// removes the staging. When it returns, all of that is durable and visible. No batch for the affected replicas may be committed
// meanwhile. The caller resets the Raft log afterwards, and then writes the entries of the Ready that carried the snapshot.
//
// After an error nothing has changed and the staging still exists, unless the error wraps ErrStopped. In that case the store has
// failed, and the next start finds either the old or the new replica. Install may be repeated if Staging.Finish has succeeded.
func (e *Engine) Install(in Install) (ReplicaState, error) { return e.snapshots.Install(in) }

// HasTables reports whether a table set is staged, completely and durably.
func (e *Engine) HasTables(set TableSet) bool { return e.tableSets.Has(set) }

// StagedTables returns the table sets that are staged.
func (e *Engine) StagedTables() []TableSet { return e.tableSets.List() }

// StageTables writes the rows that fill adds, in key order, as a table set of about size bytes on disk. After an error, or without
// rows, nothing is staged. It fails with the error of fill or of the file system, with ErrNoRoom, or with a *StagingFullError.
func (e *Engine) StageTables(set TableSet, size uint64, fill func(add RowFunc) error) error {
	return e.tableSets.Stage(set, size, fill)
}

// ReadTables passes the rows of a table set to visit, in key order. It fails with ErrNotStaged if the set was ingested or dropped.
func (e *Engine) ReadTables(set TableSet, visit RowFunc) error { return e.tableSets.Read(set, visit) }

// IngestTables replaces [lo, hi) by the rows of a table set, and the shard's applied state by st, in one durable step. All earlier
// commits become durable first. Nothing may be applied to the shard meanwhile. After an error nothing has changed, unless the error
// wraps ErrStopped. The caller drops the set afterwards.
func (e *Engine) IngestTables(set TableSet, lo, hi []byte, st *AppliedState) error {
	return e.tableSets.Ingest(set, lo, hi, st)
}

// DropTables deletes the table sets for which obsolete returns true. HasTables waits meanwhile, so it never reports a set that is
// about to be deleted. The next Open finds any set that could not be deleted.
func (e *Engine) DropTables(obsolete func(TableSet) bool) error { return e.tableSets.Drop(obsolete) }

// TrackWrites begins to track the routing keys of a span. It waits for the writes in flight, and fails only with the error of ctx.
// The caller closes the tracker.
func (e *Engine) TrackWrites(ctx context.Context, span wire.Span) (*WriteTracker, error) {
	return e.trackers.Track(ctx, span)
}

// TrackedBytes returns the memory that write trackers use.
func (e *Engine) TrackedBytes() int { return e.trackers.Bytes() }

// recoveryID changes with each recovery of lost quorums.
func (e *Engine) recoveryID() uint64 {
	if id, _ := e.Ident(); id.Recovery != nil {
		return id.Recovery.ID
	}
	return 0
}
