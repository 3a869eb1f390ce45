package control

import (
	"cmp"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

const (
	// transferIDs is the first id of a leader transfer. Transfers exist only in memory, and their ids must not collide with
	// job ids.
	transferIDs = 1 << 40
	// recentOps is the number of ended operators that Status shows.
	recentOps = 64
	// adoptedTimeout is how long the job of an earlier driver may still take, not counting the time to copy its data.
	adoptedTimeout = 10 * time.Minute
	// reportTimeout bounds the wait for the reports to show the effect of an operator. Reports normally arrive every second,
	// but take longer after a change of the meta leader.
	reportTimeout = 10 * time.Second
)

// driverState is the driver's state in memory during one term. The lock of the DriverView guards it.
type driverState struct {
	planner  *plan.Planner // nil before the first round
	token    placement.DriverToken
	hasToken bool

	successors map[base.StoreID]base.StoreID // see findSuccessors; as of the last round

	running      map[uint64]*runningOperator     // by id, including the adopted jobs of an earlier driver
	starting     map[*runningOperator]bool       // operators whose job has no id yet
	early        map[uint64]*placement.Job       // jobs that ended while operators were starting
	recent       []endedOperator                 // oldest first
	unreported   []unreportedOperator            // ended, but the view does not show their effect yet
	lastInFlight map[base.ShardID]*plan.Operator // in the previous round
	nextID       uint64                          // of leader transfers

	rounds, quiet uint64        // all rounds, and the consecutive rounds without any operator
	began         time.Duration // Boot time of the first round
	looked        time.Duration // Boot time of the last round, even if it was blocked
	active        time.Duration // Boot time at which an operator was last proposed or running
	took          time.Duration // duration of the last round
	last          plan.Round    // without its operators
	blocked       string        // why the planner cannot run

	events  map[base.ShardID][]placement.HistoryEvent // not yet written to the shard histories
	changed map[base.ShardID]time.Duration            // Boot time of the last split or merge
	heat    plan.HotHistory
	growth  plan.Growth
}

// runningOperator is an operator that has started and not yet ended.
type runningOperator struct {
	plan.Operator
	step      string // shown for a leader transfer, and while the job is being created
	cancelled string // why the driver is cancelling the job, if it is
}

// endedOperator is an operator with its outcome.
type endedOperator struct {
	plan.Operator
	state, err string
	at         time.Duration
}

// unreportedOperator is an operator that has ended, but whose effect the view does not show yet. The planner still counts it
// as in flight. Otherwise the planner could take the learner of a finished move for surplus and remove the new voter, or
// transfer a leadership twice.
type unreportedOperator struct {
	plan.Operator
	until time.Duration
}

func newDriverState() *driverState {
	return &driverState{
		running: make(map[uint64]*runningOperator), starting: make(map[*runningOperator]bool),
		early: make(map[uint64]*placement.Job), nextID: transferIDs,
		events: make(map[base.ShardID][]placement.HistoryEvent), changed: make(map[base.ShardID]time.Duration),
	}
}

// operators returns all operators in flight: those of this driver, and those that represent the other running jobs.
func (d *driverState) operators(jobs []*placement.Job, now time.Duration) []*plan.Operator {
	var out []*plan.Operator
	for _, f := range d.runningOperators() {
		out = append(out, &f.Operator)
	}
	for _, j := range jobs {
		if _, mine := d.running[uint64(j.ID)]; mine {
			continue
		}
		for _, op := range operatorsOf(j, now) {
			out = append(out, &op)
		}
	}
	slices.SortFunc(out, func(a, b *plan.Operator) int {
		return cmp.Or(cmp.Compare(a.ID, b.ID), cmp.Compare(a.Shard, b.Shard))
	})
	return out
}

// adopt turns the jobs of an earlier driver into operators of this driver, with a new deadline. It skips a job on a shard for
// which an operator is starting, because that job may belong to the operator.
func (d *driverState) adopt(jobs []*placement.Job, cfg *plan.Config, now time.Duration, wall time.Time) {
	if len(d.starting) == 0 {
		clear(d.early) // those jobs belong to no operator of this driver
	}
	starts := make(map[base.ShardID]bool, len(d.starting))
	for f := range d.starting {
		starts[f.Shard] = true
	}
	for _, j := range jobs {
		if j.Spec.Origin != placement.OriginDriver || j.State.Ended() || d.running[uint64(j.ID)] != nil || starts[j.Spec.Shard] {
			continue
		}
		ops := operatorsOf(j, now)
		if len(ops) == 0 {
			continue
		}
		f := &runningOperator{Operator: ops[len(ops)-1]}
		f.Created = now - clock.ApparentAge(time.UnixMilli(int64(j.Started)), wall)
		f.Deadline += cfg.CopyTime(f.Bytes)
		d.running[f.ID] = f
	}
}

// end records the outcome of an operator and passes it to the planner.
func (d *driverState) end(f *runningOperator, failed, state string, now time.Duration) {
	delete(d.running, f.ID)
	delete(d.starting, f)
	d.active = now
	if f.cancelled != "" && failed != "" {
		failed = f.cancelled + ": " + failed
	}
	delete(d.lastInFlight, f.Shard)
	if failed == "" {
		d.awaitReport(&f.Operator, now)
	}
	if d.planner != nil {
		d.planner.Ended(&f.Operator, failed, now)
	}
	d.recent = append(d.recent, endedOperator{f.Operator, state, failed, now})
	if over := len(d.recent) - recentOps; over > 0 {
		d.recent = slices.Delete(d.recent, 0, over)
	}
}

// awaitReport counts a successful operator as in flight until the view shows its effect.
func (d *driverState) awaitReport(op *plan.Operator, now time.Duration) {
	d.unreported = append(d.unreported, unreportedOperator{*op, now + reportTimeout})
}

// dropReported forgets the ended operators whose effect the view shows, or should show by now. It also starts to wait for
// the operators of other jobs that have disappeared since the last round, because the driver is not told when those end.
func (d *driverState) dropReported(v *plan.ClusterView, inFlight []*plan.Operator, now time.Duration) {
	current := make(map[base.ShardID]*plan.Operator, len(inFlight))
	for _, op := range inFlight {
		current[op.Shard] = op // the shard's lock allows only one operator
	}
	for _, s := range d.unreported {
		delete(d.lastInFlight, s.Shard)
	}
	for id, op := range d.lastInFlight {
		if current[id] == nil {
			d.awaitReport(op, now)
		}
	}
	d.lastInFlight = current
	d.unreported = slices.DeleteFunc(d.unreported, func(s unreportedOperator) bool { return now >= s.until || s.Done(v) })
}

// withUnreported appends the ended operators whose effect the view does not show yet.
func (d *driverState) withUnreported(inFlight []*plan.Operator) []*plan.Operator {
	for i := range d.unreported {
		inFlight = append(inFlight, &d.unreported[i].Operator)
	}
	return inFlight
}
