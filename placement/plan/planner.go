package plan

import (
	"fmt"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/defaults"
)

// Planner holds what planning remembers from round to round: which shards pause after a failure, where searches
// continue, and the journal. All of this may be lost: a new leader of the meta shard starts without it. The planner
// never changes what the view knows from reports.
type Planner struct {
	started         time.Duration
	waitsForReports bool

	backoffs    map[base.ShardID]*backoff
	streaks     map[base.StoreID]failureStreak // of failures
	bestFitsKey uint64                         // ClusterView.bestFitsKey at the last call of dropBackoffs
	rules       Rules                          // at that call
	cursors     map[Need]*Shard
	schedulers  [schedulerCount]schedulerState
	gather      gatherState

	journal journal
	rounds  uint64
}

// backoff is the pause of a shard after a failure.
type backoff struct {
	until            time.Duration
	attempts         uint8
	retryOnNewStores bool // no store was found; the shard is tried again if the set of stores changes
	// unserved, if not 0, limits the pause to these needs. Serving another need may be what they wait for.
	unserved Need
	// A split pauses only after its own failures. A shard that is not split in time rejects writes, so it must not wait for the
	// next search for a store, which may be minutes away.
	splitUntil    time.Duration
	splitAttempts uint8
	// failed are the stores that failed to get a replica of the shard.
	failed []failure
}

// schedulerState remembers that a scheduler found nothing to do in the present view.
type schedulerState struct {
	structure uint64
	until     time.Duration
	fruitless int
	cursor    uint64
}

// Schedulers with a memory.
const (
	schedReplicas = iota
	schedLeaders
	schedBytes
	schedulerCount
)

// NewPlanner returns a planner that first waits for the reports of the stores.
func NewPlanner(now time.Duration) *Planner {
	return &Planner{started: now, waitsForReports: true, backoffs: make(map[base.ShardID]*backoff),
		streaks: make(map[base.StoreID]failureStreak), cursors: make(map[Need]*Shard)}
}

// Round is the result of one round of planning.
type Round struct {
	// Waiting says why a new driver proposes only urgent operators. It is empty once the driver plans everything.
	Waiting string
	// Ops are the operators to start, the most urgent first. The caller starts them, sets their IDs and calls Started.
	Ops []Operator
	// Checked is the number of shards that were checked because they had changed. Scanned is the number of shards with a
	// need that the round looked at.
	Checked, Scanned int
	// ReplicaSpread and LeaderSpread are the difference between the largest and the smallest number per store. Only
	// stores that may have replicas or leaders count, and running operators count as done. If disks differ in size,
	// replica counts are scaled to the median disk.
	ReplicaSpread, LeaderSpread int
	// NoRoom is the number of stores whose disk is too full for balance to give them replicas.
	NoRoom int
}

// Round returns what should be done next. running holds all operators that run, also those that people started; their
// effects count as done. Round changes only what tick and the checks of shards store in the view.
func (p *Planner) Round(v *ClusterView, cfg Config, now time.Duration, running []*Operator) *Round {
	cfg = cfg.WithDefaults()
	p.rounds++
	v.tick(&cfg, now)
	out := &Round{}
	if p.waitsForReports {
		out.Waiting = p.missingReports(v, &cfg)
		p.waitsForReports = out.Waiting != ""
	}
	v.refreshCopysets(!p.waitsForReports)
	out.Checked = v.checkDirtyShards(&cfg)
	p.dropBackoffs(v)
	r := newRound(p, v, &cfg, running)
	r.run()
	out.Ops, out.Scanned = r.proposed, r.scanned
	out.ReplicaSpread, out.LeaderSpread = r.spreads()
	out.NoRoom = r.storesWithoutRoom()
	for i := range r.decisions {
		d := &r.decisions[i]
		d.seq = p.journal.add(*d, journalBytes)
		if d.op > 0 {
			out.Ops[d.op-1].decision = d.seq
		}
	}
	return out
}

// run serves the needs of shards in their order, and then balances the stores.
//
// A slow store gets the replicas that a rule needs, because a slow voter is better than none, but none for balance.
func (r *round) run() {
	if r.p.waitsForReports {
		r.serveUrgent()
		return
	}
	for _, k := range r.needHandlers() {
		if k.need == NeedLeader {
			r.evictLeaders()
		}
		r.serve(k)
	}
	r.balanceReplicas()
	r.balanceLeaders()
	r.balanceLoad()
	r.balanceCopysets()
}

