package shardops

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/apply"
)

// A merge joins a shard (right) to its left neighbour. One attempt has four phases:
//
//	look     read both descriptors from the leaders; the replicas of the two shards must be on the same nodes
//	freeze   the right shard stops serving, and its clients wait
//	confirm  every replica of the right shard confirms that it has synced the freeze
//	commit   the Raft log of the left shard decides: it records either the commit or an abort
//
// The node that runs the attempt may crash between any two phases. The leader of the frozen shard then finds out the
// outcome, or forces an abort; see merge_resolve.go. Every attempt has a unique id, so no attempt can commit twice.

// The phases of an attempt, as Merge reports them.
const (
	mergeLook    = "look"
	mergeFreeze  = "freeze"
	mergeConfirm = "confirm"
	mergeCommit  = "commit"
	mergeAbort   = "abort"
)

const (
	// MergeTicks is the number of Raft ticks after which the leader of a frozen shard aborts an undecided merge.
	MergeTicks = 100
	// confirmTicks is the number of Raft ticks that an attempt waits for the replicas to confirm the freeze.
	confirmTicks = 20
	// maxFreezeWait bounds how long FreezeState waits.
	maxFreezeWait = 10 * time.Second
)

// mergingStore is the part of shard.Store that a Merger uses.
type mergingStore interface {
	AppliedState(id base.ShardID) (shard.AppliedState, error)
	Descriptor(id base.ShardID) (*base.Descriptor, bool)
	Leader(id base.ShardID) (leader base.StoreID, term uint64, ok bool)
	Thaw(ctx context.Context, id base.ShardID, merge uint64) error
}

// Merger merges shards and resolves interrupted merges. It implements shard.MergeAsker and is safe for concurrent use.
type Merger struct {
	Shards     *Client
	Store      mergingStore
	Dir        *placement.Directory
	Background *cluster.Background // runs the calls of AskMerge
	Tick       time.Duration       // of Raft
	Logger     *slog.Logger

	attempts atomic.Uint64 // since the process started
}

// Merge makes one attempt to merge right into left, and returns the descriptor of the merged shard. It calls note at the
// start of each phase. After Aborted or FailedPrecondition, the shards are not merged and this attempt can never commit.
// After any other error the outcome is unknown.
func (mg *Merger) Merge(ctx context.Context, left, right base.ShardID, note func(phase string)) (*base.Descriptor, error) {
	self := mg.Shards.Peers.Self
	id := uint64(self.Store)<<48 ^ self.Incarnation<<32 ^ mg.attempts.Add(1)
	note(mergeLook)
	l, err := mg.Shards.Status(ctx, left)
	if err != nil {
		return nil, err
	}
	r, err := mg.Shards.Status(ctx, right)
	if err != nil {
		return nil, err
	}
	if err := apply.Mergeable(l.Desc, r.Desc); err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	q := shard.MergeOutcomeRequest{ID: id, Left: left, Epoch: l.Desc.Epoch, Right: right, Start: string(r.Desc.Start)}
	a := &mergeAttempt{shards: mg.Shards, q: q, note: note, confirmTimeout: confirmTicks * mg.Tick}
	return a.run(ctx, r.Desc)
}

// mergeAttempt runs the phases of one attempt that follow the look phase.
type mergeAttempt struct {
	shards         *Client
	q              shard.MergeOutcomeRequest
	note           func(phase string)
	confirmTimeout time.Duration
}

