package jobs

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

// Pauses of a drain.
const (
	drainLook = time.Second     // between two plans
	drainWalk = 2 * time.Minute // for one walk of the index, which takes as long as the index is large
	// A walk is made at most a twentieth of the time.
	drainWalkShare = 20
	drainCoolDown  = 10 * time.Second // before a shard whose move was refused or undone is tried again
)

// drainTask is a running drain.
type drainTask struct {
	*task
	movers    map[base.ShardID]*mover
	postponed map[base.ShardID]postponedMove
	planned   time.Duration // Boot time of the last plan
	watch     placement.StallDetector

	walked time.Duration // Boot time of the last walk of the index
	took   time.Duration // by it
	// extra are the shards of the last walk that the reports did not show.
	extra map[base.ShardID]*base.Descriptor
}

type postponedMove struct {
	why   string
	until time.Duration // Boot time
	// routine means that the shard was only busy with other work, which is no obstacle that an operator must hear of.
	routine bool
}

func newDrainTask(t *task) *drainTask {
	return &drainTask{
		task: t, movers: make(map[base.ShardID]*mover), postponed: make(map[base.ShardID]postponedMove), planned: -drainLook, walked: -drainWalk,
	}
}

// step steps each move and, now and then, looks at the whole.
func (d *drainTask) step(ctx context.Context) { d.stepAndPlan(ctx, d.plan) }

// stepAndPlan steps the running moves. It calls plan when one of them has ended, and otherwise every drainLook.
func (d *drainTask) stepAndPlan(ctx context.Context, plan func(context.Context)) {
	d.busy = d.yield
	if d.stepMoves(ctx) {
		d.planned = -drainLook
	}
	if now := d.r.clock.Boot(); now-d.planned >= drainLook {
		d.planned = now
		plan(ctx)
	}
}

// yield gives up the new move of a shard that another job has locked meanwhile.
func (d *drainTask) yield(busy *placement.BusyError) {
	d.job.Moves = slices.DeleteFunc(d.job.Moves, func(m placement.Move) bool {
		if m.Shard.String() != busy.What {
			return false
		}
		d.giveWay(m.Shard, busy.Error())
		return true
	})
}

func (d *drainTask) coolDown(id base.ShardID, why string) {
	d.postponed[id] = postponedMove{why: cmp.Or(why, "the move was cancelled"), until: d.r.clock.Boot() + drainCoolDown}
}

// giveWay leaves a shard alone that other work is changing.
func (d *drainTask) giveWay(id base.ShardID, why string) {
	d.postponed[id] = postponedMove{why: why, until: d.r.clock.Boot() + drainCoolDown, routine: true}
}

// picker returns the function for DrainInput.Pick.
func (d *drainTask) picker() func(*base.Descriptor, map[base.StoreID]placement.NodeStatus) (base.StoreID, string) {
	pick := d.r.cluster.Picker(d.job.Spec.From)
	if pick == nil {
		pick = placement.PickTarget
	}
	return func(desc *base.Descriptor, nodes map[base.StoreID]placement.NodeStatus) (base.StoreID, string) {
		if r := d.postponed[desc.Shard]; r.routine {
			return d.job.Spec.From, r.why
		}
		return pick(desc, nodes)
	}
}

// coolingDown returns the shards that are still in their cool-down, each with the reason, and forgets the others.
func (d *drainTask) coolingDown(now time.Duration) map[base.ShardID]string {
	maps.DeleteFunc(d.postponed, func(_ base.ShardID, r postponedMove) bool { return now >= r.until })
	out := make(map[base.ShardID]string, len(d.postponed))
	for id, r := range d.postponed {
		out[id] = r.why
	}
	return out
}

// stepMove takes one step of one move.
func (d *drainTask) stepMove(ctx context.Context, m *placement.Move) {
	mv := d.movers[m.Shard]
	if mv == nil {
		mv = &mover{}
		d.movers[m.Shard] = mv
	}
	if d.job.State == placement.JobCancelling && m.State == placement.JobRunning {
		m.State = placement.JobCancelling
		d.touch(true)
	}
	j := placement.MoveJob(d.job, m)
	a := d.look(ctx, j, mv)
	if !slices.Equal(m.Steps, a.Steps) {
		m.Steps = a.Steps
		d.touch(false)
	}
	switch a.Do {
	case placement.ActUndo:
		m.State, m.Error = placement.JobCancelling, a.Reason
		d.touch(true)
	case placement.ActEnd:
		m.State, m.Error = a.State, a.Reason
		d.logf("a replica move of the job ended", "shard", m.Shard.String(), "to", m.To.String(), "state", m.State.String(),
			"error", m.Error)
	default:
		if !d.stateful { // a move that the record does not have yet is not begun
			d.act(ctx, j, mv, a)
		}
	}
}

