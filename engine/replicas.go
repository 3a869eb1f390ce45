package engine

import (
	"bytes"
	"fmt"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// LoadReplicas returns the state of every replica on the store, ordered by shard. It reads a few records per replica and no
// Raft log. It fails with ExitCorrupt if the records are inconsistent: a replica lacks its id record or part of its state, a log is
// truncated beyond the applied index, or two replicas overlap.
func (e *Engine) LoadReplicas() ([]ReplicaState, error) {
	if err := e.late.DrainAll(); err != nil {
		return nil, err
	}
	states, err := replicas.Load(e.db)
	if err != nil {
		return nil, storeerr.Classify(e.opts.Dir, fmt.Errorf("load replicas: %w", err))
	}
	return states, nil
}

// ReplicaIDs reads the id record of a shard, which outlives the replica. ok is false if the shard never had a replica here.
func (e *Engine) ReplicaIDs(shard base.ShardID) (m IDRecord, ok bool, err error) {
	return replicas.ReplicaIDs(e.db, shard)
}

// ReplicaState reads the state of one replica. ok is false if the shard has no replica here. The caller must prevent concurrent
// writes to the replica. It fails with ErrCorrupt for records that LoadReplicas would refuse.
func (e *Engine) ReplicaState(shard base.ShardID) (st ReplicaState, ok bool, err error) {
	if err := e.late.Drain(shard); err != nil {
		return st, false, err
	}
	return replicas.State(e.db, shard)
}

// Session reads one session record of a shard.
func (e *Engine) Session(shard base.ShardID, id uint64) (s Session, ok bool, err error) {
	if key, value, ok := e.late.Session(shard, id); ok {
		s, err = layout.DecodeSession(key, value)
		return s, err == nil, err
	}
	return replicas.Session(e.db, shard, id)
}

// Sessions reads the session records of a shard, ordered by id.
func (e *Engine) Sessions(shard base.ShardID) (out []Session, err error) {
	if err := e.late.Drain(shard); err != nil {
		return nil, err
	}
	return replicas.Sessions(e.db, shard)
}

// RequestGenerations is the number of generations in which the results of writes with request ids are stored.
const RequestGenerations = layout.RequestGenerations

// RequestSpans returns, for each generation, the stored keys of the request records that belong to the range [lo, hi). They can be
// passed to ApproxBytes and CountBytes.
func RequestSpans(lo, hi []byte) [RequestGenerations]wire.Span { return layout.RequestSpans(lo, hi) }

// RequestReader reads the results of writes with request ids, which Batch.PutRequest stores.
type RequestReader = replicas.RequestReader

// NewRequestReader returns a RequestReader, which the caller must close.
func (e *Engine) NewRequestReader() RequestReader { return replicas.NewRequestReader(e.db) }

// Participants reads a shard's participant records of cross-shard batches, ordered by name.
func (e *Engine) Participants(shard base.ShardID) (out [][]byte, err error) {
	return replicas.Participants(e.db, shard)
}

// OpenLog opens the Raft log of a replica that LoadReplicas has returned or that has just been created. It costs a few seeks,
// regardless of the log's length. It fails with ExitCorrupt if the log ends before the applied or committed index. The log of
// an uninitialised replica is empty: its first index is 1, its last index is 0, and its configuration has no members.
func (e *Engine) OpenLog(st ReplicaState) (*Log, error) {
	l, err := e.logs.Open(st)
	return l, storeerr.Classify(e.opts.Dir, err)
}

// SetLogBacklog tells the engine how many bytes of Raft entries are kept because a replica on another store lacks them.
func (e *Engine) SetLogBacklog(bytes uint64) { e.longLogs.Store(bytes >= uint64(e.opts.MemTableBytes)) }

// separateLongLogs stores Raft entries in blob files while the logs have a large backlog. Each flush adds entries to all logs, so each
// compaction would otherwise copy the older entries again. At other times the few entries that reach the tables stay in them, because
// a blob file for each flush would cost more than it saves.
//
// A compaction that does not separate values copies them back into its tables. It would fail at a damaged blob file again and again.
func (e *Engine) separateLongLogs(po *pebble.Options) {
	usual := po.Experimental.SpanPolicyFunc
	lo, hi := layout.SpanBounds(layout.SpanRaft)
	po.Experimental.SpanPolicyFunc = func(start []byte) (pebble.SpanPolicy, []byte, error) {
		policy, end, err := usual(start)
		switch separate := e.longLogs.Load() || e.damage.HasDamagedBlobs(); {
		case !separate:
		case bytes.Compare(start, lo) < 0:
			end = lo
		case bytes.Compare(start, hi) < 0:
			policy.ValueStoragePolicy, end = pebble.ValueStorageDefault, hi
		}
		return policy, end, err
	}
}
