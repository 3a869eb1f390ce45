package plan

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// INVARIANT(spread): no change of replicas leaves a shard worse placed than it has to be. Fit.keeps is the one check, and
// compares the result of a change with a floor:
//
//   - A replica that may stay sets the floor itself. Balance, copysets, merges and scatters ask ClusterView.keepsFit.
//   - A replica that is missing or must leave opens a vacancy. The floor is then the best fit that any prospect offers. A prospect
//     is a store that can take the replica now or soon, so a store that is only busy makes the change wait (round.fill).
//
// Every wait ends. A store stops being a prospect when it has been silent, unhealthy or drained of leaders for too long, has
// kept an old replica for too long, or has failed too often.
// The replica then goes to the next best store, and moves again when a better one is available.

// maxTargetFailures is how often in a row a store may fail to get a replica before a store with a worse fit gets it. A copy that
// runs into its deadline has used up the time of all attempts.
const maxTargetFailures = 3

// keeps reports whether a placement is at least as good as the floor.
func (f Fit) keeps(minFit Fit) bool {
	return f.Compare(minFit) >= 0
}

// withoutPreferences returns a floor that demands the constraints and the spread of f. A preference is not worth a wait.
func (f Fit) withoutPreferences() Fit {
	f.Preferred = math.Inf(-1)
	return f
}

// saferThan reports whether f meets more constraints than o, or as many with a better spread of the voters.
func (f Fit) saferThan(o Fit) bool {
	return cmp.Or(cmp.Compare(o.Misplaced, f.Misplaced), cmp.Compare(f.VoterIsolation, o.VoterIsolation)) > 0
}

// keepsFit reports whether a shard is placed at least as well as now after the replica p has moved to a store.
func (v *ClusterView) keepsFit(sh *Shard, p *Peer, to *Store) bool {
	v.scratch = v.placed(sh, v.scratch)
	now := sh.rule.Fit(v.scratch)
	v.scratch = append(v.placed(sh, v.scratch, p.Store), Placed{to, p.Role == base.RoleLearner})
	return sh.rule.Fit(v.scratch).keeps(now)
}

// vacancy is a replica that a shard needs.
type vacancy struct {
	shard   *Shard
	keep    []Placed // the replicas that stay
	learner bool
	extra   bool // a voter that replaces none
	// timeout is how long a store that cannot take the replica yet remains a prospect.
	timeout time.Duration
}

// vacate returns the vacancy that a working replica leaves. The shard is complete meanwhile, so it can afford a long wait.
func (r *round) vacate(sh *Shard, from base.StoreID, learner bool) vacancy {
	return vacancy{shard: sh, keep: r.v.placed(sh, nil, from), learner: learner, timeout: r.cfg.DownAfter}
}

// fitOn returns the fit of the shard once a store has filled the vacancy.
func (c *vacancy) fitOn(s *Store) Fit {
	c.keep = slices.Grow(c.keep, 1)
	return c.shard.rule.Fit(append(c.keep, Placed{s, c.learner}))
}

// couldHold reports whether a store could get a replica of the shard now or soon, if it had none.
func (r *round) couldHold(c *vacancy, s *Store) bool {
	lastWell := s.Seen
	if s.Unhealthy != "" {
		lastWell = s.unhealthySince
	}
	if s.Drain == DrainLeaders { // as before a restart
		lastWell = min(lastWell, s.drainedSince)
	}
	allowed, _ := c.shard.rule.Allows(s)
	return allowed && s.keepsReplicas() && r.v.now-lastWell < c.timeout &&
		r.projected(s).hasRoom(c.shard.Size, false) && !r.hasFailedOften(c.shard, s)
}

// hasFailedOften reports whether a store has used up its attempts, at this shard or at any shards in a row.
func (r *round) hasFailedOften(sh *Shard, s *Store) bool {
	streak := r.p.streaks[s.ID]
	if streak.attempts >= maxTargetFailures && r.v.now < streak.until+maxBackoff {
		return true
	}
	return r.p.backoffs[sh.ID].failure(s.ID, r.v.now).attempts >= maxTargetFailures
}

// prospects returns the stores that can fill a vacancy now or soon.
func (r *round) prospects(c *vacancy) (stores []*Store) {
	for _, s := range r.v.order {
		// A store soon deletes a stray replica, unless that one is kept aside or the deletion fails.
		p := c.shard.On(s.ID)
		overdue := r.v.now-max(c.shard.ConfChanged, s.aliveSince) >= c.timeout
		occupied := p != nil && (p.Role != 0 || p.Flags&peerKeptAside != 0 || overdue)
		if !occupied && r.couldHold(c, s) {
			stores = append(stores, s)
		}
	}
	return stores
}

// minFit returns the fit that the store for a vacancy must give, or nil if there is no prospect.
func (r *round) minFit(c *vacancy) (minFit *Fit) {
	for _, s := range r.prospects(c) {
		fit := c.fitOn(s).withoutPreferences()
		if minFit == nil || fit.Compare(*minFit) > 0 {
			minFit = new(fit)
		}
	}
	return minFit
}

// fill chooses the store for a vacancy. If it finds none although there is a floor, the caller must wait for a prospect.
func (r *round) fill(c *vacancy, minFit *Fit, tr *trace) (to *Store, t tally) {
	pick := func() {
		if tr.on() {
			tr.candidates = nil
		}
		to, t = r.pickStore(c.shard, c.keep, c.learner, minFit, tr)
	}
	pick()
	// A store that is slow, or was unwell a moment ago, is better than a replica too few or a worse spread.
	if to == nil && t.rejected[filterUnhealthy] > 0 {
		r.recovered = true
		defer func() { r.recovered = false }()
		pick()
	}
	if to == nil && t.rejected[filterFailed] > 0 && t.rejected[filterLimit] == 0 {
		r.p.backoffs[c.shard.ID].retryFailedStores()
		pick()
	}
	if to == nil && minFit != nil {
		tr.note("spread", "the replica waits for a node that keeps the shard's spread")
	}
	return to, t
}
