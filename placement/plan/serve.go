package plan

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// One function serves each kind of need. It proposes at most one operator for the shard.

// serve visits the shards with a need, the most urgent first.
func (r *round) serve(k needHandler) {
	if r.cfg.Off&k.part != 0 {
		return
	}
	need := k.need
	r.maker, r.part, r.need = k.by, k.part, need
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
	// A new driver needs the leader's descriptor, and does not take a store for lost whose first report it still awaits.
	awaited := func(p *Peer) bool { return r.v.stores[p.Store].mustReport() && !r.v.stores[p.Store].Full }
	if r.p.waitsForReports && (sh.Leader == 0 || slices.ContainsFunc(h.lost, awaited)) {
		return
	}
	var lost []base.StoreID
	for _, p := range h.lost {
		lost = append(lost, p.Store)
	}
	keep := r.v.placed(sh, nil, lost...)
	fit := sh.rule.Fit(keep)
	// The shard lacks a replica, so it waits for a silent store only as long as a restart takes.
	c := &vacancy{shard: sh, keep: keep, learner: fit.Voters <= 0, timeout: r.cfg.Grace}
	var from *Peer // the lost replica with the role of the new one
	for _, p := range h.lost {
		learner := p.Role == base.RoleLearner
		if c.learner && !fit.lacks(learner) {
			r.remove(sh, p.Store, priority(sh), "the replica is lost, and the shard has enough others")
			return
		}
		if from == nil && learner == c.learner {
			from = p
		}
	}
	if fit.Voters < 0 { // the learner may need the store of a surplus voter
		r.trim(sh, tr)
		return
	}
	c.extra = from == nil && !c.learner
	minFit := r.minFit(c)
	if r.repairWithOwnStores(c, minFit, tr) {
		return
	}
	if c.extra && minFit == nil && r.dropEvenVoter(sh) {
		return
	}
	// The leader sends the data. With copysets, two stores lead all shards of a lost store. A longer queue there would not
	// be faster, but would use up the operators of the whole cluster and run into their deadlines. Other moves do not
	// count, because the snapshots of repairs go first. The limit is little more than one target may receive. A new node thus
	// gets a large part of the senders' bandwidth, and fewer replicas have to move to it a second time.
	queue := r.cfg.StoreSnapshots + min(r.cfg.StoreSnapshots, 2*spareMoves)
	if s := r.v.stores[sh.Leader]; s != nil && r.projected(s).repairs >= queue {
		return
	}
	to, t := r.fill(c, minFit, tr)
	// Removing a faulted replica makes nothing worse: it counts as a voter, but not as a live one.
	if from != nil && from.Flags&PeerFaulted != 0 && r.v.stores[from.Store].alive {
		own := r.v.stores[from.Store]
		only := to == nil && t.rejected[filterLimit] == 0 && (minFit == nil || !r.p.waitsForReports)
		safest := minFit != nil && own.Unhealthy == "" && own.takesReplicas() && r.couldHold(c, own) && c.fitOn(own).saferThan(*minFit)
		if only || safest {
			r.remove(sh, own.ID, priority(sh), "the replica is faulted and no other node can take its place, "+
				"so it is rebuilt on the same node")
			return
		}
	}
	if to == nil {
		if minFit == nil {
			r.recordUnserved(sh, "no node can hold the missing replica", t.candidates(nil, ""))
		}
		return
	}
	if r.awaitsPair(c, to, tr) {
		return
	}
	op := Operator{Kind: OpAdd, Shard: sh.ID, To: to.ID, Learner: c.learner, Priority: priority(sh),
		Reason: "the shard has too few replicas"}
	if from != nil {
		op.Kind, op.From, op.Reason = OpMove, from.Store, "replaces a lost replica: "+r.v.whyLost(sh, from)
	}
	r.propose(op, t.candidates(to, r.describeTarget(sh, to)))
}

