package shard

import (
	"cmp"
	"math"
	"slices"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/defaults"
)

// Log compaction. Every replica decides by itself, on its ticks or looks, when to truncate its log (L4). A log over its budget
// is cut down to half of it or less, so that one truncation pays for many entries. A truncation never goes above what is
// applied, nor above what a snapshot has pinned (upkeep_catchup.go) or what a follower can get more cheaply from the log than by a
// snapshot. The deletes of a pass go into one batch without a sync; the engine's log orders them behind the applied
// state that allows them. After a crash before they are durable, the log is longer.
//
// The budget follows section 5.1.2 of the Raft thesis: a log is worth its space while a follower catches up from it
// more cheaply than by a snapshot. So a log may be Factor times as large as its shard, and at least as large as the floor.
//
// That budget is for a log that a lagging member needs, if the store has room for it (upkeep_backlog.go). All other logs share
// SurplusBytes, which lowers the largest first. While they are written to, they keep much less: just enough for a new leader to feed
// replicas that were a little behind, or that stopped together with the old leader. That is SpareBytes of all those logs, and on
// followers what was applied within the last election timeout. So entries are mostly deleted before they sink into the lower levels
// of the engine; with a log of 1 GiB a store's compactions were more than twice as far behind
// (docs/design/storage.md#how-much-log-is-kept).

// Compaction says how much of the Raft logs is kept. Sizes are in bytes.
type Compaction struct {
	MinBytes      uint64 // every log may have so much: 1 MiB
	ShardCapBytes uint64 // no log has more, except for a snapshot and the catch-up after it: no limit
	StoreCapBytes uint64 // nor have all together: no limit but the free space
	SpareBytes    uint64 // of all logs that are written to together, if nobody is known to need more: 32 MiB
	Factor        uint64 // log bytes per byte of the shard: 4. More feeds longer outages from the log
	// SurplusBytes bounds the logs that no member needs, and apart from them those whose members are overdue: StoreCapBytes if that is
	// set, otherwise 1 GiB.
	SurplusBytes uint64
	// DownAfter is for how long a member may take no entry before it begins to be overdue: 5 min. Store.SetDownAfter changes it.
	DownAfter time.Duration
	// PinTimeout is for how long a snapshot in flight keeps the log above its index. A snapshot that takes longer is
	// useless if the log has been truncated by then. 0: until it ends, since a large shard may need any time.
	PinTimeout time.Duration
}

func (c Compaction) withDefaults() Compaction {
	orElse(&c.MinBytes, defaults.LogFloorBytes)
	orElse(&c.SurplusBytes, cmp.Or(c.StoreCapBytes, 1<<30))
	orElse(&c.ShardCapBytes, math.MaxUint64)
	orElse(&c.StoreCapBytes, math.MaxUint64)
	orElse(&c.SpareBytes, defaults.LogSpareBytes)
	orElse(&c.Factor, defaults.LogFactor)
	orElse(&c.DownAfter, defaults.DownAfter)
	return c
}

// Shrunk returns the limits for a store that a test has scaled down by a factor; see engine.NewShrunkFS.
func (c Compaction) Shrunk(factor int64) Compaction {
	c = c.withDefaults()
	for _, size := range []*uint64{&c.MinBytes, &c.ShardCapBytes, &c.StoreCapBytes, &c.SpareBytes, &c.SurplusBytes} {
		*size /= uint64(factor)
	}
	return c
}

// logCompactor truncates the logs of a worker's replicas. It belongs to the worker's passes.
type logCompactor struct {
	w *worker

	truncations *engine.Batch // of the pass at hand; nil: none
	logLevel    uint64        // budget of each log without a granted backlog
	spareLevel  uint64        // budget for what no member needs
	spareAge    int           // ticks since spareLevel was calculated
	total       uint64        // bytes of the logs of all replicas
}

