package plan

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

func (r *round) balanceLeaders() {
	r.maker, r.part = "leaders", PartLeaders
	if r.cfg.Off&PartLeaders != 0 || r.atLimit() {
		return
	}
	eligible := r.eligibleToLead()
	lo, hi, total := counts(eligible, byLeaders)
	tol := r.tolerance(total, len(eligible))
	if hi-lo <= tol {
		return
	}
	s, ok := r.begin(schedLeaders)
	if !ok {
		return
	}
	defer s.end()
	spent := make(map[base.StoreID]bool)
	for !r.atLimit() && s.left > 0 {
		slices.SortFunc(eligible, func(a, b *projectedStore) int {
			return cmp.Or(cmp.Compare(b.leaders, a.leaders), cmp.Compare(a.ID, b.ID))
		})
		lo := eligible[len(eligible)-1].leaders
		if eligible[0].leaders-lo <= tol {
			return
		}
		moved := false
		for _, from := range eligible {
			if from.leaders-lo < 2 {
				break
			}
			if spent[from.ID] || from.transfers >= r.cfg.StoreTransfers {
				continue
			}
			if moved = r.transferFrom(s, from, lo); moved {
				break
			}
			spent[from.ID] = true
		}
		if !moved && !r.transferChain(s, eligible) {
			return
		}
		s.found = true
	}
}

// mayMoveLeader reports whether balance may move the leadership of a shard away from a store.
func (r *round) mayMoveLeader(sh *Shard, from *projectedStore) bool {
	// The meta shard's leader is the driver itself.
	return sh.Leader == from.ID && !sh.meta() && !sh.superseded && sh.rule != nil && sh.class&classFrozen == 0 &&
		sh.need&(NeedUnavailable|NeedLeaveJoint) == 0 && !sh.joint() && r.mayBalance(sh) && !r.splitsOrMergesSoon(sh)
}

// mayTakeOver reports whether balance may make a listed peer the leader: the peer can lead now, and would do so no worse.
func (r *round) mayTakeOver(sh *Shard, p *Peer) bool {
	s := r.v.stores[p.Store]
	takesPart := s.flaws() == r.v.stores[sh.Leader].flaws() // see eligibleToLead
	if p.Store == sh.Leader || !takesPart {
		return false
	}
	_, ok := r.canLead(sh, p)
	return ok && !r.v.leadsWorse(sh, s)
}

// transferFrom moves one leadership off a store. It goes to the store with the fewest leaders that can take one.
func (r *round) transferFrom(s *search, from *projectedStore, lo int) bool {
	var pick *Shard
	var to *projectedStore
	s.eachShard(from, func(sh *Shard) bool {
		if !r.mayMoveLeader(sh, from) {
			return true
		}
		for i := range sh.Listed() {
			p := &sh.Peers[i]
			if !r.mayTakeOver(sh, p) {
				continue
			}
			a := r.projected(r.v.stores[p.Store])
			if from.leaders-a.leaders >= 2 && (to == nil || a.leaders < to.leaders) {
				pick, to = sh, a
			}
		}
		return to == nil || to.leaders > lo
	})
	if pick == nil {
		return false
	}
	r.transfer(pick, from, to, fmt.Sprintf("%s has %d leaders and %s has %d", from.ID, from.leaders, to.ID, to.leaders))
	return true
}

func (r *round) transfer(sh *Shard, from, to *projectedStore, why string) {
	r.propose(Operator{Kind: OpTransfer, Shard: sh.ID, From: from.ID, To: to.ID, Priority: Balance, Reason: why}, nil)
}

// transferChain helps when the fullest store shares no shard with an empty one. It finds the shortest chain of stores
// in which each can hand a leadership to the next, and whose last store has at least two leaders fewer than the first.
// The stores between them keep their number.
func (r *round) transferChain(s *search, eligible []*projectedStore) bool {
	from := eligible[0]
	type hop struct {
		to  *projectedStore
		by  *Shard
		via int // index of the previous hop, -1 for the first
	}
	seen := map[base.StoreID]bool{from.ID: true}
	hops := []hop{{to: from, via: -1}}
	for at := 0; at < len(hops); at++ {
		h := hops[at]
		if limit := r.cfg.StoreTransfers; h.to.transfers >= limit || at > 0 && h.to.transfers+2 > limit {
			continue
		}
		done := -1
		s.eachShard(h.to, func(sh *Shard) bool {
			if !r.mayMoveLeader(sh, h.to) {
				return true
			}
			for i := range sh.Listed() {
				p := &sh.Peers[i]
				if seen[p.Store] || !r.mayTakeOver(sh, p) {
					continue
				}
				seen[p.Store] = true
				to := r.projected(r.v.stores[p.Store])
				end := from.leaders-to.leaders >= 2
				// A store in the middle of the chain gets one leadership and gives one away.
				if !end && to.transfers+2 > r.cfg.StoreTransfers {
					continue
				}
				hops = append(hops, hop{to, sh, at})
				if end {
					done = len(hops) - 1
					return false
				}
			}
			return true
		})
		if done < 0 {
			continue
		}
		length := 0
		for i := done; hops[i].via >= 0; i = hops[i].via {
			length++
		}
		if r.operators+length > r.cfg.Operators {
			return false
		}
		end := hops[done].to
		why := fmt.Sprintf("%s has %d leaders and %s has %d", from.ID, from.leaders, end.ID, end.leaders)
		for i := done; hops[i].via >= 0; i = hops[i].via {
			r.transfer(hops[i].by, hops[hops[i].via].to, hops[i].to, why)
		}
		return true
	}
	return false
}
