package plan

import (
	"fmt"
	"math/bits"

	"github.com/shardd/shardd/internal/base"
)

// One function serves each kind of need. It proposes at most one operator for the shard.

// serve visits the shards with a need, the most urgent first.
func (r *round) serve(k needHandler) {
	if r.cfg.Off&k.part != 0 {
		return
	}
	need := k.need
	r.maker, r.part = k.by, k.part
	set := r.v.needs[bits.TrailingZeros(uint(need))]
	if set.Len() == 0 {
		return
	}
	looked, skipped := 0, 0
	cursor := r.p.cursors[need]
	delete(r.p.cursors, need)
	visit := func(sh *Shard) bool {
		if r.atLimit() {
			return false
		}
		if !r.mayServeNeed(sh, need) {
			// A pausing shard costs little to skip, but a million of them in each round would be too many.
			if skipped++; skipped >= 20*r.cfg.ScanPerRound {
				r.p.cursors[need] = &Shard{ID: sh.ID, spareVoters: sh.spareVoters}
				return false
			}
			return true
		}
		if looked++; looked > r.cfg.ScanPerRound {
			r.p.cursors[need] = &Shard{ID: sh.ID, spareVoters: sh.spareVoters}
			return false
		}
		k.serve(sh, nil)
		return true
	}
	if cursor != nil {
		set.AscendGreaterOrEqual(cursor, visit)
	} else {
		set.Ascend(visit)
	}
	r.scanned += looked
}

func priority(sh *Shard) Priority {
	if sh.spareVoters <= 0 {
		return Urgent
	}
	return Repair
}

func (r *round) split(sh *Shard, tr *trace) {
	if r.boundaries >= r.cfg.Boundaries {
		return
	}
	op := Operator{Kind: OpSplit, Shard: sh.ID, Priority: Shape}
	limit := r.v.splitSize(sh)
	switch b := r.v.rules.Boundary(sh.Start, sh.End); {
	case sh.need&NeedUnavailable != 0 || sh.Leader == 0:
		return
	case b != "":
		op.Keys, op.Reason = []string{b}, "another rule begins inside the shard"
	case sh.class&classBig != 0:
		// Each part gets about 0.6 of the limit, which leaves it room to grow. A shard far above the limit is cut into
		// many parts at once.
		op.By, op.Parts = "size", int(min(max(2, (sh.Size+limit*3/5-1)/(limit*3/5)), 64))
		op.Reason = fmt.Sprintf("the size of %s is above the limit of %s", formatBytes(sh.Size), formatBytes(limit))
	default:
		op.By, op.Parts = "load", 2
		op.Reason = fmt.Sprintf("%d requests and %s per second", sh.Load.Requests(), formatBytes(sh.Load.Bytes()))
	}
	r.propose(op, nil)
}