// lacks reports whether a placement has too few replicas of a role.
func (f Fit) lacks(learner bool) bool {
	if learner {
		return f.Learners > 0
	}
	return f.Voters > 0
}

// repairWithOwnStores serves a vacancy whose best store has a replica in the other role. It returns false if there is no such store.
func (r *round) repairWithOwnStores(c *vacancy, minFit *Fit, tr *trace) bool {
	sh := c.shard
	promote := func(s *Store) {
		if r.awaitsPair(c, s, tr) {
			return
		}
		r.propose(Operator{Kind: OpPromote, Shard: sh.ID, To: s.ID, Priority: priority(sh), Reason: "the shard has too few voters"}, nil)
	}
	// If there is a learner that the rule does not ask for, promoting it is the quickest way to another voter.
	ready, fit := r.bestSurplusLearner(c, func(s *Store) bool { return s.alive && sh.On(s.ID).Flags == 0 })
	promotable := ready != nil && (minFit == nil || !minFit.saferThan(fit))
	if promotable {
		minFit = &fit
	}
	other, otherFit := r.bestSurplusLearner(c, func(s *Store) bool { return r.couldHold(c, s) })
	switch {
	case other != nil && (minFit == nil || otherFit.saferThan(*minFit)):
		r.remove(sh, other.ID, priority(sh), "the learner has not caught up, and "+needsRole(sh, other, base.RoleVoter))
		return true
	case promotable:
		promote(ready)
		return true
	}
	switch d := r.detourFor(c, minFit); {
	case d == nil:
		return false
	case d.freed.Learner:
		promote(d.freed.Store) // the voter is urgent, so the rest of the detour follows later
	default:
		r.beginDetour(sh, d)
	}
	return true
}