// plan looks at all shards of the node: which are left, which may begin to move, and what blocks them.
func (d *drainTask) plan(ctx context.Context) {
	look, cancel := context.WithTimeout(ctx, lookTimeout)
	nodes, err := d.r.cluster.Nodes(look)
	cancel()
	var shards []*base.Descriptor
	if err == nil {
		shards, err = d.left(ctx)
	}
	if err != nil {
		d.logf("the drain job cannot read the state of the cluster", "err", err)
		return
	}
	w := placement.DrainInput{
		Nodes: nodes, Shards: shards, Settling: d.r.settling(nodes), Ranks: ranksOf(d.r.cluster),
		Pick:  d.picker(),
		Watch: d.watch, Now: d.r.clock.Boot(), Limits: d.r.limits,
	}
	w.CoolingDown = d.coolingDown(w.Now)
	maps.DeleteFunc(w.CoolingDown, func(id base.ShardID, _ string) bool { return d.postponed[id].routine })
	a := placement.NextDrain(d.job, w)
	d.watch = d.watch.See(a.At, w.Now)
	if d.job.Done != a.Done || d.job.Total != a.Total {
		d.job.Done, d.job.Total = a.Done, a.Total
		d.touch(false)
	}
	look, cancel = context.WithTimeout(ctx, lookTimeout)
	defer cancel()
	for _, m := range a.Start {
		d.begin(look, m, nodes)
	}
	d.steps(a.Steps)
	if a.End {
		d.finish(a.State, a.Reason)
	}
}

// left returns the shards that list the node: those in the reports, and those that only the index had at its last walk.
// It walks the index now and then, and once more before it says that none is left.
func (d *drainTask) left(ctx context.Context) ([]*base.Descriptor, error) {
	now := d.r.clock.Boot()
	shown := d.r.cluster.Listing(d.job.Spec.From)
	if len(shown)+len(d.extra) > 0 && now-d.walked < max(drainLook, drainWalkShare*d.took) {
		return appendMissing(shown, maps.Values(d.extra)), nil
	}
	ctx, cancel := context.WithTimeout(ctx, drainWalk)
	defer cancel()
	all, err := d.r.Holding(ctx, d.job.Spec.From)
	d.walked = d.r.clock.Boot()
	d.took = d.walked - now
	if err != nil {
		return nil, err
	}
	d.extra = make(map[base.ShardID]*base.Descriptor)
	for _, s := range all {
		d.extra[s.Shard] = s
	}
	for _, s := range shown {
		delete(d.extra, s.Shard)
	}
	return all, nil
}

// begin adds a move after a look at the shard itself, since the index may be behind.
func (d *drainTask) begin(ctx context.Context, m placement.Move, nodes map[base.StoreID]placement.NodeStatus) {
	now, err := d.r.cluster.Shard(ctx, m.Shard)
	if errors.Is(err, placement.ErrNotFound) { // it was merged away
		d.giveWay(m.Shard, err.Error())
		return
	}
	if err != nil {
		d.coolDown(m.Shard, err.Error())
		return
	}
	from := placement.MoveJob(d.job, &m).Spec.From
	spec := placement.JobSpec{Kind: placement.JobMove, Shard: m.Shard, From: from, To: m.To}
	planned, err := placement.PlanJob(spec, now, nodes)
	if err != nil {
		var refused *placement.RefusedError
		if _, there := now.Desc.ReplicaOn(from); !there && errors.As(err, &refused) {
			delete(d.extra, m.Shard)
			return // it has gone already
		}
		if _, arriving := now.Desc.ReplicaOn(m.To); arriving || now.Joint() {
			d.giveWay(m.Shard, err.Error())
			return
		}
		d.coolDown(m.Shard, err.Error())
		return
	}
	m.Replica, m.Learner, m.Steps = planned.Replica, planned.Spec.Learner, planned.Steps
	d.job.Moves = append(d.job.Moves, m)
	d.touch(true)
}