// compaction is the state that decides a replica's next Raft log truncation.
type compaction struct {
	term    uint64 // of the leadership that settled counts for
	settled int32  // ticks since it began
	aged    int32  // ticks since recent
	// What was applied one to two election timeouts ago, and at most one ago.
	old, recent uint64
	ingested    uint64 // an applied entry that followers may be unable to take; see noteIngestsSent
}

// compact truncates the replica's log if it is over its budget. It returns false if a Ready in flight prevents that.
func (c *logCompactor) compact(r *replica, ticks int) (done bool) {
	rw := &r.worker
	rw.compaction.follow(rw.leads, rw.term, ticks)
	c.updateBacklog(r)
	rw.compaction.age(r.applied.Load(), ticks, c.w.store.cfg.ElectionTick)
	if len(rw.sending())+len(rw.catching()) > 0 {
		c.movePins(r)
	}
	first, to, at := c.truncation(r)
	if at == nil || rw.readyInFlight() {
		return at == nil
	}
	bytes := rw.log.Bytes()
	term, err := rw.log.Term(to)
	if err != nil {
		c.w.store.faults.fault(r, "truncate Raft log: "+err.Error(), nil)
		return false
	}
	if c.truncations == nil {
		c.truncations = c.w.store.engine.NewBatch()
	}
	if rw.leads && rw.backlogIsRefused() && to > rw.backlog.index {
		c.w.store.log.Info("the Raft log for a lagging replica exceeds the free space, log-store-cap or down-after; the replica will "+
			"need a Raft snapshot", "leader", r.String(), "lacks_bytes", c.bytesAbove(r, rw.backlog.index))
	}
	rw.log.Truncate(c.truncations, to, term, *at)
	rw.history.truncated(to)
	if rw.backlog != nil {
		c.updateBacklog(r)
	}
	m := c.w.store.metrics
	m.truncations.Inc()
	m.truncatedEntries.Add(float64(to - first + 1))
	m.truncatedBytes.Add(float64(bytes - rw.log.Bytes()))
	return true
}

// truncation returns where the replica's log would be truncated now: from first to to, with the configuration at to. conf is
// nil if the log stays as it is.
func (c *logCompactor) truncation(r *replica) (first, to uint64, conf *raftpb.ConfState) {
	rw, cfg := &r.worker, &c.w.store.cfg
	if first, _ = rw.log.Bounds(); rw.compaction.ingested >= first {
		known, _ := rw.history.first()
		to = max(rw.compaction.ingested, known)
		conf, _ = rw.history.at(to)
		return first, to, conf
	}
	bytes := rw.log.Bytes()
	if bytes <= min(cfg.Compaction.MinBytes, c.logLevel, c.spareLevel) {
		return 0, 0, nil
	}
	budget := min(cfg.Compaction.MinBytes, c.logLevel)
	if bytes > budget { // a smaller log is within every budget, which saves an estimate of the shard's size
		budget = c.budget(r)
	}
	if rw.backlogIsRefused() {
		budget = min(budget, cfg.Compaction.MinBytes)
	}
	if keep := min(budget, c.spareLevel); keep < budget && bytes > keep {
		if first, to, conf = c.truncationFor(r, keep, true); conf != nil {
			return first, to, conf
		}
	}
	if bytes <= budget {
		return 0, 0, nil
	}
	return c.truncationFor(r, budget, false)
}

// truncationFor does the work of cut for a log over a budget. With spare set, it cuts only what no member lacks.
func (c *logCompactor) truncationFor(r *replica, budget uint64, spare bool) (first, to uint64, conf *raftpb.ConfState) {
	rw := &r.worker
	bytes := rw.log.Bytes()
	first, last := rw.log.Bounds()
	keep := budget / 2
	if spare {
		keep = budget / 4
	}
	to = last - min(last-first+1, entriesOf(keep, bytes, last-first+1))
	limit := c.mayTruncate(r, first, last, spare)
	at, known := rw.history.at(to)
	if !known && bytes > 2*budget {
		// The configurations within the log of an earlier incarnation are not known, only the one at its end.
		to, at = rw.history.first()
	} else if !known {
		return 0, 0, nil
	}
	if to > limit {
		to = limit
		if at, known = rw.history.at(to); !known {
			return 0, 0, nil
		}
	}
	// If a slow follower needs most of the log, a truncation frees too little to be worth its tombstones.
	if to < first || (to-first+1)*8 < last-first+1 {
		return 0, 0, nil
	}
	return first, to, at
}

