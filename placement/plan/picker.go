package plan

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Picker makes a round's choices of stores for a job that moves replicas itself, such as a drain. It takes descriptors
// instead of shard ids, because the job may know a shard that no store has reported.
//
// Each call needs the lock of the view. The view may change between calls.
type Picker struct {
	r       *round
	running []*Operator
}

// NewPicker returns a picker that counts the effects of the running operators as done. It calls v.Tick.
func NewPicker(v *View, cfg Config, now time.Duration, running []*Operator) *Picker {
	cfg = cfg.WithDefaults()
	cfg.StoreSnapshots = math.MaxInt // the job limits its own moves
	v.Tick(&cfg, now)
	v.refreshCopysets(v.allReported())
	return &Picker{r: newRound(NewPlanner(now), v, &cfg, running), running: running}
}

// Pick chooses the store for the replica that leaves the store from. Later calls count the replica and its bytes on the
// chosen store. If no store qualifies, Pick returns 0 and the reason for each store.
//
// veto returns why the caller rejects a store, such as "is being drained", or "" if it accepts the store.
func (p *Picker) Pick(d *base.Descriptor, from base.StoreID, veto func(base.StoreID) string) (to base.StoreID, why string) {
	r := p.r
	if !slices.EqualFunc(r.stores, r.v.order, func(a projectedStore, s *Store) bool { return a.Store == s }) {
		r = newRound(r.p, r.v, r.cfg, p.running) // a store has joined or left, so the earlier choices no longer count
		p.r = r
	}
	for i := range r.stores {
		r.stores[i].vetoed = veto(r.stores[i].ID) != ""
	}
	sh := p.shard(d)
	leaving, _ := d.ReplicaOn(from)
	s, _ := r.pickStoreForNeeded(sh, r.v.placed(sh, nil, from), leaving.Role == base.RoleLearner, nil)
	if s != nil {
		a := r.projected(s)
		a.replicas++
		a.bytes += int64(sh.Size)
		a.incoming += sh.Size
		return s.ID, ""
	}
	var reasons []string
	for _, s := range r.v.order {
		if s.ID == from || !s.Listed {
			continue
		}
		f, _ := r.rejects(sh, s, false)
		reason := fmt.Sprintf("%s %s", s.ID, filterWhy[f])
		switch {
		case f != filterHolds && r.projected(s).vetoed:
			reason = fmt.Sprintf("%s %s", s.ID, veto(s.ID))
		case f == filterRule:
			_, constraint := sh.rule.Allows(s)
			reason = fmt.Sprintf("rule %s excludes %s: %s", sh.rule.Name(), s.ID, constraint)
		}
		reasons = append(reasons, reason)
	}
	return 0, strings.Join(reasons, ", ")
}

// Fits reports whether a shard meets its rule at least as well after a replica has moved from one store to another.
func (p *Picker) Fits(d *base.Descriptor, from, to base.StoreID) bool {
	v, sh := p.r.v, p.shard(d)
	target := v.storeOrBlank(to)
	leaving, _ := d.ReplicaOn(from)
	after := append(v.placed(sh, nil, from), Placed{target, leaving.Role == base.RoleLearner})
	allowed, _ := sh.rule.Allows(target)
	return allowed && sh.rule.Fit(after).Compare(sh.rule.Fit(v.placed(sh, nil))) >= 0
}

// shard returns a shard outside the view, with the replicas of a descriptor and the size that the view knows.
func (p *Picker) shard(d *base.Descriptor) *Shard {
	v := p.r.v
	sh := &Shard{ID: d.Shard, rule: v.rules.For(string(d.Start), string(d.End))}
	if known := v.shards[d.Shard]; known != nil {
		sh.Size = known.Size
	}
	for _, r := range d.Replicas {
		sh.Peers = append(sh.Peers, Peer{Store: r.Store, Replica: r.Replica, Role: r.Role})
	}
	return sh
}
