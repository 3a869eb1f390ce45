package plan

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sort"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/defaults"
)

// Trial is a change to a cluster that Simulate tries out.
type Trial struct {
	// Add holds the labels of nodes to add. Each new node gets the largest capacity of the present ones.
	Add []map[string]string
	// Remove are nodes to decommission.
	Remove []base.StoreID
	// Lose are nodes that are lost at once. They count as down from the beginning.
	Lose []base.StoreID
	// Rules, if not nil, replace those in the settings. Rules that cache what they see must not be in use elsewhere
	// during the simulation.
	Rules Rules
	// Rate is the bytes per second of one snapshot (32 MiB).
	Rate uint64
	// Limit is the longest simulated time (7 days), and MaxRounds the highest number of rounds (100,000).
	Limit     time.Duration
	MaxRounds int
	// MaxMoves limits the list of moves (1,000). Total still counts all of them.
	MaxMoves int
}

// TrialResult is the result of a simulation.
type TrialResult struct {
	// Moves are listed in the order in which they end, up to MaxMoves. Total counts all of them.
	Moves []TrialMove
	Total int
	Bytes uint64
	Took  time.Duration
	Nodes []TrialNode
	// Problems lists what is still wrong at the end, one line for each problem.
	Problems []string
	// Unfinished means that the cluster was not at rest within the limits.
	Unfinished bool
}

// TrialMove is one operator of the simulation that was done.
type TrialMove struct {
	At       time.Duration // since the change
	Kind     OpKind
	Shard    base.ShardID
	From, To base.StoreID
	Bytes    uint64
	Reason   string
}

// TrialNode shows a node before and after the simulation.
type TrialNode struct {
	ID            base.StoreID
	Labels        map[string]string
	Before, After TrialCounts
	Note          string
}

// TrialCounts counts what a node holds.
type TrialCounts struct {
	Replicas, Leaders int
	Bytes             uint64
}

// Simulate changes a copy of the view and runs the planner on it until it proposes nothing more. The result says what
// the cluster would do, in which order, and how long it would take. Loads and sizes do not change, and merges are off.
func Simulate(v *ClusterView, cfg Config, t Trial) *TrialResult {
	setDefault(&t.Rate, defaults.SnapshotRate)
	setDefault(&t.Limit, 7*24*time.Hour)
	setDefault(&t.MaxRounds, 100_000)
	setDefault(&t.MaxMoves, 1000)
	cfg.Off |= PartMerge
	if t.Rules != nil {
		cfg.Rules = t.Rules
	}
	out := &TrialResult{}
	w := newSimulation(v.Clone(), cfg, float64(t.Rate))
	began := w.now
	nodes := w.applyTrial(&t)
	w.done = func(op *Operator) {
		out.Total++
		out.Bytes += op.Bytes
		if len(out.Moves) < t.MaxMoves {
			out.Moves = append(out.Moves, TrialMove{w.now - began, op.Kind, op.Shard, op.From, op.To, op.Bytes, op.Reason})
		}
	}
	// The cluster is at rest when nothing runs and the planner proposes nothing, even after all pauses of shards have
	// ended.
	still := 0
	naps := []time.Duration{slowFor, leaderCooldown, maxBackoff, idleFor, maxBackoff}
	last, nap := w.now, time.Duration(0)
	for rounds := 0; still < len(naps); rounds++ {
		if rounds >= t.MaxRounds || w.now-began > t.Limit {
			out.Unfinished = true
			break
		}
		r := w.round()
		switch {
		case len(w.running) > 0:
			still, nap = 0, 0
			// Time goes on by at least a second, and at least until the next operator ends.
			w.advanceTo(max(w.running[0].ends, w.now+time.Second))
			last = w.now
		case len(r.Ops) == 0:
			nap = cmp.Or(nap, w.now+naps[still])
			w.advanceTo(w.nextBackoffEnd(nap))
			if w.now >= nap {
				still, nap = still+1, 0
			}
		}
	}
	out.Took = last - began
	w.summarize(out, nodes)
	return out
}

// nextBackoffEnd returns when the first pausing shard may be planned for again, and at most the given time.
func (w *simulation) nextBackoffEnd(at time.Duration) time.Duration {
	soon := w.now + time.Second
	for _, x := range w.p.backoffs {
		if x.until > w.now {
			at = min(at, max(x.until, soon))
		}
	}
	return at
}

