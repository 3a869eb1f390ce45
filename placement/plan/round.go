package plan

import (
	"cmp"
	"fmt"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/freespace"
)

// projectedStore is a store as it will be when all running operators are done, with the number of snapshots and
// transfers that it takes part in now.
type projectedStore struct {
	*Store
	replicas, leaders  int
	bytes              int64
	load               LoadSum
	in, out, transfers int
	repairs            int    // snapshots that it has to send as the leader of shards that need repair
	incoming           uint64 // bytes on their way to it
	vetoed             bool   // by the caller of a Picker
}

// last and next return the fill of the store at its last replica and at the next one; see copyset.Weight.
func (a *projectedStore) last() int { return a.weight.Last(a.replicas) }
func (a *projectedStore) next() int { return a.weight.Next(a.replicas) }

// scaledBytes returns the bytes of the store, scaled to a disk of the median size.
func (a *projectedStore) scaledBytes() int64 { return a.weight.Scale(a.bytes) }

// round is the state of one planning round. Nothing of it is kept for the next.
type round struct {
	v        *ClusterView
	cfg      *Config
	p        *Planner
	stores   []projectedStore // by Store.index
	inFlight map[base.ShardID]*Operator
	// anchors are the shards to whose stores a neighbour is moving for a merge. If they moved too, it would never catch up.
	anchors map[base.ShardID]bool
	// operators and boundaries count what runs and what this round has proposed.
	operators, boundaries int
	proposed              []Operator
	decisions             []Decision
	maker                 string // the checker or scheduler at work
	part                  Parts
	need                  Need // that is being served
	scanned               int
	leading               []*projectedStore // eligibleToLead, once overloads has needed it
	swaps                 int               // shards looked at for a swap of leaderships
	recovered             bool              // stores may be chosen that are slow, or have been well again for a short time only
}

func newRound(p *Planner, v *ClusterView, cfg *Config, running []*Operator) *round {
	r := &round{
		v: v, cfg: cfg, p: p, stores: make([]projectedStore, len(v.order)),
		inFlight: make(map[base.ShardID]*Operator, len(running)), anchors: make(map[base.ShardID]bool),
	}
	for i, s := range v.order {
		r.stores[i] = projectedStore{Store: s, replicas: s.Replicas, leaders: s.Leaders, bytes: int64(s.Bytes), load: s.Load}
	}
	for _, op := range running {
		r.addInFlight(op)
	}
	return r
}

// addInFlight counts an operator as running, and applies its effects to the projected stores.
func (r *round) addInFlight(op *Operator) {
	r.operators++
	if op.Kind == OpSplit || op.Kind == OpMerge {
		r.boundaries++
	}
	r.inFlight[op.Shard] = op
	if op.joins != 0 {
		r.anchors[op.joins] = true
	}
	if op.Other != 0 {
		r.inFlight[op.Other] = op
	}
	// The shard's need identifies a repair, because an operator that an earlier driver started has no priority.
	if sh := r.v.shards[op.Shard]; sh != nil && sh.need&NeedRepair != 0 && (op.Kind == OpMove || op.Kind == OpAdd) &&
		r.v.stores[sh.Leader] != nil {
		r.projected(r.v.stores[sh.Leader]).repairs++
	}
	for _, e := range op.effects(r.v) {
		s := r.v.stores[e.Store]
		if s == nil {
			continue
		}
		a := &r.stores[s.index]
		a.replicas += e.Replicas
		a.leaders += e.Leaders
		a.bytes += e.Bytes
		a.incoming += e.Arriving
		a.load.Requests += e.Load.Requests
		a.load.Bytes += e.Load.Bytes
		a.load.CPUMicros += e.Load.CPUMicros
		a.in += e.In
		a.out += e.Out
		a.transfers += e.Transfers
	}
}

func (r *round) projected(s *Store) *projectedStore { return &r.stores[s.index] }