// commitTruncations writes the truncations of the pass.
func (c *logCompactor) commitTruncations() {
	b := c.truncations
	if b == nil {
		return
	}
	c.truncations = nil
	if err := c.w.store.engine.Commit(b, false); err != nil {
		// The log on disk now begins earlier than the one in memory. But a disk that refuses a write ends the process.
		c.w.store.log.Error("cannot truncate Raft logs", "reason", err)
	}
	b.Close()
}

// budget returns how many bytes of log the replica may keep.
func (c *logCompactor) budget(r *replica) uint64 {
	cfg := &c.w.store.cfg.Compaction
	if c.w.store.space.Level() != engine.SpaceOK {
		return min(cfg.MinBytes, c.logLevel)
	}
	most := c.logLevel
	if r.worker.backlogIsGranted() {
		most = cfg.ShardCapBytes
	}
	r.sizeNow(c.w.now)
	// Only the tables count: a few keys that are written over and over are no reason for a longer log.
	return min(max(cfg.MinBytes, r.size.TableBytes()*cfg.Factor), most)
}

// mayTruncate returns the highest index that may be truncated. With spare set, no member may lack a truncated entry,
// whether it can be reached or not.
func (c *logCompactor) mayTruncate(r *replica, first, last uint64, spare bool) uint64 {
	rw := &r.worker
	limit := min(r.applied.Load(), last) // the batch of the applied state is in the engine's log before the truncation
	if pin, ok := rw.pinned(); ok {
		limit = min(limit, pin)
	}
	switch {
	case !rw.leads && spare:
		if b := rw.keptBacklog(); b != nil {
			limit = min(limit, b.index)
		}
		return min(limit, rw.compaction.old) // this follower may have to lead others that are a little behind
	case !rw.leads:
		return limit
	case rw.compaction.settled <= int32(c.w.store.cfg.ElectionTick):
		return min(limit, first-1) // no follower has answered yet
	}
	rw.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		has, needed := rw.servedFrom(&pr)
		switch {
		case base.ReplicaID(id) == r.id:
			return
		case spare && !needed && pr.State == tracker.StateSnapshot:
			has, needed = max(pr.Match, pr.PendingSnapshot), true
		case !spare:
			has = pr.Match
			if pr.State == tracker.StateProbe {
				has = max(has, pr.Next-1) // what raft believes it to have; below Match it knows
			}
			needed = pr.State != tracker.StateSnapshot && r.isActive(id, &pr, c.w.now) && c.bytesAbove(r, has) <= c.budget(r)
		}
		if needed && has+1 >= first {
			limit = min(limit, has)
		}
	})
	return limit
}

// entryBytes and entriesOf convert between entries and bytes by the log's average entry.
func entryBytes(n, bytes, entries uint64) uint64 {
	return uint64(float64(n) * float64(bytes) / float64(max(entries, 1)))
}

func entriesOf(n, bytes, entries uint64) uint64 {
	return uint64(float64(n) * float64(entries) / float64(max(bytes, 1)))
}

// follow counts the ticks of a leadership.
func (c *compaction) follow(leads bool, term uint64, ticks int) {
	if !leads || c.term != term {
		c.term, c.settled = term, 0
	}
	c.settled = int32(min(int(c.settled)+ticks, math.MaxInt32/2))
}

// age records what was applied one and two periods ago.
func (c *compaction) age(applied uint64, ticks, period int) {
	if c.aged += int32(ticks); int(c.aged) >= period {
		c.aged, c.old, c.recent = 0, c.recent, applied
	}
}

