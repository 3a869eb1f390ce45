package plan

import (
	"cmp"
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

// NewPicker returns a picker that counts the effects of the running operators as done. It advances the time of v.
func NewPicker(v *ClusterView, cfg Config, now time.Duration, running []*Operator) *Picker {
	cfg = cfg.WithDefaults()
	cfg.StoreSnapshots = math.MaxInt // the job limits its own moves
	v.tick(&cfg, now)
	v.refreshCopysets(v.allReported())
	return &Picker{r: newRound(NewPlanner(now), v, &cfg, running), running: running}
}

// Pick chooses the store for the replica that leaves the store from. Later calls count the replica and its bytes on the
// chosen store. If no store qualifies, Pick returns 0 and the reason for each store.
//
// veto returns why the caller rejects a store, such as "is being drained", or "" if it accepts the store.
func (p *Picker) Pick(d *base.Descriptor, from base.StoreID, veto func(base.StoreID) string) (to base.StoreID, why string) {
	r := p.round()
	for i := range r.stores {
		r.stores[i].vetoed = veto(r.stores[i].ID) != ""
	}
	c := p.vacancy(d, from)
	sh := c.shard
	s, _ := r.fill(&c, r.minFit(&c), nil)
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
		f, rejected := r.rejects(sh, s, false)
		if !rejected {
			f = filterFit
		}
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

// Waits says for which routine work a job must wait before it moves a replica off a store. It returns an empty string if the job
// may call Pick.
func (p *Picker) Waits(d *base.Descriptor, from base.StoreID) string {
	r, c := p.round(), p.vacancy(d, from)
	if op := r.inFlight[d.Shard]; op != nil && op.Kind.Job() {
		return "another job is changing the shard"
	}
	if sh := r.v.shards[d.Shard]; sh != nil && (sh.superseded || sh.Epoch.Newer(d.Epoch)) {
		return "the shard has just changed"
	}
	if r.cfg.Off&PartRepair != 0 {
		return ""
	}
	fit := c.shard.rule.Fit(c.keep)
	surplus := fit.Learners < 0 || !fit.lacks(c.learner)
	if surplus || r.detourFor(&c, r.minFit(&c)) != nil {
		return "the placement driver changes the shard first"
	}
	return ""
}

// Fits reports whether a shard meets its rule at least as well after a replica has moved from one store to another.
func (p *Picker) Fits(d *base.Descriptor, from, to base.StoreID) bool {
	v, sh := p.r.v, p.shard(d)
	target := v.storeOrBlank(to)
	leaving, _ := d.ReplicaOn(from)
	allowed, _ := sh.rule.Allows(target)
	return allowed && v.keepsFit(sh, &Peer{Store: from, Role: leaving.Role}, target)
}

// Objection says why a change leaves a shard less safe than it has to be. It returns an empty string if the change is as safe as the
// planner's own choice. from is the store that loses a replica, and to the one that gets a replica or a promotion. One may be 0.
func (p *Picker) Objection(d *base.Descriptor, from, to base.StoreID, learner bool) string {
	r, sh := p.round(), p.shard(d)
	c := r.vacate(sh, from, learner)
	c.keep = r.v.placed(sh, nil, from, to)
	var after, minFit Fit
	if to == 0 {
		after = sh.rule.Fit(c.keep)
		minFit = after
		for _, o := range r.v.placed(sh, nil) {
			if fit := sh.rule.Fit(r.v.placed(sh, nil, o.Store.ID)); o.Learner == learner && fit.saferThan(minFit) {
				minFit = fit
			}
		}
	} else {
		after = c.fitOn(r.v.storeOrBlank(to))
		minFit = *cmp.Or(r.minFit(&c), &after)
		if source := r.v.storeOrBlank(from); source.keepsReplicas() {
			minFit = c.fitOn(source)
		}
	}
	switch {
	case !minFit.saferThan(after):
		return ""
	case after.Misplaced > minFit.Misplaced:
		return fmt.Sprintf("%s will break a constraint of rule %s", sh.ID, sh.rule.Name())
	}
	return fmt.Sprintf("the voters of %s will be spread less widely than they could be", sh.ID)
}

// round returns the round that holds the earlier choices. Those no longer count if a store has joined or left.
func (p *Picker) round() *round {
	if r := p.r; !slices.EqualFunc(r.stores, r.v.order, func(a projectedStore, s *Store) bool { return a.Store == s }) {
		p.r = newRound(r.p, r.v, r.cfg, p.running)
	}
	return p.r
}

func (p *Picker) vacancy(d *base.Descriptor, from base.StoreID) vacancy {
	leaving, _ := d.ReplicaOn(from)
	return p.r.vacate(p.shard(d), from, leaving.Role == base.RoleLearner)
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
