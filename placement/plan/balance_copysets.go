package plan

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
)

// Copysets rank below everything else that the planner wants. They take effect in two ways. First, a move that happens
// anyway prefers the target that brings the shard onto one copyset. Second, balanceCopysets gathers the shards that are still
// scattered, a few at a time, when nothing else is to be done.

const (
	// copysetScan limits how many shards of a store balance examines to find a better one to move.
	copysetScan = 4096
	// storesPerGather is the number of stores for each move that balanceCopysets may run at the same time.
	storesPerGather = 16
	// gatherPause is the time between two passes over the scattered shards if the first one found no move.
	gatherPause = 15 * time.Second
)

// gatherState is where balanceCopysets continues.
type gatherState struct {
	next  int // index in the list of scattered shards
	found bool
	until time.Duration // the end of the pause
}

// nearlyAsEmpty reports whether a store is fuller than another by at most the tolerance.
func (r *round) nearlyAsEmpty(a, than *projectedStore) bool {
	return a.next()-than.next() <= r.tolerance(than.replicas, 1)*copyset.Unit
}

// pickPartner returns the store that pickStore prefers to the emptiest one because of its copyset, or else the emptiest. The
// last element of with is the new replica.
func (r *round) pickPartner(sh *Shard, with []Placed, emptiest *projectedStore, fit Fit) *projectedStore {
	layout, added := r.v.layout(sh.rule), &with[len(with)-1]
	var keepBuf, buf [16]base.StoreID
	keep := keepBuf[:0]
	for _, p := range with[:len(with)-1] {
		keep = append(keep, p.Store.ID)
	}
	best := emptiest
	for _, id := range layout.Partners(keep, buf[:0]) {
		a := r.projected(r.v.stores[id])
		if _, no := r.rejects(sh, a.Store, false); no || !r.nearlyAsEmpty(a, emptiest) {
			continue
		}
		added.Store = a.Store
		more := layout.Affinity(id, keep) - layout.Affinity(best.ID, keep)
		if (more > 0 || more == 0 && a.next() < best.next()) && sh.rule.Fit(with).Compare(fit) >= 0 {
			best = a
		}
	}
	return best
}

// copysetNote returns the words to append to the description of a move's target if its copyset has a replica of the shard.
func (r *round) copysetNote(sh *Shard, to *Store) string {
	layout := r.v.layout(sh.rule)
	if layout.Affinity(to.ID, sh.stores(nil)) == 0 {
		return ""
	}
	return fmt.Sprintf("; the shard has another replica on the copyset %s", layout.Of(to.ID))
}

// partnerFor returns the store that brings a shard closest to one copyset if the replica p moves there, with the gain of that
// move. It returns nil unless the gain is above atLeast and accept agrees. The move never makes the shard's fit worse, and
// never makes a store too busy.
func (r *round) partnerFor(sh *Shard, p *Peer, atLeast int, accept func(to *projectedStore, gain int) bool) (*projectedStore, int) {
	var onBuf, buf [16]base.StoreID
	layout, on := r.v.layout(sh.rule), sh.stores(onBuf[:0])
	var best *projectedStore
	for _, id := range layout.Partners(on, buf[:0]) {
		gain := layout.Gain(on, p.Store, id)
		if gain <= atLeast {
			continue
		}
		a := r.projected(r.v.stores[id])
		if accept(a, gain) && r.movable(sh) && r.mayReceive(sh, p, a) && (p.Store != sh.Leader || !r.overloads(sh.Load, a)) {
			best, atLeast = a, gain
		}
	}
	return best, atLeast
}

// gain returns by how much a move brings a shard closer to one copyset.
func (r *round) gain(sh *Shard, from, to *projectedStore) int {
	var buf [16]base.StoreID
	return r.v.layout(sh.rule).Gain(sh.stores(buf[:0]), from.ID, to.ID)
}

// preferCopyset takes a move that evens out the replica counts. It returns the move that is best for the copysets among those
// from a store that is nearly as full to one that is nearly as empty. A shard that has begun to move to another copyset
// therefore finishes before the next one begins.
func (r *round) preferCopyset(pick *Shard, fullest, emptiest *projectedStore) (_ *Shard, from, to *projectedStore) {
	from, to = fullest, emptiest
	shards := r.v.copysets.scattered
	if len(shards) == 0 {
		return pick, from, to
	}
	if len(shards) > copysetScan {
		shards = fullest.shards
	}
	best, start := r.gain(pick, from, to), int(mix(r.p.rounds)%uint64(len(shards)))
	for i := range min(len(shards), copysetScan) {
		sh := shards[(start+i)%len(shards)]
		if sh.scatteredAt == 0 {
			continue
		}
		for j := range sh.Listed() {
			p := &sh.Peers[j]
			source := r.projected(r.v.stores[p.Store])
			if !source.alive || source.out >= r.cfg.StoreSnapshots || !r.nearlyAsEmpty(fullest, source) {
				continue
			}
			if a, gain := r.partnerFor(sh, p, best, func(a *projectedStore, _ int) bool {
				return evensCounts(source, a) && r.nearlyAsEmpty(a, emptiest)
			}); a != nil {
				pick, from, to, best = sh, source, a, gain
			}
		}
	}
	return pick, from, to
}

