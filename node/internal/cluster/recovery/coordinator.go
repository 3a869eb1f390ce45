package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/recoveryplan"
)

// Run coordinates the recoveries that are started on this node, until ctx ends.
func (r *Recoverer) Run(ctx context.Context) {
	r.resume()
	for ctxutil.Await(ctx, r.wake) {
		for ctx.Err() == nil {
			rec := r.current()
			if rec == nil {
				break
			}
			if err := r.round(ctx, rec); err != nil {
				r.setProblems([]string{status.Convert(err).Message()})
				if status.Code(err) == codes.Aborted { // another node has taken over
					r.cfg.Logger.Warn("another node has taken over the recovery", "recovery", rec.ID, "err", err)
					r.set(nil)
					break
				}
			}
			ctxutil.Sleep(ctx, roundPause)
		}
	}
}

// resume continues, under a new id, a recovery that this node coordinated before its restart.
func (r *Recoverer) resume() {
	id, _ := r.cfg.Engine.Ident()
	old := id.Recovery
	if old == nil || old.Coordinator != r.self.Store || old.Stage.Ended() && old.Stage != engine.RecoveryCancelled {
		return
	}
	next := *old
	if old.Stage == engine.RecoveryCancelled {
		if !slices.ContainsFunc(old.Failed, r.cfg.Peers.Book.IsFenced) {
			return
		}
	} else {
		next.ID = nextRecovery(old.ID, r.self.Store)
	}
	r.cfg.Logger.Warn("resuming a recovery of lost quorums", "recovery", next.ID, "stage", next.Stage.String())
	r.begin(&next, nil)
}

// nextRecovery returns a recovery id that is greater than above and unique to this node.
func nextRecovery(above uint64, self base.StoreID) uint64 {
	return (above>>16+1)<<16 | uint64(self)&0xffff
}

func (r *Recoverer) current() *engine.Recovery {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.rec
}

func (r *Recoverer) set(rec *engine.Recovery) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.rec = rec
}

func (r *Recoverer) setProblems(problems []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.problems = problems
}

// begin makes this node the coordinator of a recovery.
func (r *Recoverer) begin(rec *engine.Recovery, shards []*pb.RecoverShard) {
	r.mu.Lock()
	r.mu.rec, r.mu.shards, r.mu.problems, r.mu.cancel = rec, shards, nil, false
	r.mu.events = make(map[base.ShardID][]placement.HistoryEvent)
	r.mu.Unlock()
	ctxutil.Poke(r.wake)
}

// advance brings every survivor to a stage of the recovery, or ends the recovery if the operator has cancelled it. It returns the
// new record, which is nil if the recovery has ended. It is idempotent.
func (r *Recoverer) advance(ctx context.Context, rec *engine.Recovery, stage engine.RecoveryStage) (*engine.Recovery, error) {
	next := *rec
	r.mu.Lock()
	if r.mu.rec == nil || r.mu.rec.ID != rec.ID {
		r.mu.Unlock()
		return nil, status.Error(codes.Unavailable, "another recovery has replaced this one")
	}
	if r.mu.cancel && rec.Stage == engine.RecoveryFence {
		stage = engine.RecoveryCancelled
	} else if r.mu.cancel {
		stage = engine.RecoveryStopped
	}
	next.Stage = max(rec.Stage, stage)
	r.mu.rec = &next
	r.mu.Unlock()
	switch next.Stage {
	case engine.RecoveryCancelled:
		return nil, r.cancel(ctx, &next)
	case engine.RecoveryStopped:
		if err := r.announce(ctx, &next); err != nil {
			return nil, err
		}
		r.cfg.Logger.Warn("recovery stopped", "recovery", next.ID)
		r.set(nil)
		return nil, nil
	}
	return &next, r.announce(ctx, &next)
}

