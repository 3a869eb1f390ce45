package plan

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// measure is one way to measure load.
type measure struct {
	text  func(sum int64) string
	of    func(Load) int64
	sum   func(*LoadSum) int64
	least int64 // a store with less is never too busy
}

var measures = [...]measure{
	{func(n int64) string { return fmt.Sprintf("%d requests per second", n) },
		func(l Load) int64 { return int64(l.Requests()) }, func(s *LoadSum) int64 { return s.Requests }, minHotRequests},
	{func(n int64) string { return formatBytes(uint64(max(n, 0))) + " per second" },
		func(l Load) int64 { return int64(l.Bytes()) }, func(s *LoadSum) int64 { return s.Bytes }, minHotRequests << 12},
	{func(micros int64) string { return fmt.Sprintf("%d %% CPU", micros/10_000) },
		func(l Load) int64 { return int64(l.CPUMicros) }, func(s *LoadSum) int64 { return s.CPUMicros }, minHotRequests * 100},
}

// balanceLoad moves the leadership of busy shards off the busiest store and keeps the numbers of leaders even. If the
// numbers allow no transfer, a quiet shard is transferred in return. If all other voters are on busy stores, the
// replica moves. A round treats one shard, by the measure that is furthest from even, because loads are averages that
// follow a change late.
func (r *round) balanceLoad() {
	r.maker, r.part = "hot", PartHot
	if r.cfg.Off&PartHot != 0 || r.atLimit() {
		return
	}
	eligible := r.eligibleToLead()
	if len(eligible) < 2 {
		return
	}
	var worst *measure
	ratio := hotRatio
	for i := range measures {
		m := &measures[i]
		mean, hi := m.meanAndMax(eligible)
		if hi > m.least && mean > 0 && float64(hi)/mean > ratio {
			worst, ratio = m, float64(hi)/mean
		}
	}
	if worst == nil {
		return
	}
	from := slices.MaxFunc(eligible, func(a, b *projectedStore) int {
		return cmp.Or(cmp.Compare(worst.sum(&a.load), worst.sum(&b.load)), cmp.Compare(b.ID, a.ID))
	})
	if from.transfers >= r.cfg.StoreTransfers {
		return
	}
	var hot []*Shard
	mean, _ := worst.meanAndMax(eligible)
	least := max(1, (worst.sum(&from.load)-int64(mean))/10) // a smaller load is not worth a transfer
	if slices.ContainsFunc(eligible, func(a *projectedStore) bool { return a.weight < from.weight }) {
		least = 1 // a large store may be busy only because it has many shards
	}
	for _, sh := range from.shards {
		if sh.Leader == from.ID && worst.of(sh.Load) >= least && r.v.now-sh.Led >= leaderCooldown && r.mayMoveLeader(sh, from) {
			hot = append(hot, sh)
		}
	}
	slices.SortFunc(hot, func(a, b *Shard) int {
		return cmp.Or(cmp.Compare(worst.of(b.Load), worst.of(a.Load)), cmp.Compare(a.ID, b.ID))
	})
	_, _, total := counts(eligible, byLeaders)
	tol := r.tolerance(total, len(eligible))
	for _, sh := range hot[:min(len(hot), 64)] {
		if r.moveLoadOff(worst, sh, from, eligible, tol) {
			return
		}
	}
}

// compare describes the loads of two stores.
func (m *measure) compare(from, to *projectedStore) string {
	return fmt.Sprintf("%s has %s and %s has %s", from.ID, m.text(m.sum(&from.load)), to.ID, m.text(m.sum(&to.load)))
}

// meanAndMax returns the mean and the largest of a measure.
func (m *measure) meanAndMax(stores []*projectedStore) (mean float64, hi int64) {
	for _, a := range stores {
		n := m.sum(&a.load)
		mean += float64(n) / float64(len(stores))
		hi = max(hi, n)
	}
	return mean, hi
}

// evensLoad reports whether moving this load from one store to another is an improvement. The difference must shrink
// by a margin, and the receiver must not become the busiest store by another measure.
func (r *round) evensLoad(m *measure, load Load, from, to *projectedStore, eligible []*projectedStore) bool {
	if 4*m.of(load) > 3*(m.sum(&from.load)-m.sum(&to.load)) {
		return false
	}
	for i := range measures {
		o := &measures[i]
		if o == m {
			continue
		}
		mean, _ := o.meanAndMax(eligible)
		after := o.sum(&to.load) + o.of(load)
		if after > o.least && float64(after) > mean*hotRatio {
			return false
		}
	}
	return true
}