// atLimit reports whether the present checker or scheduler may propose no more operators. Balance and merges may use
// three quarters of the limit, so that they never delay a repair.
func (r *round) atLimit() bool {
	limit := r.cfg.Operators
	if r.part&(PartMerge|PartReplicas|PartLeaders|PartHot) != 0 && r.maker != "evict" {
		limit -= limit / 4
	}
	return r.operators >= limit
}

// propose adds an operator to the result of the round and counts it as running.
func (r *round) propose(op Operator, candidates []Candidate) {
	sh := r.v.shards[op.Shard]
	op.Epoch, op.Created = sh.Epoch, r.v.now
	op.Maker = r.maker
	if op.Kind == OpMove || op.Kind == OpRemove {
		op.Replica = sh.ListedOn(op.From).Replica
	}
	if op.Kind == OpMove || op.Kind == OpAdd {
		op.Bytes = sh.Size
	}
	op.Deadline = r.v.now + deadline(&op, r.cfg)
	r.proposed = append(r.proposed, op)
	r.addInFlight(&r.proposed[len(r.proposed)-1])
	r.decisions = append(r.decisions, Decision{
		At: r.v.now, By: r.maker, Shard: op.Shard, Stores: [2]base.StoreID{op.From, op.To},
		Outcome: op.String(), Candidates: candidates, op: len(r.proposed),
	})
}

// recordUnserved records in the journal that nothing can be done about the need of a shard, and makes that need pause.
func (r *round) recordUnserved(sh *Shard, why string, candidates []Candidate) {
	r.decisions = append(r.decisions, Decision{
		At: r.v.now, By: r.maker, Shard: sh.ID, Outcome: "no action: " + why, Candidates: candidates,
	})
	if r.p.waitsForReports {
		return // the next report may bring what is missing
	}
	w := r.p.backoffs[sh.ID]
	if w == nil || r.v.now >= w.until {
		w = r.p.backoff(sh.ID, r.v.now)
	}
	w.unserved |= r.need
}

// hasRoom reports whether a store can take n more bytes. Some of the disk must stay free after these bytes and all
// that are on their way. Balance asks for half as much free space again. Otherwise a nearly full store and one that is
// just full enough would exchange shards for ever.
func (a *projectedStore) hasRoom(n uint64, balance bool) bool {
	if a.Disk != DiskOK {
		return false
	}
	if a.DiskCapacity == 0 {
		return true
	}
	return a.DiskFree >= a.keepFree(balance)+n+a.incoming
}

// keepFree returns how much of a store's disk must stay free: the margin above the threshold that the store reports.
// If it reports none, that is a tenth of the disk, but at most 16 GiB.
func (s *Store) keepFree(balance bool) uint64 {
	share := min(s.DiskCapacity/100*10, 16<<30)
	keep := freespace.MinFreeForReplicas(s.DiskLow, share, s.diskLowIsSet)
	if s.DiskLow == 0 {
		keep = share
	}
	if balance {
		keep += keep / 2
	}
	return keep
}

// storesWithoutRoom returns the number of stores whose disk is too full for balance to give them replicas.
func (r *round) storesWithoutRoom() (n int) {
	for i := range r.stores {
		if a := &r.stores[i]; a.takesReplicas() && a.alive && !a.hasRoom(0, true) {
			n++
		}
	}
	return n
}

// shortOfSpace reports whether replicas should move off a store because its disk is too full.
func (a *projectedStore) shortOfSpace() bool {
	return a.Disk != DiskOK || a.DiskCapacity > 0 && a.DiskFree < a.keepFree(false)
}

// rejects returns the filter that keeps a replica of a shard off a store, and false if no filter does. It does not
// compare fits.
func (r *round) rejects(sh *Shard, s *Store, balance bool) (filter, bool) {
	a := r.projected(s)
	allowed, _ := sh.rule.Allows(s)
	switch {
	case sh.On(s.ID) != nil:
		return filterHolds, true
	case s.leaving() || s.Drain != DrainNone || !s.Listed || a.vetoed:
		return filterLeaving, true
	case !s.alive:
		return filterDead, true
	case !allowed:
		return filterRule, true
	case s.slow && (!r.recovered || s.Unhealthy != ""):
		return filterUnhealthy, true
	case !a.hasRoom(sh.Size, balance):
		return filterSpace, true
	case a.in >= r.cfg.StoreSnapshots:
		return filterLimit, true
	case r.p.backoffs[sh.ID].failure(s.ID, r.v.now).avoided, balance && r.v.now < r.p.streaks[s.ID].until:
		return filterFailed, true
	}
	return 0, false
}

