package plan

import (
	"cmp"
	"fmt"
	"maps"
	"math/bits"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
)

// Why explains a shard, a node or an operator.
type Why struct {
	// Summary is the state in one line. Lines are the findings in their order.
	Summary string
	Lines   []Line
	// Now is what the planner would decide now, with the reasons. Past is what it has decided, the newest first.
	Now, Past []Decision
}

// dryRun returns a round that changes neither p nor the view.
func (p *Planner) dryRun(v *ClusterView, cfg *Config, running []*Operator) *round {
	q := *p
	q.backoffs = make(map[base.ShardID]*backoff, len(p.backoffs))
	q.cursors = maps.Clone(p.cursors)
	for id, w := range p.backoffs {
		c := *w
		c.failed = slices.Clone(w.failed)
		q.backoffs[id] = &c
	}
	return newRound(&q, v, cfg, running)
}

// WhyShard explains a shard. It runs the checks and the planning for this shard again with a trace, and changes
// nothing. It returns false if the view does not know the shard; the journal may still hold decisions about it.
func (p *Planner) WhyShard(v *ClusterView, cfg Config, id base.ShardID, running []*Operator, limit int) (*Why, bool) {
	cfg = cfg.WithDefaults()
	w := &Why{Past: p.journal.newest(limit, func(d *Decision) bool { return d.Shard == id })}
	sh := v.shards[id]
	if sh == nil {
		w.Summary = fmt.Sprintf("%s is not known: it was merged away, or no node has reported it", id)
		return w, false
	}
	if v.rules == nil {
		w.Summary = "the placement driver has not completed a planning round yet"
		return w, true
	}
	tr := &trace{}
	need, _ := v.check(&cfg, sh, tr)
	if sh.rule != nil && !sh.superseded {
		v.explainDomains(sh, tr)
	}
	if text := v.describeCopyset(sh); text != "" {
		tr.note("copyset", text)
	}
	w.Lines = tr.lines
	w.Summary = sh.String() + ": no change is needed"
	if sh.keptAside() != nil {
		w.Summary = sh.String() + ": waiting for an operator's decision"
	}
	if names := namesOf(need, needPhrases[:]); len(names) > 0 {
		w.Summary = sh.String() + ": " + strings.Join(names, ", ")
	}
	r := p.dryRun(v, &cfg, running)
	if op := r.inFlight[id]; op != nil {
		w.Lines = append(w.Lines, Line{"running", op.String() + ": nothing else is planned for the shard until this finishes"})
		return w, true
	}
	if x := r.p.backoffs[id]; x != nil && v.now < x.until {
		text := fmt.Sprintf("the driver is backing off for another %s, after %d attempts", (x.until - v.now).Round(time.Second), x.attempts)
		if need&NeedSplit != 0 && r.mayServeNeed(sh, NeedSplit) {
			text += "; the split does not wait for that"
		}
		w.Lines = append(w.Lines, Line{"waits", text})
		delete(r.p.backoffs, id)
	}
	if p.waitsForReports {
		w.Lines = append(w.Lines, Line{"driver", "the driver starts only urgent work until the nodes have reported"})
	}
	served := false
	for _, k := range r.needHandlers() {
		if need&k.need == 0 {
			continue
		}
		served = true
		if cfg.Off&k.part != 0 {
			w.Lines = append(w.Lines, Line{k.by, "the driver's part " + k.part.Names()[0] + " is paused; see `shardctl balance status`"})
			continue
		}
		t := &trace{}
		r.maker, r.part = k.by, k.part
		before := len(r.decisions)
		k.serve(sh, t)
		d := Decision{At: v.now, By: k.by, Shard: id, Outcome: "no action: a concurrency limit is reached, " +
			"or another shard must change first"}
		if len(r.decisions) > before {
			d = r.decisions[before]
		}
		if len(t.candidates) > 0 {
			d.Candidates = t.candidates
		}
		for _, l := range t.lines {
			d.Outcome += "; " + l.Detail
		}
		w.Now = append(w.Now, d)
		break
	}
	if !served {
		w.Now = append(w.Now, r.explainRest(sh))
	}
	return w, true
}

// needHandler says which function serves a kind of need.
type needHandler struct {
	need  Need
	part  Parts
	by    string
	serve func(*Shard, *trace)
}

