// Package cluster lets a node find and call the other nodes, the leader of a shard and the leader of the meta shard.
//
//	AddressBook  the last known address of each node, kept on disk
//	ConnPool     one gRPC connection per address
//	Peers        calls to a node by id, and discovery of nodes whose address has changed
//	Fences       the nodes that were removed and may never connect again
//	Meta         the replicas and the leader of the meta shard
//	Routes       the shard of a key, and the leader of a shard
//
// [CallLeader] and [CallMetaLeader] send an RPC to a leader and retry it when the leader changes. They never retry an RPC
// that may have taken effect, unless the RPC is idempotent.
//
// Everything that this package knows about other nodes may be stale. The package never changes a shard and never decides
// where a replica goes.
package cluster

import (
	"time"

	"github.com/shardd/shardd/internal/base"
)

const (
	// CallTimeout bounds one RPC from a background loop to another node.
	CallTimeout = 5 * time.Second
	// LeaderTimeout bounds the search for a shard's leader together with the RPC to that leader.
	LeaderTimeout = 10 * time.Second
	// ForwardTimeout bounds a request to the meta leader when the caller can fall back on local knowledge.
	ForwardTimeout = time.Second
	// ProbeTimeout bounds a request that only tests whether a node is alive.
	ProbeTimeout = time.Second
	// PollInterval is the pause between two attempts of a caller that waits for a leader or for a change of state.
	PollInterval = 25 * time.Millisecond
)

// Self identifies the running node.
type Self struct {
	Cluster     base.ClusterID
	Store       base.StoreID
	Incarnation uint64 // rises with each start of the node
	Addr        string // the advertised address
}

// NodeAddr is an address and the node that is expected there. ID 0 accepts any node of the cluster.
type NodeAddr struct {
	ID   base.StoreID
	Addr string
}
