// Package overlap decides what a raft group may do while writes of its log are in flight (rule R1). Raft 3.5 expects a
// Ready to be durable before it is advanced. Here it is advanced at once, and Disk keeps from raft, from the peers and
// from apply whatever would rely on the part that is not durable. The package does no I/O and keeps no messages.
//
// The caller's duties:
//
//  1. While Syncing, step only proposals, reads and the messages that MayStep allows, in their order. Ticks, campaigns,
//     transfers, snapshots and truncations wait until no write is in flight.
//  2. Tell Write of each Ready with entries, a term or a vote, and Synced of its end, in the same order. A crash must
//     keep a prefix of these writes, and raft must be able to read the entries from its storage at the next step.
//  3. Publish what Commit returns. Send the messages for which LeavesEarly holds, and hold the others in order.
//  4. If the Ready is Exclusive, wait until Syncing is false, and publish its whole commit index.
//  5. Send the held messages that are Released, apply the committed entries that are Durable, and advance the Ready
//     with these alone. After each Synced, send what is Released and take the next Ready.
//
// The tests are an executable model: real RawNodes that are driven in this way, with disks that lose what is not synced.
// Each part of the rule can be left out, and then the model finds what it is there for. SHARDD_TORTURE=minutes runs new
// seeds for so long, SHARDD_SEED=n runs one.
package overlap

import (
	"math"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
)

// Disk tracks how much of a replica's Raft log is durable. The zero value describes a replica with no write in flight.
//
// INVARIANT(prefix): while syncs > 0, the entries up to durable are on disk as raft has them.
// TestNoCrashTakesAnythingBack tests this.
type Disk struct {
	durable uint64 // means nothing while syncs is 0: then the whole log is durable, whatever a snapshot has made of it
	syncs   int
}

// Syncing reports whether a write is in flight.
func (d *Disk) Syncing() bool { return d.syncs > 0 }

func (d *Disk) has(index uint64) bool { return d.syncs == 0 || index <= d.durable }

// Write notes that a Ready goes to the disk, with its entries if it has any. It returns what Synced is to be told.
//
// Only a write that finds no other in flight can replace entries, or be without any. Those that follow come from the
// leader of the same term, and continue its log. So the end of a sync never speaks of an entry that has been replaced.
func (d *Disk) Write(ents []raftpb.Entry) (last uint64) {
	durable := uint64(math.MaxUint64)
	if len(ents) > 0 {
		durable, last = ents[0].Index-1, ents[len(ents)-1].Index
	}
	if d.syncs++; d.syncs == 1 {
		d.durable = durable
	}
	return last
}

// Synced notes that the oldest write is durable.
func (d *Disk) Synced(last uint64) {
	d.syncs--
	d.durable = max(d.durable, last)
}

// MayStep reports whether a message may be stepped without waiting for a sync into a group that is in this term. Such a
// message changes neither term nor vote.
//
// Raft counts a leader's entries as stored from the moment it appends them. So an acknowledgement waits until they are:
// every quorum with a follower in it then has durable copies only, and raft's commit index is true as it stands.
func (d *Disk) MayStep(m *raftpb.Message, term uint64) bool {
	if m.Type == raftpb.MsgAppResp && (m.Reject || !d.has(m.Index)) {
		return false
	}
	return m.Term == term && Replicates(m.Type)
}

// Replicates reports whether a type of message is one of those that pass between a settled leader and its followers.
func Replicates(t raftpb.MessageType) bool {
	return t == raftpb.MsgApp || t == raftpb.MsgAppResp || t == raftpb.MsgHeartbeat || t == raftpb.MsgHeartbeatResp
}

// Exclusive reports whether a Ready is advanced only when all of the group's writes are durable, its own included, with
// nothing stepped until then. Write has been told of the Ready, and led says whether the replica led before it.
//
// A follower's commit index may be ahead of its disk, since it is its leader's. A leader's is only if it is the only
// voter, and then it counts entries that nobody has stored.
func (d *Disk) Exclusive(rd *raft.Ready, termOrVote, led bool) bool {
	if termOrVote || rd.SoftState != nil || led && !d.has(rd.Commit) {
		return true
	}
	for i := range rd.Messages {
		if !Replicates(rd.Messages[i].Type) {
			return true
		}
	}
	for i := range rd.CommittedEntries {
		if rd.CommittedEntries[i].Type != raftpb.EntryNormal {
			return true // R2
		}
	}
	return false
}

// Commit returns how much of a Ready's commit index may be published when the Ready is taken. What a follower has
// published before may be ahead of its disk, and stays.
func (d *Disk) Commit(commit, published uint64, exclusive bool) uint64 {
	if exclusive && !d.has(commit) {
		return max(d.durable, published)
	}
	return commit
}

// LeavesEarly reports whether a message leaves as soon as its Ready is taken, ahead of any that are held. Appends and
// heartbeats do, since they say nothing about this disk, unless their term or their commit index is not durable yet.
func (d *Disk) LeavesEarly(m *raftpb.Message, termOrVote bool) bool {
	return !termOrVote && (m.Type == raftpb.MsgApp || m.Type == raftpb.MsgHeartbeat) && d.has(m.Commit)
}

// Released returns how many of the held messages leave now, from the oldest on. It must not be asked while an exclusive
// Ready waits for a sync.
func (d *Disk) Released(held []raftpb.Message) int {
	for i := range held {
		if m := &held[i]; m.Type == raftpb.MsgAppResp && !m.Reject && !d.has(m.Index) {
			return i
		}
	}
	return len(held)
}

// Durable returns the committed entries that may be applied. Applied state is not ordered behind a write of the log that
// is in flight, so after a crash it could be ahead of the log. Raft offers the others again.
func (d *Disk) Durable(committed []raftpb.Entry) []raftpb.Entry {
	n := len(committed)
	for n > 0 && !d.has(committed[n-1].Index) {
		n--
	}
	return committed[:n]
}