// needHandlers returns the needs in the order in which a round serves them. Needs that are missing here are only
// reported.
func (r *round) needHandlers() []needHandler {
	return []needHandler{
		{NeedLeaveJoint, 0, "joint", r.leaveJoint},
		{NeedSplit, PartSplit, "splits", r.split},
		{NeedRepair, PartRepair, "replicas", r.repair},
		{NeedPlace, PartRepair, "rules", r.replaceMisplaced},
		{NeedTrim, PartRepair, "rules", r.removeSurplus},
		{NeedLeader, PartLeaders, "rules", r.improveLeader},
		{NeedSpread, PartReplicas, "spread", r.spread},
		{NeedMerge, PartMerge, "merges", r.merge},
	}
}

// explainRest explains why the replicas of a shard that needs nothing are not on other stores.
func (r *round) explainRest(sh *Shard) Decision {
	d := Decision{At: r.v.now, By: "balance", Shard: sh.ID, Outcome: "no action: the replicas are where they should be"}
	if sh.rule == nil || len(sh.Listed()) == 0 {
		return d
	}
	now := sh.rule.Fit(r.v.placed(sh, nil))
	for i := range r.stores {
		a := &r.stores[i]
		if f, no := r.rejects(sh, a.Store, true); no {
			what := filterWhy[f]
			if f == filterHolds {
				what = r.describePeer(sh, a)
			}
			d.Candidates = append(d.Candidates, Candidate{What: a.ID.String(), Verdict: f.String(), Detail: what})
			continue
		}
		c := Candidate{What: a.ID.String(), Verdict: filterFit.String(), Detail: filterWhy[filterFit]}
		for _, p := range sh.Listed() {
			from := r.projected(r.v.stores[p.Store])
			f := sh.rule.Fit(append(r.v.placed(sh, nil, p.Store), Placed{a.Store, p.Role == base.RoleLearner}))
			if !f.keeps(now) {
				continue
			}
			c.Verdict, c.Score = filterFuller.String(), f.Isolation
			c.Detail = fmt.Sprintf("an equally good place, but it has %d replicas, which is not at least 2 fewer than %s with %d",
				a.replicas, from.ID, from.replicas)
			if from.weight != a.weight {
				c.Detail = fmt.Sprintf("an equally good place, but for the size of its disk it is not emptier than %s", from.ID)
			}
			if evensCounts(from, a) {
				c.Detail = fmt.Sprintf("an equally good place that differs from %s by %d replicas; the driver moves some shard "+
					"only when the largest difference exceeds the tolerance", from.ID, copyset.Spread(from.last(), a.next()))
				break
			}
		}
		d.Candidates = append(d.Candidates, c)
	}
	return d
}

// describePeer describes the replica on a store.
func (r *round) describePeer(sh *Shard, a *projectedStore) string {
	p := sh.On(a.ID)
	switch {
	case p.Role == 0:
		return "holds a replica that is no longer a member of the shard"
	case sh.Leader == a.ID:
		return fmt.Sprintf("leads this shard, and %d in total", a.leaders)
	}
	return "has a " + p.Role.String()
}

