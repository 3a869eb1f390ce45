package shardops

import (
	"context"
	"log/slog"
	"maps"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

// An orphan is a local replica that hears nothing from its Raft group, perhaps because it missed its own removal (rule I5).
// The node queries the members in the orphan's last descriptor and those in the shard index, and deletes the orphan only
// with a proof. The proof is a descriptor that another replica has applied, that does not list the orphan, and whose next
// replica id is higher than the orphan's id. Such an id can never be a member again. The shard index is not a proof, and
// neither is a timeout or a node without a replica. A replica that is still listed stays, even if it is faulted.
//
// A shard that was merged into its neighbour has no members left. It leaves a tombstone on its nodes, and one such tombstone
// is a proof too. If the shard is not in the index, the node queries the nodes that now hold the key range, then all nodes.

const (
	// orphanRoundIntervals is the mean time between two rounds, in report intervals. The jitter is 50 percent.
	orphanRoundIntervals = 2
	// orphansPerRound bounds the orphans that one round checks in turn, and also the awaited ones.
	orphansPerRound = 32
	// maxOrphanBackoff is the largest number of rounds between two checks of the same orphan.
	maxOrphanBackoff = 16
)

// awaitedSet holds the local replicas whose deletion a job waits for. They skip their backoff, because the job keeps the next
// repair waiting.
type awaitedSet struct {
	mu     sync.Mutex
	shards map[base.ShardID]bool
}

func (a *awaitedSet) add(id base.ShardID) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.shards == nil {
		a.shards = make(map[base.ShardID]bool)
	}
	a.shards[id] = true
}

// take returns the set, and empties it.
func (a *awaitedSet) take() map[base.ShardID]bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	shards := a.shards
	a.shards = nil
	return shards
}

// orphanStore is the part of shard.Store that the removal of orphans uses.
type orphanStore interface {
	Orphans() []shard.Orphan
	Status(id base.ShardID) (shard.Status, bool)
	RemoveReplica(ctx context.Context, id base.ShardID, replica base.ReplicaID, proof shard.Proof) error
	Recover(ctx context.Context, rec shard.Recovery) error
}

// Orphans deletes the local replicas that are provably no longer members of their shard, and detects lost quorums.
type Orphans struct {
	Shards         *Client
	Peers          *cluster.Peers
	Store          orphanStore
	Meta           *cluster.Meta
	Dir            *placement.Directory
	ReportInterval time.Duration
	// LivePeers returns the nodes that are known to be alive, or nil if that is not known yet.
	LivePeers func() map[base.StoreID]bool
	Count     prometheus.Gauge       // of orphans
	Checks    *prometheus.CounterVec // by outcome
	Logger    *slog.Logger

	// Only Run uses these fields.
	backoffs map[base.ShardID]*orphanBackoff
	logged   string // the last message about lost quorums
}

// orphanBackoff says when to check an orphan again.
type orphanBackoff struct {
	replica base.ReplicaID
	left    time.Duration // to wait; each round takes off its mean length
	checks  int
}

// Run checks the orphans periodically until ctx ends.
func (or *Orphans) Run(ctx context.Context) {
	or.backoffs = make(map[base.ShardID]*orphanBackoff)
	every := orphanRoundIntervals * or.ReportInterval
	for ctxutil.Sleep(ctx, clock.InStep(every/2+rand.N(every), every/8)) {
		or.reconcile(ctx)
		or.logQuorums()
	}
}

// reconcile runs one round of checks.
func (or *Orphans) reconcile(ctx context.Context) {
	backoffs, orphans := or.backoffs, or.Store.Orphans()
	or.Count.Set(float64(len(orphans)))
	listed := make(map[base.ShardID]bool, len(orphans))
	awaited := or.Shards.Local.awaited.take()
	budget, awaitedBudget := orphansPerRound, orphansPerRound
	round := orphanRoundIntervals * or.ReportInterval
	for _, o := range orphans {
		listed[o.Shard] = true
		a := backoffs[o.Shard]
		if a == nil || a.replica != o.Replica {
			a = &orphanBackoff{replica: o.Replica}
			backoffs[o.Shard] = a
		}
		switch {
		case ctx.Err() != nil:
			return
		case awaited[o.Shard] && awaitedBudget > 0:
			awaitedBudget--
			or.check(ctx, o)
		case budget == 0: // the remaining orphans get their turn while the checked ones back off
		case a.left > 0:
			a.left -= round
		default:
			budget--
			a.left = ctxutil.Backoff{First: round, Most: maxOrphanBackoff * round}.At(a.checks)
			a.checks++
			or.check(ctx, o)
		}
	}
	maps.DeleteFunc(backoffs, func(id base.ShardID, _ *orphanBackoff) bool { return !listed[id] })
}