// firstTarget checks the first move of a shard from one complete copyset to another, which commits it to moving all replicas.
// It returns the store that will be emptiest once the shards that have already begun to move have arrived. It returns nil if
// those shards may be enough to even the stores out. For any other move it returns to.
func (r *round) firstTarget(sh *Shard, from, to *projectedStore, eligible []*projectedStore) *projectedStore {
	layout, scattered := r.v.layout(sh.rule), r.v.copysets.scattered
	incomplete := func(id base.StoreID) bool { return layout.Of(id) == nil || !layout.Of(id).Complete }
	if incomplete(from.ID) || incomplete(to.ID) || sh.scatteredAt != 0 || len(scattered) > 4*r.cfg.Operators {
		return to
	}
	leaving, coming := 0, make(map[base.StoreID]int)
	count := func(o *Shard) {
		on := o.stores(nil)
		if op := r.inFlight[o.ID]; op != nil && op.Kind == OpMove {
			on = append(slices.DeleteFunc(on, func(id base.StoreID) bool { return id == op.From || id == op.To }), op.To)
		}
		if o.rule != sh.rule || layout.Together(on) || slices.ContainsFunc(on, incomplete) {
			return
		}
		leaving += int(bit(slices.Contains(on, from.ID), 1))
		for _, id := range layout.Partners(on, nil) {
			coming[id]++
		}
	}
	for _, o := range scattered {
		count(o)
	}
	for id := range r.inFlight {
		if o := r.v.shards[id]; o != nil && o.scatteredAt == 0 {
			count(o)
		}
	}
	next := func(a *projectedStore) int { return a.weight.Next(a.replicas + coming[a.ID]) }
	for _, a := range eligible {
		if next(a) < next(to) && !incomplete(a.ID) && evensCounts(from, a) && r.mayReceive(sh, sh.ListedOn(from.ID), a) {
			to = a
		}
	}
	if r.operators > 0 && from.weight.Last(from.replicas-leaving) <= next(to) {
		return nil
	}
	return to
}

// balanceCopysets moves replicas of scattered shards to their copysets. It is meant to go unnoticed: it runs only while
// almost no other operator does, and only while all stores are up and none has joined or left lately.
func (r *round) balanceCopysets() {
	r.maker, r.part = "copysets", PartReplicas
	c, state := &r.v.copysets, &r.p.gather
	limit := max(1, len(r.stores)/storesPerGather)
	if len(c.scattered) == 0 || r.cfg.Off&PartReplicas != 0 || r.v.now < state.until || r.operators >= limit || !r.storesAreSteady() {
		return
	}
	g := r.newGatherer()
	s := &search{r: r, state: &r.p.schedulers[schedBytes], left: r.cfg.ScanPerRound}
	for r.operators < limit && !r.atLimit() && s.step() {
		if state.next >= len(c.scattered) {
			if !state.found {
				state.until = r.v.now + gatherPause
			}
			state.next, state.found = 0, false
			return
		}
		r.scanned++
		sh := c.scattered[state.next]
		state.next++
		if g.gather(sh, s) {
			g, state.found = r.newGatherer(), true
		}
	}
}

// storesAreSteady reports whether the copysets have been unchanged for a while, and no store seems to be restarting.
func (r *round) storesAreSteady() bool {
	return r.v.now-r.v.copysets.changed >= r.cfg.Settle &&
		!slices.ContainsFunc(r.v.order, func(s *Store) bool { return s.keepsReplicas() && (!s.alive || s.Drain != DrainNone) })
}

// gatherer holds the bounds within which a move for copysets must stay, so that no other part of balance undoes it.
type gatherer struct {
	*round
	fill      fillRange
	byteLimit int64
	// If any store is busy, leaders must stay within fewestLeaders and mostLeaders.
	busy                                        bool
	fewestLeaders, mostLeaders, leaderTolerance int
}

func (r *round) newGatherer() gatherer {
	eligible, leading := r.eligible(), r.eligibleToLead()
	g := gatherer{round: r, fill: r.fillRange(eligible), byteLimit: r.byteLimit(eligible)}
	if !g.fill.even() {
		g.byteLimit = math.MaxInt64 // bytes are balanced only while the counts are even
	}
	var total int
	g.fewestLeaders, g.mostLeaders, total = counts(leading, byLeaders)
	g.leaderTolerance = r.tolerance(total, len(leading))
	for i := range measures {
		_, hi := measures[i].meanAndMax(leading)
		g.busy = g.busy || hi > measures[i].least
	}
	return g
}