// WhyNode explains a store: which replicas and leaders it may get, how full it is in comparison, and what still has to
// move.
func (p *Planner) WhyNode(v *ClusterView, cfg Config, id base.StoreID, running []*Operator, limit int) (*Why, bool) {
	cfg = cfg.WithDefaults()
	w := &Why{Past: p.journal.newest(limit, func(d *Decision) bool { return d.Stores[0] == id || d.Stores[1] == id })}
	s := v.stores[id]
	if s == nil {
		w.Summary = id.String() + " is not known"
		return w, false
	}
	r := p.dryRun(v, &cfg, running)
	a := r.projected(s)
	add := func(what, format string, args ...any) {
		w.Lines = append(w.Lines, Line{what, fmt.Sprintf(format, args...)})
	}
	w.Summary = fmt.Sprintf("%s: %d replicas, %d leaders, %s; %s", id, s.Replicas, s.Leaders, formatBytes(s.Bytes), v.describeStore(s))
	if a.replicas != s.Replicas || a.leaders != s.Leaders {
		add("in flight", "the node will have %d replicas and %d leaders once the running operators finish; in flight are %d "+
			"incoming and %d outgoing Raft snapshots and %d leader transfers", a.replicas, a.leaders, a.in, a.out, a.transfers)
	}
	eligible, leads := r.eligible(), r.eligibleToLead()
	compare := func(what string, of []*projectedStore, by func(*projectedStore) int) {
		lo, hi, total := counts(of, by)
		if len(of) > 0 {
			add(what, "this node has %d; the %d eligible nodes have %d to %d, on average %d; differences of up to %d are tolerated",
				by(a), len(of), lo, hi, total/len(of), r.tolerance(total, len(of)))
		}
	}
	if slices.ContainsFunc(eligible, func(o *projectedStore) bool { return o.weight != a.weight }) {
		add("capacity", "by disk size, this node should hold %.3g times as many replicas as the median node; "+
			"the replica counts below are scaled to the median node", a.weight.Share())
	}
	compare("replicas", eligible, func(o *projectedStore) int { return int(o.weight.Scale(int64(o.replicas))) })
	compare("leaders", leads, byLeaders)
	for _, line := range v.describeCopysetsOf(s) {
		add("copyset", "%s", line)
	}
	if !a.takesReplicas() || !a.alive || a.slow || !a.hasRoom(0, true) {
		add("replicas", "the node gets no new replicas because it %s", r.whyIneligible(a))
	}
	if !slices.Contains(leads, a) {
		add("leaders", "the node gets no new leaders because it %s", r.whyIneligible(a))
	}
	if a.in >= cfg.StoreSnapshots || a.out >= cfg.StoreSnapshots {
		add("limits", "the node has %d incoming and %d outgoing Raft snapshots, and the limit is %d each",
			a.in, a.out, cfg.StoreSnapshots)
	}
	if a.alive && a.flaws() != 0 && s.Leaders > 0 {
		add("leaders", "the node %s, so it keeps only the leaders of shards that have no better voter", a.flaws())
	}
	needs := make([]int, needKinds)
	for _, sh := range s.shards {
		for m := uint(sh.need); m != 0; m &= m - 1 {
			needs[bits.TrailingZeros(m)]++
		}
	}
	for i, n := range needs {
		if n > 0 {
			add("shards", "%d of the node's shards are %s", n, needPhrases[i])
		}
	}
	for _, op := range running {
		if op.From == id || op.To == id {
			add("running", "%s", op)
		}
	}
	return w, true
}

// describeStore describes the state of a store.
func (v *ClusterView) describeStore(s *Store) string {
	var out []string
	if c := s.Commission.String(); c != "" {
		out = append(out, c)
	}
	switch {
	case s.down:
		out = append(out, "down")
	case !s.Known:
		out = append(out, "has not reported yet")
	case !s.alive:
		out = append(out, fmt.Sprintf("has not reported for %s", (v.now-s.Seen).Round(time.Second)))
	}
	if s.Drain != DrainNone {
		out = append(out, "drained")
	}
	if s.Unhealthy != "" {
		out = append(out, "unhealthy: "+s.Unhealthy)
	}
	if s.Slow != "" {
		out = append(out, "slow: "+s.Slow)
	}
	if s.Disk != DiskOK {
		out = append(out, "short of disk space")
	}
	return cmp.Or(strings.Join(out, ", "), "healthy")
}

func (r *round) whyIneligible(a *projectedStore) string {
	switch {
	case !a.Listed:
		return "is not a member of the cluster"
	case a.leaving() || a.Drain != DrainNone:
		return filterWhy[filterLeaving]
	case !a.alive:
		return filterWhy[filterDead]
	case a.slow:
		return filterWhy[filterUnhealthy]
	}
	if a.DiskCapacity == 0 {
		return filterWhy[filterSpace]
	}
	figures := fmt.Sprintf("%s are free, and %s must stay free", formatBytes(a.DiskFree), formatBytes(a.keepFree(true)))
	if a.DiskLow > 0 {
		figures += fmt.Sprintf(", or %s for a repair, because disk-low is %s", formatBytes(a.keepFree(false)), formatBytes(a.DiskLow))
	}
	return fmt.Sprintf("%s (%s)", filterWhy[filterSpace], figures)
}

// WhyOperator returns the journal's entries about an operator, the newest first, and false if there are none.
func (p *Planner) WhyOperator(id uint64, limit int) (*Why, bool) {
	w := &Why{Past: p.journal.newest(limit, func(d *Decision) bool { return d.Operator == id && id != 0 })}
	if len(w.Past) == 0 {
		w.Summary = fmt.Sprintf("the placement driver no longer has a record of operator %d", id)
		return w, false
	}
	w.Summary = w.Past[0].Outcome
	return w, true
}

// Line is one finding of a check.
type Line struct{ What, Detail string }

// Candidate is a store or a shard that was considered.
type Candidate struct {
	What    string
	Verdict string // chosen, or the filter that rejected it
	Detail  string
	Score   float64
}