// applyTrial makes the change and returns the nodes as they were before.
func (w *simulation) applyTrial(t *Trial) map[base.StoreID]*TrialNode {
	nodes := make(map[base.StoreID]*TrialNode)
	var capacity, low uint64
	var highest base.StoreID
	for _, s := range w.v.order {
		n := &TrialNode{ID: s.ID, Labels: s.Labels, Before: TrialCounts{s.Replicas, s.Leaders, s.Bytes}}
		nodes[s.ID] = n
		capacity, low, highest = max(capacity, s.DiskCapacity), max(low, s.DiskLow), max(highest, s.ID)
		if !w.v.isAlive(s, &w.cfg) {
			w.dead[s.ID] = true
			n.Note = "down"
		}
	}
	for _, labels := range t.Add {
		highest++
		w.v.SetMember(Member{ID: highest, Labels: maps.Clone(labels)}, w.now)
		s := w.v.stores[highest]
		s.Known, s.Full, s.DiskCapacity, s.DiskFree, s.DiskLow = true, true, capacity, capacity, low
		s.diskLowIsSet = slices.ContainsFunc(w.v.order, func(o *Store) bool { return o.diskLowIsSet })
		s.noteCapacity(capacity)
		nodes[highest] = &TrialNode{ID: highest, Labels: labels, Note: "added"}
	}
	for _, id := range t.Remove {
		if s := w.v.stores[id]; s != nil {
			m := s.Member
			m.Commission = Decommissioning
			w.v.SetMember(m, w.now)
			nodes[id].Note = "removed"
		}
	}
	for _, id := range t.Lose {
		if s := w.v.stores[id]; s != nil {
			w.dead[id] = true
			s.Seen = w.now - w.cfg.DownAfter - time.Second
			nodes[id].Note = "lost"
		}
	}
	w.v.tick(&w.cfg, w.now)
	w.electLeaders()
	return nodes
}

// summarize records the final state of the nodes, and the remaining problems.
func (w *simulation) summarize(out *TrialResult, nodes map[base.StoreID]*TrialNode) {
	for _, s := range w.v.order {
		n := nodes[s.ID]
		isMember := s.Listed && s.Commission != Removed
		if n == nil || (!isMember && n.Before.Replicas == 0) {
			continue
		}
		n.After = TrialCounts{s.Replicas, s.Leaders, s.Bytes}
		out.Nodes = append(out.Nodes, *n)
		if s.leaving() && s.Replicas > 0 {
			out.Problems = append(out.Problems, fmt.Sprintf("%s keeps %s", s.ID, base.Count(s.Replicas, "replica")))
		}
	}
	slices.SortFunc(out.Nodes, func(a, b TrialNode) int { return cmp.Compare(a.ID, b.ID) })
	for i, set := range w.v.needs {
		if n := set.Len(); n > 0 && Need(1<<i) != NeedHotKey && Need(1<<i) != NeedMerge {
			first, _ := set.Min()
			shardsAre := base.CountWith(n, "shard is", "shards are")
			out.Problems = append(out.Problems, fmt.Sprintf("%s %s, including %s", shardsAre, needPhrases[i], first.ID))
		}
	}
}

// simulation carries operators out on its own view, each after the time that it would take. It plays the part of the
// stores, so it may change the view as reports would.
type simulation struct {
	v    *ClusterView
	cfg  Config
	p    *Planner
	rate float64 // bytes per second of one snapshot
	now  time.Duration

	running   []runningOperator // in the order in which they end
	next      uint64            // operator id
	lastShard base.ShardID
	dead      map[base.StoreID]bool
	done      func(*Operator)
}

// runningOperator is an operator with the time at which it ends.
type runningOperator struct {
	*Operator
	ends time.Duration
}

// newSimulation returns a simulation that owns and changes the view.
func newSimulation(v *ClusterView, cfg Config, rate float64) *simulation {
	w := &simulation{
		v: v, cfg: cfg.WithDefaults(), p: NewPlanner(v.now), rate: rate, now: v.now, dead: make(map[base.StoreID]bool),
	}
	w.p.waitsForReports = false
	for id := range v.shards {
		w.lastShard = max(w.lastShard, id)
	}
	return w
}

