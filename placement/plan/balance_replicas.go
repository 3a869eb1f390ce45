package plan

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
)

// Balance moves replicas and leaders between stores that could hold them equally well. It always comes to rest and never
// moves anything back and forth, because each move reduces a number that no later move increases:
//
//  1. Placement. No move of balance makes the fit of a shard worse, and each move of the checker for spread makes a fit
//     better. A fit has few possible values, so these moves end.
//  2. Counts. A replica moves from a store with a replicas to a store with b only if a - b >= 2. Running operators count as
//     done. Such a move reduces the sum of the squares of all counts by 2(a-b-1) > 0, so moves for counts end. The
//     scheduler acts only while the largest and the smallest count differ by more than the tolerance, which is at least 2.
//     One shard more or less therefore starts no moves.
//  3. Bytes. A move for bytes leaves all counts within the tolerance, so it never causes a move for counts. It moves n bytes
//     to a store that has at least 2n bytes less, which reduces the sum of the squares of the bytes. It does not move
//     a leader to a store that would then be too busy.
//  4. Space. A store that is short of disk space loses replicas until it no longer is. Balance gives it new ones only when
//     it has half as much free space again.
//  5. Copysets. A move for copysets raises the affinity of a shard, or keeps it and evens out the counts. It leaves the counts
//     within the tolerance, or else does not raise the sum of their squares. It takes no store above the limits for bytes and
//     load. It therefore causes no other move that could undo it.
//
// If disks differ in size, each square is divided by the weight of its store; see copyset.Weight.
//
// The same holds for leaders: no move gives a shard a leader on a store of a worse rank, then the numbers of
// leaders become even, then the load. A shard whose operator has failed pauses for a time that doubles.
//
// TestBalanceComesToRest checks this with random clusters.

// tolerance returns the difference between stores that balance accepts.
func (r *round) tolerance(total, stores int) int {
	if stores == 0 {
		return minTolerance
	}
	return max(minTolerance, total/stores*tolerancePercent/100)
}

// eligible returns the stores that may get replicas from balance. The size of the shard and the limits on snapshots
// are checked later.
func (r *round) eligible() []*projectedStore {
	var out []*projectedStore
	for i := range r.stores {
		if a := &r.stores[i]; a.takesReplicas() && a.alive && !a.slow && a.hasRoom(0, true) {
			out = append(out, a)
		}
	}
	return out
}

// counts returns the smallest, the largest and the total number that by returns for the stores.
func counts(stores []*projectedStore, by func(*projectedStore) int) (lo, hi, total int) {
	for i, a := range stores {
		n := by(a)
		if i == 0 || n < lo {
			lo = n
		}
		hi = max(hi, n)
		total += n
	}
	return lo, hi, total
}

func byLeaders(a *projectedStore) int { return a.leaders }

func (r *round) spreads() (replicas, leaders int) {
	lo, hi, _ := counts(r.eligibleToLead(), byLeaders)
	return r.fillRange(r.eligible()).spread(), hi - lo
}

// fillRange says how evenly the replicas fill some stores. last is that of the fullest store, and next that of the emptiest.
type fillRange struct{ last, next, tolerance int }

func (r *round) fillRange(stores []*projectedStore) fillRange {
	if len(stores) == 0 {
		return fillRange{next: copyset.Unit, tolerance: minTolerance}
	}
	f, total := fillRange{last: math.MinInt, next: math.MaxInt}, 0
	for _, a := range stores {
		f.last, f.next, total = max(f.last, a.last()), min(f.next, a.next()), total+a.replicas
	}
	f.tolerance = r.tolerance(total, len(stores))
	return f
}

func (f fillRange) spread() int { return copyset.Spread(f.last, f.next) }
func (f fillRange) even() bool  { return f.spread() <= f.tolerance }

// allows reports whether the stores are even after one replica has moved.
func (f fillRange) allows(from, to *projectedStore) bool {
	f.last, f.next = max(f.last, to.next()), min(f.next, from.last())
	return f.even()
}

// evensCounts reports whether the move of one replica makes the stores more even.
func evensCounts(from, to *projectedStore) bool { return from.last() > to.next() }

// staysWithinTolerance reports whether the numbers stay within the tolerance after one leader moves between two stores.
func staysWithinTolerance(of []*projectedStore, by func(*projectedStore) int, from, to *projectedStore, tol int) bool {
	lo, hi, _ := counts(of, by)
	return max(hi, by(to)+1)-min(lo, by(from)-1) <= tol
}

// movable reports whether balance may move a replica of a shard.
func (r *round) movable(sh *Shard) bool {
	const first = NeedLeaveJoint | NeedRepair | NeedPlace | NeedTrim | NeedUnavailable
	return sh.need&first == 0 && !sh.superseded && sh.End != "" && !sh.meta() && sh.class&classFrozen == 0 && sh.rule != nil &&
		!sh.joint() && r.mayBalance(sh) && !r.splitsOrMergesSoon(sh) && !r.v.hasDeadReplica(sh)
}