// repair gives a shard the replica that it lacks. If the shard has a lost replica, the new one replaces it.
func (r *round) repair(sh *Shard, tr *trace) {
	h := r.v.health(sh)
	if h.live < h.quorum {
		r.recordUnserved(sh, "the shard has no quorum", nil)
		return
	}
	var lost []base.StoreID
	for _, p := range h.lost {
		lost = append(lost, p.Store)
	}
	var buf [16]Placed
	keep := r.v.placed(sh, buf[:0], lost...)
	fit := sh.rule.Fit(keep)
	// If there is a learner that the rule does not ask for, promoting it is the quickest way to another voter.
	if fit.Voters > 0 && fit.Learners < 0 {
		for i := range sh.Listed() {
			p := &sh.Peers[i]
			if p.Role == base.RoleLearner && p.Flags == 0 && r.v.stores[p.Store].alive && !r.v.stores[p.Store].leaving() {
				if ok, _ := sh.rule.Allows(r.v.stores[p.Store]); ok {
					r.propose(Operator{
						Kind: OpPromote, Shard: sh.ID, To: p.Store, Priority: priority(sh), Reason: "the shard has too few voters",
					}, nil)
					return
				}
			}
		}
	}
	learner := fit.Voters <= 0
	if learner && fit.Learners <= 0 {
		// The shard has more replicas than the rule asks for, so the lost one is removed and not replaced.
		r.remove(sh, h.lost[0].Store, priority(sh), "the replica is lost, and the shard has enough others")
		return
	}
	// The replica to replace must have the same role as the new one.
	var from *Peer
	for _, p := range h.lost {
		if (p.Role == base.RoleLearner) == learner {
			from = p
			break
		}
	}
	// The leader sends the data. With copysets, two stores lead all shards of a lost store. A longer queue there would not
	// be faster, but would use up the operators of the whole cluster and run into their deadlines. Other moves do not
	// count, because the snapshots of repairs go first.
	if s := r.v.stores[sh.Leader]; s != nil && r.projected(s).repairs >= 2*r.cfg.StoreSnapshots {
		return
	}
	to, t := r.pickStoreForNeeded(sh, keep, learner, tr)
	if to == nil {
		// If all nodes have a replica already, a faulted replica can only be replaced on its own node. Removing it makes
		// nothing worse: it counts as a voter, but not as a live one.
		if from != nil && from.Flags&PeerFaulted != 0 && r.v.stores[from.Store].alive && t.rejected[filterLimit] == 0 {
			r.remove(sh, from.Store, priority(sh), "the replica is faulted and no other node can hold it, "+
				"so it is rebuilt on the same node")
			return
		}
		if t.rejected[filterLimit] == 0 { // a limit passes soon
			r.recordUnserved(sh, "no node can hold the missing replica", t.candidates(nil, ""))
		}
		return
	}
	op := Operator{Kind: OpAdd, Shard: sh.ID, To: to.ID, Learner: learner, Priority: priority(sh),
		Reason: "the shard has too few replicas"}
	if from != nil {
		op.Kind, op.From, op.Reason = OpMove, from.Store, "replaces a lost replica: "+r.v.whyLost(sh, from)
	}
	r.propose(op, t.candidates(to, r.describeTarget(sh, to)))
}

func (r *round) describeTarget(sh *Shard, s *Store) string {
	a := r.projected(s)
	return fmt.Sprintf("%d replicas, %s", a.replicas, formatBytes(uint64(max(a.bytes, 0)))) + r.copysetNote(sh, s)
}

func (r *round) remove(sh *Shard, from base.StoreID, pr Priority, why string) {
	r.propose(Operator{Kind: OpRemove, Shard: sh.ID, From: from, Priority: pr, Reason: why}, nil)
}

// replaceMisplaced moves one replica that is on the wrong store.
func (r *round) replaceMisplaced(sh *Shard, tr *trace) {
	if sh.need&NeedUnavailable != 0 {
		return
	}
	var buf [16]Placed
	now := r.v.placed(sh, buf[:0])
	fit := sh.rule.Fit(now)
	h := r.v.health(sh)
	// Replicas on stores that must lose them move first. The new place only has to be the best that is available.
	for _, p := range h.leave {
		if r.projected(r.v.stores[p.Store]).out >= r.cfg.StoreSnapshots {
			continue
		}
		learner := p.Role == base.RoleLearner
		keep := r.v.placed(sh, nil, p.Store)
		if f := sh.rule.Fit(keep); learner && f.Learners <= 0 || !learner && f.Voters <= 0 {
			r.remove(sh, p.Store, Comply, p.Store.String()+" is being emptied, and the shard has enough other replicas")
			return
		}
		to, t := r.pickStoreForNeeded(sh, keep, learner, tr)
		if to == nil {
			if t.rejected[filterLimit] == 0 && sh.need&(NeedTrim|NeedRepair) == NeedTrim && fit.Learners < 0 {
				r.removeSurplus(sh, tr) // a learner that a failed move has left behind may occupy the only possible target
			} else if t.rejected[filterLimit] == 0 {
				r.recordUnserved(sh, "no other node can take over the replica on "+p.Store.String(), t.candidates(nil, ""))
			}
			return
		}
		s := r.v.stores[p.Store]
		why := p.Store.String() + " is " + s.Commission.String()
		if s.Commission == Active {
			why = p.Store.String() + " is drained"
		}
		r.propose(Operator{
			Kind: OpMove, Shard: sh.ID, From: p.Store, To: to.ID, Learner: learner, Priority: Comply, Reason: why,
		}, t.candidates(to, r.describeTarget(sh, to)))
		return
	}
	if len(h.leave) > 0 || fit.Misplaced == 0 {
		return // the stores that must lose replicas have reached their limits
	}
	r.improve(sh, now, fit, tr, "rule "+sh.rule.Name()+" does not allow the replica on ",
		"no other node would satisfy rule "+sh.rule.Name()+" better")
}