// How long operators take that copy no data, measured on a small cluster and rounded up.
const (
	transferTakes = 200 * time.Millisecond
	changeTakes   = 2 * time.Second // the conf changes of a replica that comes or goes
	boundaryTakes = time.Second
)

func (w *simulation) duration(op *Operator) time.Duration {
	switch op.Kind {
	case OpTransfer:
		return transferTakes
	case OpSplit, OpMerge:
		return boundaryTakes
	}
	return changeTakes + time.Duration(float64(op.Bytes)/w.rate*float64(time.Second))
}

// start starts an operator, which ends after its duration.
func (w *simulation) start(op Operator) {
	w.next++
	op.ID = w.next
	w.p.Started(&op)
	ends := w.now + w.duration(&op)
	i := sort.Search(len(w.running), func(i int) bool { return w.running[i].ends > ends })
	w.running = slices.Insert(w.running, i, runningOperator{&op, ends})
}

// ops returns the running operators.
func (w *simulation) ops() []*Operator {
	out := make([]*Operator, 0, len(w.running))
	for _, f := range w.running {
		out = append(out, f.Operator)
	}
	return out
}

// round runs the planner once and starts the operators that it proposes.
func (w *simulation) round() *Round {
	for _, s := range w.v.order {
		if !w.dead[s.ID] && s.Known {
			s.Seen = w.now
		}
	}
	r := w.p.Round(w.v, w.cfg, w.now, w.ops())
	for _, op := range r.Ops {
		w.start(op)
	}
	return r
}

// advanceTo sets the time and ends the operators that end until then.
func (w *simulation) advanceTo(t time.Duration) {
	for len(w.running) > 0 && w.running[0].ends <= t {
		f := w.running[0]
		w.running = w.running[1:]
		w.now = max(w.now, f.ends)
		w.v.advance(w.now)
		failed := w.apply(f.Operator)
		w.p.Ended(f.Operator, failed, w.now)
		if failed == "" && w.done != nil {
			w.done(f.Operator)
		}
	}
	w.now = max(w.now, t)
	w.v.advance(w.now)
}

// electLeaders gives a live voter the leadership of each shard that has no live leader.
func (w *simulation) electLeaders() {
	for sh := range w.v.Shards("") {
		if sh.Leader == 0 || w.dead[sh.Leader] {
			w.electLeader(sh)
		}
	}
}

func (w *simulation) electLeader(sh *Shard) {
	h := w.v.health(sh)
	var live []base.StoreID
	for _, p := range sh.Listed() {
		if p.Role == base.RoleVoter && !w.dead[p.Store] && p.Flags&PeerFaulted == 0 {
			live = append(live, p.Store)
		}
	}
	to := base.StoreID(0)
	if len(live) >= h.quorum {
		to = live[mix(uint64(sh.ID))%uint64(len(live))]
	}
	w.v.setLeader(sh, to, sh.Term+1)
}