// keepAbove makes a follower keep, within its budget, the entries that a candidate lacks. The candidate does not hear the leader,
// so this follower may soon lead instead, and would otherwise have to send a Raft snapshot.
func (c *compaction) keepAbove(index uint64, ticks int) {
	c.aged, c.old = -int32(ticks), min(c.old, index)
}

// levelLogs finds the budget that is left to the largest logs without a granted backlog. It wakes quiesced replicas whose log is
// larger or has been refused, and can be cut. It runs at each tick and is cheap unless a limit is reached.
func (c *logCompactor) levelLogs() {
	s, cfg := c.w.store, &c.w.store.cfg.Compaction
	s.logBytes[c.w.index].Store(c.total)
	total, granted := s.totalLogBytes(), s.claims.granted.Load()
	limit := min(cfg.SurplusBytes, cfg.StoreCapBytes-min(granted, cfg.StoreCapBytes))
	c.logLevel = cfg.ShardCapBytes
	if total-min(granted, total) > limit {
		c.logLevel = min(c.logLevel, level(s.claims.otherLogs(s.replicas.unordered()), limit))
	} else if !s.claims.excess.Load() {
		return
	}
	for _, r := range c.w.replicas {
		rw := &r.worker
		if rw.awake() || rw.waking || rw.disposed() || rw.parked() || rw.inflight() || r.uninitialised() {
			continue
		}
		if rw.backlogIsGranted() || r.logBytes() <= c.logLevel && !rw.backlogIsRefused() {
			continue
		}
		if _, _, conf := c.truncation(r); conf != nil { // a log that cannot be cut would wake the replica in vain, again and again
			c.w.queue.addWake(r, 0)
		}
	}
}

// levelSpare finds how much a log may keep that nobody is known to need. The awake and steady replicas of this worker share
// its part of SpareBytes. The logs of quiesced replicas stay as they are, since nobody writes to them.
func (c *logCompactor) levelSpare() {
	cfg := &c.w.store.cfg.Compaction
	logs := len(c.w.awake) + len(c.w.steady.list)
	if c.spareAge++; c.spareAge < spareTicks+logs/spareLogsPerTick && c.spareLevel > 0 {
		return
	}
	c.spareAge = 0
	sizes, total := make([]uint64, 0, logs), uint64(0)
	add := func(r *replica) {
		bytes := r.logBytes()
		sizes, total = append(sizes, bytes), total+bytes
	}
	for _, r := range c.w.awake {
		add(r)
	}
	for _, e := range c.w.steady.list {
		add(e.r)
	}
	c.spareLevel = cfg.ShardCapBytes
	if limit := cfg.SpareBytes / uint64(len(c.w.store.workers)); total > limit {
		c.spareLevel = max(level(sizes, limit), min(cfg.MinBytes, leastSpare))
	}
}

const (
	// spareTicks is the number of ticks between two calculations of levelSpare. One is added for every spareLogsPerTick logs.
	spareTicks       = 5
	spareLogsPerTick = 512
	// cutOffElections is for how many election timeouts a follower keeps entries for a candidate. A half-connected leader leaves sooner.
	cutOffElections = 15
	// leastSpare is what a log may keep in any case. Less would not be worth a truncation.
	leastSpare = 8 << 10
)

// level returns the size to which all larger logs must be cut so that their sum stays within limit.
func level(sizes []uint64, limit uint64) uint64 {
	slices.Sort(sizes)
	rest := limit
	for i, size := range sizes {
		n := uint64(len(sizes) - i)
		if size*n > rest {
			return rest / n
		}
		rest -= size
	}
	if len(sizes) == 0 {
		return limit
	}
	return sizes[len(sizes)-1]
}

// confHistory records which configuration was in force at each index of the Raft log, so that a truncation can store the
// configuration at its index. It knows nothing before its first entry.
type confHistory struct{ changes []confAt }

type confAt struct {
	index uint64
	conf  *raftpb.ConfState // never changed
}