// splitsOrMergesSoon reports whether a shard is about to be split, or merged with one of its neighbours. Balance
// leaves such a shard where it is, because a merge needs both shards on the same stores.
func (r *round) splitsOrMergesSoon(sh *Shard) bool {
	if sh.need&NeedSplit != 0 && r.cfg.Off&PartSplit == 0 {
		return true
	}
	if !sh.readyToMerge || r.cfg.Off&PartMerge != 0 {
		return false
	}
	l := r.v.leftOf(sh)
	return sh.need&NeedMerge != 0 || l != nil && l.need&NeedMerge != 0
}

// search limits how much a scheduler looks at in one round. It also remembers that the scheduler found nothing, so
// that a cluster at rest costs nothing.
type search struct {
	r     *round
	state *schedulerState
	left  int
	found bool
	key   uint64
}

// begin starts a search. It returns false if the scheduler has already found nothing in the same view.
func (r *round) begin(which int) (*search, bool) {
	s := &search{r: r, state: &r.p.schedulers[which], left: 10 * r.cfg.ScanPerRound}
	s.key = mix(r.v.revision ^ mix(uint64(len(r.inFlight))<<32^uint64(len(r.p.backoffs))))
	if s.state.structure == s.key && s.state.fruitless >= fruitlessRounds && r.v.now < s.state.until {
		return nil, false
	}
	if s.state.structure != s.key {
		s.state.fruitless = 0
	}
	s.state.structure = s.key
	s.state.cursor++
	return s, true
}

// fruitlessRounds is the number of partial searches without a result after which a scheduler gives up.
const fruitlessRounds = 32

// idleFor is how long a scheduler pauses after it found nothing in a view that does not change. Back-offs of shards
// end in that time.
const idleFor = time.Minute

// step counts one look at a store or shard, and reports whether the search may go on.
func (s *search) step() bool {
	s.left--
	return s.left > 0
}

// end takes down how it went.
func (s *search) end() {
	s.r.scanned += 10*s.r.cfg.ScanPerRound - s.left
	switch {
	case s.found:
		s.state.structure, s.state.fruitless = 0, 0
	case s.left > 0: // all was looked at
		s.state.fruitless, s.state.until = fruitlessRounds, s.r.v.now+idleFor
	default:
		s.state.fruitless, s.state.until = s.state.fruitless+1, s.r.v.now+idleFor
	}
}

// eachShard visits the shards of a store. It starts at another place each round, and at the same place for the same
// input.
func (s *search) eachShard(a *projectedStore, f func(*Shard) bool) {
	n := len(a.shards)
	if n == 0 {
		return
	}
	from := int(mix(s.state.cursor^uint64(a.ID)<<20) % uint64(n))
	for i := range n {
		if !s.step() || !f(a.shards[(from+i)%n]) {
			return
		}
	}
}

func (r *round) balanceReplicas() {
	r.maker, r.part = "balance", PartReplicas
	if r.cfg.Off&PartReplicas != 0 || r.atLimit() {
		return
	}
	eligible := r.eligible()
	r.relieveFullStores(eligible)
	if r.fillRange(eligible).even() {
		r.balanceBytes(eligible)
		return
	}
	s, ok := r.begin(schedReplicas)
	if !ok {
		return
	}
	defer s.end()
	spent := make(map[base.StoreID]bool) // stores of which no replica can move now
	for !r.atLimit() && s.left > 0 {
		slices.SortFunc(eligible, func(a, b *projectedStore) int {
			return cmp.Or(cmp.Compare(b.next(), a.next()), cmp.Compare(b.scaledBytes(), a.scaledBytes()), cmp.Compare(a.ID, b.ID))
		})
		if r.fillRange(eligible).even() {
			return
		}
		moved, emptiest := false, eligible[len(eligible)-1]
		for _, from := range eligible {
			if !evensCounts(from, emptiest) || spent[from.ID] || from.out >= r.cfg.StoreSnapshots {
				continue
			}
			if moved = r.moveFrom(s, from, eligible); moved {
				break
			}
			spent[from.ID] = true
		}
		if !moved {
			return
		}
		s.found = true
	}
}

// moveFrom moves one replica off a store, to the emptiest store that can take one. eligible is sorted by fill, the
// fullest store first.
func (r *round) moveFrom(s *search, from *projectedStore, eligible []*projectedStore) bool {
	var pick *Shard
	var to *projectedStore
	good := 0
	s.eachShard(from, func(sh *Shard) bool {
		p := sh.ListedOn(from.ID)
		if p == nil || p.Role != base.RoleVoter && p.Role != base.RoleLearner || !r.movable(sh) {
			return true
		}
		a := r.findTarget(s, sh, p, eligible, func(a *projectedStore) bool { return evensCounts(from, a) })
		if a == nil {
			return true
		}
		if pick == nil || a.next() < to.next() || a.next() == to.next() && r.betterToMove(sh, pick, from, a) {
			pick, to = sh, a
		}
		good++
		return good < 16 // one of these will do
	})
	if pick == nil {
		return false
	}
	pick, from, to = r.preferCopyset(pick, from, to)
	if to = r.firstTarget(pick, from, to, eligible); to == nil {
		return false
	}
	r.move(pick, from, to, fmt.Sprintf("%s has %d replicas and %s has %d", from.ID, from.replicas, to.ID, to.replicas)+
		weightNote(from, to)+r.copysetNote(pick, to.Store))
	return true
}