// check deletes an orphan if it finds a proof of its removal.
func (or *Orphans) check(ctx context.Context, o shard.Orphan) {
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
	defer cancel()
	proof := or.FindProof(ctx, o)
	name := base.ReplicaName(o.Shard, o.Replica)
	var err error
	switch {
	case proof.Merged:
		err = or.Store.RemoveReplica(ctx, o.Shard, o.Replica, shard.Proof{Merged: true})
	case proof.Desc != nil:
		err = or.Store.RemoveReplica(ctx, o.Shard, o.Replica, shard.Proof{Desc: proof.Desc})
	default:
		or.Checks.WithLabelValues("kept").Inc()
		or.removeFaultedVoter(ctx, o)
		return
	}
	if err != nil {
		or.Checks.WithLabelValues("failed").Inc()
		or.Logger.Warn("cannot remove a replica that is no longer a member of its shard",
			"replica", name, "proof", proof.String(), "err", err)
		return
	}
	or.Checks.WithLabelValues("removed").Inc()
	or.Logger.Info("replica removed because it is no longer a member of its shard", "replica", name, "was", o.Reason,
		"proof", proof.String(), "from", proof.From.String())
}

// Proof shows that a replica has been removed permanently. The zero value proves nothing.
type Proof struct {
	Desc   *base.Descriptor // of the shard, without the replica
	Merged bool             // the shard was merged into its neighbour
	From   base.StoreID     // the node that supplied the proof
}

func (p *Proof) found() bool { return p.Merged || p.Desc != nil }

func (p *Proof) String() string {
	if p.Merged {
		return "merged away"
	}
	return p.Desc.String()
}

// FindProof queries the nodes that may have a replica of the orphan's shard, until a node supplies a proof.
func (or *Orphans) FindProof(ctx context.Context, o shard.Orphan) (p Proof) {
	asked := map[base.StoreID]bool{or.Peers.Self.Store: true}
	ask := func(at base.StoreID) {
		if asked[at] || p.found() || ctx.Err() != nil {
			return
		}
		asked[at] = true
		var err error
		if p, err = or.proofAt(ctx, at, o); err != nil {
			or.Logger.Debug("cannot query a node about an orphaned replica", "replica", base.ReplicaName(o.Shard, o.Replica),
				"node", at.String(), "err", err)
		}
	}
	members := func(d *base.Descriptor) {
		if d != nil {
			for _, r := range d.Replicas {
				ask(r.Store)
			}
		}
	}
	if members(o.Desc); p.found() {
		return p
	}
	if o.Shard == base.MetaShard {
		members(or.Meta.Desc())
		return p
	}
	own, owner, err := or.indexedDescs(ctx, o)
	if members(own); p.found() || own != nil {
		return p
	}
	if status.Code(err) != codes.NotFound {
		or.Logger.Debug("cannot find the members of an orphaned replica's shard",
			"replica", base.ReplicaName(o.Shard, o.Replica), "err", err)
		return p
	}
	members(owner)
	for at := range or.Peers.Book.All() {
		ask(at)
	}
	return p
}

// indexedDescs looks up two shards in the index. own is the orphan's shard; if the index lacks it, err has the code NotFound.
// owner is the shard that now holds the orphan's start key, or nil if the orphan is uninitialised.
func (or *Orphans) indexedDescs(ctx context.Context, o shard.Orphan) (own, owner *base.Descriptor, err error) {
	if o.Desc != nil {
		shards, err := or.Dir.Lookup(ctx, o.Desc.Start, 1, false)
		if err != nil {
			return nil, nil, err
		}
		if len(shards) > 0 {
			owner = shards[0].Desc
		}
		if owner != nil && owner.Shard == o.Shard {
			return owner, owner, nil
		}
		return nil, owner, status.Errorf(codes.NotFound, "no shard %s", o.Shard) // a shard keeps its start key
	}
	own, err = or.Shards.Routes.FindInIndex(ctx, o.Shard)
	return own, owner, err
}

// proofAt queries one node for a proof.
func (or *Orphans) proofAt(ctx context.Context, at base.StoreID, o shard.Orphan) (Proof, error) {
	resp, err := or.Shards.Replica(ctx, at, o.Shard)
	if resp != nil && base.ReplicaID(resp.MarkNextReplicaId) == engine.MergedAway {
		return Proof{Merged: true, From: at}, nil
	}
	if err != nil {
		return Proof{}, err
	}
	d, err := decodeDescriptor(at, resp.Descriptor_)
	if err != nil || !provesRemoval(d, o) {
		return Proof{}, err
	}
	return Proof{Desc: d, From: at}, nil
}

// provesRemoval reports whether an applied descriptor proves that an orphan is not a member and never will be again.
func provesRemoval(d *base.Descriptor, o shard.Orphan) bool {
	_, listed := d.Replica(o.Replica)
	return d.Shard == o.Shard && !listed && d.NextReplicaID > o.Replica
}