// announce makes every survivor record the recovery and fence the lost nodes. This node records first, so that it resumes the
// recovery after a crash.
func (r *Recoverer) announce(ctx context.Context, rec *engine.Recovery) error {
	if err := r.takeFences(fencesOf(rec)); err != nil {
		return err
	}
	if err := r.cfg.CrashPoint("recovery on record"); err != nil {
		return err
	}
	return r.announceToOthers(ctx, rec)
}

func (r *Recoverer) announceToOthers(ctx context.Context, rec *engine.Recovery) error {
	req := &pb.FenceStoresRequest{
		ClusterId: r.self.Cluster[:], Nodes: numbers(rec.Failed), RecoveryId: rec.ID, Coordinator: uint64(rec.Coordinator),
		Stage: rec.Stage.String(), PlanToken: rec.Token[:], Survivors: numbers(rec.Survivors),
		MetaDescriptor: r.cfg.Meta.Desc().Append(nil),
	}
	return cluster.InParallel(rec.Survivors, func(s base.StoreID) error {
		if s == r.self.Store {
			return nil
		}
		ask, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
		defer cancel()
		if _, err := r.cfg.Peers.Internal(s).FenceStores(ask, req); err != nil {
			return status.Errorf(status.Code(err), "%s: %s", s, status.Convert(err).Message())
		}
		return nil
	})
}

// cancel lifts the fences on all survivors. This node lifts its own fences last, because they remind it of the work after a crash.
func (r *Recoverer) cancel(ctx context.Context, rec *engine.Recovery) error {
	if err := r.takeFences(engine.FenceChange{Recovery: rec}); err != nil {
		return err
	}
	if err := r.announceToOthers(ctx, rec); err != nil {
		return err
	}
	if err := r.takeFences(engine.FenceChange{Lift: rec.Failed, Recovery: rec}); err != nil {
		return err
	}
	r.cfg.Logger.Warn("recovery cancelled", "recovery", rec.ID)
	r.set(nil)
	return nil
}

// round takes the recovery as far as currently possible.
func (r *Recoverer) round(ctx context.Context, rec *engine.Recovery) error {
	if rec.Stage == engine.RecoveryCancelled {
		return r.cancel(ctx, rec)
	}
	r.writeEvents(ctx)
	rec, err := r.advance(ctx, rec, rec.Stage) // make sure that all survivors have the record and the fences
	if err != nil || rec == nil {
		return err
	}
	g := r.takeSurvey(ctx, rec.Failed, rec.Survivors, rec.ID)
	if len(g.problems) > 0 {
		r.setProblems(g.problems)
		return nil
	}
	g.in.GiveUpDamaged = r.giveUpDamaged.Load()
	plan := recoveryplan.Make(g.in)
	r.show(plan)
	r.setProblems(plan.Problems)
	if len(plan.Problems) > 0 {
		return nil
	}
	meta := plan.Meta()
	if rec, err = r.advance(ctx, rec, engine.RecoveryMeta); err != nil || rec == nil {
		return err
	}
	if logs := plan.Unsettled(); len(logs) > 0 {
		return cluster.InParallel(logs, func(s *recoveryplan.Shard) error { return r.settle(ctx, rec, s) })
	}
	if meta != nil {
		return r.recoverShard(ctx, rec, g, plan, meta)
	}
	if rec.Stage < engine.RecoveryShards {
		if err := r.skipIDs(ctx, g); err != nil {
			return err
		}
		// Cancel the jobs of the lost nodes before their shards can execute steps again.
		if err := r.cfg.CancelJobs(ctx, rec.Failed); err != nil {
			return err
		}
		if err := r.storeID(ctx, rec); err != nil {
			return cluster.DirectoryStatus(err)
		}
		if err := r.tellNewcomers(ctx, rec); err != nil {
			return err
		}
		if rec, err = r.advance(ctx, rec, engine.RecoveryShards); err != nil || rec == nil {
			return err
		}
	}
	if !plan.Empty() {
		return r.recoverShards(ctx, rec, g, plan)
	}
	return r.finish(ctx, rec)
}

