package sim

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/plan"
)

// Operators run as jobs of the meta shard do. Each tick takes one step, which depends on the present state of the
// shard. A step that is not possible now waits until the deadline of the operator. After the joint change an operator
// can only go forward.

// runningOperator is an operator that has not ended.
type runningOperator struct {
	op     plan.Operator
	stream *stream
	frozen bool // merge: the right shard is
	noRoom bool // the receiver has declined the snapshot
}

// stream is a snapshot on its way.
type stream struct {
	from, to *store
	replica  base.ReplicaID
	starts   time.Duration
	left     float64 // bytes
}

// begin starts an operator that the planner has proposed.
func (c *Cluster) begin(op plan.Operator) {
	c.nextOp++
	op.ID = c.nextOp
	for _, r := range c.running {
		if op.Shard == r.op.Shard || op.Shard == r.op.Other || op.Other != 0 && (op.Other == r.op.Shard || op.Other == r.op.Other) {
			c.fault("%s runs at the same time as %s", op.String(), r.op.String())
		}
	}
	c.stats.Proposed[op.Kind]++
	c.logf("op%d: %s", op.ID, op.String())
	r := &runningOperator{op: op}
	c.running = append(c.running, r)
	c.planner.Started(&r.op)
}

// checkLimits checks that the running operators are within the limits of the settings.
func (c *Cluster) checkLimits() {
	if n := len(c.running); n > c.cfg.Operators {
		c.fault("%d operators are running, but the limit is %d", n, c.cfg.Operators)
	}
	in, transfers, boundaries := map[base.StoreID]int{}, map[base.StoreID]int{}, 0
	for _, r := range c.running {
		switch r.op.Kind {
		case plan.OpTransfer:
			if sh := c.view.Shard(r.op.Shard); sh == nil || sh.Leader == r.op.To {
				continue // done, as far as the planner has heard
			}
			for _, id := range [...]base.StoreID{r.op.From, r.op.To} {
				if transfers[id]++; transfers[id] > c.cfg.StoreTransfers {
					c.fault("%d transfers involve %s, but the limit is %d", transfers[id], id, c.cfg.StoreTransfers)
				}
			}
		case plan.OpMove, plan.OpAdd:
			if in[r.op.To]++; in[r.op.To] > c.cfg.StoreSnapshots {
				c.fault("%d Raft snapshots go to %s, but the limit is %d", in[r.op.To], r.op.To, c.cfg.StoreSnapshots)
			}
		case plan.OpSplit, plan.OpMerge:
			if boundaries++; boundaries > c.cfg.Boundaries {
				c.fault("%d splits and merges are running, but the limit is %d", boundaries, c.cfg.Boundaries)
			}
		}
	}
}

// execute takes one step of each operator.
func (c *Cluster) execute() {
	still := c.running[:0]
	for _, r := range c.running {
		done, failed := c.advance(r)
		if !done && failed == "" && c.opt.FailOneIn > 0 && c.rng.IntN(c.opt.FailOneIn) == 0 {
			failed = "chance"
		} else if failed != "" {
			c.undoLearner(r)
		}
		if !done && failed == "" {
			still = append(still, r)
			continue
		}
		c.endStream(r)
		c.feedLeftover(r)
		if r.frozen {
			if sh := c.shards[r.op.Other]; sh != nil {
				sh.mergingInto = 0
				c.markChanged(sh)
			}
		}
		if failed != "" {
			c.stats.Failed[r.op.Kind]++
			c.logf("op%d failed: %s", r.op.ID, failed)
		} else {
			c.stats.Done[r.op.Kind]++
		}
		c.planner.Ended(&r.op, failed, c.now)
	}
	clear(c.running[len(still):])
	c.running = still
	c.leaveOrphans()
	c.leftovers = slices.DeleteFunc(c.leftovers, func(r *runningOperator) bool {
		sh := c.shards[r.op.Shard]
		if sh == nil || sh.on(r.op.To) == nil || !sh.empty[sh.on(r.op.To).Replica] {
			c.endStream(r)
			return true
		}
		return c.ensureLearner(sh, r)
	})
}

