package node

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/apply"
)

// One attempt merges the shard right into its left neighbour. Look: the leaders describe both shards, which must be on
// the same stores. Freeze: from now on the clients of the right shard wait. Confirm: every replica of the right shard is
// asked at once, and confirms that it has synced the freeze. Commit or abort: the log of the left shard decides.
//
// The node that runs the attempt may die between any two steps. The leader of the frozen shard then finds out what the
// log has decided, or has it decide. Each attempt has an id of its own, so none is made twice.

// Phases of an attempt, as merges.merge reports them before they begin.
const (
	mergeLook    = "look"
	mergeFreeze  = "freeze"
	mergeConfirm = "confirm"
	mergeCommit  = "commit"
	mergeAbort   = "abort"
)

// mergeTicks is how many ticks a merge may stay undecided before the leader of the frozen shard aborts it. confirmTicks
// is how many ticks this node waits for the replicas to confirm. Clients wait meanwhile.
const (
	mergeTicks   = 100
	confirmTicks = 20
)

// errMergeAborted says that a merge did not come about, and never will under its id: nothing has changed but epochs.
type errMergeAborted struct {
	id  uint64
	why error
}

func (e *errMergeAborted) Error() string { return fmt.Sprintf("merge %d was aborted: %v", e.id, e.why) }
func (e *errMergeAborted) Unwrap() error { return e.why }

// GRPCStatus implements the interface of package status: another attempt may pass.
func (e *errMergeAborted) GRPCStatus() *status.Status { return status.New(codes.Aborted, e.Error()) }

// merges merges shards, and finds out what became of merges. It is shard.Config.Merges.
type merges struct {
	m    *member
	last atomic.Uint64 // counts the ids in this life
}

// newID returns an id that no other merge has.
func (mg *merges) newID() uint64 {
	return uint64(mg.m.self)<<48 ^ mg.m.incarnation<<32 ^ mg.last.Add(1)
}

// merge makes one attempt to merge a shard into its left neighbour, under an id that was never used. It returns the new
// descriptor. It calls note, which may be nil, at the beginning of each phase.
//
// Errors are gRPC statuses. After Aborted and FailedPrecondition the shards are not merged, and will not be under this
// id. FailedPrecondition says that they cannot be merged as they are. After any other error the outcome is open: decision
// and the shards themselves tell it later.
func (mg *merges) merge(
	ctx context.Context, left, right base.ShardID, id uint64, note func(phase string),
) (*base.Descriptor, error) {
	m := mg.m
	if note == nil {
		note = func(string) {}
	}
	note(mergeLook)
	l, r, err := mg.pair(ctx, left, right)
	if err != nil {
		return nil, err
	}
	a := &mergeAttempt{m: m, note: note, q: shard.MergeQuestion{ID: id, Left: left, Epoch: l.Epoch, Right: right,
		Start: string(r.Start)}}
	d, err := a.run(ctx, l, r)
	if err != nil {
		return nil, err
	}
	m.index.learn([][]byte{d.Append(nil)})
	return d, nil
}