// reset starts the history at an index whose configuration is known.
func (h *confHistory) reset(index uint64, conf *raftpb.ConfState) {
	h.changes = append(h.changes[:0], confAt{index, conf})
}

func (h *confHistory) changed(index uint64, conf *raftpb.ConfState) {
	h.changes = append(h.changes, confAt{index, conf})
}

// at returns the configuration at an index, or false if it is not known.
func (h *confHistory) at(index uint64) (*raftpb.ConfState, bool) {
	for i := len(h.changes) - 1; i >= 0; i-- {
		if h.changes[i].index <= index {
			return h.changes[i].conf, true
		}
	}
	return nil, false
}

// first returns the lowest index whose configuration is known. The history is never empty.
func (h *confHistory) first() (uint64, *raftpb.ConfState) {
	return h.changes[0].index, h.changes[0].conf
}

// truncated drops what no later truncation can ask for.
func (h *confHistory) truncated(to uint64) {
	n := 0
	for n+1 < len(h.changes) && h.changes[n+1].index <= to {
		n++
	}
	h.changes = slices.Delete(h.changes, 0, n)
}

// raftStorage presents the log to Raft. It is a single pointer, so that an interface holds it without an allocation.
type raftStorage struct{ r *replica }

// InitialState implements raft.Storage.
func (s raftStorage) InitialState() (raftpb.HardState, raftpb.ConfState, error) {
	return s.r.worker.log.InitialState()
}

// Term implements raft.Storage.
func (s raftStorage) Term(i uint64) (uint64, error) { return s.r.worker.log.Term(i) }

// LastIndex implements raft.Storage.
func (s raftStorage) LastIndex() (uint64, error) { return s.r.worker.log.LastIndex() }

// FirstIndex implements raft.Storage.
func (s raftStorage) FirstIndex() (uint64, error) { return s.r.worker.log.FirstIndex() }

// Snapshot implements raft.Storage.
func (s raftStorage) Snapshot() (raftpb.Snapshot, error) { return s.r.worker.log.Snapshot() }

// Entries implements raft.Storage. A leader that is being stepped asks for a follower; any other replica asks for apply or,
// without a limit, before a campaign.
func (s raftStorage) Entries(lo, hi, maxSize uint64) ([]raftpb.Entry, error) {
	rw := &s.r.worker
	if maxSize == math.MaxUint64 && rw.rn.BasicStatus().RaftState != raft.StateLeader {
		return s.entriesBeforeCampaign(lo, hi)
	}
	if !rw.stepping || rw.rn.BasicStatus().RaftState != raft.StateLeader {
		return rw.log.Entries(lo, hi, maxSize)
	}
	return s.r.store.workerOf(s.r.shard).flows.read(s.r, lo, hi, maxSize)
}

// entriesBeforeCampaign stands in for the committed entries [lo, hi) that are not applied, which may not fit into memory (R7).
// Raft only looks for a conf change among them, and does not campaign if it finds one (R2).
func (s raftStorage) entriesBeforeCampaign(lo, hi uint64) ([]raftpb.Entry, error) {
	rw := &s.r.worker
	page, err := rw.log.Entries(lo, hi, maxCommittedPerReady)
	if err != nil || uint64(len(page)) == hi-lo {
		return page, err
	}
	if rw.rn.BasicStatus().Commit >= hi {
		// Some committed entries have only just arrived, and Raft skips them after a short result. They may hold a conf change.
		return []raftpb.Entry{{Index: lo, Type: raftpb.EntryConfChangeV2}}, nil
	}
	for e, err := range s.r.entries(lo, min(hi-1, rw.confEntry)) {
		if err != nil {
			return nil, err
		}
		if e.Type != raftpb.EntryNormal {
			return []raftpb.Entry{*e}, nil
		}
	}
	if rw.confEntry < hi {
		rw.confEntry = min(rw.confEntry, lo-1) // the next campaign need not search again
	}
	return page, nil
}