// urgentNeeds cost a shard its writes or its redundancy. The reports of its own stores are enough to know about them.
const urgentNeeds = NeedLeaveJoint | NeedSplit | NeedRepair

// serveUrgent is the round of a new driver that still waits for some reports.
func (r *round) serveUrgent() {
	for _, k := range r.needHandlers() {
		if k.need&urgentNeeds != 0 {
			r.serve(k)
		}
	}
}

// missingReports says which stores a new driver still waits for, and returns an empty string if the driver may begin.
// Stores that were already down never report, so the wait ends after the grace period.
func (p *Planner) missingReports(v *ClusterView, cfg *Config) string {
	if v.now-p.started >= cfg.Grace {
		return ""
	}
	missing, listed := 0, 0
	var first base.StoreID
	for _, s := range v.order {
		if !s.mustReport() {
			continue
		}
		listed++
		if !s.Full {
			if missing++; first == 0 {
				first = s.ID
			}
		}
	}
	if missing == 0 && listed > 0 {
		return ""
	}
	if missing == 0 {
		return "no node has registered yet"
	}
	return fmt.Sprintf("%d of %d nodes have not reported yet, including %s; the driver does only urgent work, and starts without them in %s",
		missing, listed, first, (cfg.Grace - (v.now - p.started)).Round(time.Second))
}

// mustReport reports whether a new driver expects to hear from a store.
func (s *Store) mustReport() bool {
	return s.Listed && s.Commission != Removed && s.Commission != Decommissioned && s.ReplacedBy == 0
}

// BlocksSplit reports whether a running move should be cancelled, because its shard will soon reject writes unless it splits. A repair
// goes on, and so does the move of a shard that has failed to split, which could otherwise never move.
func (p *Planner) BlocksSplit(v *ClusterView, cfg Config, op *Operator) bool {
	sh := v.Shard(op.Shard)
	if op.Kind != OpMove || sh == nil || cfg.Off&PartSplit != 0 {
		return false
	}
	if w := p.backoffs[sh.ID]; w != nil && w.splitAttempts > 0 {
		return false
	}
	return sh.class&classOverdue != 0 && sh.need&(NeedSplit|NeedRepair) == NeedSplit
}

// Started tells the planner that an operator has been started under its present ID.
func (p *Planner) Started(op *Operator) { p.journal.name(op.decision, op.ID) }

// Ended tells the planner how an operator ended. After a failure the shard pauses, twice as long each time, and the
// planner avoids the store that should have got the replica.
func (p *Planner) Ended(op *Operator, failed string, now time.Duration) {
	outcome := "done: " + op.String()
	if op.Kind == OpMove || op.Kind == OpAdd {
		p.recordResult(op, failed != "", now)
	}
	if failed == "" {
		delete(p.backoffs, op.Shard)
	} else {
		outcome = "failed: " + op.String() + ": " + failed
		w := p.backoff(op.Shard, now)
		w.retryOnNewStores = false
		w.addFailedStore(op, now)
		if op.Kind == OpSplit {
			w.splitUntil, w.splitAttempts = now+min(firstBackoff<<w.splitAttempts, maxBackoff), min(w.splitAttempts+1, 16)
		}
	}
	p.journal.add(Decision{
		At: now, By: op.Maker, Shard: op.Shard, Stores: [2]base.StoreID{op.From, op.To}, Outcome: outcome, Operator: op.ID,
	}, journalBytes)
}

// backOff makes a shard pause, twice as long each time.
func (p *Planner) backoff(id base.ShardID, now time.Duration) *backoff {
	w := p.backoffs[id]
	if w == nil {
		w = &backoff{}
		p.backoffs[id] = w
	}
	w.until = now + ctxutil.Backoff{First: firstBackoff, Most: maxBackoff}.At(int(w.attempts))
	w.attempts = min(w.attempts+1, 16)
	w.retryOnNewStores = true
	w.unserved = 0
	return w
}