// recoverShards recovers the shards of a plan. It first drops the replicas that are in the way, then recovers the shards with a
// surviving replica. Shards without a surviving replica are recreated empty in a later round.
func (r *Recoverer) recoverShards(ctx context.Context, rec *engine.Recovery, g *survey, plan *recoveryplan.Plan) error {
	err := cluster.InParallel(plan.GiveUp, func(d recoveryplan.Drop) error { return r.askRecover(ctx, d.Store, dropRequest(rec.ID, d, nil)) })
	if err != nil {
		return err
	}
	var left, empty []*recoveryplan.Shard
	for i := range plan.Shards {
		if s := &plan.Shards[i]; s.Survivor != 0 {
			left = append(left, s)
		} else {
			empty = append(empty, s)
		}
	}
	if len(left) == 0 {
		left = empty
	}
	return cluster.InParallel(left, func(s *recoveryplan.Shard) error { return r.recoverShard(ctx, rec, g, plan, s) })
}

// settle makes a chosen replica apply its Raft log to the end.
func (r *Recoverer) settle(ctx context.Context, rec *engine.Recovery, s *recoveryplan.Shard) error {
	err := r.askRecover(ctx, s.Survivor, &pb.RecoverReplicaRequest{
		ShardId: uint64(s.Shard), ReplicaId: uint64(s.Replica), RecoveryId: rec.ID, FailedNodes: numbers(rec.Failed),
		Action: recoverSettle,
	})
	if status.Code(err) == codes.FailedPrecondition {
		r.setResult(s, err)
		return nil // the next round looks again
	}
	return err
}

// recoverShard carries out the plan for one shard and records the result.
func (r *Recoverer) recoverShard(ctx context.Context, rec *engine.Recovery, g *survey, plan *recoveryplan.Plan,
	s *recoveryplan.Shard) error {
	err := r.recreateShard(ctx, rec, g, plan, s)
	r.setResult(s, err)
	if status.Code(err) == codes.FailedPrecondition {
		return nil // the status shows the error, and the next round plans the shard again
	}
	return err
}

func (r *Recoverer) recreateShard(ctx context.Context, rec *engine.Recovery, g *survey, plan *recoveryplan.Plan,
	s *recoveryplan.Shard) error {
	req := &pb.RecoverReplicaRequest{
		ShardId: uint64(s.Shard), ReplicaId: uint64(s.Replica), RecoveryId: rec.ID, FailedNodes: numbers(rec.Failed),
		Term: s.Term, Version: s.Version,
	}
	d, at := s.Desc.Clone(), s.Survivor
	if s.Survivor == 0 {
		req.Action, at = recoverCreate, s.On
		if s.Shard == base.MetaShard {
			// The meta shard keeps its id, so its old replicas are dropped with the new descriptor as proof.
			for _, drop := range plan.GiveUp {
				if drop.Shard == base.MetaShard {
					if err := r.askRecover(ctx, drop.Store, dropRequest(rec.ID, drop, d)); err != nil {
						return err
					}
				}
			}
			var err error
			if req.MetaData, err = r.recreatedMeta(g, plan); err != nil {
				return err
			}
		} else {
			id, err := r.cfg.Dir.AllocIDs(ctx, placement.ShardIDs, 1)
			if err != nil {
				return cluster.DirectoryStatus(err)
			}
			d.Shard = base.ShardID(id)
		}
		req.ShardId = uint64(d.Shard)
	}
	req.Descriptor_ = d.Append(nil)
	if err := r.askRecover(ctx, at, req); err != nil {
		return err
	}
	if d.Shard == base.MetaShard {
		r.cfg.Meta.Learn(d)
	}
	r.cfg.Logger.Warn("shard recovered", "recovery", rec.ID, "node", at.String(), "shard", d.String(), "loss", s.Loss)
	r.noteEvent(d.Shard, at, s)
	for _, drop := range s.Dropped {
		if err := r.askRecover(ctx, drop.Store, dropRequest(rec.ID, drop, d)); err != nil {
			// The replica has no leader, so its node will find out that it is an orphan and remove it.
			r.cfg.Logger.Info("cannot remove an abandoned replica yet", "replica", base.ReplicaName(drop.Shard, drop.Replica),
				"node", drop.Store.String(), "err", err)
		}
	}
	return nil
}

