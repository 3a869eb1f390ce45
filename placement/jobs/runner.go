package jobs

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/placement"
)

// One goroutine follows the leadership of the meta shard. While this node leads it, each running job has a goroutine of
// its own, because a change may have to wait for a shard without a quorum.
//
// After a crash or a change of the leader, the next leader loads the records and goes on from the state of the shards.
// The old leader may have sent a change. Of two changes for the same ConfVer, the shard takes only one. The old leader
// can no longer save the job, because the new one has first saved the record under its own term. PutJob rejects a lower
// term, so the old leader cannot take the job back either.

// Pauses of the runner.
const (
	pollEvery   = 200 * time.Millisecond // between two looks of a job at the cluster
	watchEvery  = time.Second            // at most, between two looks at who leads
	saveEvery   = time.Second            // between two saves of mere progress
	reloadEvery = 2 * time.Second        // between two looks at the record, for a cancel that came another way
	rescanEvery = 2 * time.Second        // between two searches for jobs that were recorded another way
	trimEvery   = 64                     // jobs that end between two trims of the history
)

// Runner runs the jobs of the cluster while this node leads the meta shard.
type Runner struct {
	cluster Cluster
	dir     *placement.Directory
	clock   clock.Clock
	log     *slog.Logger
	metrics *metrics
	limits  placement.Limits
	poll    time.Duration
	watch   time.Duration
	Drains  DrainCache
	OnEnd   func(*placement.Job) // called for every job that has ended here; may be nil; set before Run
	wake    chan struct{}        // capacity 1: search for new jobs now
	turned  chan struct{}        // capacity 1: the meta shard has another leader
	ends    atomic.Uint64        // jobs that have ended here

	mu struct {
		sync.Mutex
		since time.Duration // Boot time at which this node began to lead
		tasks map[placement.JobID]*task
	}
}

// New returns a stopped Runner.
func New(cluster Cluster, dir *placement.Directory, c clock.Clock, log *slog.Logger, reg prometheus.Registerer) *Runner {
	r := &Runner{
		cluster: cluster, dir: dir, clock: c, log: log, metrics: newMetrics(reg), poll: pollEvery, watch: watchEvery,
		wake: make(chan struct{}, 1), turned: make(chan struct{}, 1),
	}
	r.mu.tasks = make(map[placement.JobID]*task)
	return r
}

// Run runs jobs whenever this node leads the meta shard, until ctx ends.
func (r *Runner) Run(ctx context.Context) {
	for ctx.Err() == nil {
		if term, ok := r.cluster.Leads(); ok {
			r.lead(ctx, term)
			continue // it may lead again already, and the wake-up for that is used up
		}
		ctxutil.SleepOrWake(ctx, clock.UntilAligned(r.watch), r.turned)
	}
}

// lead runs jobs until this node no longer leads at the term, and returns when all its goroutines have ended.
func (r *Runner) lead(ctx context.Context, term uint64) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	r.Drains.Forget()
	r.mu.Lock()
	r.mu.since = r.clock.Boot()
	r.mu.Unlock()
	t := time.NewTimer(clock.UntilAligned(r.watch))
	defer t.Stop()
	var scanned time.Duration
	scan := true
	for {
		if !r.leadsAt(term) {
			return
		}
		if now := r.clock.Boot(); scan || now-scanned >= rescanEvery-r.watch/2 {
			jobs, err := r.dir.RunningJobs(ctx)
			if err != nil && ctx.Err() == nil {
				r.log.Warn("cannot load jobs", "err", err)
			}
			scan, scanned = err != nil, now
			for _, j := range jobs {
				r.adopt(ctx, &wg, term, j)
			}
		}
		select {
		case <-t.C:
			t.Reset(clock.UntilAligned(r.watch))
		case <-r.turned:
		case <-r.wake:
			scan = true
		case <-ctx.Done():
			return
		}
	}
}

func (r *Runner) leadsAt(term uint64) bool {
	t, ok := r.cluster.Leads()
	return ok && t == term
}

// adopt starts the goroutine of a job that has none, unless the leader of a later term runs the job.
func (r *Runner) adopt(ctx context.Context, wg *sync.WaitGroup, term uint64, j *placement.Job) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, ok := r.mu.tasks[j.ID]; ok || j.Owner > term {
		return
	}
	t := &task{r: r, term: term, job: j, poked: make(chan struct{}, 1)}
	t.show()
	r.mu.tasks[j.ID] = t
	wg.Go(func() {
		kind := j.Spec.Kind.String()
		r.metrics.running.WithLabelValues(kind).Inc()
		t.run(ctx)
		r.metrics.running.WithLabelValues(kind).Dec()
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.mu.tasks, j.ID)
	})
}