func (a *mergeAttempt) run(ctx context.Context, r *base.Descriptor) (*base.Descriptor, error) {
	a.note(mergeFreeze)
	index, frozen, err := a.freeze(ctx, r)
	switch status.Code(err) {
	case codes.OK:
	case codes.Aborted, codes.FailedPrecondition: // the shard is certainly not frozen
		return nil, status.Error(codes.Aborted, status.Convert(err).Message()) // the shards changed after the look phase
	default:
		return nil, a.abort(ctx, fmt.Errorf("freeze %s: %w", a.q.Right, err), nil)
	}
	a.note(mergeConfirm)
	if err := a.confirm(ctx, frozen, index); err != nil {
		return nil, a.abort(ctx, err, nil)
	}
	a.note(mergeCommit)
	d, err := a.commit(ctx, frozen, index)
	if err == nil {
		return d, nil
	}
	// The commit was rejected, or its outcome is unknown. Proposing an abort forces the left shard to decide.
	committed := false
	if err := a.abort(ctx, fmt.Errorf("commit into %s: %w", a.q.Left, err), &committed); !committed {
		return nil, err
	}
	now, err := a.shards.Status(ctx, a.q.Left)
	if err != nil {
		return nil, err
	}
	return now.Desc, nil
}

// freeze freezes the right shard, and returns the Raft log index of the freeze and the frozen descriptor.
func (a *mergeAttempt) freeze(ctx context.Context, r *base.Descriptor) (index uint64, d *base.Descriptor, err error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout) // a shard without a quorum would block forever
	defer cancel()
	req := &pb.FreezeShardRequest{
		ClusterId: a.shards.clusterID(), ShardId: uint64(a.q.Right), MergeId: a.q.ID,
		ConfVer: r.Epoch.ConfVer, Version: r.Epoch.Version,
		IntoShardId: uint64(a.q.Left), IntoConfVer: a.q.Epoch.ConfVer, IntoVersion: a.q.Epoch.Version,
	}
	c := a.shards
	resp, at, err := cluster.CallLeader(ctx, c.Routes, a.q.Right, req, c.Local.FreezeShard, pb.InternalServiceClient.FreezeShard)
	if err != nil {
		return 0, nil, err
	}
	d, err = decodeDescriptor(at, resp.Descriptor_)
	return resp.Index, d, err
}

// confirm queries all replicas of the frozen shard in parallel, and returns nil if all of them are frozen.
func (a *mergeAttempt) confirm(ctx context.Context, d *base.Descriptor, index uint64) error {
	ctx, cancel := context.WithTimeout(ctx, a.confirmTimeout)
	defer cancel()
	errs := ctxutil.Gather(d.Replicas, func(rep base.ReplicaDesc) error {
		err := a.confirmAt(ctx, rep, index)
		if err != nil {
			cancel() // one failure is enough to abort
		}
		return err
	})
	for i, err := range errs {
		if err != nil && status.Code(err) != codes.Canceled {
			return fmt.Errorf("replica %s on %s: %w",
				base.ReplicaName(d.Shard, d.Replicas[i].Replica), d.Replicas[i].Store, err)
		}
	}
	return cmp.Or(errs...)
}

func (a *mergeAttempt) confirmAt(ctx context.Context, rep base.ReplicaDesc, index uint64) error {
	resp, err := a.shards.Peers.InternalOf(rep.Store).FreezeState(ctx, &pb.FreezeStateRequest{
		ClusterId: a.shards.clusterID(), ShardId: uint64(a.q.Right), MergeId: a.q.ID, Index: index,
		WaitMs: uint64(a.confirmTimeout / time.Millisecond),
	})
	switch {
	case err != nil:
		return err
	case !resp.Frozen || resp.ReplicaId != uint64(rep.Replica):
		return status.Errorf(codes.Aborted, "the freeze at index %d was not confirmed: replica %d has applied index %d",
			index, resp.ReplicaId, resp.Applied)
	}
	return nil
}

func (a *mergeAttempt) commit(ctx context.Context, right *base.Descriptor, index uint64) (d *base.Descriptor, err error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
	defer cancel()
	req := &pb.CommitMergeRequest{
		ClusterId: a.shards.clusterID(), ShardId: uint64(a.q.Left), MergeId: a.q.ID,
		ConfVer: a.q.Epoch.ConfVer, Version: a.q.Epoch.Version, RightDescriptor: right.Append(nil), FreezeIndex: index,
	}
	c := a.shards
	resp, at, err := cluster.CallLeader(ctx, c.Routes, a.q.Left, req, c.Local.CommitMerge, pb.InternalServiceClient.CommitMerge)
	if err != nil {
		return nil, err
	}
	return decodeDescriptor(at, resp.Descriptor_)
}

