package eventlog

import (
	"context"
	"fmt"
	"maps"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/stores"
)

// The meta leader compares the cluster with the state in the head of the log, once in each round of the placement driver. It writes
// an event for each difference, and the new state in the same batch.
//
// If the leader dies before that write, the next leader finds the same difference. If it dies afterwards, the next leader finds
// none. So a change is recorded once, whoever leads. A change that is undone within one round is not recorded.
//
// The comparison uses only what the driver has in memory anyway. While nothing changes, the Recorder writes nothing.

// state is what the events so far have said about the cluster.
type state struct {
	Term    uint64                     `json:"term"`
	Leader  base.StoreID               `json:"leader"`
	Version clusterversion.Version     `json:"version"`
	Paused  placement.Part             `json:"paused,omitempty"`
	Rules   uint64                     `json:"rules,omitempty"`
	Access  uint64                     `json:"access,omitempty"`
	Nodes   map[base.StoreID]nodeState `json:"nodes"`
}

type nodeState struct {
	Incarnation uint64               `json:"incarnation,omitempty"`
	Release     string               `json:"release,omitempty"`
	Down        bool                 `json:"down,omitempty"`
	Retired     bool                 `json:"retired,omitempty"`
	Commission  placement.Commission `json:"commission,omitempty"`
	Drain       placement.DrainMode  `json:"drain,omitempty"`
}

const maxRelease = 64 // bytes

// RecorderConfig has the dependencies of a Recorder. All fields but Retired and Documents are required.
type RecorderConfig struct {
	Log      *Log
	Self     base.StoreID
	Leads    func() (term uint64, ok bool) // of the meta shard
	Interval time.Duration                 // between two calls of Poke

	// These return cached values.
	Reports       *stores.Reports
	Nodes         func(context.Context) ([]placement.Node, error)
	Retired       func() []base.StoreID
	Drains        *jobs.DrainCache
	Policy        func() (paused placement.Part, rules uint64)
	AccessVersion func() uint64
	Documents     func() Documents
}

// Recorder writes the events that the meta leader observes.
type Recorder struct {
	cfg  RecorderConfig
	wake chan struct{} // capacity 1

	// The rest belongs to the goroutine of Run.
	recorded *state    // nil: not known
	known    Documents // as they were when the recorded state was last up to date
	term     uint64
	looked   time.Duration                  // Boot time of the last comparison
	watched  map[base.StoreID]time.Duration // Boot time since which a report of each node would have been received
}

// NewRecorder returns a Recorder that does nothing until it is run and poked.
func NewRecorder(cfg RecorderConfig) *Recorder {
	return &Recorder{cfg: cfg, wake: make(chan struct{}, 1), watched: map[base.StoreID]time.Duration{}}
}

// Poke makes the Recorder look for changes. It never blocks.
func (r *Recorder) Poke() { ctxutil.Poke(r.wake) }

// Run looks for changes after each Poke, until ctx ends.
func (r *Recorder) Run(ctx context.Context) {
	for ctxutil.Await(ctx, r.wake) {
		if err := r.record(ctx); err != nil {
			r.cfg.Log.Logger.Debug("cannot record events; will retry", "err", err)
		}
	}
}