// feedLeftover lets the leader send the data to a replica that an operator has left behind without any. Raft does the
// same.
func (c *Cluster) feedLeftover(r *runningOperator) {
	sh := c.shards[r.op.Shard]
	if sh == nil {
		return
	}
	if to := sh.on(r.op.To); to != nil && sh.empty[to.Replica] {
		c.leftovers = append(c.leftovers, &runningOperator{op: plan.Operator{Shard: sh.id(), To: r.op.To}})
	}
}

// leaveOrphans lets leaders leave joint configurations that no operator cares for. Every real leader does that by
// itself.
func (c *Cluster) leaveOrphans() {
	for _, id := range slices.Sorted(maps.Keys(c.joint)) {
		sh, since := c.shards[id], c.joint[id]
		if sh == nil || !base.InJoint(sh.desc) {
			delete(c.joint, id)
		} else if c.now >= since+c.opt.Election && !c.busy(id) {
			c.leaveJoint(sh)
		}
	}
}

func (c *Cluster) busy(id base.ShardID) bool {
	return slices.ContainsFunc(c.running, func(r *runningOperator) bool { return r.op.Shard == id && r.op.Kind != plan.OpTransfer })
}

// advance takes one step of an operator. The operator is done, or has failed with a reason, or goes on.
func (c *Cluster) advance(r *runningOperator) (done bool, failed string) {
	sh := c.shards[r.op.Shard]
	if sh == nil {
		return false, "the shard no longer exists"
	}
	if c.now > r.op.Deadline && !base.InJoint(sh.desc) {
		return false, "the operator timed out"
	}
	switch r.op.Kind {
	case plan.OpTransfer:
		return c.transfer(sh, r.op.To)
	case plan.OpSplit:
		return c.split(sh, &r.op)
	case plan.OpMerge:
		return c.merge(sh, r)
	}
	if base.InJoint(sh.desc) {
		c.leaveJoint(sh)
		return false, ""
	}
	if r.noRoom && r.op.Kind != plan.OpPromote {
		return false, fmt.Sprintf("%s has no free space", r.op.To)
	}
	switch r.op.Kind {
	case plan.OpAdd, plan.OpPromote:
		return c.add(sh, r)
	case plan.OpMove:
		return c.move(sh, r)
	case plan.OpRemove:
		return c.remove(sh, &r.op)
	}
	return false, fmt.Sprintf("unknown kind %s", r.op.Kind)
}

func (c *Cluster) leaveJoint(sh *shard) {
	if lead := sh.on(sh.leader); lead != nil && lead.Role == base.RoleOutgoing {
		c.transferToRemaining(sh)
		return
	}
	c.changeReplicas(sh, "leaves joint", base.LeaveJoint)
}

// transferToRemaining transfers the leadership to any voter that stays.
func (c *Cluster) transferToRemaining(sh *shard) {
	for _, on := range c.healthyVoters(sh) {
		if on != sh.leader {
			c.setLeader(sh, on)
			return
		}
	}
}

func (c *Cluster) transfer(sh *shard, to base.StoreID) (bool, string) {
	if sh.leader == to {
		return true, ""
	}
	r := sh.on(to)
	switch {
	case r == nil || r.Role != base.RoleVoter:
		return false, "the target is not a voter"
	case sh.leader == 0 || !c.healthy(sh, r) || !c.quorum(sh):
		return false, "the target is not responding"
	}
	c.setLeader(sh, to)
	c.logf("%s leads %s", to, sh.id())
	return false, ""
}

// ensureLearner adds a learner on the target store and sends it the data. It returns true once the replica has the
// data.
func (c *Cluster) ensureLearner(sh *shard, r *runningOperator) bool {
	to := sh.on(r.op.To)
	if to == nil {
		c.changeReplicas(sh, "add learner on "+r.op.To.String(), func(d *base.Descriptor) {
			id := d.NextReplicaID
			d.NextReplicaID++
			d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: id, Store: r.op.To, Role: base.RoleLearner})
			if sh.empty == nil {
				sh.empty = map[base.ReplicaID]bool{}
			}
			sh.empty[id] = true
		})
		return false
	}
	if !sh.empty[to.Replica] {
		c.endStream(r)
		return true
	}
	src, dst := c.stores[sh.leader], c.stores[r.op.To]
	if src == nil || !src.up || !dst.up || r.stream != nil && (r.stream.from != src || r.stream.replica != to.Replica) {
		c.endStream(r) // begins again once both are there
		return false
	}
	if dst.refuses {
		r.noRoom = true
		return false
	}
	if r.stream == nil {
		r.stream = &stream{src, dst, to.Replica, c.now + c.opt.SnapshotDelay, float64(sh.size)}
		src.out++
		dst.in++
		return false
	}
	if c.now < r.stream.starts {
		return false
	}
	share := float64(c.opt.Bandwidth) / float64(max(src.out, dst.in))
	r.stream.left -= share * c.opt.Tick.Seconds()
	if r.stream.left > 0 {
		return false
	}
	c.stats.Bytes += sh.size
	delete(sh.empty, to.Replica)
	dst.bytes += sh.size
	c.endStream(r)
	c.markChanged(sh)
	return true
}