// noteEvent queues an entry for the event history of a shard.
func (r *Recoverer) noteEvent(id base.ShardID, at base.StoreID, s *recoveryplan.Shard) {
	e := placement.HistoryEvent{
		UnixMS: uint64(r.cfg.Clock.Wall().UnixMilli()), Kind: placement.HistoryRecovered, Detail: fmt.Sprintf("at %s: %s", at, s.Loss),
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.events[id] = append(r.mu.events[id], e)
}

// writeEvents writes the queued events to the meta shard if that shard is available. The recovery never waits for them.
func (r *Recoverer) writeEvents(ctx context.Context) {
	r.mu.Lock()
	events := r.mu.events
	r.mu.Unlock()
	if len(events) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, cluster.ForwardTimeout)
	defer cancel()
	if err := r.cfg.Dir.AddRecovered(ctx, events); err != nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.events = make(map[base.ShardID][]placement.HistoryEvent)
}

// recreatedMeta returns the contents of a new meta shard if no replica of the old one is left.
func (r *Recoverer) recreatedMeta(g *survey, plan *recoveryplan.Plan) ([]*pb.KeyValue, error) {
	var nodes []placement.Node
	shard, store := base.MetaShard, r.self.Store
	for id, addr := range g.addrs {
		n := placement.Node{ID: id, Address: addr}
		if inv := g.nodes[id]; inv != nil {
			n.HTTP, n.Version, n.Labels, n.Incarnation = inv.HttpAddress, inv.Version, inv.Labels, inv.Incarnation
		}
		nodes, store = append(nodes, n), max(store, id)
	}
	slices.SortFunc(nodes, func(a, b placement.Node) int { return int(a.ID) - int(b.ID) })
	for _, rep := range g.in.Replicas {
		shard = max(shard, rep.Shard)
	}
	descs := slices.Clone(plan.Known)
	for i := range plan.Shards {
		if s := &plan.Shards[i]; s.Shard == base.MetaShard && s.Survivor == 0 {
			descs = append(descs, s.Desc)
		}
	}
	c := placement.Cluster{ID: r.self.Cluster, CreatedMS: uint64(r.cfg.Clock.Wall().UnixMilli())}
	pairs, err := placement.RebuildContents(c, nodes, descs, shard+1+marginShards, store+1+marginNodes, 1+marginJobs)
	if err != nil {
		return nil, status.Errorf(codes.FailedPrecondition, "rebuild the meta shard: %v", err)
	}
	out := make([]*pb.KeyValue, len(pairs))
	for i, p := range pairs {
		out[i] = &pb.KeyValue{Key: p.Key, Value: p.Value}
	}
	return out, nil
}

// skipIDs keeps a recreated meta shard from allocating an id twice. It does nothing if the meta shard was not lost.
func (r *Recoverer) skipIDs(ctx context.Context, g *survey) error {
	if r.cfg.Meta.Desc().Epoch.ConfVer < base.RecoveryJump {
		return nil
	}
	var shard base.ShardID
	store := r.self.Store
	for _, rep := range g.in.Replicas {
		shard = max(shard, rep.Shard)
	}
	for id := range g.addrs {
		store = max(store, id)
	}
	for _, c := range []struct {
		kind         placement.IDKind
		seen, margin uint64
	}{
		{placement.ShardIDs, uint64(shard), marginShards}, {placement.NodeIDs, uint64(store), marginNodes},
		{placement.JobIDs, 0, marginJobs},
	} {
		if err := r.cfg.Dir.SkipIDs(ctx, c.kind, c.seen, c.margin); err != nil {
			return cluster.DirectoryStatus(err)
		}
	}
	return nil
}