// weightNote returns the words to append to a comparison of two stores if their disks differ in size.
func weightNote(from, to *projectedStore) string {
	if from.weight == to.weight {
		return ""
	}
	return fmt.Sprintf(", but by disk size %s should have %.3g times as much as %s", to.ID, to.weight.Share()/from.weight.Share(), from.ID)
}

// betterToMove reports whether moving shard a is better than moving shard b. A shard that the store does not lead is
// better, then the one whose size evens out the bytes.
func (r *round) betterToMove(a, b *Shard, from, to *projectedStore) bool {
	if la, lb := a.Leader == from.ID, b.Leader == from.ID; la != lb {
		return lb
	}
	if a.Size != b.Size {
		return (a.Size > b.Size) == (from.scaledBytes() > to.scaledBytes())
	}
	return a.ID < b.ID
}

// findTarget returns the emptiest store that want accepts and on which the shard would be placed at least as well as
// now.
func (r *round) findTarget(s *search, sh *Shard, p *Peer, eligible []*projectedStore,
	want func(*projectedStore) bool) *projectedStore {
	for _, a := range slices.Backward(eligible) {
		if !want(a) || !s.step() {
			return nil
		}
		if r.mayReceive(sh, p, a) {
			return a
		}
	}
	return nil
}

// mayReceive reports whether balance may move the replica p to a store: the store can take it, and the shard would be placed
// at least as well as now.
func (r *round) mayReceive(sh *Shard, p *Peer, a *projectedStore) bool {
	if _, no := r.rejects(sh, a.Store, true); no {
		return false
	}
	if p.Store == sh.Leader && r.v.leadsWorse(sh, a.Store) {
		return false
	}
	return r.v.keepsFit(sh, p, a.Store)
}

func (r *round) move(sh *Shard, from, to *projectedStore, why string) {
	p := sh.ListedOn(from.ID)
	r.propose(Operator{
		Kind: OpMove, Shard: sh.ID, From: from.ID, To: to.ID, Learner: p.Role == base.RoleLearner, Priority: Balance, Reason: why,
	}, nil)
}

// byteLimit returns the scaled bytes above which a store gives replicas away.
func (r *round) byteLimit(eligible []*projectedStore) int64 {
	var total, shares float64
	for _, a := range eligible {
		total, shares = total+float64(a.bytes), shares+a.weight.Share()
	}
	if shares == 0 {
		return 0
	}
	mean := int64(total / shares)
	return mean + max(mean*byteTolerancePercent/100, int64(r.cfg.SplitBytes))
}

// balanceBytes evens out bytes, and keeps the numbers of replicas even.
func (r *round) balanceBytes(eligible []*projectedStore) {
	if len(eligible) < 2 || r.atLimit() {
		return
	}
	s, ok := r.begin(schedBytes)
	if !ok {
		return
	}
	defer s.end()
	for !r.atLimit() && s.left > 0 {
		slices.SortFunc(eligible, func(a, b *projectedStore) int {
			return cmp.Or(cmp.Compare(b.scaledBytes(), a.scaledBytes()), cmp.Compare(a.ID, b.ID))
		})
		from, fill := eligible[0], r.fillRange(eligible)
		if from.scaledBytes() <= r.byteLimit(eligible) || from.out >= r.cfg.StoreSnapshots {
			return
		}
		evens := func(sh *Shard, a *projectedStore) bool {
			return from.weight.Scale(from.bytes-int64(sh.Size)) > a.weight.Scale(a.bytes+int64(sh.Size))
		}
		var pick *Shard
		var to *projectedStore
		s.eachShard(from, func(sh *Shard) bool {
			p := sh.ListedOn(from.ID)
			if p == nil || p.Role != base.RoleVoter || sh.Size == 0 || pick != nil && sh.Size <= pick.Size || !r.movable(sh) {
				return true
			}
			a := r.findTarget(s, sh, p, eligible, func(a *projectedStore) bool { return evens(sh, a) })
			if a != nil && fill.allows(from, a) && (sh.Leader != from.ID || !r.overloads(sh.Load, a)) {
				pick, to = sh, a
			}
			return true
		})
		if pick == nil {
			return
		}
		alsoEvens := func(a *projectedStore, _ int) bool { return evens(pick, a) && fill.allows(from, a) }
		if a, _ := r.partnerFor(pick, pick.ListedOn(from.ID), r.gain(pick, from, to), alsoEvens); a != nil {
			to = a
		}
		r.move(pick, from, to, fmt.Sprintf("%s has %s and %s has %s", from.ID,
			formatBytes(uint64(from.bytes)), to.ID, formatBytes(uint64(max(to.bytes, 0))))+weightNote(from, to)+r.copysetNote(pick, to.Store))
		s.found = true
	}
}