// pair returns the descriptors of both shards from their leaders, if they can be merged as they are.
func (mg *merges) pair(ctx context.Context, left, right base.ShardID) (l, r *base.Descriptor, err error) {
	ask := func(id base.ShardID) (*base.Descriptor, error) {
		now, err := mg.m.shardStatus(ctx, id)
		if err != nil {
			return nil, err
		}
		return now.Desc, nil
	}
	if l, err = ask(left); err == nil {
		r, err = ask(right)
	}
	if err != nil {
		return nil, nil, err
	}
	if err := apply.Mergeable(l, r); err != nil {
		return nil, nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	return l, r, nil
}

// mergeAttempt is one attempt, after both shards were looked at.
type mergeAttempt struct {
	m    *member
	q    shard.MergeQuestion
	note func(string)
}

// confirmTimeout is how long the replicas may take to confirm.
func (a *mergeAttempt) confirmTimeout() time.Duration { return confirmTicks * a.m.n.cfg.Settings.Tick }

func (a *mergeAttempt) run(ctx context.Context, l, r *base.Descriptor) (*base.Descriptor, error) {
	a.note(mergeFreeze)
	index, frozen, err := a.freeze(ctx, r)
	switch status.Code(err) {
	case codes.OK:
	case codes.Aborted, codes.FailedPrecondition: // definite: it is not frozen
		return nil, status.Error(codes.Aborted, status.Convert(err).Message()) // the shards have changed since the look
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
	// The commit was refused, or its outcome is not known. The log of the left shard is made to decide.
	committed := false
	if err := a.abort(ctx, fmt.Errorf("commit into %s: %w", a.q.Left, err), &committed); !committed {
		return nil, err
	}
	now, err := a.m.shardStatus(ctx, a.q.Left)
	if err != nil {
		return nil, err
	}
	return now.Desc, nil
}

func (a *mergeAttempt) freeze(ctx context.Context, r *base.Descriptor) (index uint64, d *base.Descriptor, err error) {
	m := a.m
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout) // a shard that has lost its quorum has no leader for long
	defer cancel()
	req := &pb.FreezeShardRequest{
		ClusterId: m.cluster[:], ShardId: uint64(a.q.Right), MergeId: a.q.ID,
		ConfVer: r.Epoch.ConfVer, Version: r.Epoch.Version,
		IntoShardId: uint64(a.q.Left), IntoConfVer: a.q.Epoch.ConfVer, IntoVersion: a.q.Epoch.Version,
	}
	resp, at, err := cluster.CallLeader(ctx, m.routes, a.q.Right, req, (&internalService{n: m.n}).FreezeShard, pb.InternalServiceClient.FreezeShard)
	if err != nil {
		return 0, nil, err
	}
	if d, _, err = base.DecodeDescriptor(resp.Descriptor_); err != nil {
		return 0, nil, status.Errorf(codes.DataLoss, "freeze of %s at %s: %v", a.q.Right, at, err)
	}
	return resp.Index, d, nil
}

// confirm asks every replica of the frozen shard at once, and returns nil if all are frozen.
func (a *mergeAttempt) confirm(ctx context.Context, d *base.Descriptor, index uint64) error {
	ctx, cancel := context.WithTimeout(ctx, a.confirmTimeout())
	defer cancel()
	errs := make([]error, len(d.Replicas))
	var wg sync.WaitGroup
	for i, rep := range d.Replicas {
		wg.Go(func() {
			if errs[i] = a.confirmAt(ctx, rep, index); errs[i] != nil {
				cancel() // one is enough
			}
		})
	}
	wg.Wait()
	for i, err := range errs {
		if err != nil && status.Code(err) != codes.Canceled {
			return fmt.Errorf("replica %s on %s: %w",
				base.ReplicaName(d.Shard, d.Replicas[i].Replica), d.Replicas[i].Store, err)
		}
	}
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

func (a *mergeAttempt) confirmAt(ctx context.Context, rep base.ReplicaDesc, index uint64) error {
	c, err := a.m.peers.InternalOf(rep.Store)
	if err != nil {
		return status.Error(codes.Unavailable, err.Error())
	}
	resp, err := c.FreezeState(ctx, &pb.FreezeStateRequest{
		ClusterId: a.m.cluster[:], ShardId: uint64(a.q.Right), MergeId: a.q.ID, Index: index,
		WaitMs: uint64(a.confirmTimeout() / time.Millisecond),
	})
	switch {
	case err != nil:
		return err
	case !resp.Frozen || resp.ReplicaId != uint64(rep.Replica):
		return status.Errorf(codes.Aborted, "it does not confirm the freeze at %d: replica %d, applied %d",
			index, resp.ReplicaId, resp.Applied)
	}
	return nil
}

func (a *mergeAttempt) commit(ctx context.Context, right *base.Descriptor, index uint64) (d *base.Descriptor, err error) {
	m := a.m
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
	defer cancel()
	req := &pb.CommitMergeRequest{
		ClusterId: m.cluster[:], ShardId: uint64(a.q.Left), MergeId: a.q.ID,
		ConfVer: a.q.Epoch.ConfVer, Version: a.q.Epoch.Version, RightDescriptor: right.Append(nil), FreezeIndex: index,
	}
	resp, at, err := cluster.CallLeader(ctx, m.routes, a.q.Left, req, (&internalService{n: m.n}).CommitMerge, pb.InternalServiceClient.CommitMerge)
	if err != nil {
		return nil, err
	}
	if d, _, err = base.DecodeDescriptor(resp.Descriptor_); err != nil {
		return nil, status.Errorf(codes.DataLoss, "merge at %s: %v", at, err)
	}
	return d, nil
}

// abort has the log of the left shard decide against the merge, even if ctx has ended. It returns *errMergeAborted with
// the reason once the decision is certain. If the merge was committed after all, it sets committed and returns nil.
func (a *mergeAttempt) abort(ctx context.Context, why error, committed *bool) error {
	a.note(mergeAbort)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cluster.LeaderTimeout)
	defer cancel()
	out, err := a.m.merges.abort(ctx, a.q)
	switch {
	case err != nil:
		return status.Errorf(codes.Unknown, "merge %d: %v; whether it was aborted is not known: %v", a.q.ID, why, err)
	case out == apply.MergeAborted:
		return &errMergeAborted{a.q.ID, why}
	case out == apply.MergeCommitted && committed != nil:
		*committed = true
		return nil
	}
	return status.Errorf(codes.Unknown, "merge %d: %v; it is %s", a.q.ID, why, out)
}

// The leaders of the two shards carry out the steps of a merge, which mergeAttempt calls in order. The leader of a frozen
// shard also asks them for the outcome.

// FreezeShard implements InternalService.
func (s *internalService) FreezeShard(ctx context.Context, req *pb.FreezeShardRequest) (*pb.FreezeShardResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	index, d, err := m.store.Freeze(ctx, base.ShardID(req.ShardId), wire.Freeze{
		ID: req.MergeId, Into: base.ShardID(req.IntoShardId),
		IntoEpoch: base.Epoch{ConfVer: req.IntoConfVer, Version: req.IntoVersion},
		Epoch:     base.Epoch{ConfVer: req.ConfVer, Version: req.Version},
	})
	lead, err := splitLeaderError(err)
	switch {
	case err != nil:
		return nil, err
	case lead != nil:
		return &pb.FreezeShardResponse{NotLeader: true, Leader: uint64(lead.Leader)}, nil
	}
	return &pb.FreezeShardResponse{Index: index, Descriptor_: d.Append(nil)}, nil
}

// splitLeaderError tells a node that does not lead from other outcomes of a boundary command.
func splitLeaderError(err error) (*cluster.NotLeaderError, error) {
	if err == nil {
		return nil, nil
	}
	var not *cluster.NotLeaderError
	if err = boundaryStatus(err); errors.As(err, &not) {
		return not, nil
	}
	return nil, err
}

// maxFreezeWait bounds how long FreezeState waits.
const maxFreezeWait = 10 * time.Second

// FreezeState implements InternalService.
func (s *internalService) FreezeState(ctx context.Context, req *pb.FreezeStateRequest) (*pb.FreezeStateResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	wait := min(time.Duration(min(req.WaitMs, uint64(maxFreezeWait/time.Millisecond)))*time.Millisecond, maxFreezeWait)
	st, err := m.store.AwaitFreeze(ctx, base.ShardID(req.ShardId), req.MergeId, req.Index, wait)
	var absent *shard.NotFoundError
	switch {
	case errors.As(err, &absent):
		return nil, status.Error(codes.NotFound, err.Error())
	case err != nil:
		return nil, boundaryStatus(err)
	}
	return &pb.FreezeStateResponse{
		Frozen: st.Confirms(req.MergeId, req.Index), Applied: st.Applied, ReplicaId: uint64(st.Replica),
	}, nil
}

// CommitMerge implements InternalService.
func (s *internalService) CommitMerge(ctx context.Context, req *pb.CommitMergeRequest) (*pb.CommitMergeResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	right, rest, err := base.DecodeDescriptor(req.RightDescriptor)
	if err != nil || len(rest) > 0 {
		return nil, status.Errorf(codes.InvalidArgument, "merge into s%d: the right shard's descriptor: %v", req.ShardId, err)
	}
	d, err := m.store.CommitMerge(ctx, base.ShardID(req.ShardId), &wire.CommitMerge{
		ID: req.MergeId, Epoch: base.Epoch{ConfVer: req.ConfVer, Version: req.Version},
		Frozen: req.FreezeIndex, Right: right,
	})
	lead, err := splitLeaderError(err)
	switch {
	case err != nil:
		return nil, err
	case lead != nil:
		return &pb.CommitMergeResponse{NotLeader: true, Leader: uint64(lead.Leader)}, nil
	}
	return &pb.CommitMergeResponse{Descriptor_: d.Append(nil)}, nil
}

// AbortMerge implements InternalService.
func (s *internalService) AbortMerge(ctx context.Context, req *pb.AbortMergeRequest) (*pb.AbortMergeResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	q := shard.MergeQuestion{
		ID: req.MergeId, Left: base.ShardID(req.ShardId), Epoch: base.Epoch{ConfVer: req.ConfVer, Version: req.Version},
		Right: base.ShardID(req.RightShardId), Start: string(req.RightStart),
	}
	if out, err := m.store.MergeDecisionOf(q); err == nil && out.Final() {
		return &pb.AbortMergeResponse{Decision: out.String()}, nil
	}
	out, err := m.store.AbortMerge(ctx, base.ShardID(req.ShardId), wire.AbortMerge{
		ID: req.MergeId, Right: base.ShardID(req.RightShardId), Epoch: base.Epoch{ConfVer: req.ConfVer, Version: req.Version},
	})
	lead, err := splitLeaderError(err)
	switch {
	case err != nil:
		return nil, err
	case lead != nil:
		return &pb.AbortMergeResponse{NotLeader: true, Leader: uint64(lead.Leader)}, nil
	}
	return &pb.AbortMergeResponse{Decision: out.String()}, nil
}

// MergeDecision implements InternalService. Any replica may report a decision that was made. Only the leader may say that
// there is none yet, and that can change at once.
func (s *internalService) MergeDecision(ctx context.Context, req *pb.MergeDecisionRequest) (
	*pb.MergeDecisionResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	left := base.ShardID(req.ShardId)
	out, err := m.store.MergeDecisionOf(shard.MergeQuestion{
		ID: req.MergeId, Left: left, Epoch: base.Epoch{ConfVer: req.ConfVer, Version: req.Version},
		Right: base.ShardID(req.RightShardId), Start: string(req.RightStart),
	})
	at := left
	if req.NeighbourId != 0 {
		at, err = base.ShardID(req.NeighbourId), nil
	}
	if err != nil {
		return &pb.MergeDecisionResponse{NotLeader: true}, nil
	}
	if lead, _, _ := m.store.Leader(at); !out.Final() && lead != m.self {
		return &pb.MergeDecisionResponse{NotLeader: true, Leader: uint64(lead)}, nil
	}
	return &pb.MergeDecisionResponse{Decision: out.String()}, nil
}

// outcomes are the words of InternalService.
func outcomeOf(word string) shard.MergeOutcome {
	for _, o := range []shard.MergeOutcome{apply.MergePending, apply.MergeCommitted, apply.MergeAborted} {
		if o.String() == word {
			return o
		}
	}
	return apply.MergeUnknown
}

// decision asks the leader of the left shard for the outcome of a merge. Errors are gRPC statuses.
func (mg *merges) decision(ctx context.Context, q shard.MergeQuestion) (out shard.MergeOutcome, err error) {
	return mg.decisionAt(ctx, q, q.Left)
}

// decisionAt asks the leader of the left shard, or of the shard that now ends where the right one begins.
func (mg *merges) decisionAt(ctx context.Context, q shard.MergeQuestion, id base.ShardID) (
	out shard.MergeOutcome, err error) {
	req := &pb.MergeDecisionRequest{
		ClusterId: mg.m.cluster[:], ShardId: uint64(q.Left), MergeId: q.ID, ConfVer: q.Epoch.ConfVer, Version: q.Epoch.Version,
		RightShardId: uint64(q.Right), RightStart: []byte(q.Start),
	}
	if id != q.Left {
		req.NeighbourId = uint64(id)
	}
	resp, _, err := cluster.CallLeader(ctx, mg.m.routes, id, req, (&internalService{n: mg.m.n}).MergeDecision, pb.InternalServiceClient.MergeDecision)
	if err != nil {
		return out, err
	}
	return outcomeOf(resp.Decision), nil
}

// abort has the log of the left shard decide against a merge, and returns its decision. Errors are gRPC statuses.
func (mg *merges) abort(ctx context.Context, q shard.MergeQuestion) (out shard.MergeOutcome, err error) {
	req := &pb.AbortMergeRequest{
		ClusterId: mg.m.cluster[:], ShardId: uint64(q.Left), MergeId: q.ID, ConfVer: q.Epoch.ConfVer, Version: q.Epoch.Version,
		RightShardId: uint64(q.Right), RightStart: []byte(q.Start),
	}
	resp, _, err := cluster.CallLeader(ctx, mg.m.routes, q.Left, req, (&internalService{n: mg.m.n}).AbortMerge, pb.InternalServiceClient.AbortMerge)
	if err != nil {
		return out, err
	}
	return outcomeOf(resp.Decision), nil
}

// AskMerge implements shard.MergeAsker. Each frozen shard that this store leads has at most one question in flight.
func (mg *merges) AskMerge(q shard.MergeQuestion, abort bool, done func(shard.MergeOutcome)) {
	m := mg.m
	m.background.Add(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
		defer cancel()
		out, err := mg.resolve(ctx, q, abort)
		if err != nil {
			m.log.Debug("ask what became of a merge", "merge", q.ID, "left", q.Left, "right", q.Right, "err", err)
			out = apply.MergeUnknown
		}
		done(out)
	})
}