// abort proposes an abort to the left shard, even if ctx has ended. If the merge is aborted, the error is Aborted and gives
// why as the reason. If the merge has already committed and committed is not nil, abort sets it and returns nil.
func (a *mergeAttempt) abort(ctx context.Context, why error, committed *bool) error {
	a.note(mergeAbort)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cluster.LeaderTimeout)
	defer cancel()
	out, err := a.shards.abortMerge(ctx, a.q)
	switch {
	case err != nil:
		return status.Errorf(codes.Unknown, "merge %d failed (%v), and it is unknown whether the abort succeeded: %v",
			a.q.ID, why, err)
	case out == apply.MergeAborted:
		return status.Errorf(codes.Aborted, "merge %d was aborted: %v", a.q.ID, why)
	case out == apply.MergeCommitted && committed != nil:
		*committed = true
		return nil
	}
	return status.Errorf(codes.Unknown, "merge %d failed (%v), and its outcome is %s", a.q.ID, why, out)
}

// FreezeShard implements InternalService.
func (s *Server) FreezeShard(ctx context.Context, req *pb.FreezeShardRequest) (*pb.FreezeShardResponse, error) {
	index, d, err := s.store.Freeze(ctx, base.ShardID(req.ShardId), wire.Freeze{
		ID: req.MergeId, Into: base.ShardID(req.IntoShardId),
		IntoEpoch: base.Epoch{ConfVer: req.IntoConfVer, Version: req.IntoVersion},
		Epoch:     base.Epoch{ConfVer: req.ConfVer, Version: req.Version},
	})
	if err != nil {
		leader, err := redirect(storeStatus(err))
		return &pb.FreezeShardResponse{NotLeader: true, Leader: leader}, err
	}
	return &pb.FreezeShardResponse{Index: index, Descriptor_: d.Append(nil)}, nil
}

// FreezeState implements InternalService.
func (s *Server) FreezeState(ctx context.Context, req *pb.FreezeStateRequest) (*pb.FreezeStateResponse, error) {
	wait := time.Duration(min(req.WaitMs, uint64(maxFreezeWait/time.Millisecond))) * time.Millisecond
	st, err := s.store.AwaitFreeze(ctx, base.ShardID(req.ShardId), req.MergeId, req.Index, wait)
	switch {
	case errors.As(err, new(*shard.NotFoundError)):
		return nil, status.Error(codes.NotFound, err.Error())
	case err != nil:
		return nil, storeStatus(err)
	}
	return &pb.FreezeStateResponse{
		Frozen: st.Confirms(req.MergeId, req.Index), Applied: st.Applied, ReplicaId: uint64(st.Replica),
	}, nil
}

// CommitMerge implements InternalService.
func (s *Server) CommitMerge(ctx context.Context, req *pb.CommitMergeRequest) (*pb.CommitMergeResponse, error) {
	right, rest, err := base.DecodeDescriptor(req.RightDescriptor)
	if err != nil || len(rest) > 0 {
		return nil, status.Errorf(codes.InvalidArgument, "merge into s%d: invalid descriptor of the right shard: %v",
			req.ShardId, err)
	}
	d, err := s.store.CommitMerge(ctx, base.ShardID(req.ShardId), &wire.CommitMerge{
		ID: req.MergeId, Epoch: base.Epoch{ConfVer: req.ConfVer, Version: req.Version},
		Frozen: req.FreezeIndex, Right: right,
	})
	if err != nil {
		leader, err := redirect(storeStatus(err))
		return &pb.CommitMergeResponse{NotLeader: true, Leader: leader}, err
	}
	return &pb.CommitMergeResponse{Descriptor_: d.Append(nil)}, nil
}