// Holding returns the shards that list a node.
func (r *Runner) Holding(ctx context.Context, id base.StoreID) (out []*base.Descriptor, err error) {
	for after := []byte(nil); ; {
		page, next, err := r.dir.ListShards(ctx, after, indexPage)
		if err != nil {
			return nil, err
		}
		for _, s := range page {
			if _, ok := s.Desc.ReplicaOn(id); ok {
				out = append(out, s.Desc)
			}
		}
		if after = next; next == nil {
			break
		}
	}
	// The reports may show shards that the index does not have yet, such as the right-hand side of a split.
	return appendMissing(out, slices.Values(r.cluster.Listing(id))), nil
}

// appendMissing appends the descriptors of the shards that list does not have yet.
func appendMissing(list []*base.Descriptor, more iter.Seq[*base.Descriptor]) []*base.Descriptor {
	have := make(map[base.ShardID]bool, len(list))
	for _, d := range list {
		have[d.Shard] = true
	}
	for d := range more {
		if !have[d.Shard] {
			list = append(list, d)
		}
	}
	return list
}

// scatterTask is a running scatter. It moves replicas as a drain does, one of each shard at a time.
type scatterTask struct {
	*drainTask
	tried map[base.ShardID]time.Duration // Boot time of the last transfer
	// moved has the shards that this job has moved, until the index shows the result.
	moved map[base.ShardID]bool
}

// scatterSteps is how many moves and transfers a scatter makes for each of its shards at most.
const scatterSteps = 8

// planScatter checks a scatter.
func (r *Runner) planScatter(ctx context.Context, s placement.JobSpec) (*placement.Job, error) {
	shards, err := r.shardsToScatter(ctx, &s)
	if err != nil {
		return nil, err
	}
	if len(shards) == 0 {
		return nil, Refusal("shardctl shards list shows the shards", "no shard lies in the key range")
	}
	j := &placement.Job{Spec: s, State: placement.JobRunning}
	w, err := r.scatterInput(ctx, shards, nil)
	if err != nil {
		return nil, err
	}
	step := placement.NextScatter(j, w)
	j.Steps = placement.ScatterSteps(j, &step, "", 0)
	for i := range j.Steps {
		j.Steps[i].State = placement.StepWaiting
	}
	return j, nil
}

// shardsToScatter returns the shards of a scatter in the order of their keys.
func (r *Runner) shardsToScatter(ctx context.Context, s *placement.JobSpec) (out []placement.ScatterShard, err error) {
	if s.Shard != 0 {
		now, err := r.cluster.Shard(ctx, s.Shard)
		if err != nil {
			return nil, err
		}
		return []placement.ScatterShard{{Desc: now.Desc, Leader: now.Leader}}, nil
	}
	for from := s.Start; ; {
		page, err := r.dir.Lookup(ctx, from, indexPage, false)
		if err != nil {
			return nil, err
		}
		for _, rec := range page {
			if bytes.Compare(rec.Desc.Start, s.End) >= 0 {
				return out, nil
			}
			out = append(out, placement.ScatterShard{Desc: rec.Desc, Leader: r.cluster.Leader(rec.Desc)})
		}
		if len(page) < indexPage {
			return out, nil
		}
		from = page[len(page)-1].Desc.End
	}
}

func (r *Runner) scatterInput(ctx context.Context, shards []placement.ScatterShard, coolingDown map[base.ShardID]string) (
	placement.ScatterInput, error) {
	nodes, err := r.cluster.Nodes(ctx)
	if err != nil {
		return placement.ScatterInput{}, err
	}
	w := placement.ScatterInput{Nodes: nodes, Shards: shards, CoolingDown: coolingDown, Fits: r.cluster.Fits(), Ranks: ranksOf(r.cluster)}
	if c, ok := r.cluster.(copysetCluster); ok {
		w.Copysets = c.Copysets()
	}
	return w, nil
}

// step steps each move and, now and then, looks at the whole.
func (s *scatterTask) step(ctx context.Context) {
	for _, m := range s.job.Moves {
		s.moved[m.Shard] = true
	}
	s.stepAndPlan(ctx, s.plan)
}