func (c *Cluster) endStream(r *runningOperator) {
	if r.stream != nil {
		r.stream.from.out--
		r.stream.to.in--
		r.stream = nil
	}
}

func (c *Cluster) add(sh *shard, r *runningOperator) (bool, string) {
	if r.op.Kind == plan.OpPromote && sh.on(r.op.To) == nil {
		return false, "the learner no longer exists"
	}
	if !c.ensureLearner(sh, r) {
		return false, ""
	}
	to := sh.on(r.op.To)
	if r.op.Learner || to.Role == base.RoleVoter {
		return true, ""
	}
	ok := c.changeReplicas(sh, "promote "+r.op.To.String(), func(d *base.Descriptor) { setRole(d, r.op.To, base.RoleVoter) })
	return ok, ""
}

func setRole(d *base.Descriptor, on base.StoreID, to base.Role) {
	for i := range d.Replicas {
		if d.Replicas[i].Store == on {
			d.Replicas[i].Role = to
		}
	}
}

func (c *Cluster) move(sh *shard, r *runningOperator) (bool, string) {
	from := sh.on(r.op.From)
	if from != nil && from.Replica != r.op.Replica {
		from = nil
	}
	to := sh.on(r.op.To)
	switch {
	case to != nil && to.Role == base.RoleVoter && !r.op.Learner || to != nil && r.op.Learner && !sh.empty[to.Replica]:
		// Only the old replica is left to remove.
	case from == nil:
		return false, "the replica to move no longer exists"
	case !c.ensureLearner(sh, r):
		return false, ""
	case !r.op.Learner:
		c.changeReplicas(sh, fmt.Sprintf("swap %s for %s", r.op.From, r.op.To), func(d *base.Descriptor) {
			setRole(d, r.op.To, base.RoleIncoming)
			if from.Role == base.RoleVoter {
				setRole(d, r.op.From, base.RoleOutgoing)
			}
		})
		return false, ""
	}
	if from == nil {
		return true, ""
	}
	return c.removeLearner(sh, r.op.From), ""
}

func (c *Cluster) removeLearner(sh *shard, on base.StoreID) bool {
	return c.changeReplicas(sh, "remove "+on.String(), func(d *base.Descriptor) {
		d.Replicas = slices.DeleteFunc(d.Replicas, func(r base.ReplicaDesc) bool { return r.Store == on })
	})
}

func (c *Cluster) remove(sh *shard, op *plan.Operator) (bool, string) {
	from := sh.on(op.From)
	switch {
	case from == nil || from.Replica != op.Replica:
		return true, ""
	case sh.leader == op.From:
		c.transferToRemaining(sh)
		return false, ""
	case from.Role == base.RoleVoter:
		// One of the other voters may have died since this was planned.
		if c.healthy(sh, from) && len(c.healthyVoters(sh))-1 < c.neededVoters(sh) {
			return false, "too few of the other voters are alive"
		}
		c.changeReplicas(sh, "demote "+op.From.String(), func(d *base.Descriptor) { setRole(d, op.From, base.RoleOutgoing) })
		return false, ""
	}
	return c.removeLearner(sh, op.From), ""
}

// undoLearner removes a learner that a failed operator has added and not promoted.
func (c *Cluster) undoLearner(r *runningOperator) {
	sh := c.shards[r.op.Shard]
	if sh == nil || r.op.Kind != plan.OpMove && r.op.Kind != plan.OpAdd {
		return
	}
	if to := sh.on(r.op.To); to != nil && to.Role == base.RoleLearner && !base.InJoint(sh.desc) {
		c.endStream(r)
		c.removeLearner(sh, r.op.To)
	}
}