// apply changes the view as the operator would. It returns the reason if the operator fails.
func (w *simulation) apply(op *Operator) (failed string) {
	v := w.v
	sh := v.shards[op.Shard]
	if sh == nil {
		return "the shard no longer exists"
	}
	if h := v.health(sh); h.live < h.quorum {
		return "the shard has no quorum"
	}
	d := sh.Desc()
	switch op.Kind {
	case OpTransfer:
		if p := sh.ListedOn(op.To); p == nil || w.dead[op.To] {
			return op.To.String() + " cannot lead"
		}
		v.setLeader(sh, op.To, sh.Term+1)
		if sh.joint() { // each new leader leaves the joint configuration
			base.LeaveJoint(d)
			d.Epoch.ConfVer++
			v.setDesc(sh, d)
		}
		return ""
	case OpSplit:
		return w.split(sh, op)
	case OpMerge:
		return w.merge(sh, op)
	case OpPromote:
		for i := range d.Replicas {
			if d.Replicas[i].Store == op.To {
				d.Replicas[i].Role = base.RoleVoter
			}
		}
	}
	if op.Kind == OpMove || op.Kind == OpAdd {
		if w.dead[op.To] {
			return op.To.String() + " is down"
		}
		role := base.RoleVoter
		if op.Learner {
			role = base.RoleLearner
		}
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: d.NextReplicaID, Store: op.To, Role: role})
		d.NextReplicaID++
		w.addFreeSpace(op.To, -int64(sh.Size))
	}
	if op.Kind == OpMove || op.Kind == OpRemove {
		d.Replicas = slices.DeleteFunc(d.Replicas, func(r base.ReplicaDesc) bool { return r.Store == op.From })
		w.addFreeSpace(op.From, int64(sh.Size))
	}
	d.Epoch.ConfVer++
	v.setDesc(sh, d)
	if op.Kind == OpMove || op.Kind == OpAdd {
		v.applyReplicaReport(v.stores[op.To], &ReplicaReport{
			Shard: sh.ID, Replica: d.NextReplicaID - 1, Desc: d, Term: sh.Term, Size: sh.Size, Put: sh.Put,
		})
	}
	if s := v.stores[op.From]; s != nil && (op.Kind == OpMove || op.Kind == OpRemove) {
		leads := sh.Leader == op.From
		v.removeReplica(s, sh)
		if leads {
			if op.Kind == OpMove {
				v.setLeader(sh, op.To, sh.Term+1)
			} else {
				w.electLeader(sh)
			}
		}
	}
	return ""
}

func (w *simulation) addFreeSpace(on base.StoreID, n int64) {
	if s := w.v.stores[on]; s != nil && s.DiskCapacity > 0 {
		s.DiskFree = min(uint64(max(0, int64(s.DiskFree)+n)), s.DiskCapacity)
	}
}

// split splits a shard at the keys of the operator, or else into parts of equal size.
func (w *simulation) split(sh *Shard, op *Operator) string {
	keys := op.Keys
	if len(keys) == 0 {
		for i := 1; i < op.Parts; i++ {
			keys = append(keys, fmt.Sprintf("%s\x00%04d.%d", sh.Start, i, sh.Epoch.Version))
		}
	}
	parts := uint64(len(keys) + 1)
	leader, size, load := sh.Leader, sh.Size/parts, sh.Load
	for _, n := range []*uint32{&load.Reads, &load.Writes, &load.ReadBytes, &load.WriteBytes, &load.CPUMicros} {
		*n /= uint32(parts)
	}
	left := sh.Desc()
	end := left.End
	left.Epoch.Version++
	for i, k := range keys {
		if k <= sh.Start || k >= string(end) {
			return fmt.Sprintf("key %.64q is not inside the shard", k)
		}
		w.lastShard++
		d := left.Clone()
		d.Shard, d.Start, d.End = w.lastShard, []byte(k), end
		if i+1 < len(keys) {
			d.End = []byte(keys[i+1])
		}
		d.Epoch.ConfVer, d.NextReplicaID = 1, base.ReplicaID(len(d.Replicas)+1)
		for j := range d.Replicas {
			d.Replicas[j].Replica = base.ReplicaID(j + 1)
		}
		for _, r := range d.Replicas {
			w.v.applyReplicaReport(w.v.stores[r.Store], &ReplicaReport{
				Shard: d.Shard, Replica: r.Replica, Desc: d, Leads: r.Store == leader, Term: 6, Size: size, Load: load,
			})
		}
	}
	left.End = []byte(keys[0])
	w.v.setDesc(sh, left)
	w.v.setNumbers(sh, size, sh.Put, load)
	return ""
}

// merge extends a shard over its right neighbour.
func (w *simulation) merge(l *Shard, op *Operator) string {
	r := w.v.shards[op.Other]
	if r == nil || w.v.rightOf(l) != r || !sameStores(l, r) {
		return "the shards are not neighbours on the same nodes"
	}
	d, size, load := l.Desc(), l.Size+r.Size, l.Load
	load.Reads += r.Load.Reads
	load.Writes += r.Load.Writes
	d.End, d.Epoch.Version = []byte(r.End), max(l.Epoch.Version, r.Epoch.Version)+1
	w.v.setDesc(l, d)
	w.v.setNumbers(l, size, l.Put, load)
	for _, s := range w.v.order {
		w.v.removeReplica(s, r)
	}
	w.v.dropIfGone(r)
	return ""
}
