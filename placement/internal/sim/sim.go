// Package sim runs the real planner of placement/plan on a simulated cluster, for tests and measurements. Simulated stores
// have labels, disk space and bandwidth. Shards have a size and a load. Operators take time and may fail. Time is virtual,
// and one seed determines every random choice. As in a real cluster, the planner learns the state only from reports.
// To predict the effect of a change on a real cluster, use plan.Simulate, which is faster.
//
//	commands, load, growth -> truth: stores and shards --reports--> plan.ClusterView
//	                            ^                                     |
//	                            |  step by step                       v
//	                          running operators  <----------- plan.Planner.Round
//
// The types of this package are not safe for concurrent use.
package sim

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/plan"
)

// Options say how the simulated cluster behaves. The zero value of each field means its default.
type Options struct {
	// Seed of all chance.
	Seed uint64
	// Tick is the length of one step (1 s). In each step the stores report, each operator takes a step, and the planner
	// has a round.
	Tick time.Duration
	// Bandwidth is the speed of a store's snapshots in each direction, in bytes per second (32 MiB).
	Bandwidth uint64
	// SnapshotDelay is the time before a snapshot begins to send data (1 s).
	SnapshotDelay time.Duration
	// Election is how long a shard has no leader after it has lost the leader's store (3 s).
	Election time.Duration
	// FailOneIn makes one of this many steps fail. The operator then ends and leaves behind what it has done. 0 means
	// that no step fails.
	FailOneIn int
	// GrowSplitSize makes the split size and the merge size follow the stores, as in a cluster where nobody has set them.
	GrowSplitSize bool
	// NoDigests makes stores send no digests. That saves the memory for their last reports.
	NoDigests bool
	// Log is called with a line for each event. It may be nil.
	Log func(line string)
}

func (o Options) withDefaults() Options {
	o.Tick = cmp.Or(o.Tick, time.Second)
	o.Bandwidth = cmp.Or(o.Bandwidth, 32<<20)
	o.SnapshotDelay = cmp.Or(o.SnapshotDelay, time.Second)
	o.Election = cmp.Or(o.Election, 3*time.Second)
	return o
}

// Cluster is a simulated cluster with its planner.
type Cluster struct {
	opt Options
	cfg plan.Config
	rng *rand.Rand
	now time.Duration

	stores map[base.StoreID]*store
	order  []*store // by id
	shards map[base.ShardID]*shard
	byKey  *btree.BTreeG[*shard]
	next   base.ShardID

	view    *plan.ClusterView
	planner *plan.Planner
	sizes   plan.Growth
	last    *plan.Round
	// driverStarts is when the present driver starts. Until then nobody receives the reports.
	driverStarts time.Duration

	running   []*runningOperator
	leftovers []*runningOperator // snapshots of replicas that no operator is about
	nextOp    uint64
	leaders   []election
	joint     map[base.ShardID]time.Duration // since when shards are between two configurations

	load   *workload
	growth []*growth

	stats Stats
	// faults are violations of what must always hold.
	faults []string
}

// Stats counts what was done.
type Stats struct {
	Rounds   int
	Quiet    int // rounds since one last proposed something
	Proposed map[plan.OpKind]int
	Done     map[plan.OpKind]int
	Failed   map[plan.OpKind]int
	Bytes    uint64 // copied by snapshots
}

type election struct {
	at    time.Duration
	shard base.ShardID
}

// New returns an empty cluster.
func New(cfg plan.Config, opt Options) *Cluster {
	opt = opt.withDefaults()
	c := &Cluster{
		opt: opt, rng: rand.New(rand.NewPCG(opt.Seed, 1)), stores: map[base.StoreID]*store{},
		shards: map[base.ShardID]*shard{}, byKey: btree.NewG(64, func(a, b *shard) bool { return a.start() < b.start() }),
		joint: map[base.ShardID]time.Duration{}, next: 2, stats: newStats(), now: time.Hour,
	}
	c.SetConfig(cfg)
	c.Takeover(0)
	return c
}