// record writes the events for what has changed, if this node is the meta leader.
func (r *Recorder) record(ctx context.Context) error {
	log := r.cfg.Log
	term, leads := r.cfg.Leads()
	if !leads {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	seen, err := r.observe(ctx, term)
	if err != nil {
		return err
	}
	if _, events := seen.compare(r.recorded); len(events) == 0 {
		r.known = seen.documents
		return nil
	}
	recorded, err := log.update(ctx, func(ctx context.Context, old *state) (_ *state, _ []*pb.ClusterEvent, err error) {
		// Versions and revisions only rise, so a stale one is harmless. These can change back, so they are read after the head.
		if seen.drains, err = jobs.ReadDrains(ctx, log.Dir); err != nil {
			return nil, nil, err
		}
		balance, err := log.Dir.Balance(ctx)
		if now, leads := r.cfg.Leads(); err != nil || !leads || now != term {
			return nil, nil, err
		}
		seen.Paused = balance.Paused
		next, events := seen.compare(old)
		return next, events, nil
	})
	if err != nil {
		r.recorded = nil // the write may or may not have happened
		return err
	}
	r.recorded, r.known = recorded, seen.documents
	return nil
}

// observation is the cluster as the meta leader sees it.
type observation struct {
	state   // without Nodes
	records []placement.Node
	retired []base.StoreID
	drains  jobs.NodeDrains
	reports map[base.StoreID]stores.State
	silent  map[base.StoreID]bool // the nodes that have sent no report for placement.AliveFor

	earlier, documents Documents
}

func (r *Recorder) observe(ctx context.Context, term uint64) (_ *observation, err error) {
	log := r.cfg.Log
	o := &observation{
		state:  state{Term: term, Leader: r.cfg.Self, Version: log.Gate.Active(), Access: r.cfg.AccessVersion()},
		silent: map[base.StoreID]bool{},
	}
	o.Paused, o.Rules = r.cfg.Policy()
	if r.cfg.Documents != nil {
		o.earlier, o.documents = r.known, r.cfg.Documents()
	}
	if o.records, err = r.cfg.Nodes(ctx); err != nil {
		return nil, err
	}
	if r.cfg.Retired != nil {
		o.retired = r.cfg.Retired()
	}
	if o.drains, err = r.cfg.Drains.All(ctx, log.Dir, log.Clock.Boot()); err != nil {
		return nil, err
	}
	o.reports = r.cfg.Reports.Stores()
	now := log.Clock.Boot()
	// A new leader, or one whose process was suspended, has missed reports. That does not count against the nodes.
	if term != r.term || now-r.looked > r.cfg.Interval+placement.AliveFor/2 {
		clear(r.watched)
	}
	if term != r.term {
		r.recorded = nil
	}
	r.term, r.looked = term, now
	for _, n := range o.records {
		if _, ok := r.watched[n.ID]; !ok {
			r.watched[n.ID] = now
		}
		report, reported := o.reports[n.ID]
		o.silent[n.ID] = now-r.watched[n.ID] > placement.AliveFor && (!reported || report.LastSeen > placement.AliveFor)
	}
	return o, nil
}

// eventList collects events.
type eventList []*pb.ClusterEvent

func (l *eventList) add(topic, format string, args ...any) *pb.ClusterEvent {
	e := &pb.ClusterEvent{Topic: topic, Summary: fmt.Sprintf(format, args...)}
	*l = append(*l, e)
	return e
}

// compare returns the observed state, and the events that lead to it from old.
func (o *observation) compare(old *state) (*state, []*pb.ClusterEvent) {
	var events eventList
	if old == nil {
		old = o.firstState()
		events.add(Cluster, "The event log begins with %s at cluster version %s; %s is the meta leader",
			base.Count(len(o.records), "node"), o.Version, o.Leader)
	}
	if old.Term > o.Term { // this node is no longer the leader
		return old, nil
	}
	next := o.state
	next.Version, next.Rules, next.Access = max(o.Version, old.Version), max(o.Rules, old.Rules), max(o.Access, old.Access)
	switch {
	case next.Leader != old.Leader:
		events.add(Cluster, "%s took over from %s as the meta leader, in term %d", next.Leader, old.Leader, next.Term)
	case next.Term != old.Term:
		events.add(Cluster, "%s was elected as the meta leader again, in term %d", next.Leader, next.Term)
	}
	if next.Version != old.Version {
		events.add(Cluster, "The cluster was upgraded from version %s to %s", old.Version, next.Version)
	}
	if next.Rules != old.Rules {
		e := events.add(Cluster, "The placement rules changed to revision %d", next.Rules)
		e.Detail = rulesChanges(o.earlier, o.documents, old.Rules, next.Rules)
	}
	if next.Access != old.Access {
		e := events.add(Cluster, "The access document changed to version %d", next.Access)
		e.Detail = accessChanges(o.earlier, o.documents, old.Access, next.Access)
	}
	// The pause comes last, so that the newest event does not say "resumed" if some activities gave way to a pause of all.
	if resumed := old.Paused &^ next.Paused; resumed != 0 {
		events.add(Cluster, "The placement driver was resumed: %s", strings.Join(resumed.Names(), ", "))
	}
	if paused := next.Paused &^ old.Paused; paused != 0 {
		events.add(Cluster, "The placement driver was paused: %s", strings.Join(paused.Names(), ", "))
	}
	next.Nodes = make(map[base.StoreID]nodeState, len(o.records))
	maps.Copy(next.Nodes, old.Nodes) // the cached records may lack the newest node
	for _, n := range o.records {
		was, known := old.Nodes[n.ID]
		if !known {
			was = stateOf(n)
			events.add(Nodes, "%s joined the cluster", n.ID).Detail = "at " + n.Address
		}
		next.Nodes[n.ID] = o.compareNode(n.ID, was, &events)
	}
	for _, id := range o.retired {
		if n := next.Nodes[id]; !n.Retired {
			n.Retired, n.Down = true, true
			next.Nodes[id] = n
			events.add(Nodes, "%s was retired", id).Detail = "another node has its address and its name; it can still return"
		}
	}
	return &next, events
}

// firstState returns the state with which the log begins. What was decided before is no event, but a node that is down is one.
func (o *observation) firstState() *state {
	s := o.state
	s.Nodes = make(map[base.StoreID]nodeState, len(o.records))
	for _, n := range o.records {
		first := stateOf(n)
		first.Commission, first.Drain = o.drains.Commissions[n.ID], o.drains.Modes[n.ID]
		s.Nodes[n.ID] = first
	}
	return &s
}

// stateOf returns the state of a node that the log meets for the first time. A node that has never reported is in its first run.
func stateOf(n placement.Node) nodeState {
	return nodeState{Incarnation: max(n.Incarnation, 1), Release: clip(n.Version, maxRelease)}
}

// compareNode adds the events of one node, and returns its new state.
func (o *observation) compareNode(id base.StoreID, was nodeState, events *eventList) nodeState {
	now := was
	now.Retired = false
	now.Commission, now.Drain = o.drains.Commissions[id], o.drains.Modes[id]
	if report := o.reports[id]; report.Alive && (was.Down || report.Node.Incarnation > was.Incarnation) {
		now.Down, now.Incarnation, now.Release = false, report.Node.Incarnation, clip(report.Node.Version, maxRelease)
		what := "restarted"
		if was.Down && now.Incarnation > was.Incarnation {
			what = "is up again after a restart"
		} else if was.Down {
			what = "is up again"
		}
		if now.Release != was.Release && was.Release != "" {
			what += fmt.Sprintf(", and runs version %s instead of %s", now.Release, was.Release)
		}
		events.add(Nodes, "%s %s", id, what)
	}
	if o.silent[id] && !was.Down && now.Commission < placement.Decommissioned {
		now.Down = true
		e := events.add(Nodes, "%s is down", id)
		e.Warning, e.Detail = true, fmt.Sprintf("the meta leader has had no report from it for %s", placement.AliveFor)
	}
	if now.Commission != was.Commission {
		events.add(Nodes, "%s %s", id, map[placement.Commission]string{
			placement.InCommission: "was recommissioned", placement.Decommissioning: "is being decommissioned",
			placement.Decommissioned: "is decommissioned", placement.Removed: "was removed from the cluster",
		}[now.Commission])
	}
	if now.Drain != was.Drain {
		events.add(Nodes, "%s %s", id, map[placement.DrainMode]string{
			placement.DrainNone: "is no longer drained", placement.DrainLeaders: "is being drained of its leaderships",
			placement.DrainReplicas: "is being drained of its replicas",
		}[now.Drain])
	}
	return now
}