// The leader of a frozen shard has to find out the outcome of the merge. There are three sources:
//
// The log of the left shard decides. If that shard is gone, the shard that now ends where the frozen one begins knows
// since when it does so (apply.OutcomeFor). An earlier release did not write that record. Then the stores of the frozen
// shard know: the first replica of the left shard that committed the merge was on one of them, and took the frozen
// replica there with it for good. So if the left shard is past the epoch of the merge, and all those replicas still exist
// afterwards, the merge was not committed and never will be.

// resolve finds out the outcome of a merge. With abort it has an undecided left shard decide against it. After an error
// the outcome is not known, and the error says why.
func (mg *merges) resolve(ctx context.Context, q shard.MergeQuestion, abort bool) (shard.MergeOutcome, error) {
	ask := mg.decision
	if abort {
		ask = mg.abort
	}
	// The index may still have a shard that is gone. Half of the time is therefore kept for the other sources.
	first, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout/2)
	out, err := ask(first, q)
	cancel()
	if err == nil && out != apply.MergeUnknown {
		return out, nil
	}
	if err == nil {
		err = fmt.Errorf("%s does not remember", q.Left)
	}
	next, nerr := mg.neighbourOf(ctx, q)
	if nerr != nil {
		return apply.MergeUnknown, fmt.Errorf("%w; find the shard that ends where %s begins: %w", err, q.Right, nerr)
	}
	if next.Shard != q.Left {
		out, nerr := mg.decisionAt(ctx, q, next.Shard)
		if nerr == nil && out.Final() {
			return out, nil
		}
	}
	if next.Epoch.Version <= q.Epoch.Version {
		return apply.MergeUnknown, err // it may be decided yet
	}
	if kerr := mg.replicasKeep(ctx, q.Right); kerr != nil {
		return apply.MergeUnknown, fmt.Errorf("%s cannot tell any more whether it took %s in; %w", q.Left, q.Right, kerr)
	}
	return apply.MergeAborted, nil
}