func newStats() Stats {
	return Stats{Proposed: map[plan.OpKind]int{}, Done: map[plan.OpKind]int{}, Failed: map[plan.OpKind]int{}}
}

// SetConfig changes the settings of the planner.
func (c *Cluster) SetConfig(cfg plan.Config) { c.cfg = cfg.WithDefaults() }

// Config returns the settings of the planner.
func (c *Cluster) Config() plan.Config { return c.cfg }

// View returns what the planner knows.
func (c *Cluster) View() *plan.ClusterView { return c.view }

// Now is the virtual time.
func (c *Cluster) Now() time.Duration { return c.now }

// Stats returns what was done since the start, or since ResetStats.
func (c *Cluster) Stats() Stats { return c.stats }

// ResetStats begins counting from zero.
func (c *Cluster) ResetStats() { c.stats = newStats() }

// Faults returns the violations of what must always hold, the oldest first.
func (c *Cluster) Faults() []string { return c.faults }

func (c *Cluster) fault(format string, args ...any) {
	if len(c.faults) < 100 {
		c.faults = append(c.faults, fmt.Sprintf("%s: ", c.clock())+fmt.Sprintf(format, args...))
	}
}

func (c *Cluster) clock() string { return (c.now - time.Hour).String() }

func (c *Cluster) logf(format string, args ...any) {
	if c.opt.Log != nil {
		c.opt.Log(fmt.Sprintf("%s: ", c.clock()) + fmt.Sprintf(format, args...))
	}
}

// Takeover replaces the driver after a pause without any. The new driver knows only the records of the members and the
// operators that are jobs in the meta shard. Transfers of leadership are forgotten.
func (c *Cluster) Takeover(pause time.Duration) {
	c.driverStarts = c.now + pause
	c.view, c.planner, c.sizes = plan.NewClusterView(), plan.NewPlanner(c.driverStarts), plan.Growth{}
	c.running = slices.DeleteFunc(c.running, func(r *runningOperator) bool { return !r.op.Kind.Job() })
	for _, s := range c.order {
		s.full = true
		c.updateMember(s)
	}
}

// Run lets time pass.
func (c *Cluster) Run(d time.Duration) {
	for end := c.now + d; c.now < end; {
		c.Step()
	}
}

// Settle runs until no operator runs and the planner has proposed nothing for a number of rounds. It returns false if
// that takes too long.
func (c *Cluster) Settle(rounds int, within time.Duration) bool {
	c.stats.Quiet = 0
	for end := c.now + within; c.now < end; {
		c.Step()
		if c.stats.Quiet >= rounds && len(c.running) == 0 {
			return true
		}
	}
	return false
}

// Step lets one tick pass.
func (c *Cluster) Step() {
	c.now += c.opt.Tick
	c.applyWorkload()
	c.elect()
	c.execute()
	if c.now < c.driverStarts {
		return
	}
	c.Report()
	c.Round()
}

// Round runs the planner once and starts the operators that it proposes.
func (c *Cluster) Round() {
	ops := make([]*plan.Operator, len(c.running))
	for i, r := range c.running {
		ops[i] = &r.op
	}
	if c.opt.GrowSplitSize {
		c.sizes.Observe(c.view, c.now)
		c.cfg.SplitBytes, c.cfg.MergeBytes = c.sizes.Sizes()
	}
	round := c.planner.Round(c.view, c.cfg, c.now, ops)
	c.sizes.Settle(round)
	c.last = round
	c.stats.Rounds++
	c.stats.Quiet++
	for _, op := range round.Ops {
		c.stats.Quiet = 0
		c.begin(op)
	}
	c.checkLimits()
}

// Last returns the result of the last round, or nil before the first.
func (c *Cluster) Last() *plan.Round { return c.last }

// Shards is the number of shards.
func (c *Cluster) Shards() int { return len(c.shards) }

// Running is the number of operators that run.
func (c *Cluster) Running() int { return len(c.running) }

// sortedShards returns the shards in the order of their ids.
func (c *Cluster) sortedShards() []*shard {
	return slices.SortedFunc(maps.Values(c.shards), func(a, b *shard) int { return cmp.Compare(a.id(), b.id()) })
}
