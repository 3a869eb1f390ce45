package recovery

import (
	"context"
	"crypto/subtle"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement/recoveryplan"
)

// RecoverQuorum implements the RPC of AdminService. Any surviving node serves it, because the meta shard may be lost too.
func (r *Recoverer) RecoverQuorum(ctx context.Context, req *pb.RecoverQuorumRequest) (
	*pb.RecoverQuorumResponse, error) {
	if slices.Contains(req.FailedNodes, 0) {
		return nil, status.Error(codes.InvalidArgument, "recover quorum: 0 is not a node id")
	}
	failed := slices.Compact(storeIDs(req.FailedNodes))
	switch req.Action {
	case "plan":
		_, resp, err := r.prepare(ctx, failed, req.GiveUpDamaged)
		return resp, err
	case "start":
		return r.start(ctx, failed, req)
	case "status", "":
		return r.status(ctx, req)
	case "cancel":
		return r.cancelOnRequest(ctx, req)
	}
	return nil, status.Errorf(codes.InvalidArgument, "recover quorum: unknown action %q", req.Action)
}

// prepare plans a recovery from the present state of all nodes.
func (r *Recoverer) prepare(ctx context.Context, failed []base.StoreID, giveUpDamaged bool) (
	*survey, *pb.RecoverQuorumResponse, error) {
	if len(failed) == 0 {
		return nil, nil, status.Error(codes.InvalidArgument, "recover quorum: no failed nodes are named")
	}
	g := r.takeSurvey(ctx, failed, nil, 0)
	g.in.GiveUpDamaged = giveUpDamaged
	resp := &pb.RecoverQuorumResponse{Problems: g.problems, FailedNodes: numbers(failed)}
	if len(g.problems) > 0 { // a plan from an incomplete survey would announce losses that may not exist
		return g, resp, nil
	}
	plan := recoveryplan.Make(g.in)
	resp.Problems = plan.Problems
	for i := range plan.Shards {
		resp.Shards = append(resp.Shards, planShard(&plan.Shards[i]))
	}
	if len(resp.Problems) == 0 && len(plan.Shards) > 0 {
		token := plan.Token(g.in)
		resp.PlanToken = fmt.Sprintf("%x", token)
	}
	return g, resp, nil
}

// start begins a confirmed recovery, or continues one.
func (r *Recoverer) start(ctx context.Context, failed []base.StoreID, req *pb.RecoverQuorumRequest) (
	*pb.RecoverQuorumResponse, error) {
	id, _ := r.cfg.Engine.Ident()
	if old := id.Recovery; old != nil && !old.Stage.Ended() {
		switch {
		case slices.Equal(old.Failed, failed):
			if req.PlanToken != fmt.Sprintf("%x", old.Token) {
				return nil, status.Error(codes.FailedPrecondition,
					"a recovery from the loss of the same nodes is already in progress with another plan")
			}
			return r.continueRecovery(ctx, old, req)
		case slices.ContainsFunc(old.Failed, func(s base.StoreID) bool { return !slices.Contains(failed, s) }):
			return nil, status.Errorf(codes.FailedPrecondition,
				"a recovery from the loss of %v is in progress: list those nodes as well", old.Failed)
		}
	}
	g, plan, err := r.prepare(ctx, failed, req.GiveUpDamaged)
	if err != nil {
		return nil, err
	}
	switch {
	case len(plan.Problems) > 0:
		return nil, status.Errorf(codes.FailedPrecondition, "the recovery cannot start: %s", plan.Problems[0])
	case len(plan.Shards) == 0:
		return nil, status.Error(codes.FailedPrecondition,
			"no shard has lost its quorum: `shardctl nodes remove --dead` replaces the replicas of a lost node")
	case subtle.ConstantTimeCompare([]byte(plan.PlanToken), []byte(req.PlanToken)) != 1:
		return nil, status.Error(codes.FailedPrecondition, "the cluster has changed since the plan was made: plan again")
	}
	rec := &engine.Recovery{
		Coordinator: r.self.Store, Stage: engine.RecoveryFence, Token: recoveryplan.Make(g.in).Token(g.in), Failed: failed,
		Survivors: g.in.Survivors,
	}
	var highest uint64
	for _, inv := range g.nodes {
		highest = max(highest, inv.RecoveryId)
	}
	rec.ID = nextRecovery(highest, r.self.Store)
	return r.started(rec, plan.Shards, req.GiveUpDamaged)
}

// started records the recovery on this node. The coordinator then begins to work on it.
func (r *Recoverer) started(rec *engine.Recovery, shards []*pb.RecoverShard, giveUpDamaged bool) (
	*pb.RecoverQuorumResponse, error) {
	if err := r.takeFences(fencesOf(rec)); err != nil {
		return nil, err
	}
	r.cfg.Logger.Warn("recovery of lost quorums begins", "recovery", rec.ID, "failed", rec.Failed, "survivors", rec.Survivors)
	r.begin(rec, shards)
	r.giveUpDamaged.Store(giveUpDamaged)
	return r.local(), nil
}