func (c *Cluster) split(sh *shard, op *plan.Operator) (bool, string) {
	switch {
	case sh.desc.Epoch.Version != op.Epoch.Version:
		return false, "the shard's key range has changed"
	case sh.leader == 0 || base.InJoint(sh.desc) || !c.quorum(sh):
		return false, ""
	}
	var keys [][]byte
	switch {
	case len(op.Keys) > 0:
		for _, k := range op.Keys {
			keys = append(keys, []byte(k))
		}
	case op.By == "load":
		if sh.splitKey == "" {
			return false, "no key divides the load"
		}
		keys = append(keys, []byte(sh.splitKey))
	default:
		lo, step := sh.lo(), width(sh.lo(), sh.hi())*(1<<64)/float64(max(op.Parts, 2))
		if step < 1 {
			return false, "one key carries all the load"
		}
		for i := 1; i < max(op.Parts, 2); i++ {
			keys = append(keys, keyAt(lo+uint64(math.Min(step*float64(i), math.MaxUint64))))
		}
	}
	c.splitAt(sh, keys)
	return true, ""
}

// splitAt splits a shard at keys. The size of each part follows from the width of its range.
func (c *Cluster) splitAt(sh *shard, keys [][]byte) {
	was, size := sh.desc, sh.size
	whole := width(sh.lo(), sh.hi())
	part := func(lo, hi []byte) uint64 {
		return uint64(float64(size) * width(position(lo), position(hi)) / whole)
	}
	left := was.Clone()
	left.End = keys[0]
	left.Epoch.Version++
	sh.desc = left
	c.resize(sh, part(left.Start, left.End))
	c.loadOf(sh)
	for i, k := range keys {
		end := was.End
		if i+1 < len(keys) {
			end = keys[i+1]
		}
		d := &base.Descriptor{
			Shard: c.next, Start: k, End: end, Epoch: base.Epoch{ConfVer: 1, Version: left.Epoch.Version},
			NextReplicaID: base.ReplicaID(len(was.Replicas) + 1),
		}
		right := &shard{desc: d, leader: sh.leader, term: sh.term, size: part(k, end)}
		for j, r := range was.Replicas {
			id := base.ReplicaID(j + 1)
			d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: id, Store: r.Store, Role: r.Role})
			if sh.empty[r.Replica] {
				if right.empty == nil {
					right.empty = map[base.ReplicaID]bool{}
				}
				right.empty[id] = true
			}
		}
		c.insertShard(right)
		c.logf("split: %s off %s", d, sh.id())
	}
	c.markChanged(sh)
}

func (c *Cluster) merge(l *shard, r *runningOperator) (bool, string) {
	right := c.shards[r.op.Other]
	switch {
	case right == nil || string(right.desc.Start) != string(l.desc.End):
		return false, "the shards are not neighbours"
	case !r.frozen && l.desc.Epoch.Version != r.op.Epoch.Version:
		return false, "a shard's key range has changed"
	case len(l.desc.Replicas) != len(right.desc.Replicas):
		return false, "the shards are on different nodes"
	}
	for i := range l.desc.Replicas {
		o := right.on(l.desc.Replicas[i].Store)
		switch {
		case o == nil:
			return false, "the shards are on different nodes"
		case o.Role != base.RoleVoter || l.desc.Replicas[i].Role != base.RoleVoter:
			return false, "not all replicas are voters"
		case !c.healthy(l, &l.desc.Replicas[i]) || !c.healthy(right, o):
			return false, ""
		}
	}
	if l.leader == 0 || right.leader == 0 {
		return false, ""
	}
	if !r.frozen {
		r.frozen, right.mergingInto = true, l.id()
		c.markChanged(right)
		return false, ""
	}
	r.frozen = false
	d := l.desc.Clone()
	d.End = right.desc.End
	d.Epoch.Version = max(d.Epoch.Version, right.desc.Epoch.Version) + 1
	for _, o := range right.desc.Replicas {
		c.dropReplica(c.stores[o.Store], right)
	}
	c.byKey.Delete(right)
	delete(c.shards, right.id())
	l.desc = d
	c.resize(l, l.size+right.size)
	c.loadOf(l)
	c.markChanged(l)
	c.logf("merge: %s absorbed %s", d, right.id())
	return true, ""
}
