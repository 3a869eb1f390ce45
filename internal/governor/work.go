package governor

import (
	"fmt"
	"time"
)

const (
	// repairAllowance is how long yielding may keep shards short of a voter. See Governor.SetCost.
	repairAllowance = 20 * time.Minute
	// period is the time over which progress is judged. Work that has not asked for so long has ended.
	period = time.Minute
)

// work is what the governor knows of one kind of work.
type work struct {
	askedUntil time.Duration
	owed       time.Duration // see Pause
	cost       float64       // see SetCost
	yielded    [numCauses]time.Duration
	run        run
}

// run is the account of a kind of work since it last began.
type run struct {
	lost         time.Duration
	ran, done    time.Duration // in this period; done is what the work would have taken at full speed
	lastShare    float64       // the average of the last period, or 0 in the first
	lastYieldsTo Cause
}

// add records that the work has run at a share of its speed for some time, and returns the time that it has lost.
func (r *run) add(ran time.Duration, share float64, c Cause) time.Duration {
	lost := scale(ran, 1-share)
	r.lost, r.ran, r.done = r.lost+lost, r.ran+ran, r.done+ran-lost
	if lost > 0 {
		r.lastYieldsTo = c
	}
	if r.ran >= period {
		r.lastShare = float64(r.done) / float64(r.ran)
		r.ran, r.done = 0, 0
	}
	return lost
}

// SetCost says that the waiting of a kind of work has used up this part of an allowance, such as the free disk space. The work yields
// less as that part grows. From one half on it runs at full speed, so that it has the other half to finish in.
//
// The governor keeps the cost of repairs itself. It is the time that they have lost, because shards lack a voter for that much longer.
func (g *Governor) SetCost(k Kind, cost float64) {
	if g == nil {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.work[k].cost = cost
}

// slowdownShareLocked returns how much of the usual slowdown applies to a kind of work, from 1 down to 0.
func (g *Governor) slowdownShareLocked(k Kind) float64 {
	w := &g.mu.work[k]
	cost := w.cost
	if k == Repair {
		cost = float64(w.run.lost) / float64(repairAllowance)
	}
	return max(1-2*cost, 0)
}

// Stuck describes each kind of job that is running, and has stayed below twice its minimum for the last period.
func (g *Governor) Stuck() (jobs []string) {
	if g == nil {
		return nil
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	now := g.clock.Boot()
	for _, k := range []Kind{Move, Verify, Backup, Reclaim, Repair} { // the others have a deadline, or a caller who sees them wait
		w := &g.mu.work[k]
		if share := w.run.lastShare; now < w.askedUntil+period && share > 0 && share < 2*kinds[k].minimum {
			jobs = append(jobs, fmt.Sprintf("%s has lost %s to %s, and runs at %.0f %% of its speed",
				k, w.run.lost.Round(time.Second), w.run.lastYieldsTo, 100*share))
		}
	}
	return jobs
}
