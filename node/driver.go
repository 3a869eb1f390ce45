package node

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

// The placement driver runs on the node that leads the meta shard. Each second, and when a report brings a new
// descriptor, the planner looks at the view, and the driver starts what it proposes.
//
//	take over   the term is recorded as the fence; the planner waits for the reports of all nodes, or a grace period
//	round       settings, rules and nodes are read; the planner proposes; operators begin
//	operator    a job in the meta shard, created only while the fence is held, with the shard's lock. The job runner runs it.
//	            A leadership transfer is not recorded, since nothing breaks if it is lost
//	end         of a job or transfer: the planner hears of it, and does not repeat a failure at once
//
// After a crash or a change of the leader, the next leader's jobs go on from the state of the shards. What the old leader
// still sends meets a newer token, another owner of the job, or a lock. Nothing on the data path waits for the driver.

// Pauses and bounds of the driver.
const (
	driverPoll  = time.Second            // at most, between two looks at who leads
	driverPause = 100 * time.Millisecond // at least, between two rounds
	driverRead  = 5 * time.Second        // for what a round reads from the meta shard
	// driverStart bounds the time to look at a shard and to record its job.
	driverStart = 20 * time.Second
	// driverTransfer bounds one transfer.
	driverTransfer = 15 * time.Second
	// driverLost is the age of an operator from which its job should run.
	driverLost = 10 * time.Second
	// driverDeaf is a pause between two rounds after which missing reports do not count against the nodes. This process
	// was suspended, and could not receive them.
	driverDeaf = 30 * time.Second
)

// driver is the loop of one node.
type driver struct {
	m       *member
	wake    chan struct{} // capacity 1: plan now
	turned  chan struct{} // capacity 1: the meta shard has another leader
	metrics *driverMetrics
	// before, if set, is called before each round; for tests.
	before func()
}

func newDriver(m *member, metrics *driverMetrics) *driver {
	return &driver{m: m, wake: make(chan struct{}, 1), turned: make(chan struct{}, 1), metrics: metrics}
}

// poke has the next round planned soon.
func (d *driver) poke() { poke(d.wake) }

// run drives whenever this node leads the meta shard, until ctx ends.
func (d *driver) run(ctx context.Context) {
	for ctx.Err() == nil {
		if term, ok := d.m.meta.Leads(); ok {
			d.m.reports.enterTerm(term)
			d.lead(ctx, term)
			d.metrics.idle()
			continue // it may lead again already, and the wake-up for that is used up
		}
		pauseUnless(ctx, clock.UntilAligned(driverPoll), d.turned)
	}
}

// lead runs the driver until this node no longer leads at the term. It returns when its goroutines have ended.
func (d *driver) lead(ctx context.Context, term uint64) {
	ctx, cancel := context.WithCancel(ctx)
	w := &leadership{driver: d, term: term, ctx: ctx}
	defer w.wg.Wait()
	defer cancel()
	d.m.plan.mu.Lock()
	d.m.plan.enterLocked(term)
	d.m.plan.mu.Unlock()
	w.takeToken()
	interval := d.m.n.cfg.Settings.PlanInterval
	poll := min(interval, driverPoll)
	t := time.NewTimer(clock.UntilAligned(poll))
	defer t.Stop()
	var last time.Duration
	for {
		if !w.leads() {
			return
		}
		// The time between two ticks may differ from the interval by the length of a round.
		if now := d.m.clock.Boot(); last == 0 || now-last >= interval-poll/2 {
			w.round()
			last = max(now, d.m.clock.Boot()-poll/4) // never one round behind the other without a pause
		}
		select {
		case <-t.C:
			t.Reset(clock.UntilAligned(poll))
		case <-d.turned:
		case <-d.wake:
			pause(ctx, driverPause)
			last = 0
		case <-ctx.Done():
			return
		}
	}
}