// pickStore chooses the store for a new replica of a shard; keep are the replicas that stay. The best fit wins. Among
// equal fits, a store in a copyset with the other replicas wins if it is nearly as empty as the emptiest. Otherwise the
// fewest replicas, the fewest bytes and the lowest id decide. If floor is not nil, a store with a worse fit is not chosen.
func (r *round) pickStore(sh *Shard, keep []Placed, learner bool, minFit *Fit, tr *trace) (*Store, tally) {
	var best *projectedStore
	var bestFit Fit
	var t tally
	var buf [17]Placed
	with := append(append(buf[:0], keep...), Placed{})
	for i := range r.stores {
		a := &r.stores[i]
		f, rejected := r.rejects(sh, a.Store, false)
		var fit Fit
		if !rejected || f == filterLimit || f == filterFailed { // callers wait for such a store, unless its fit is too bad anyway
			with[len(keep)] = Placed{a.Store, learner}
			fit = sh.rule.Fit(with)
			if minFit != nil && !fit.keeps(*minFit) {
				f, rejected = filterFit, true
			}
		}
		if rejected {
			t.rejected[f]++
			tr.candidate(a.ID, f.String(), filterWhy[f], fit.Isolation)
			continue
		}
		t.passed++
		if tr.on() {
			tr.candidate(a.ID, outdone, fmt.Sprintf("isolation %.3f, %d misplaced, %d replicas, %s", fit.Isolation, fit.Misplaced,
				a.replicas, formatBytes(uint64(max(a.bytes, 0)))), fit.Isolation)
		}
		if best == nil || betterTarget(a, fit, best, bestFit) {
			best, bestFit = a, fit
		}
	}
	if best == nil {
		return nil, t
	}
	best = r.pickPartner(sh, with, best, bestFit)
	if tr.on() {
		for i := range tr.candidates {
			if c := &tr.candidates[i]; c.What == best.ID.String() {
				c.Verdict = chosen
				c.Detail += r.copysetNote(sh, best.Store)
			}
		}
	}
	return best.Store, t
}

func betterTarget(a *projectedStore, fa Fit, b *projectedStore, fb Fit) bool {
	if c := fa.Compare(fb); c != 0 {
		return c > 0
	}
	return cmp.Or(cmp.Compare(a.next(), b.next()), cmp.Compare(a.scaledBytes(), b.scaledBytes()), cmp.Compare(a.ID, b.ID)) < 0
}

// mayServeNeed reports whether the planner may propose an operator for the need of a shard: no other operator runs on
// the shard, and the shard does not pause. A shard in a joint configuration cannot be split, so its split pauses with the rest.
func (r *round) mayServeNeed(sh *Shard, need Need) bool {
	w := r.p.backoffs[sh.ID]
	switch {
	case r.inFlight[sh.ID] != nil, need == NeedMerge && r.anchors[sh.ID]:
		return false
	case w == nil || r.v.now >= w.until:
		return true
	case need == NeedSplit:
		return !sh.joint() && r.v.now >= w.splitUntil
	}
	return w.unserved != 0 && w.unserved&need == 0
}

// mayBalance reports whether balance may move a shard. No operator may run on it, and none may have failed lately. A
// shard that pauses only because no store was found for its need may still be moved.
func (r *round) mayBalance(sh *Shard) bool {
	w := r.p.backoffs[sh.ID]
	return r.inFlight[sh.ID] == nil && !r.anchors[sh.ID] && (w == nil || w.retryOnNewStores || r.v.now >= w.until)
}
