package control

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
)

// The placement driver runs on the meta leader. It runs the planner once per interval, and whenever a report brings a new
// descriptor. It then starts the operators that the planner proposes.
//
//	take over  the driver records its term as a fencing token; the planner does only urgent work until all nodes
//	           have reported, or for a timeout
//	round      the driver reads the settings, the rules and the nodes, and the planner proposes operators
//	start      an operator becomes a job in the meta shard; creating the job checks the token and locks the shard.
//	           A leader transfer is not recorded, because nothing breaks if it is lost
//	end        the driver tells the planner the outcome, so that the planner backs off after a failure
//
// After a crash or a change of the meta leader, the new leader resumes the jobs from the state of the shards. Late writes of
// the old leader fail on the newer token, on the job's new owner, or on a lock.

const (
	driverPoll    = time.Second            // the maximum time between two checks of who leads the meta shard
	minRoundGap   = 100 * time.Millisecond // the minimum time between two rounds
	metaTimeout   = 5 * time.Second        // for the reads and writes of the meta shard in a round
	startTimeout  = 20 * time.Second       // for checking a shard and recording its job
	leaderTimeout = 15 * time.Second       // for one leader transfer
	// lostAfter is the age of an operator at which the driver expects its job to be running.
	lostAfter = 10 * time.Second
	// suspendedAfter is the gap between two rounds at which the driver assumes that its own process was suspended. The
	// reports that it missed meanwhile do not count against the nodes.
	suspendedAfter = 30 * time.Second
)

var errLostLeadership = errors.New("this node lost the leadership of the meta shard")

