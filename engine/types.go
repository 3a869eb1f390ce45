package engine

import (
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/compactsched"
	"github.com/shardd/shardd/engine/internal/identity"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/raftlog"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
)

// This file gives public names to the types for storing and writing data. Follow an alias to see its fields and methods.

// The state of a replica.
type (
	// ReplicaState is everything that a starting store reads about one replica.
	ReplicaState = layout.ReplicaState
	// IDRecord records which replica of a shard exists on the store. It outlives the replica as a tombstone.
	IDRecord = layout.IDRecord
	// TruncatedState is the position of the last entry that was truncated from a Raft log.
	TruncatedState = layout.TruncatedState
	// AppliedState records how far a replica has applied its Raft log.
	AppliedState = layout.AppliedState
	// Stats counts the bytes and operations that a replica has applied.
	Stats = layout.Stats
	// Atomic summarizes a shard's client sessions, request records and participant records.
	Atomic = layout.Atomic
	// ClosedSpan is the keys that only a replay may write.
	ClosedSpan = layout.ClosedSpan
	// Freeze records that a shard is frozen so that it can be merged into its left neighbour.
	Freeze = layout.Freeze
	// MergeRecord is the outcome of one merge, as decided by the left shard.
	MergeRecord = layout.MergeRecord
	// Session is the record of one client session in one shard.
	Session = layout.Session
	// ParticipantName identifies a participant record of a cross-shard batch within a shard.
	ParticipantName = layout.ParticipantName
	// SnapshotMeta is the header of a Raft snapshot.
	SnapshotMeta = layout.SnapshotMeta
)

// Rows.
type (
	// ValueHeader precedes the user's bytes in every stored value.
	ValueHeader = layout.ValueHeader
	// KV is one row of a new shard's initial data.
	KV = layout.KV
	// Expiring is an entry of the expiry index.
	Expiring = layout.Expiring
)

// The identity of a store, and what the store knows about other stores.
type (
	// Ident identifies the store and holds its records about other stores.
	Ident = layout.Ident
	// PeerRecord is the last known address and incarnation of another store.
	PeerRecord = layout.PeerRecord
	// Tally is a store's write counter, by which peers detect that the store was rolled back to an old copy.
	Tally = layout.Tally
	// Incarnation is one process run of a store during which its write counter grew.
	Incarnation = layout.Incarnation
	// Fence is the tombstone of a store that is permanently gone.
	Fence = layout.Fence
	// FenceChange is one atomic change of the fences and of the recovery record.
	FenceChange = identity.FenceChange
	// StaleRecoveryError rejects a request of a recovery that a later recovery has replaced.
	StaleRecoveryError = identity.StaleRecoveryError
	// Recovery is the record of a recovery from the loss of quorums.
	Recovery = layout.Recovery
	// RecoveryStage is the progress of a Recovery.
	RecoveryStage = layout.RecoveryStage
)

// The stages of a Recovery, in order. The last three are final.
const (
	RecoveryFence     = layout.RecoveryFence  // the survivors are fencing the failed stores
	RecoveryMeta      = layout.RecoveryMeta   // the meta shard is being rebuilt
	RecoveryShards    = layout.RecoveryShards // the other shards are being rebuilt
	RecoveryDone      = layout.RecoveryDone
	RecoveryCancelled = layout.RecoveryCancelled // the fences were lifted
	RecoveryStopped   = layout.RecoveryStopped   // stopped part of the way; the fences stay
)

// Constants of the stored format.
const (
	InitialIndex  = layout.InitialIndex  // the Raft index at which a new shard starts
	InitialTerm   = layout.InitialTerm   // the Raft term at which a new shard starts
	FormatVersion = layout.FormatVersion // the format number of the first release; each later cluster version adds one
	FormatMajor   = layout.FormatMajor   // the newest format of Pebble's files that this binary writes
	MaxMerges     = layout.MaxMerges     // how many decided merges an AppliedState remembers
	MaxAccess     = layout.MaxAccess     // the largest access document, in bytes
)

// ConfStateOf returns the Raft configuration that the roles in a descriptor describe.
func ConfStateOf(d *base.Descriptor) raftpb.ConfState { return layout.ConfStateOf(d) }

// DecodeSnapshotMeta decodes the output of SnapshotMeta.Append. It fails with ErrCorrupt for invalid input.
func DecodeSnapshotMeta(b []byte) (*SnapshotMeta, error) { return layout.DecodeSnapshotMeta(b) }

// FS is the file system that an engine lives on. Tests use it to inject disk faults and power losses.
type FS = storefs.FS

// NewMemFS returns an empty in-memory file system that tracks which bytes and names have been synced.
func NewMemFS() *FS { return storefs.NewMemFS() }

// NewShrunkFS returns an empty in-memory file system whose stores divide their sizes by factor. It cannot lose power.
func NewShrunkFS(factor int64) *FS { return storefs.NewShrunkFS(factor) }

// FreeUnknown is the argument with which FS.SetFree removes its override.
const FreeUnknown = storefs.FreeUnknown

// Backlog is the work that compactions have yet to do.
type Backlog = compactsched.Backlog

// Writing.
type (
	// Batch collects writes that become visible together and survive a crash together.
	Batch = batch.Batch
	// SplitRight describes the right-hand replica that a split creates on this store.
	SplitRight = batch.SplitRight
	// Removal describes a replica that leaves the store, and the id record that stays behind.
	Removal = batch.Removal
)

// MergedAway, as the NextReplicaID of an id record, means that the shard was merged into its left neighbour. No replica of the shard
// may ever be created again.
const MergedAway = batch.MergedAway

// Logs.
type (
	// Log is the Raft log of one replica. It implements raft.Storage.
	Log = raftlog.Log
	// WALStatus is the state of the write-ahead log.
	WALStatus = wal.WALStatus
	// FlushEpoch tells writes that have reached the tables from writes that are only in memtables.
	FlushEpoch = wal.FlushEpoch
)

// SpaceLevel says how full the store's disk is.
type SpaceLevel = space.SpaceLevel

// The levels of free space.
const (
	SpaceOK       = space.SpaceOK
	SpaceLow      = space.SpaceLow      // writes that add data are rejected
	SpaceCritical = space.SpaceCritical // only tiny writes and writes that free space are allowed
)
