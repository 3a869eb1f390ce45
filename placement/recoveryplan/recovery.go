// Package recoveryplan plans how to restore shards that have permanently lost their quorum. Its input is the list of replicas
// on each surviving store. The plan says which replica becomes the only member of its shard, which descriptor that replica
// gets, which replicas are discarded, what data may be lost, and which problems prevent the recovery. The package only
// computes the plan and changes nothing.
//
// The plan follows these rules:
//
//   - A shard with a live quorum is left alone, and its key range is taken as correct.
//   - For every other shard, the replica with the most up-to-date Raft log is chosen, by last term and then by last index.
//     That log contains every entry that any survivor knows to be committed (Raft's leader completeness), including splits
//     and merges. The resulting key ranges are therefore never older than those that another survivor has applied.
//   - Where key ranges overlap, the descriptor with the higher Version owns the keys (rule I6). A shard's start key never
//     changes. If a newer shard owns that key, the shard was merged away and is discarded. Otherwise the shard is cut off
//     where the newer shard begins.
//   - A key range that no shard owns has no survivor and is recreated empty. A faulted replica does not count as a survivor,
//     even if only one of its blocks is corrupt, but the operator must consent separately before it is discarded.
//   - Epochs, replica ids and terms jump ahead, so that any state on the lost stores is older than the recovered state.
package recoveryplan

import (
	"crypto/sha256"
	"encoding/binary"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Replica is one replica on a surviving store, as that store has it.
type Replica struct {
	Store   base.StoreID
	Shard   base.ShardID
	Replica base.ReplicaID
	// Desc is the descriptor that the replica has applied, or nil if the replica is uninitialised.
	Desc    *base.Descriptor
	Faulted string // reason, empty if healthy

	Term, LastTerm, LastIndex, Commit, Applied uint64
	Leads                                      bool
	// Silent is the time since the replica last heard from a leader.
	Silent time.Duration
	// Changes means that entries after the applied index change the replicas.
	Changes bool
	// Settled means that the replica has applied all entries of its log that a recovery would treat as committed.
	Settled bool
	// Busy means that the replica could not be asked for the end of its log.
	Busy bool
}

// Input is everything that a plan depends on.
type Input struct {
	Failed    []base.StoreID // ascending
	Survivors []base.StoreID // ascending; all of them have answered
	Replicas  []Replica
	// GiveUpDamaged allows the recovery to replace a range by an empty one although a surviving store has a faulted
	// replica of it.
	GiveUpDamaged bool
}

// Drop is a replica that is given up.
type Drop struct {
	Store   base.StoreID
	Shard   base.ShardID
	Replica base.ReplicaID
}

// Shard is the plan for one shard that has lost its quorum, or for a range without any survivor.
type Shard struct {
	// Shard is 0 for a range without a survivor, which gets a new shard. It is MetaShard if the range is that of the
	// meta shard.
	Shard      base.ShardID
	Start, End []byte
	// Survivor is the store of the chosen replica. It is 0 for a range that begins from scratch on the store On.
	Survivor base.StoreID
	Replica  base.ReplicaID
	On       base.StoreID
	// Desc is the new descriptor. In a range that begins from scratch it has no shard id yet, unless it is the meta shard.
	Desc *base.Descriptor
	// Version is the version of the descriptor that the chosen replica has now.
	Version                              uint64
	Term                                 uint64 // at least this
	Applied, Commit, LastTerm, LastIndex uint64
	Settled                              bool // of a chosen replica
	Loss                                 string
	Dropped                              []Drop // other replicas of the shard, by store
}

// Plan lists what the recovery has to do, as far as is known now. If a log still holds a split or merge, more may
// follow.
type Plan struct {
	Shards []Shard // by range
	// GiveUp lists replicas of shards that no longer exist, because newer shards own their range, or that never had any
	// state. They are removed first, so that no ranges overlap.
	GiveUp []Drop
	// Known are the newest descriptors of the remaining shards with their new ranges, sorted by range.
	Known []*base.Descriptor
	// Problems must be gone before the recovery can begin or continue.
	Problems []string
}

// Empty reports whether nothing is left to do.
func (p *Plan) Empty() bool { return len(p.Shards) == 0 && len(p.GiveUp) == 0 }

// Unsettled returns the chosen replicas that must apply the rest of their logs before anything else happens. Their
// entries may change ranges, and may need replicas that the plan would remove.
func (p *Plan) Unsettled() (out []*Shard) {
	for i := range p.Shards {
		if s := &p.Shards[i]; s.Survivor != 0 && !s.Settled {
			out = append(out, s)
		}
	}
	return out
}

// Meta returns the plan for the meta shard, or nil if the meta shard has kept its quorum.
func (p *Plan) Meta() *Shard {
	for i := range p.Shards {
		if p.Shards[i].Shard == base.MetaShard {
			return &p.Shards[i]
		}
	}
	return nil
}

// Token identifies what a person has confirmed: the stores that are given up, the chosen replica of each shard with
// the length of its log, and the replicas that are dropped. A change of any of these changes the token. A number that
// rises by itself, such as an applied index, does not.
func (p *Plan) Token(in Input) [sha256.Size]byte {
	b := []byte{1}
	u64 := func(v uint64) { b = binary.BigEndian.AppendUint64(b, v) }
	text := func(s []byte) { u64(uint64(len(s))); b = append(b, s...) }
	stores := func(list []base.StoreID) {
		u64(uint64(len(list)))
		for _, s := range list {
			u64(uint64(s))
		}
	}
	drops := func(list []Drop) {
		u64(uint64(len(list)))
		for _, d := range list {
			u64(uint64(d.Store))
			u64(uint64(d.Shard))
			u64(uint64(d.Replica))
		}
	}
	stores(in.Failed)
	stores(in.Survivors)
	u64(uint64(len(p.Shards)))
	for i := range p.Shards {
		s := &p.Shards[i]
		u64(uint64(s.Shard))
		text(s.Start)
		text(s.End)
		u64(uint64(s.Survivor))
		u64(uint64(s.Replica))
		u64(s.LastTerm)
		u64(s.LastIndex)
		drops(s.Dropped)
	}
	drops(p.GiveUp)
	return sha256.Sum256(b)
}