// plan looks at all shards of the range. It begins moves, transfers a leadership, or ends the job.
func (s *scatterTask) plan(ctx context.Context) {
	look, cancel := context.WithTimeout(ctx, lookTimeout)
	defer cancel()
	if s.job.State == placement.JobCancelling {
		if len(s.job.Moves) == 0 {
			s.steps(placement.ScatterSteps(s.job, &placement.ScatterStep{}, "", placement.JobCancelled))
			s.finish(placement.JobCancelled, "")
		}
		return
	}
	shards, err := s.r.shardsToScatter(look, &s.job.Spec)
	coolingDown := s.coolingDown(s.r.clock.Boot())
	var w placement.ScatterInput
	if err == nil {
		s.refreshMoved(look, shards)
		w, err = s.r.scatterInput(look, shards, coolingDown)
	}
	if err != nil {
		s.logf("the scatter job cannot read the state of the cluster", "err", err)
		return
	}
	if s.r.settling(w.Nodes) {
		return // it would spread over some nodes only, or find nothing to do and end
	}
	a := placement.NextScatter(s.job, w)
	// The driver balances all shards, and may undo moves that are good only for this range. The job therefore gives up
	// after a number of moves.
	if s.job.Done >= scatterSteps*uint64(len(shards)) {
		a.Start, a.Shard = nil, 0
	}
	for _, m := range a.Start {
		s.begin(look, m, w.Nodes)
	}
	s.job.Done += uint64(len(a.Start))
	if a.Shard != 0 {
		s.job.Done++
		s.touch(false)
	}
	a.Start = nil
	switch {
	case a.Shard != 0:
		s.steps(placement.ScatterSteps(s.job, &a, "", 0))
		if s.r.leadsAt(s.term) {
			s.lead(ctx, a.Shard, a.To)
		}
		s.planned = -drainLook
	case len(s.job.Moves) == 0 && !anyJustStopped(w.Nodes): // such a node may be back for its share in a moment
		s.steps(placement.ScatterSteps(s.job, &a, "", placement.JobDone))
		s.finish(placement.JobDone, "")
	default:
		s.steps(placement.ScatterSteps(s.job, &a, "", 0))
	}
}

func anyJustStopped(nodes map[base.StoreID]placement.NodeStatus) bool {
	for _, n := range nodes {
		if n.JustStopped {
			return true
		}
	}
	return false
}

// refreshMoved asks the leaders for the descriptors of the shards whose moves have just ended. The index lags behind, and the
// next move of a shard depends on its last one.
func (s *scatterTask) refreshMoved(ctx context.Context, shards []placement.ScatterShard) {
	for i := range shards {
		d := shards[i].Desc
		if !s.moved[d.Shard] || slices.ContainsFunc(s.job.Moves, func(m placement.Move) bool { return m.Shard == d.Shard }) {
			continue
		}
		if now, err := s.r.cluster.Shard(ctx, d.Shard); err == nil && now.Desc.Epoch.Newer(d.Epoch) {
			shards[i].Desc = now.Desc
		} else {
			delete(s.moved, d.Shard)
		}
	}
}

// lead transfers a leadership; a shard that does not take it is left alone.
func (s *scatterTask) lead(ctx context.Context, id base.ShardID, to base.StoreID) {
	call, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	if at, again := s.tried[id]; again && s.r.clock.Boot()-at < drainCoolDown {
		// Its leader is not where the last transfer brought it, or that has not been reported yet.
		s.coolDown(id, "the shard's leadership was just transferred")
		return
	}
	if err := s.r.cluster.Transfer(call, id, to); err != nil {
		s.coolDown(id, err.Error())
		return
	}
	s.tried[id] = s.r.clock.Boot()
}

// stepMoves takes a step of every move and removes those that have ended. It reports whether any has.
func (d *drainTask) stepMoves(ctx context.Context) bool {
	before := len(d.job.Moves)
	for i := range d.job.Moves {
		d.stepMove(ctx, &d.job.Moves[i])
	}
	d.job.Moves = slices.DeleteFunc(d.job.Moves, func(m placement.Move) bool {
		if !m.State.Ended() {
			return false
		}
		delete(d.movers, m.Shard)
		if m.State != placement.JobDone {
			d.coolDown(m.Shard, m.Error)
		} else {
			delete(d.extra, m.Shard)
		}
		return true
	})
	if len(d.job.Moves) == before {
		return false
	}
	d.touch(true)
	return true
}
