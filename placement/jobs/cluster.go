// Package jobs runs the long operations of a cluster: replica moves, drains, splits, merges, scatters and verifications.
// Jobs run on the node that leads the meta shard. The pure functions of package placement decide the next step of a job.
// This package reads the state of the cluster, carries out that step, and saves the job's record.
//
// A Runner reaches the cluster only through the interface Cluster. It knows nothing about Raft or gRPC.
package jobs

import (
	"context"
	"errors"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
	"github.com/shardd/shardd/internal/leadrank"
	"github.com/shardd/shardd/placement"
)

// Kinds of a CallError, beside placement.ErrNotFound and placement.ErrInvalid.
var (
	// ErrRefused says that the call was turned down, and will be again until something else changes.
	ErrRefused = errors.New("refused")
	// ErrAborted says that the call was turned down, and that the next one may pass.
	ErrAborted = errors.New("aborted")
)

// ErrMayHaveStarted says that it is not known whether a job was recorded.
var ErrMayHaveStarted = errors.New("the job may have been started")

// CallError is the error of a call of Cluster. If Kind is nil, the call may have had its effect or not.
type CallError struct {
	Kind  error
	Text  string
	Cause error
}

func (e *CallError) Error() string        { return e.Text }
func (e *CallError) Is(target error) bool { return e.Kind != nil && target == e.Kind }
func (e *CallError) Unwrap() error        { return e.Cause }

// Cluster is what jobs see and do outside the records in the meta shard. Calls that go to other nodes fail with a
// *CallError.
type Cluster interface {
	// Leads says whether this node leads the meta shard, and at which term.
	Leads() (term uint64, ok bool)
	// Shard returns the state of a shard. placement.ErrNotFound: there is none.
	Shard(ctx context.Context, id base.ShardID) (*placement.ShardStatus, error)
	// Change returns once the change is applied at the leader.
	Change(ctx context.Context, id base.ShardID, confVer uint64, changes []placement.Change) error
	// Transfer moves a leadership.
	Transfer(ctx context.Context, id base.ShardID, to base.StoreID) error
	// Disk says whether a node has anything of a shard.
	Disk(ctx context.Context, at base.StoreID, id base.ShardID) placement.DiskState
	// Verify compares the replicas of a shard and returns their differences. An error means that not all replicas were compared.
	Verify(ctx context.Context, id base.ShardID, rate uint64, report func(placement.VerifyProgress)) ([]string, error)
	// Nodes returns what is known of all registered nodes.
	Nodes(ctx context.Context) (map[base.StoreID]placement.NodeStatus, error)
	// Find returns the descriptor of the shard that holds a routing key, as the index has it.
	Find(ctx context.Context, key []byte) (*base.Descriptor, error)
	// Split returns once the split is applied at the leader; how many keys were chosen if none were given. The
	// response is ErrRefused unless the shard's epoch is that of the descriptor.
	Split(ctx context.Context, ask SplitCommand) error
	// Merge makes one attempt to merge a shard into its left neighbour; note is told of its phases. ErrRefused: the
	// two cannot be merged as they are; ErrAborted: it was not made, another attempt may be.
	Merge(ctx context.Context, left, right base.ShardID, note func(phase string)) error
	// Picker returns a function that chooses the node for a replica that leaves from, nil for placement.PickTarget.
	// The function may count its earlier choices as made, so each pass over the shards needs a new function.
	Picker(from base.StoreID) func(*base.Descriptor, map[base.StoreID]placement.NodeStatus) (base.StoreID, string)
	// Fits returns a function that reports whether the rules hold as well after a replica has moved from one node to
	// another.
	Fits() func(d *base.Descriptor, from, to base.StoreID) bool
	// Leader returns the node that is thought to lead a shard, 0 if nothing is known.
	Leader(d *base.Descriptor) base.StoreID
	// Listing returns the shards that list a node as far as the reports say.
	Listing(id base.StoreID) []*base.Descriptor
}

// faultCluster is a Cluster that can ask a node whether its replica is faulted. Without this method, a job waits for such a replica
// until it counts as stalled.
type faultCluster interface {
	// Fault returns why a replica has stopped for good. It is empty if the replica runs, or if its node does not respond.
	Fault(ctx context.Context, id base.ShardID, replica base.ReplicaDesc) string
}

// asideCluster is a faultCluster that tells by a flag whether a stopped replica is kept aside. Otherwise the reason's text decides.
type asideCluster interface {
	KeptAside(ctx context.Context, id base.ShardID, replica base.ReplicaDesc) bool
}

// ranksOf returns a Cluster's ranking of leaders, or nil if it has none.
func ranksOf(c Cluster) leadrank.Source {
	ranks, _ := c.(leadrank.Source)
	return ranks
}

// copysetCluster is a Cluster that knows copysets. A scatter uses them if the Cluster has this method.
type copysetCluster interface {
	// Copysets returns a function that returns the copysets for a shard, or nil if there are none.
	Copysets() func(*base.Descriptor) *copyset.Layout
}

// spreadCluster is a Cluster that checks the changes which people ask for against the placement rules.
type spreadCluster interface {
	// Objection says why a change of replicas leaves a shard worse placed than it has to be, or returns an empty string.
	Objection(d *base.Descriptor, s placement.JobSpec) string
}

// SplitCommand is one command to split a shard: at keys, or into parts that its leader chooses.
type SplitCommand struct {
	Desc  *base.Descriptor
	Keys  [][]byte
	By    placement.SplitBy
	Parts uint32
	Bytes uint64 // of the shard, about
}
