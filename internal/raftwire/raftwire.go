// Package raftwire defines the Raft messages that stores send to each other. It is apart from package wire, so that the Go client
// links no Raft. Package transport encodes the messages.
package raftwire

import (
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
)

// RaftMessage is one raft message with its full address: the shard, both replicas and both stores, so that a message
// for an old replica can never reach its successor. Msg.From and Msg.To equal From and To. Msg.Snapshot is never
// carried here: snapshots travel by the snapshotter.
type RaftMessage struct {
	Shard     base.ShardID
	From, To  base.ReplicaID
	FromStore base.StoreID
	ToStore   base.StoreID
	Msg       raftpb.Message
	LeaseAck  LeaseAck
}

// LeaseAck is what a follower's response says about the promise under which it was given: the epoch of the follower's store's
// support of the leader's store, and the follower's commit index after the leader's message. Epoch 0: no lease ack, and Commit
// is not carried.
type LeaseAck struct{ Epoch, Commit uint64 }

// Sendable reports whether a Raft message of this type may travel between stores (R11). Only the leader's node serves
// proposals and reads, the snapshotter carries Raft snapshots, and Raft sends some types only to itself.
func Sendable(t raftpb.MessageType) bool {
	switch t {
	case raftpb.MsgApp, raftpb.MsgAppResp, raftpb.MsgVote, raftpb.MsgVoteResp, raftpb.MsgPreVote, raftpb.MsgPreVoteResp,
		raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp, raftpb.MsgTimeoutNow:
		return true
	}
	return false
}