// improve proposes the move that improves the fit most. reason is completed with the node that gives up its replica. If no move
// helps, it records unserved.
func (r *round) improve(sh *Shard, now []Placed, fit Fit, tr *trace, reason, unserved string) {
	if r.v.hasDeadReplica(sh) {
		tr.note("replicas", "no replica moves while another one does not respond")
		return
	}
	from, to, t := r.bestImprovement(sh, now, fit, tr)
	if to == nil {
		if t.rejected[filterLimit] == 0 {
			r.recordUnserved(sh, unserved, t.candidates(nil, ""))
		}
		return
	}
	r.propose(Operator{
		Kind: OpMove, Shard: sh.ID, From: from.Store.ID, To: to.ID, Learner: from.Learner, Priority: Comply,
		Reason: reason + from.Store.ID.String(),
	}, t.candidates(to, r.describeTarget(sh, to)))
}

// bestImprovement finds the replica and the target store whose move improves the placement most. to is nil if no move
// does.
func (r *round) bestImprovement(sh *Shard, now []Placed, fit Fit, tr *trace) (from Placed, to *Store, t tally) {
	best := fit
	limited := uint16(0) // stores that a limit excludes now may be possible later
	for i := range now {
		if r.projected(now[i].Store).out >= r.cfg.StoreSnapshots {
			limited++
			continue
		}
		keep := r.v.placed(sh, nil, now[i].Store.ID)
		s, f, tt := r.pickStore(sh, keep, now[i].Learner, &best, nil)
		limited += tt.rejected[filterLimit]
		if s == nil || f.Compare(best) <= 0 {
			if to == nil {
				t = tt
			}
			continue
		}
		from, to, best, t = now[i], s, f, tt
	}
	if to == nil {
		t.rejected[filterLimit] = limited
	}
	if to != nil && tr.on() {
		r.pickStore(sh, r.v.placed(sh, nil, from.Store.ID), from.Learner, &fit, tr)
	}
	return from, to, t
}

// spread moves one replica if that spreads the replicas better.
func (r *round) spread(sh *Shard, tr *trace) {
	if sh.need&(NeedUnavailable|NeedRepair) != 0 || r.splitsOrMergesSoon(sh) {
		return
	}
	var buf [16]Placed
	now := r.v.placed(sh, buf[:0])
	r.improve(sh, now, sh.rule.Fit(now), tr, "the replicas are spread better without ", "no move would spread the replicas better")
}

// removeSurplus removes a replica if the shard has too many. A lost replica goes first, then one on a store that must
// lose it, then the one without which the others are spread best, on the fullest store. The leader goes last.
func (r *round) removeSurplus(sh *Shard, tr *trace) {
	if sh.need&(NeedUnavailable|NeedRepair) != 0 {
		return
	}
	var buf [16]Placed
	fit := sh.rule.Fit(r.v.placed(sh, buf[:0]))
	learner := fit.Voters >= 0
	h := r.v.health(sh)
	if !learner && h.live-1 < (h.voters-1)/2+1 {
		r.recordUnserved(sh, "too few voters are alive to remove a replica safely", nil)
		return
	}
	var pick *projectedStore
	var pickFit Fit
	rank := -1
	for i := range sh.Listed() {
		p := &sh.Peers[i]
		if (p.Role == base.RoleLearner) != learner {
			continue
		}
		s := r.v.stores[p.Store]
		k := 1
		switch {
		case s.down || p.Flags&PeerFaulted != 0:
			k = 4
		case s.leaving():
			k = 3
		case p.Store == sh.Leader:
			k = 0
		}
		f := sh.rule.Fit(r.v.placed(sh, nil, p.Store))
		a := r.projected(s)
		tr.candidate(p.Store, outdone, fmt.Sprintf("without this replica the isolation score is %.3f; the node has %d replicas",
			f.Isolation, a.replicas), f.Isolation)
		if pick == nil || k > rank || k == rank && r.betterToRemove(sh, a, f, pick, pickFit) {
			pick, pickFit, rank = a, f, k
		}
	}
	if pick == nil {
		return
	}
	// A voter that does not answer may be lost or may come back. Until that is known, no voter that answers is
	// superfluous.
	if gone := sh.ListedOn(pick.ID); !learner && rank < 4 && pick.alive && gone.Flags&PeerUninitialised == 0 &&
		h.live-1 < h.voters+fit.Voters {
		r.recordUnserved(sh, "a voter is not responding, so none of the healthy voters can be removed", nil)
		return
	}
	why := "the shard has too many replicas"
	if learner {
		why = "the rule does not ask for this learner"
	}
	r.remove(sh, pick.ID, Comply, why)
}