// bestSurplusLearner returns the accepted store whose learner would, as a voter, give the best fit. It returns nil unless the vacancy is
// that of a voter, and the shard has too many learners.
func (r *round) bestSurplusLearner(c *vacancy, accept func(*Store) bool) (best *Store, bestFit Fit) {
	rule := c.shard.rule
	if c.learner || rule.Fit(c.keep).Learners >= 0 {
		return nil, Fit{}
	}
	for i, p := range c.keep {
		if allowed, _ := rule.Allows(p.Store); !allowed || !p.Learner || p.Store.leaving() || !accept(p.Store) {
			continue
		}
		after := slices.Clone(c.keep)
		after[i].Learner = false
		if fit := rule.Fit(after); best == nil || fit.Compare(bestFit) > 0 {
			best, bestFit = p.Store, fit
		}
	}
	return best, bestFit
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
	fit := sh.rule.Fit(r.v.placed(sh, nil))
	if fit.Learners < 0 && sh.need&NeedRepair == 0 {
		r.trim(sh, tr) // a learner that a failed move has left behind may occupy the best target
		return
	}
	h := r.v.health(sh)
	// Replicas on stores that must lose them move first.
	for _, p := range h.leave {
		if r.projected(r.v.stores[p.Store]).out >= r.cfg.StoreSnapshots {
			continue
		}
		learner := p.Role == base.RoleLearner
		c := r.vacate(sh, p.Store, learner)
		if !sh.rule.Fit(c.keep).lacks(learner) {
			r.removeSpare(sh, p, p.Store.String()+" is being emptied, and the shard has enough other replicas")
			return
		}
		minFit := r.minFit(&c)
		if d := r.detourFor(&c, minFit); d != nil {
			r.beginDetour(sh, d)
			return
		}
		to, t := r.fill(&c, minFit, tr)
		if to == nil {
			if minFit == nil {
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
	r.improve(sh, tr, "rule "+sh.rule.Name()+" does not allow the replica on ",
		"no other node would satisfy rule "+sh.rule.Name()+" better")
}

// improve proposes the move that improves the fit most. reason is completed with the node that gives up its replica. If no move
// helps, it records unserved.
func (r *round) improve(sh *Shard, tr *trace, reason, unserved string) {
	if r.v.hasDeadReplica(sh) {
		tr.note("replicas", "no replica moves while another one does not respond")
		return
	}
	now := r.v.placed(sh, nil)
	fit := sh.rule.Fit(now)
	minFit := fit.withoutPreferences()
	for _, p := range now {
		c := r.vacate(sh, p.Store.ID, p.Learner)
		if f := r.minFit(&c); f != nil && f.Compare(minFit) > 0 {
			minFit = *f
		}
	}
	if d := r.detourToImprove(sh, minFit); d != nil {
		r.beginDetour(sh, d)
		return
	}
	from, to, t := r.bestImprovement(sh, now, fit, minFit, tr)
	if to == nil {
		if t.rejected[filterLimit] == 0 && !minFit.saferThan(fit) {
			r.recordUnserved(sh, unserved, t.candidates(nil, ""))
		}
		return
	}
	r.propose(Operator{
		Kind: OpMove, Shard: sh.ID, From: from.Store.ID, To: to.ID, Learner: from.Learner, Priority: Comply,
		Reason: reason + from.Store.ID.String(),
	}, t.candidates(to, r.describeTarget(sh, to)))
}

// bestImprovement finds the replica and the target store whose move improves the placement most, and reaches the floor. to is nil
// if no move does.
func (r *round) bestImprovement(sh *Shard, now []Placed, fit, minFit Fit, tr *trace) (from Placed, to *Store, t tally) {
	pick := func(c *vacancy, tr *trace) (*Store, tally) {
		if minFit.saferThan(fit) { // that is worth a slow store, or another attempt
			return r.fill(c, &minFit, tr)
		}
		return r.pickStore(sh, c.keep, c.learner, &fit, tr)
	}
	best := fit
	limited := uint16(0) // stores that a limit excludes now may be possible later
	for _, p := range now {
		if r.projected(p.Store).out >= r.cfg.StoreSnapshots {
			limited++
			continue
		}
		c := r.vacate(sh, p.Store.ID, p.Learner)
		s, tt := pick(&c, nil)
		limited += tt.rejected[filterLimit]
		if s != nil && c.fitOn(s).Compare(best) > 0 {
			from, to, best, t = p, s, c.fitOn(s), tt
		} else if to == nil {
			t = tt
		}
	}
	if to == nil {
		t.rejected[filterLimit] = limited
	} else if tr.on() {
		c := r.vacate(sh, from.Store.ID, from.Learner)
		pick(&c, tr)
	}
	return from, to, t
}

// spread moves one replica if that spreads the replicas better.
func (r *round) spread(sh *Shard, tr *trace) {
	splitsFirst := sh.need&NeedSplit != 0 && r.cfg.Off&PartSplit == 0 && r.mayServeNeed(sh, NeedSplit)
	if sh.need&(NeedUnavailable|NeedRepair) != 0 || splitsFirst {
		return
	}
	r.improve(sh, tr, "the replicas are spread better without ", "no move would spread the replicas better")
}

// removeSurplus trims a shard that needs no repair.
func (r *round) removeSurplus(sh *Shard, tr *trace) {
	if sh.need&(NeedUnavailable|NeedRepair) == 0 {
		r.trim(sh, tr)
	}
}

// trim removes one replica of a shard that has too many. A lost replica goes first, then one on a store that must lose it, then the
// one without which the others are placed best.
func (r *round) trim(sh *Shard, tr *trace) {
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
	why := "the shard has too many replicas"
	if learner {
		why = "the rule does not ask for this learner"
	}
	r.removeSpare(sh, sh.ListedOn(pick.ID), why)
}

// removeSpare removes a replica that the rule does not need. A voter that does not respond may be lost or may come back. Until that is
// known, no working voter is spare: five voters of which one is silent survive another failure, but four do not.
func (r *round) removeSpare(sh *Shard, spare *Peer, why string) {
	isIdleVoter := func(p Peer) bool {
		return p.Role != base.RoleLearner && (!r.v.responds(sh, &p) || p.Flags&PeerUninitialised != 0)
	}
	if spare.Role != base.RoleLearner && !isIdleVoter(*spare) && slices.ContainsFunc(sh.Listed(), isIdleVoter) {
		r.recordUnserved(sh, "a voter is not responding, so none of the healthy voters can be removed", nil)
		return
	}
	r.remove(sh, spare.Store, Comply, why)
}

// responds reports whether a replica runs, and is heard by its leader.
func (v *ClusterView) responds(sh *Shard, p *Peer) bool {
	return v.stores[p.Store].alive && p.Flags&(PeerFaulted|PeerSilent) == 0 && v.leaderHears(sh, p)
}

// betterToRemove reports whether a shard should rather lose its replica on a than that on b. fa and fb are the fits without
// them. If those are equal, the leader stays. Between stores that are about equally full, the one outside the shard's copyset goes.
func (r *round) betterToRemove(sh *Shard, a *projectedStore, fa Fit, b *projectedStore, fb Fit) bool {
	if c := cmp.Or(fa.Compare(fb), cmp.Compare(bit(b.ID == sh.Leader, 1), bit(a.ID == sh.Leader, 1))); c != 0 {
		return c > 0
	}
	layout, on := r.v.layout(sh.rule), sh.stores(nil)
	if x, y := layout.Affinity(a.ID, on), layout.Affinity(b.ID, on); x != y && r.nearlyAsEmpty(a, b) && r.nearlyAsEmpty(b, a) {
		return x < y
	}
	return betterTarget(b, fa, a, fb)
}

// merge merges a shard with its right neighbour. If the two are on different stores, it first moves the replicas of
// one to the stores of the other: those of the shard that is placed worse, or else of the smaller one.
func (r *round) merge(l *Shard, tr *trace) {
	right := r.v.rightOf(l)
	if right == nil || !r.mayServeNeed(right, NeedMerge) || r.boundaries >= r.cfg.Boundaries || l.Leader == 0 || right.Leader == 0 ||
		r.v.servable(right, right.need)&(NeedRepair|NeedPlace|NeedTrim|NeedUnavailable|NeedLeaveJoint) != 0 {
		return
	}
	if why := r.v.whyNotMerged(r.cfg, l, right); why != "" {
		tr.note("merge", why)
		return
	}
	if sameStores(l, right) {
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
	mover, stays := right, l
	byFit := l.rule.Fit(r.v.placed(l, nil)).Compare(l.rule.Fit(r.v.placed(right, nil)))
	if cmp.Or(byFit, cmp.Compare(l.Size, right.Size)) < 0 {
		mover, stays = l, right
	}
	from, to := r.alignment(mover, stays, tr)
	if to == nil || r.v.hasDeadReplica(mover) {
		return
	}
	r.propose(Operator{
		Kind: OpMove, Shard: mover.ID, From: from, To: to.ID, Priority: Shape, joins: stays.ID,
		Reason: fmt.Sprintf("a merge needs the replicas on the same nodes as %s", stays.ID),
	}, nil)
}

// alignment returns a move of a replica of mover to a store of stays that keeps the fit. The leader moves last. to is nil if no
// such move can start now.
func (r *round) alignment(mover, stays *Shard, tr *trace) (from base.StoreID, to *projectedStore) {
	for _, q := range stays.Listed() {
		a := r.projected(r.v.stores[q.Store])
		if f, no := r.rejects(mover, a.Store, false); no {
			tr.candidate(a.ID, f.String(), filterWhy[f], 0)
			continue
		}
		for _, p := range mover.Listed() {
			mayLeave := stays.ListedOn(p.Store) == nil && r.projected(r.v.stores[p.Store]).out < r.cfg.StoreSnapshots
			better := to == nil || from == mover.Leader || (p.Store != mover.Leader && a.in < to.in)
			if mayLeave && better && r.v.keepsFit(mover, &p, a.Store) {
				from, to = p.Store, a
			}
		}
	}
	return from, to
}