// neighbourOf returns the newest descriptor known here of the shard that owns the keys just below the right one.
func (mg *merges) neighbourOf(ctx context.Context, q shard.MergeQuestion) (*base.Descriptor, error) {
	shards, err := mg.m.dir.Lookup(ctx, []byte(q.Start), 1, true)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if len(shards) == 0 || string(shards[0].Desc.Start) >= q.Start || string(shards[0].Desc.End) < q.Start {
		return nil, status.Errorf(codes.Unavailable, "the index has none yet")
	}
	return shards[0].Desc, nil
}

// replicasKeep returns nil if every replica of a frozen shard is still on its store. Otherwise the error names one that
// may be gone. The caller already knows that the left shard can no longer decide.
func (mg *merges) replicasKeep(ctx context.Context, right base.ShardID) error {
	m := mg.m
	d, ok := m.store.Descriptor(right)
	if !ok || d == nil {
		return status.Errorf(codes.Unavailable, "%s has no replica of %s", m.self, right)
	}
	errs := make([]error, len(d.Replicas))
	var wg sync.WaitGroup
	for i, rep := range d.Replicas {
		wg.Go(func() {
			resp, err := m.askReplica(ctx, rep.Store, right)
			switch {
			case err != nil:
				errs[i] = fmt.Errorf("its replica on %s is needed to know: %w", rep.Store, err)
			case resp.Status.ReplicaId != uint64(rep.Replica):
				errs[i] = fmt.Errorf("replica %d of %s is on %s, where %d should be", resp.Status.ReplicaId, right, rep.Store,
					rep.Replica)
			}
		})
	}
	wg.Wait()
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

// EndFreeze implements InternalService.
func (s *internalService) EndFreeze(ctx context.Context, req *pb.EndFreezeRequest) (*pb.EndFreezeResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	id := base.ShardID(req.ShardId)
	if lead, _, _ := m.store.Leader(id); lead != m.self {
		return &pb.EndFreezeResponse{NotLeader: true, Leader: uint64(lead)}, nil
	}
	st, err := m.store.MergeState(id)
	if err != nil {
		return nil, boundaryStatus(err)
	}
	if st.Freeze == nil {
		return &pb.EndFreezeResponse{}, nil
	}
	f := st.Freeze
	q := shard.MergeQuestion{ID: f.ID, Left: f.Into, Epoch: f.IntoEpoch, Right: id, Start: string(st.Desc.Start)}
	switch out, err := m.merges.resolve(ctx, q, true); {
	case err != nil:
		return nil, status.Errorf(codes.FailedPrecondition,
			"%s stays frozen: it is not known whether merge %d into %s was committed: %v", id, f.ID, f.Into, err)
	case out == apply.MergeCommitted:
		return nil, status.Errorf(codes.FailedPrecondition,
			"%s stays frozen: merge %d was committed, its keys belong to %s, and what is left of it goes by itself", id, f.ID, f.Into)
	case out != apply.MergeAborted:
		return nil, status.Errorf(codes.FailedPrecondition, "%s stays frozen: merge %d into %s is %s", id, f.ID, f.Into, out)
	}
	if err := m.store.Thaw(ctx, id, f.ID); err != nil {
		lead, err := splitLeaderError(err)
		if err != nil {
			return nil, err
		}
		return &pb.EndFreezeResponse{NotLeader: true, Leader: uint64(lead.Leader)}, nil
	}
	m.log.Info("shard thawed on request", "shard", id.String(), "merge", f.ID, "into", f.Into.String())
	return &pb.EndFreezeResponse{Thawed: true, MergeId: f.ID, IntoShardId: uint64(f.Into)}, nil
}