// round runs the planner once and starts the operators that it proposes.
func (w *leadership) round() {
	if w.d().before != nil {
		w.d().before()
	}
	m := w.m
	read, cancel := context.WithTimeout(w.ctx, driverRead)
	policy, err := m.rules.refresh(read, m.dir, m.clock.Boot(), false)
	if err == nil {
		err = m.reports.updateMembers(read, w.term)
	}
	cancel()
	if err == nil && !w.founded {
		f, ferr := m.bootstrapper.Pending()
		w.founded = ferr == nil && f == nil
		if err = ferr; err == nil && f != nil {
			err = errors.New("the cluster is still being made")
		}
	}
	if err == nil {
		err = w.takeToken()
	}
	if w.ctx.Err() != nil {
		return
	}
	w.m.upgrader.Advance(w.ctx, w.term, w.leads)
	ops := w.plan(&policy, err)
	for _, f := range ops {
		w.begin(f)
	}
	w.expire()
	w.writeLives()
}

// plan runs one round of the planner and returns the operators to begin.
func (w *leadership) plan(p *policy, trouble error) []*runningOperator {
	m, c := w.m, &w.m.plan
	cfg := p.planConfig()
	began := time.Now()
	now := m.clock.Boot()
	c.mu.Lock()
	defer c.mu.Unlock()
	jobs := m.jobs.All() // not before: a job that ended in between would be taken for one of an earlier driver
	if c.term != w.term {
		return nil
	}
	st := c.driverState
	if deaf := now - st.looked; st.looked != 0 && deaf > driverDeaf {
		c.view.Forgive(deaf, now)
	}
	st.looked = now
	if st.trouble = ""; trouble != nil {
		st.trouble = trouble.Error()
		return nil
	}
	if st.planner == nil {
		st.planner = plan.NewPlanner(now)
		st.active = now
	}
	st.heat.Observe(c.view, now)
	st.adopt(jobs, &cfg, now, m.clock.Wall())
	running := st.operators(jobs, now)
	st.dropReported(c.view, running, now)
	running = st.withUnreported(running)
	r := st.planner.Round(c.view, cfg, now, running)
	st.rounds++
	st.took = time.Since(began)
	w.d().metrics.round(c.view, st, r)
	if c.view.Events == nil && r.Waiting == "" {
		// The first reports show the present state, and no events.
		c.view.Events = func(e plan.Event) { st.event(e, m.clock.Wall(), m.clock.Boot()) }
	}
	var out []*runningOperator
	for i := range r.Ops {
		if m.n.cfg.Settings.NoBalance {
			break
		}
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
	switch {
	case len(out) == 0 && len(running) == 0:
		st.quiet++
	default:
		st.quiet, st.active = 0, now
	}
	return out
}

// begin starts an operator on a goroutine of its own, because it first has to ask the leader of the shard.
func (w *leadership) begin(f *runningOperator) {
	w.wg.Go(func() {
		state, failed := "", ""
		if f.Kind.Job() {
			if failed = w.create(f); failed == "" {
				return // the job's end is that of the operator
			}
			state = "failed"
		} else if failed = w.transfer(f); failed != "" {
			state = "failed"
		} else {
			state = "done"
		}
		if w.ctx.Err() == nil {
			w.ended(f, state, failed)
		}
	})
}

// create records the job of an operator. It returns the reason if it could not.
func (w *leadership) create(f *runningOperator) (failed string) {
	ctx, cancel := context.WithTimeout(w.ctx, driverStart)
	defer cancel()
	m := w.m
	spec, err := specOf(&f.Operator)
	if err == nil {
		err = placement.CheckSpec(spec)
	}
	if err != nil {
		return err.Error()
	}
	j, err := m.jobs.Plan(ctx, spec, false)
	if err != nil {
		return errorText(err)
	}
	fence, ok := w.heldToken()
	if !ok || !w.leads() {
		return "the leadership of the meta shard was lost"
	}
	j.Started = uint64(m.clock.Wall().UnixMilli())
	j.Updated = j.Started
	if err := m.dir.CreateDriverJob(ctx, fence, j); err != nil {
		// The job may be recorded. If so, the runner finds it, and the planner counts it as one of an earlier driver.
		return errorText(err)
	}
	c := &m.plan
	c.mu.Lock()
	st := c.driverState
	if c.term == w.term {
		f.ID, f.step = uint64(j.ID), ""
		delete(st.starting, f)
		st.running[f.ID] = f
		st.planner.Started(&f.Operator)
	}
	early := st.early[f.ID]
	delete(st.early, f.ID)
	c.mu.Unlock()
	if early != nil {
		w.jobEnded(early)
	}
	w.d().metrics.started.WithLabelValues(f.Kind.String()).Inc()
	m.log.Info("operator started", "operator", f.ID, "what", f.Operator.String())
	m.jobs.Search()
	return ""
}

// transfer moves a leadership.
func (w *leadership) transfer(f *runningOperator) (failed string) {
	ctx, cancel := context.WithTimeout(w.ctx, driverTransfer)
	defer cancel()
	if _, ok := w.heldToken(); !ok || !w.leads() {
		return "the leadership of the meta shard was lost"
	}
	w.d().metrics.started.WithLabelValues(f.Kind.String()).Inc()
	if f.Shard == base.MetaShard {
		w.m.log.Info("the placement driver hands the meta shard over", "to", f.To.String(), "reason", f.Reason)
	}
	_, _, err := w.m.shards.TransferLeader(ctx, f.Shard, f.To)
	if err != nil {
		return errorText(err)
	}
	return ""
}

// ended handles the end of an operator.
func (w *leadership) ended(f *runningOperator, state, failed string) {
	p := w.m.rules.get()
	c := &w.m.plan
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.term != w.term {
		return
	}
	c.end(f, failed, state, w.m.clock.Boot(), p.planConfig())
	w.d().metrics.ended.WithLabelValues(f.Kind.String(), state).Inc()
	if failed != "" {
		w.m.log.Info("operator failed", "operator", f.ID, "what", f.Operator.String(), "reason", failed)
	}
}

// jobEnded is called by the runner of jobs for every job that has ended here.
func (d *driver) jobEnded(j *placement.Job) {
	if j.Spec.Origin != placement.OriginDriver {
		return
	}
	p := d.m.rules.get()
	c := &d.m.plan
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.driverState == nil {
		return
	}
	now := d.m.clock.Boot()
	f := c.running[uint64(j.ID)]
	if f == nil && len(c.starting) > 0 {
		c.early[uint64(j.ID)] = j // it may belong to one of the starting operators
		return
	}
	if f == nil { // one of an earlier driver
		ops := operatorsOf(j, now)
		if len(ops) == 0 {
			return
		}
		f = &runningOperator{Operator: ops[0]}
	}
	failed := ""
	if j.State != placement.JobDone {
		if failed = j.Error; failed == "" {
			failed = "it was cancelled"
		}
	}
	c.end(f, failed, j.State.String(), now, p.planConfig())
	d.metrics.ended.WithLabelValues(f.Kind.String(), j.State.String()).Inc()
	d.poke()
}

// expire cancels operators that take too long. Their jobs leave the shard in a whole configuration. It also finds jobs
// that have ended unnoticed, for example because another runner had the record for a moment.
func (w *leadership) expire() {
	now := w.m.clock.Boot()
	w.findEnds(now)
	var late []placement.JobID
	c := &w.m.plan
	c.mu.Lock()
	if c.term == w.term {
		for _, f := range c.running {
			if f.Kind.Job() && !f.late && f.Deadline > 0 && now > f.Deadline {
				f.late = true
				late = append(late, placement.JobID(f.ID))
			}
		}
	}
	c.mu.Unlock()
	for _, id := range late {
		ctx, cancel := context.WithTimeout(w.ctx, driverRead)
		if _, err := w.m.jobs.Cancel(ctx, id); err != nil && !errors.Is(err, placement.ErrEnded) {
			w.m.log.Warn("cannot cancel an operator that takes too long", "job", id.String(), "err", err)
			c.mu.Lock()
			if f := c.driverState.running[uint64(id)]; c.term == w.term && f != nil {
				f.late = false // again in the next round
			}
			c.mu.Unlock()
		}
		cancel()
	}
}

// findEnds looks for the end of operators whose job does not run.
func (w *leadership) findEnds(now time.Duration) {
	live := make(map[placement.JobID]bool)
	for _, j := range w.m.jobs.All() {
		live[j.ID] = true
	}
	var lost []placement.JobID
	c := &w.m.plan
	c.mu.Lock()
	if c.term == w.term {
		for id, f := range c.running {
			if f.Kind.Job() && !live[placement.JobID(id)] && now-f.Created > driverLost {
				lost = append(lost, placement.JobID(id))
			}
		}
	}
	c.mu.Unlock()
	for _, id := range lost {
		ctx, cancel := context.WithTimeout(w.ctx, driverRead)
		j, err := w.m.dir.Job(ctx, id)
		cancel()
		switch {
		case errors.Is(err, placement.ErrNotFound):
			j = &placement.Job{ID: id, Spec: placement.JobSpec{Origin: placement.OriginDriver}, State: placement.JobFailed,
				Error: "its record has gone"}
		case err != nil || !j.State.Ended():
			continue
		}
		w.jobEnded(j)
	}
}

// errorText is an error without its gRPC code.
func errorText(err error) string { return status.Convert(err).Message() }

// leadership is one term in which this node leads the meta shard and so runs the driver.
type leadership struct {
	*driver
	term     uint64
	ctx      context.Context // ends with the leadership
	wg       sync.WaitGroup  // operators that begin, and transfers
	founded  bool            // the making of the cluster has ended
	trimmed  time.Duration   // Boot time of the last look for lives of shards that are no more
	trimWall int64           // wall time at the end of the last complete look, in Unix milliseconds
	trimAt   base.ShardID
}

func (w *leadership) d() *driver { return w.driver }

// leads reports whether this node still leads the meta shard at the term.
func (w *leadership) leads() bool {
	term, ok := w.m.meta.Leads()
	return ok && term == w.term && w.ctx.Err() == nil
}

// takeToken takes the right to drive. One token serves the whole term.
func (w *leadership) takeToken() error {
	if _, ok := w.heldToken(); ok {
		return nil
	}
	ctx, cancel := context.WithTimeout(w.ctx, driverRead)
	defer cancel()
	f, err := w.m.dir.TakeDriverToken(ctx, w.term)
	if err != nil {
		return err
	}
	c := &w.m.plan
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.term == w.term {
		c.driverState.token, c.driverState.hasToken = f, true
	}
	return nil
}

// heldToken returns the token, and false if this term has none yet.
func (w *leadership) heldToken() (placement.DriverToken, bool) {
	c := &w.m.plan
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.term != w.term || c.driverState == nil {
		return placement.DriverToken{}, false
	}
	return c.driverState.token, c.driverState.hasToken
}

const (
	// lifeKept is how long the life of a shard that was merged away is kept, by the wall clock.
	lifeKept = 7 * 24 * time.Hour
	lifeTrim = time.Hour
)

// writeLives records what happened to shards since the last round.
func (w *leadership) writeLives() {
	f, ok := w.heldToken()
	if !ok {
		return
	}
	c := &w.m.plan
	c.mu.Lock()
	var events map[base.ShardID][]placement.LifeEvent
	if c.term == w.term && len(c.driverState.events) > 0 {
		events = c.driverState.events
		c.driverState.events = make(map[base.ShardID][]placement.LifeEvent)
	}
	c.mu.Unlock()
	ctx, cancel := context.WithTimeout(w.ctx, driverRead)
	defer cancel()
	if len(events) > 0 {
		if err := w.m.dir.AddLife(ctx, f, events); err != nil && w.ctx.Err() == nil {
			w.m.log.Warn("cannot record the life of shards", "shards", len(events), "err", err)
		}
	}
	now := w.m.clock.Boot()
	if w.trimmed != 0 && now-w.trimmed < lifeTrim && w.trimAt == 0 {
		return
	}
	// The earlier of two readings counts, so that a clock that is ahead for a moment removes nothing early.
	wall := w.m.clock.Wall().UnixMilli()
	before := min(wall, w.trimWall) - lifeKept.Milliseconds()
	next, err := w.m.dir.TrimLives(ctx, f, uint64(max(before, 0)), w.trimAt)
	if err == nil {
		if w.trimmed, w.trimAt = now, next; next == 0 {
			w.trimWall = wall
		}
	}
}