// Verdicts of candidates. All other verdicts are names of filters.
const (
	chosen  = "chosen"
	outdone = "outdone" // passed all filters, but another candidate is better
)

// trace records what the planner considers. A nil trace records nothing, so planning does not pay for it. To explain a
// shard, the same code runs again with a trace.
type trace struct {
	lines      []Line
	candidates []Candidate
}

func (t *trace) on() bool { return t != nil }

func (t *trace) note(what, detail string) {
	if t != nil {
		t.lines = append(t.lines, Line{what, detail})
	}
}

func (t *trace) notef(what, format string, args ...any) {
	if t != nil {
		t.lines = append(t.lines, Line{what, fmt.Sprintf(format, args...)})
	}
}

func (t *trace) candidate(what fmt.Stringer, verdict, detail string, score float64) {
	if t != nil {
		t.candidates = append(t.candidates, Candidate{what.String(), verdict, detail, score})
	}
}

// tally is the short form of a choice for the journal: how many stores each filter rejected, and how many passed.
type tally struct {
	rejected [filters]uint16
	passed   int
}

// filter is a reason why a store does not get a replica or leadership.
type filter uint8

const (
	filterHolds filter = iota
	filterDead
	filterLeaving
	filterUnhealthy
	filterSpace
	filterRule
	filterLimit
	filterFailed
	filterFit
	filterFuller
	filters = iota
)

var filterNames = [filters]string{
	"holds", "dead", "leaving", "unhealthy", "space", "rule", "limit", "failed", "fit", "fuller",
}

var filterWhy = [filters]string{
	"already has a replica of the shard", "is not sending reports", "is drained or is leaving the cluster",
	"is unhealthy or slow, or was within the last minute", "is short of disk space", "is not allowed by the rule",
	"has reached its limit of Raft snapshots or leader transfers in flight", "was the target of a recent operator that failed",
	"would make the placement worse", "already has more than the other nodes",
}

func (f filter) String() string { return filterNames[f] }

// candidates returns the tally as candidates for the journal.
func (t *tally) candidates(pick *Store, why string) []Candidate {
	var out []Candidate
	if pick != nil {
		out = append(out, Candidate{What: pick.ID.String(), Verdict: chosen, Detail: why})
	}
	if n := t.passed - len(out); n > 0 {
		out = append(out, Candidate{What: fmt.Sprintf("%d others", n), Verdict: outdone})
	}
	for f, n := range t.rejected {
		if n > 0 {
			out = append(out, Candidate{What: fmt.Sprintf("%d nodes", n), Verdict: filterNames[f], Detail: filterWhy[f]})
		}
	}
	return out
}

// Decision is one entry of the journal.
type Decision struct {
	At time.Duration
	// By is the checker or scheduler.
	By    string
	Shard base.ShardID // 0: about stores only
	// Stores are the stores that the decision is about.
	Stores  [2]base.StoreID
	Outcome string
	// Operator is the id of the operator that the decision led to, once it was started.
	Operator   uint64
	Candidates []Candidate

	seq uint64
	op  int // index+1 in the round's operators
}

// bytes estimates the memory of the entry.
func (d *Decision) bytes() int {
	n := 160 + len(d.Outcome) + len(d.By)
	for _, c := range d.Candidates {
		n += 64 + len(c.What) + len(c.Detail)
	}
	return n
}

// journal is a list of decisions with limited memory. The oldest are removed first.
type journal struct {
	ring  []Decision // in order of seq, without gaps
	first uint64
	size  int
}

func (j *journal) add(d Decision, limit int) uint64 {
	j.first = cmp.Or(j.first, 1) // 0 stands for none
	d.seq = j.first + uint64(len(j.ring))
	j.ring = append(j.ring, d)
	j.size += d.bytes()
	drop := 0
	for j.size > limit && drop < len(j.ring)-1 {
		j.size -= j.ring[drop].bytes()
		j.ring[drop] = Decision{}
		drop++
	}
	j.ring, j.first = j.ring[drop:], j.first+uint64(drop)
	return d.seq
}

func (j *journal) name(seq, op uint64) {
	if i := seq - j.first; seq >= j.first && i < uint64(len(j.ring)) {
		j.ring[i].Operator = op
	}
}

// newest returns up to limit decisions that match, the newest first.
func (j *journal) newest(limit int, match func(*Decision) bool) []Decision {
	var out []Decision
	for i := len(j.ring) - 1; i >= 0 && len(out) < limit; i-- {
		if match(&j.ring[i]) {
			out = append(out, j.ring[i])
		}
	}
	return out
}