// dropBackoffs removes back-offs that ended long ago. If the rules or the stores that may have replicas have changed, it also
// removes the back-offs of shards for which no store was found.
func (p *Planner) dropBackoffs(v *ClusterView) {
	room := p.bestFitsKey != v.bestFitsKey || p.rules != v.rules
	p.bestFitsKey, p.rules = v.bestFitsKey, v.rules
	if !room && p.rounds%64 != 0 {
		return
	}
	for id, w := range p.backoffs {
		if w.retryOnNewStores && room || v.now > w.until+time.Hour || v.shards[id] == nil {
			delete(p.backoffs, id)
		}
	}
}

// CopyTime returns how long a copy of so many bytes may take: twice their time at the lowest expected speed. Where shards are
// large, even a small copy waits long for those before it, so the time of one large shard is added.
func (c *Config) CopyTime(bytes uint64) time.Duration {
	if c.SplitBytes > defaults.SplitBytes {
		bytes += min(c.SplitBytes, defaults.MaxSplitBytes)
	}
	return 2 * time.Duration(float64(bytes)/float64(max(c.SnapshotRate, 1))*float64(time.Second))
}

// deadline returns how long an operator may take: a fixed time, and the time to copy its bytes.
func deadline(op *Operator, cfg *Config) time.Duration {
	switch op.Kind {
	case OpTransfer:
		return 30 * time.Second
	case OpSplit:
		return 5 * time.Minute
	case OpMerge:
		return 10 * time.Minute
	}
	return 5*time.Minute + cfg.CopyTime(op.Bytes)
}

// A store may refuse a replica for want of disk space, whatever free space it has reported. The planner then avoids
// this store for this shard until maxBackoff has passed, so the next attempts go to other stores, even if the first
// ones look emptier. If all stores that keep the spread have failed and the shard needs the replica, the planner tries
// them again, after the back-off of the shard.
//
// Balance has many shards to choose from. After a failure it avoids the store for all shards, longer after each
// failure in a row.

// failure is a store that failed to get a replica or the leadership of a shard.
type failure struct {
	store    base.StoreID
	until    time.Duration // when it is forgotten
	attempts int
	avoided  bool // other stores have their turn first
}

// attemptsUsed returns how many of its target's attempts an operator has used up by failing now.
func (o *Operator) attemptsUsed(now time.Duration) int {
	if o.Kind.Job() && now >= o.Deadline {
		return maxTargetFailures
	}
	return 1
}

// addFailedStore records that the target of an operator has failed.
func (w *backoff) addFailedStore(op *Operator, now time.Duration) {
	s := op.To
	attempts := w.failure(s, op.Created).attempts + op.attemptsUsed(now)
	w.failed = slices.DeleteFunc(w.failed, func(f failure) bool { return f.store == s || now >= f.until })
	if s != 0 {
		// The record must outlast the pause of the shard, or the tries would never add up.
		w.failed = append(w.failed, failure{store: s, until: w.until + maxBackoff, attempts: attempts, avoided: true})
	}
}

// retryFailedStores gives every store that has failed another turn.
func (w *backoff) retryFailedStores() {
	for i := range w.failed {
		w.failed[i].avoided = false
	}
}

// failure returns the recent failures of a store, or the zero value. w may be nil.
func (w *backoff) failure(s base.StoreID, now time.Duration) failure {
	if w != nil {
		for _, f := range w.failed {
			if f.store == s && now < f.until {
				return f
			}
		}
	}
	return failure{}
}

// failureStreak counts the failures in a row at one store.
type failureStreak struct {
	failures uint8
	until    time.Duration // balance leaves the store alone until then
	// attempts leaves out the operators that began before counted, because one restart of the store fails many at once.
	attempts int
	counted  time.Duration
}

// recordResult records whether an operator succeeded in putting a replica on a store.
func (p *Planner) recordResult(op *Operator, failed bool, now time.Duration) {
	s := op.To
	if !failed {
		delete(p.streaks, s)
		return
	}
	k := p.streaks[s]
	if used := op.attemptsUsed(now); used > 1 || op.Created >= k.counted {
		k.attempts += used
		k.counted = now + firstBackoff
	}
	k.until = now + min(firstBackoff<<k.failures, maxBackoff)
	k.failures = min(k.failures+1, 16)
	p.streaks[s] = k
}