// finish marks the lost nodes as removed and ends the recovery.
func (r *Recoverer) finish(ctx context.Context, rec *engine.Recovery) error {
	for _, s := range rec.Failed {
		err := r.cfg.Dir.SetCommission(ctx, s, placement.Removed)
		if err != nil && !errors.Is(err, placement.ErrNotFound) {
			return cluster.DirectoryStatus(err)
		}
	}
	r.cfg.OnRemoved()
	r.writeEvents(ctx)
	rec, err := r.advance(ctx, rec, engine.RecoveryDone)
	if err != nil || rec == nil {
		return err
	}
	r.cfg.Logger.Warn("recovery is done", "recovery", rec.ID)
	r.cfg.OnDone(rec.Failed)
	r.setProblems(nil)
	r.set(nil)
	return nil
}

// show adds the shards of a plan to the status of the recovery.
func (r *Recoverer) show(plan *recoveryplan.Plan) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i := range plan.Shards {
		s := planShard(&plan.Shards[i])
		at := slices.IndexFunc(r.mu.shards, func(o *pb.RecoverShard) bool { return string(o.Start) == string(s.Start) })
		switch {
		case at < 0:
			r.mu.shards = append(r.mu.shards, s)
		case r.mu.shards[at].State != shardDone:
			s.Error = r.mu.shards[at].Error
			r.mu.shards[at] = s
		}
	}
	slices.SortFunc(r.mu.shards, func(a, b *pb.RecoverShard) int { return slices.Compare(a.Start, b.Start) })
}

// States of a shard in a recovery.
const (
	shardWaiting = "waiting"
	shardDone    = "done"
)

func (r *Recoverer) setResult(s *recoveryplan.Shard, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i, o := range r.mu.shards {
		if string(o.Start) != string(s.Start) {
			continue
		}
		// Responses share the old message, so it is replaced rather than modified.
		next := planShard(s)
		if err == nil {
			next.State = shardDone
		} else {
			next.Error = status.Convert(err).Message()
		}
		r.mu.shards[i] = next
	}
}

func planShard(s *recoveryplan.Shard) *pb.RecoverShard {
	out := &pb.RecoverShard{
		ShardId: uint64(s.Shard), Start: s.Start, End: s.End, Survivor: uint64(s.Survivor), Applied: s.Applied,
		LastIndex: s.LastIndex, Commit: s.Commit, Loss: s.Loss, State: shardWaiting,
	}
	for _, d := range s.Dropped {
		out.Dropped = append(out.Dropped, uint64(d.Store))
	}
	return out
}

// askRecover makes a survivor take a step.
func (r *Recoverer) askRecover(ctx context.Context, at base.StoreID, req *pb.RecoverReplicaRequest) error {
	req.ClusterId = r.self.Cluster[:]
	ctx, cancel := context.WithTimeout(ctx, 2*cluster.CallTimeout)
	defer cancel()
	if at == r.self.Store {
		return r.step(ctx, req)
	}
	_, err := r.cfg.Peers.Internal(at).RecoverReplica(ctx, req)
	return err
}

// dropRequest builds the step that removes a replica. If the shard lives on, proof is its descriptor without that replica. If the
// shard is abandoned, proof is nil.
func dropRequest(recoveryID uint64, d recoveryplan.Drop, proof *base.Descriptor) *pb.RecoverReplicaRequest {
	req := &pb.RecoverReplicaRequest{
		ShardId: uint64(d.Shard), ReplicaId: uint64(d.Replica), RecoveryId: recoveryID, Action: recoverDrop,
	}
	if proof != nil {
		req.Descriptor_ = proof.Append(nil)
	}
	return req
}