// moveLoadOff moves the load of one shard off a store.
func (r *round) moveLoadOff(m *measure, sh *Shard, from *projectedStore, eligible []*projectedStore, tol int) bool {
	var heirs []*projectedStore
	for i := range sh.Listed() {
		p := &sh.Peers[i]
		if a := r.projected(r.v.stores[p.Store]); r.mayTakeOver(sh, p) && r.evensLoad(m, sh.Load, from, a, eligible) {
			heirs = append(heirs, a)
		}
	}
	slices.SortFunc(heirs, func(a, b *projectedStore) int {
		return cmp.Or(cmp.Compare(m.sum(&a.load), m.sum(&b.load)), cmp.Compare(a.ID, b.ID))
	})
	for _, to := range heirs {
		if staysWithinTolerance(eligible, byLeaders, from, to, tol) {
			r.transfer(sh, from, to, m.compare(from, to))
			return true
		}
		// The numbers of leaders allow no transfer alone. A quiet shard comes back in return, from the receiver or from a
		// store with more leaders.
		if r.swap(m, sh, from, to, to) {
			return true
		}
		for _, x := range eligible {
			if x != from && x != to && staysWithinTolerance(eligible, byLeaders, x, to, tol) && r.swap(m, sh, from, to, x) {
				return true
			}
		}
	}
	if len(heirs) > 0 || !r.movable(sh) || from.out >= r.cfg.StoreSnapshots {
		return false
	}
	p := sh.ListedOn(from.ID)
	if p == nil || p.Role != base.RoleVoter {
		return false
	}
	cold := slices.Clone(eligible)
	slices.SortFunc(cold, func(a, b *projectedStore) int {
		return cmp.Or(cmp.Compare(m.sum(&b.load), m.sum(&a.load)), cmp.Compare(a.ID, b.ID))
	})
	s := &search{r: r, state: &r.p.schedulers[schedLeaders], left: r.cfg.ScanPerRound}
	to := r.findTarget(s, sh, p, cold, func(a *projectedStore) bool { return r.evensLoad(m, sh.Load, from, a, eligible) })
	if to == nil {
		return false
	}
	leadersAllow := staysWithinTolerance(eligible, byLeaders, from, to, tol)
	if leadersAllow && r.fillRange(r.eligible()).allows(from, to) {
		r.move(sh, from, to, m.compare(from, to))
		return true
	}
	// With copysets, leader transfers cannot take load out of a copyset. A replica comes back in return, so that the
	// counts stay as they are.
	if r.v.layout(sh.rule) == nil || from.out > 0 || to.in > 0 || r.operators+2 > r.cfg.Operators {
		return false
	}
	back := r.findReturn(s, m, sh, from, to, leadersAllow || from.leaders > to.leaders)
	if back == nil {
		return false
	}
	r.move(sh, from, to, m.compare(from, to))
	r.move(back, to, from, "in exchange for "+sh.ID.String()+", which is busier")
	return true
}

// findReturn returns the shard whose replica moves from the store to to the store from, in exchange for the leader of a busy
// shard. It is a shard that to only follows if followers is true, and otherwise a quiet shard that to leads. Among those it
// is the one that is best for the copysets. findReturn returns nil if there is none.
func (r *round) findReturn(s *search, m *measure, busy *Shard, from, to *projectedStore, followers bool) (best *Shard) {
	if to.out >= r.cfg.StoreSnapshots {
		return nil
	}
	s.eachShard(to, func(sh *Shard) bool {
		p := sh.ListedOn(to.ID)
		leads := sh.Leader == to.ID
		if p == nil || leads == followers || leads && 2*m.of(sh.Load) > m.of(busy.Load) || r.v.now-sh.Led < leaderCooldown {
			return true
		}
		if (best == nil || r.gain(sh, to, from) > r.gain(best, to, from)) && r.movable(sh) && r.mayReceive(sh, p, from) {
			best = sh
		}
		return true
	})
	return best
}

// overloads reports whether more load would make a store so busy that balanceLoad takes load off it.
func (r *round) overloads(load Load, to *projectedStore) bool {
	for i := range measures {
		m := &measures[i]
		if after := m.sum(&to.load) + m.of(load); m.of(load) > 0 && after > m.least {
			if r.leading == nil {
				r.leading = r.eligibleToLead()
			}
			if mean, _ := m.meanAndMax(r.leading); float64(after) > mean*hotRatio {
				return true
			}
		}
	}
	return false
}

// swap transfers a busy shard to one store and brings back a quiet shard, from a third store or from the receiver
// itself.
func (r *round) swap(m *measure, sh *Shard, from, to, giver *projectedStore) bool {
	if r.operators+2 > r.cfg.Operators || from.transfers+2 > r.cfg.StoreTransfers || giver.transfers+1 > r.cfg.StoreTransfers ||
		giver == to && to.transfers+2 > r.cfg.StoreTransfers {
		return false
	}
	for _, back := range giver.shards {
		if r.swaps++; r.swaps > 10*r.cfg.ScanPerRound {
			return false
		}
		if !r.mayMoveLeader(back, giver) || 2*m.of(back.Load) > m.of(sh.Load) || r.v.now-back.Led < leaderCooldown {
			continue
		}
		if p := back.ListedOn(from.ID); p == nil || !r.mayTakeOver(back, p) || !r.swapEvensLoad(m, sh, back, from, to, giver) {
			continue
		}
		r.transfer(sh, from, to, m.compare(from, to))
		r.transfer(back, giver, from, "in exchange for "+sh.ID.String()+", which is busier")
		return true
	}
	return false
}

// swapEvensLoad reports whether a swap reduces the sum of the squares of the loads.
func (r *round) swapEvensLoad(m *measure, sh, back *Shard, from, to, giver *projectedStore) bool {
	load := map[*projectedStore]float64{from: 0, to: 0, giver: 0}
	sum := func() (out float64) {
		for _, x := range load {
			out += x * x
		}
		return out
	}
	for a := range load {
		load[a] = float64(m.sum(&a.load))
	}
	before := sum()
	load[from] += float64(m.of(back.Load) - m.of(sh.Load))
	load[to] += float64(m.of(sh.Load))
	load[giver] -= float64(m.of(back.Load))
	return sum() < before
}