// LeaderChanged tells the runner that the meta shard has another leader. It never blocks.
func (r *Runner) LeaderChanged() { ctxutil.Poke(r.turned) }

// Search makes the runner look for new jobs now.
func (r *Runner) Search() { ctxutil.Poke(r.wake) }

// poke makes a job look at its record now.
func (r *Runner) poke(id placement.JobID) {
	r.mu.Lock()
	t := r.mu.tasks[id]
	r.mu.Unlock()
	if t != nil {
		ctxutil.Poke(t.poked)
	}
}

// live returns a running job as it stands, progress that is not saved yet included; nil if it does not run here.
func (r *Runner) live(id placement.JobID) *placement.Job {
	r.mu.Lock()
	t := r.mu.tasks[id]
	r.mu.Unlock()
	if t == nil {
		return nil
	}
	return t.shown.Load()
}

// leadsFor is how long this node has led the meta shard.
func (r *Runner) leadsFor() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.clock.Boot() - r.mu.since
}

// settling reports whether reports of some nodes may be missing only because this node has led the meta shard for too
// short a time.
func (r *Runner) settling(nodes map[base.StoreID]placement.NodeStatus) bool {
	if r.leadsFor() >= placement.AliveFor {
		return false
	}
	for _, n := range nodes {
		if !n.Heard {
			return true
		}
	}
	return false
}

// downNodes returns the nodes that have stopped reporting. It returns none if that is unknown.
func (r *Runner) downNodes(ctx context.Context) map[base.StoreID]bool {
	nodes, err := r.cluster.Nodes(ctx)
	if err != nil {
		return nil
	}
	settling, down := r.settling(nodes), make(map[base.StoreID]bool)
	for id, n := range nodes {
		if n.Gone() && (n.Heard || !settling) {
			down[id] = true
		}
	}
	return down
}

// metrics tell of the jobs that this node runs while it leads the meta shard.
type metrics struct {
	running *prometheus.GaugeVec     // by kind
	ended   *prometheus.CounterVec   // by kind and outcome
	steps   *prometheus.CounterVec   // by outcome
	seconds *prometheus.HistogramVec // by kind
}

func newMetrics(reg prometheus.Registerer) *metrics {
	f := promutil.With(reg)
	m := &metrics{
		running: f.GaugeVec("shardd_node_jobs", "Jobs that are running on this node.", "kind"),
		ended:   f.CounterVec("shardd_node_jobs_ended_total", "Jobs that ended on this node.", "kind", "outcome"),
		steps:   f.CounterVec("shardd_node_job_steps_total", "Job steps that ended on this node.", "outcome"),
		seconds: f.HistogramVec("shardd_node_job_seconds", "Duration of jobs from start to end, measured by the wall clock.",
			prometheus.ExponentialBuckets(0.1, 4, 10), "kind"),
	}
	for k := placement.JobMove; k <= placement.JobDecommission; k++ {
		m.running.WithLabelValues(k.String()) // so that a node without jobs reports 0
	}
	return m
}

// Fresh returns the current state of a job that runs here, or j itself. The end of a job counts only once it is saved,
// because its consequences are saved with it.
func (r *Runner) Fresh(j *placement.Job) *placement.Job {
	if live := r.live(j.ID); live != nil && !j.State.Ended() {
		if live.State.Ended() || j.State == placement.JobCancelling && live.State == placement.JobRunning {
			live = live.Clone()
			live.State, live.Ended = j.State, j.Ended
		}
		return live
	}
	return j
}

// All returns the jobs that run here, as they stand.
func (r *Runner) All() []*placement.Job {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := make([]*placement.Job, 0, len(r.mu.tasks))
	for _, t := range r.mu.tasks {
		out = append(out, t.shown.Load())
	}
	slices.SortFunc(out, func(a, b *placement.Job) int { return int(a.ID) - int(b.ID) })
	return out
}

// callTimeout bounds one read or write of a record.
const callTimeout = 5 * time.Second

// indexPage is how many records of the index are read at a time.
const indexPage = 1000