// betterToRemove reports whether a shard should rather lose its replica on a than that on b. fa and fb are the fits without
// them. Between stores that are about equally full, the one outside the shard's copyset goes.
func (r *round) betterToRemove(sh *Shard, a *projectedStore, fa Fit, b *projectedStore, fb Fit) bool {
	layout, on := r.v.layout(sh.rule), sh.stores(nil)
	if x, y := layout.Affinity(a.ID, on), layout.Affinity(b.ID, on); x != y && fa.Compare(fb) == 0 &&
		r.nearlyAsEmpty(a, b) && r.nearlyAsEmpty(b, a) {
		return x < y
	}
	return betterTarget(b, fa, a, fb)
}

// merge merges a shard with its right neighbour. If the two are on different stores, it first moves the replicas of
// the smaller shard to the stores of the other.
func (r *round) merge(l *Shard, tr *trace) {
	right := r.v.Right(l)
	if right == nil || !r.mayServeNeed(right, NeedMerge) || r.boundaries >= r.cfg.Boundaries || l.Leader == 0 || right.Leader == 0 ||
		right.need&(NeedRepair|NeedPlace|NeedTrim|NeedUnavailable|NeedLeaveJoint) != 0 {
		return
	}
	if why := r.v.whyNotMerged(r.cfg, l, right); why != "" {
		tr.note("merge", why)
		return
	}
	mover, stays := right, l
	if l.Size < right.Size {
		mover, stays = l, right
	}
	var from, to *Peer
	for i := range mover.Listed() {
		if p := &mover.Peers[i]; stays.ListedOn(p.Store) == nil && (from == nil || p.Store != mover.Leader) {
			from = p
		}
	}
	if from == nil {
		why := "both shards are idle"
		if base.CutsKeyspace([]byte(l.End)) {
			why = "both shards hold parts of one keyspace"
		}
		r.propose(Operator{
			Kind: OpMerge, Shard: l.ID, Other: right.ID, Priority: Shape,
			Reason: fmt.Sprintf("%s, and together they have only %s", why, formatBytes(l.Size+right.Size)),
		}, nil)
		return
	}
	for i := range stays.Listed() {
		p := &stays.Peers[i]
		if mover.On(p.Store) != nil {
			continue
		}
		if f, no := r.rejects(mover, r.v.stores[p.Store], false); no {
			tr.candidate(p.Store, f.String(), filterWhy[f], 0)
			continue
		}
		if to == nil || r.projected(r.v.stores[p.Store]).in < r.projected(r.v.stores[to.Store]).in {
			to = p
		}
	}
	if to == nil || r.v.hasDeadReplica(mover) || r.projected(r.v.stores[from.Store]).out >= r.cfg.StoreSnapshots {
		return
	}
	op := Operator{
		Kind: OpMove, Shard: mover.ID, From: from.Store, To: to.Store, Priority: Shape,
		Reason: fmt.Sprintf("a merge needs the replicas on the same nodes as %s", stays.ID),
	}
	r.propose(op, nil)
	r.inFlight[stays.ID] = &r.proposed[len(r.proposed)-1] // so that no other operator moves it
}