// DriverConfig has the dependencies of a Driver. All fields are required.
type DriverConfig struct {
	Meta     metaLeadership
	Dir      *placement.Directory
	View     *DriverView
	Policy   *PolicyCache
	Reports  *Receiver
	Jobs     *jobs.Runner
	Shards   *shardops.Client
	Gate     *clusterversion.Gate
	Interval time.Duration  // between two rounds
	Wake     cluster.Wakeup // asks for a round before the interval has passed
	// Bootstrap returns the bootstrap record while the cluster is being created, and nil afterwards.
	Bootstrap func() (*placement.Bootstrap, error)
	// EachRound is called in every round, before the planner runs. stillLeads reports whether the term is still current.
	EachRound func(ctx context.Context, term uint64, stillLeads func() bool)
	// SyncTime returns how long a sync takes on a node, or 0 if that is unknown.
	SyncTime func(base.StoreID) time.Duration

	Clock      clock.Clock
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Driver is the placement driver. Its methods are safe for concurrent use.
type Driver struct {
	cfg     DriverConfig
	turned  chan struct{} // capacity 1: the meta leader has changed
	metrics *driverMetrics
}

// NewDriver returns a Driver, and registers it with cfg.Jobs to be told when a job ends.
func NewDriver(cfg DriverConfig) *Driver {
	d := &Driver{cfg: cfg, turned: make(chan struct{}, 1), metrics: newDriverMetrics(cfg.Registerer)}
	cfg.Jobs.OnEnd = d.jobEnded
	return d
}

// Poke makes the driver run its next round soon. It never blocks.
func (d *Driver) Poke() { d.cfg.Wake.Poke() }

// LeaderChanged tells the driver that the meta shard has a new leader. It never blocks.
func (d *Driver) LeaderChanged() { ctxutil.Poke(d.turned) }

// Run runs planning rounds whenever this node is the meta leader, until ctx ends.
func (d *Driver) Run(ctx context.Context) {
	for ctx.Err() == nil {
		if term, ok := d.cfg.Meta.Leads(); ok {
			d.cfg.Reports.EnterTerm(term)
			d.lead(ctx, term)
			d.cfg.View.leave(term)
			d.metrics.idle()
			d.cfg.Policy.setGrowth(plan.Growth{})
			continue // this node may already lead again, and lead has consumed that signal
		}
		ctxutil.SleepOrWake(ctx, clock.UntilAligned(driverPoll), d.turned)
	}
}

// leadership is the driver's work during one term in which this node is the meta leader.
type leadership struct {
	*Driver
	term         uint64
	ctx          context.Context // ends with the term
	wg           sync.WaitGroup  // for the operators that are starting, and the leader transfers
	bootstrapped bool            // the creation of the cluster has finished
	heatRestored bool            // the stored heat map has been read
	trimmed      time.Duration   // Boot time of the last trim of the shard histories
	trimAt       base.ShardID    // where an incomplete trim continues

	timekeeper clock.Timekeeper // for the age of the shard histories
}

// lead runs rounds until this node no longer leads in term. It waits for the goroutines that it has started.
func (d *Driver) lead(ctx context.Context, term uint64) {
	ctx, cancel := context.WithCancel(ctx)
	w := &leadership{Driver: d, term: term, ctx: ctx}
	defer w.wg.Wait()
	defer cancel()
	d.cfg.View.mu.Lock()
	d.cfg.View.enterLocked(term)
	d.cfg.View.mu.Unlock()
	w.takeToken()
	poll := min(d.cfg.Interval, driverPoll)
	t := time.NewTimer(clock.UntilAligned(poll))
	defer t.Stop()
	var last time.Duration
	for w.leads() {
		// The time between two ticks may differ from the interval by the length of a round.
		if now := d.cfg.Clock.Boot(); last == 0 || now-last >= d.cfg.Interval-poll/2 {
			w.round()
			last = max(now, d.cfg.Clock.Boot()-poll/4) // leave a pause even after a slow round
		}
		select {
		case <-t.C:
			t.Reset(clock.UntilAligned(poll))
		case <-d.turned:
		case <-d.cfg.Wake:
			ctxutil.Sleep(ctx, minRoundGap)
			last = 0
		case <-ctx.Done():
			return
		}
	}
}

// leads reports whether this node still leads the meta shard in the term.
func (w *leadership) leads() bool {
	term, ok := w.cfg.Meta.Leads()
	return ok && term == w.term && w.ctx.Err() == nil
}

// takeToken records the fencing token in the meta shard, unless this term already has its token.
func (w *leadership) takeToken() error {
	if _, ok := w.heldToken(); ok {
		return nil
	}
	ctx, cancel := context.WithTimeout(w.ctx, metaTimeout)
	defer cancel()
	f, err := w.cfg.Dir.TakeDriverToken(ctx, w.term)
	if err != nil {
		return err
	}
	w.cfg.View.inTerm(w.term, func(st *driverState) { st.token, st.hasToken = f, true })
	return nil
}

// heldToken returns the fencing token, and false if this term has no token yet.
func (w *leadership) heldToken() (token placement.DriverToken, ok bool) {
	w.cfg.View.inTerm(w.term, func(st *driverState) { token, ok = st.token, st.hasToken })
	return token, ok
}

// round runs the planner once and starts the operators that it proposes.
func (w *leadership) round() {
	read, cancel := context.WithTimeout(w.ctx, metaTimeout)
	policy, err := w.cfg.Policy.Current(read)
	if err == nil {
		err = w.cfg.Reports.UpdateMembers(read, w.term)
	}
	cancel()
	if err == nil && !w.bootstrapped {
		f, ferr := w.cfg.Bootstrap()
		w.bootstrapped = ferr == nil && f == nil
		if err = ferr; err == nil && f != nil {
			err = errors.New("the cluster is still being created")
		}
	}
	if err == nil {
		err = w.takeToken()
	}
	if w.ctx.Err() != nil {
		return
	}
	w.cfg.EachRound(w.ctx, w.term, w.leads)
	for _, f := range w.plan(&policy, err) {
		w.start(f)
	}
	now := w.cfg.Clock.Boot()
	w.findEndedJobs(now)
	w.cancelOverdue(now)
	w.writeHistory()
	if err := w.keepHeat(); err != nil {
		w.cfg.Logger.Debug("cannot keep the heat map; will retry", "err", err)
	}
}

// plan runs the planner and returns the operators to start. If blocked is not nil, plan only records it as the reason why
// the driver waits.
func (w *leadership) plan(p *Policy, blocked error) []*runningOperator {
	c := w.cfg.View
	began := time.Now()
	now := w.cfg.Clock.Boot()
	c.mu.Lock()
	defer c.mu.Unlock()
	jobs := w.cfg.Jobs.All() // under the lock, or a job that has just ended would be adopted again
	if c.term != w.term {
		return nil
	}
	st := c.driverState
	if gap := now - st.looked; st.looked != 0 && gap > suspendedAfter {
		c.view.Forgive(gap, now)
	}
	st.looked = now
	if st.blocked = ""; blocked != nil {
		st.blocked = blocked.Error()
		return nil
	}
	if st.planner == nil {
		st.planner = plan.NewPlanner(now)
		st.active, st.began = now, now
	}
	if w.heatRestored {
		st.heat.Observe(c.view, now)
	}
	st.growth.Observe(c.view, now)
	p.growth = st.growth
	cfg := p.PlanConfig()
	if p.grows() && now-st.began < firstReportTimeout {
		// The size follows the largest store, which may not be the first to report. No shard is full at an automatic size that
		// has not settled (plan.Growth.NodeBytes).
		cfg.Off |= plan.PartSplit
	}
	st.adopt(jobs, &cfg, now, w.cfg.Clock.Wall())
	running := st.operators(jobs, now)
	st.dropReported(c.view, running, now)
	running = st.withUnreported(running)
	r := st.planner.Round(c.view, cfg, now, running)
	st.growth.Settle(r)
	w.cfg.Policy.setGrowth(st.growth)
	st.rounds++
	st.took = time.Since(began)
	w.metrics.round(c.view, st, r)
	if c.view.Events == nil && r.Waiting == "" {
		// Record events only from now on: the first reports describe existing state, not changes.
		c.view.Events = func(e plan.Event) { st.event(e, w.cfg.Clock.Wall(), w.cfg.Clock.Boot()) }
	}
	if p.node.NoBalance {
		r.Ops = nil
	}
	var out []*runningOperator
	for i := range r.Ops {
		f := &runningOperator{Operator: r.Ops[i], step: "starts"}
		if !f.Kind.Job() {
			st.nextID++
			f.ID = st.nextID
			st.running[f.ID] = f
			st.planner.Started(&f.Operator)
		} else {
			st.starting[f] = true
		}
		out = append(out, f)
	}
	r.Ops = nil
	st.last = *r
	if len(out) == 0 && len(running) == 0 {
		st.quiet++
	} else {
		st.quiet, st.active = 0, now
	}
	return out
}