// continueRecovery has the coordinator continue its recovery. If the coordinator does not answer, this node takes over.
func (r *Recoverer) continueRecovery(ctx context.Context, old *engine.Recovery, req *pb.RecoverQuorumRequest) (
	*pb.RecoverQuorumResponse, error) {
	if old.Coordinator == r.self.Store {
		if req.GiveUpDamaged {
			r.giveUpDamaged.Store(true)
		}
		return r.local(), nil
	}
	if resp, err := r.forward(ctx, old.Coordinator, req); err == nil {
		return resp, nil
	}
	next := *old
	next.ID, next.Coordinator = nextRecovery(old.ID, r.self.Store), r.self.Store
	return r.started(&next, nil, req.GiveUpDamaged)
}

func (r *Recoverer) forward(ctx context.Context, to base.StoreID, req *pb.RecoverQuorumRequest) (
	*pb.RecoverQuorumResponse, error) {
	if caller.IsForwarded(ctx) {
		return nil, status.Errorf(codes.Unavailable, "the coordinator is %s", to)
	}
	cc, err := r.cfg.Peers.Dial(to)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	ctx, cancel := context.WithTimeout(caller.Forward(ctx), cluster.CallTimeout)
	defer cancel()
	return pb.NewAdminServiceClient(cc).RecoverQuorum(ctx, req)
}

// status returns the progress of the last recovery, from its coordinator if possible.
func (r *Recoverer) status(ctx context.Context, req *pb.RecoverQuorumRequest) (*pb.RecoverQuorumResponse, error) {
	id, _ := r.cfg.Engine.Ident()
	rec := id.Recovery
	if rec != nil && rec.Coordinator != r.self.Store {
		if resp, err := r.forward(ctx, rec.Coordinator, req); err == nil {
			return resp, nil
		}
	}
	resp := r.local()
	if rec != nil && rec.Coordinator != r.self.Store && !rec.Stage.Ended() {
		resp.Problems = append(resp.Problems, fmt.Sprintf("the coordinator %s does not respond: "+
			"restart it, or start the recovery again on another node to take over", rec.Coordinator))
	}
	return resp, nil
}

// local returns the status of the recovery on this node's record.
func (r *Recoverer) local() *pb.RecoverQuorumResponse {
	id, _ := r.cfg.Engine.Ident()
	rec := id.Recovery
	if rec == nil || rec.Stage == engine.RecoveryCancelled || rec.Stage == engine.RecoveryStopped {
		return &pb.RecoverQuorumResponse{}
	}
	resp := &pb.RecoverQuorumResponse{
		PlanToken: fmt.Sprintf("%x", rec.Token), Stage: rec.Stage.String(), FailedNodes: numbers(rec.Failed),
	}
	if rec.Coordinator == r.self.Store {
		r.mu.Lock()
		defer r.mu.Unlock()
		resp.Shards, resp.Problems = slices.Clone(r.mu.shards), slices.Clone(r.mu.problems)
	}
	return resp
}

// cancelOnRequest ends a recovery. If no replica was changed yet, the recovery leaves no trace. Otherwise it stops between
// two steps, and the lost nodes stay fenced, because the recovered shards must never meet their old replicas.
func (r *Recoverer) cancelOnRequest(ctx context.Context, req *pb.RecoverQuorumRequest) (*pb.RecoverQuorumResponse, error) {
	id, _ := r.cfg.Engine.Ident()
	rec := id.Recovery
	switch {
	case rec == nil || rec.Stage.Ended():
		return nil, status.Error(codes.FailedPrecondition, "no recovery is in progress")
	case rec.Coordinator != r.self.Store:
		return r.forward(ctx, rec.Coordinator, req)
	}
	r.mu.Lock()
	if r.mu.rec != nil {
		rec = r.mu.rec
	}
	r.mu.cancel = true
	resp := &pb.RecoverQuorumResponse{
		PlanToken: fmt.Sprintf("%x", rec.Token), Stage: rec.Stage.String(), FailedNodes: numbers(rec.Failed),
		Shards: slices.Clone(r.mu.shards),
	}
	r.mu.Unlock()
	for ctx.Err() == nil {
		if now, _ := r.cfg.Engine.Ident(); now.Recovery.Stage.Ended() && r.current() == nil {
			r.mu.Lock()
			defer r.mu.Unlock()
			resp.Stage, resp.Shards = now.Recovery.Stage.String(), slices.Clone(r.mu.shards)
			return resp, nil
		}
		ctxutil.Sleep(ctx, cluster.PollInterval)
	}
	return nil, status.Error(codes.Unavailable, "the recovery is being cancelled, but not all nodes have confirmed that yet")
}