// gather proposes a move that brings a shard closer to one copyset, and reports whether it found one. If the replica counts
// allow no such move, it looks for another shard that can move the opposite way.
func (g *gatherer) gather(sh *Shard, s *search) bool {
	if g.v.now-sh.ConfChanged < g.cfg.Settle {
		return false
	}
	from, to, _ := g.bestMove(sh, g.countsAllow)
	var back *Shard
	if to == nil {
		var gain int
		from, to, gain = g.bestMove(sh, func(_, _ *projectedStore, gain int, complete bool) bool { return gain > 0 && complete })
		if to == nil || g.operators+2 > g.cfg.Operators {
			return false
		}
		s.eachShard(to, func(o *Shard) bool {
			if p := o.ListedOn(to.ID); p != nil && o.scatteredAt != 0 && o.Leader != to.ID && gain+g.gain(o, to, from) > 0 &&
				g.movable(o) && g.loadAllows(o, to, from) && g.mayReceive(o, p, from) {
				back = o
			}
			return back == nil
		})
		if back == nil {
			return false
		}
	}
	g.move(sh, from, to, fmt.Sprintf("the shard has another replica on the copyset %s", g.v.layout(sh.rule).Of(to.ID)))
	if back != nil {
		g.move(back, to, from, "in exchange for "+sh.ID.String()+", which moves to its copyset")
	}
	return true
}

// bestMove returns the move that brings a shard closest to one copyset, or nil. Among equal moves it prefers a follower's.
// accept is told whether the copyset of the source is complete.
func (g *gatherer) bestMove(sh *Shard, accept func(from, to *projectedStore, gain int, complete bool) bool) (
	from, to *projectedStore, best int) {
	layout := g.v.layout(sh.rule)
	best = -1
	for i := range sh.Listed() {
		p := &sh.Peers[i]
		source, own, atLeast := g.projected(g.v.stores[p.Store]), layout.Of(p.Store), best
		if from != nil && from.ID == sh.Leader && best > 0 {
			atLeast--
		}
		a, gain := g.partnerFor(sh, p, atLeast, func(a *projectedStore, gain int) bool {
			return own != nil && own != layout.Of(a.ID) && accept(source, a, gain, own.Complete) && g.loadAllows(sh, source, a)
		})
		if a != nil {
			from, to, best = source, a, gain
		}
	}
	return from, to, best
}

// countsAllow reports whether the replica counts allow a move with a gain of at least 0.
func (g *gatherer) countsAllow(from, to *projectedStore, gain int, complete bool) bool {
	// A move without gain hands a shard to a copyset that has more room. The stores of an incomplete copyset need scattered
	// shards to get their share, so they give up only what they have too much.
	if gain == 0 || !complete {
		return evensCounts(from, to)
	}
	return from.last() >= to.next() || g.fill.allows(from, to)
}

// loadAllows reports whether both stores are free of other moves, and whether a move keeps bytes and leaders within their bounds.
func (g *gatherer) loadAllows(sh *Shard, from, to *projectedStore) bool {
	if from.out > 0 || to.in > 0 || to.weight.Scale(to.bytes+int64(sh.Size)) > g.byteLimit {
		return false
	}
	return !g.busy || sh.Leader != from.ID || from.leaders > to.leaders ||
		max(g.mostLeaders, to.leaders+1)-min(g.fewestLeaders, from.leaders-1) <= g.leaderTolerance
}

// describeCopyset says how the replicas of a shard relate to the copysets. It is empty if the shard's rule has no copysets.
func (v *ClusterView) describeCopyset(sh *Shard) string {
	layout, on := v.layout(sh.rule), sh.stores(nil)
	if layout == nil || len(on) == 0 || sh.meta() {
		return ""
	}
	if layout.Together(on) {
		return fmt.Sprintf("all replicas are on the copyset %s", layout.Of(on[0]))
	}
	for _, id := range on {
		if set := layout.Of(id); set != nil && !set.Complete {
			return fmt.Sprintf("the copyset %s has too few nodes for all replicas, so the shard also uses other nodes", set)
		}
	}
	return "the replicas are not on one copyset; the driver gathers such shards a few at a time, " +
		"as far as the placement rules, even fill and even load allow"
}

// describeCopysetsOf returns one line for each copyset of a store, in ascending order. Each rule has its own copysets.
func (v *ClusterView) describeCopysetsOf(s *Store) (lines []string) {
	for _, layout := range v.copysets.layouts {
		set := layout.Of(s.ID)
		switch {
		case set == nil:
		case set.Complete:
			lines = append(lines, fmt.Sprintf("the node belongs to the copyset %s", set))
		default:
			lines = append(lines, fmt.Sprintf("the node belongs to the incomplete copyset %s, so it also shares shards with other nodes", set))
		}
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}
