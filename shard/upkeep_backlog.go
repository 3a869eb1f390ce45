package shard

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
)

// Logs for members that lag (rule L8). Suppose that n3 reboots, and misses 12 MiB in each of a thousand shards of 1 GiB. It can be sent
// those 12 GiB only if the leaders still have every entry. A log that lacks the first of them is useless, and the shard is copied as a
// whole. So a limit must never shorten all logs a little. It must give up few logs entirely, and those with the cheapest snapshots.
//
// Find: a leader looks for the member that lags most and that its log can still serve. What that member lacks is the backlog.
// Tell: the leader's appends and heartbeats name the index at which the backlog begins. The followers keep it too, because one of them
// may lead when the member returns. Claim: each replica with a backlog asks its store for the space. Decide: at each tick, the store
// grants the claims that fit, the most valuable first. A granted log may grow to the budget of its shard. A refused one is truncated,
// and its claim ends.
//
// A member that takes no entry for down-after is being replaced, or may never return. Its claims become overdue, and have to fit into a
// much smaller limit. Each shard has its own deadline, between down-after and twice that, so this cost rises gradually too.
//
// Nothing of this is stored. After a restart, a long log counts as a backlog until the leader says otherwise.

// backlog is the part of a replica's log that is kept for a member that lags. It belongs to the worker, except for refused.
type backlog struct {
	told    uint64        // the index that the leader names
	index   uint64        // the entries above it are kept; higher than told if this log began later
	since   time.Duration // when told last changed, on Clock.Boot
	refused atomic.Bool   // set by the store while the backlog has a claim
}

// keptBacklog returns the replica's backlog, or nil if it has none or has truncated a part of it.
func (rw *replicaWorker) keptBacklog() *backlog {
	if b := rw.backlog; b != nil {
		if first, _ := rw.log.Bounds(); b.index+1 >= first {
			return b
		}
	}
	return nil
}

// backlogIsGranted and backlogIsRefused are both false for a replica without a backlog.
func (rw *replicaWorker) backlogIsGranted() bool {
	b := rw.keptBacklog()
	return b != nil && !b.refused.Load()
}

func (rw *replicaWorker) backlogIsRefused() bool {
	b := rw.keptBacklog()
	return b != nil && b.refused.Load()
}

// tellBacklog puts the beginning of a leader's backlog into a message. Raft neither sets nor reads that field of these messages.
func (rw *replicaWorker) tellBacklog(m *raftpb.Message) {
	if rw.backlog != nil && (m.Type == raftpb.MsgApp || m.Type == raftpb.MsgHeartbeat) {
		m.RejectHint = rw.backlog.told
	}
}

// setBacklog makes a replica keep the entries above an index. 0 ends the backlog.
func (c *logCompactor) setBacklog(r *replica, index uint64) {
	rw := &r.worker
	switch {
	case index == 0 && rw.backlog == nil, rw.backlog != nil && rw.backlog.told == index:
		return
	case index == 0:
		rw.backlog = nil
		c.w.store.claims.withdraw(r)
		return
	case r.uninitialised():
		return
	case rw.backlog == nil:
		rw.backlog = &backlog{}
	}
	first, _ := rw.log.Bounds()
	rw.backlog.told, rw.backlog.index, rw.backlog.since = index, max(index, first-1), c.w.now
	c.renewClaim(r)
}

// assumeBacklog is for a replica that has just been loaded. It may have had a backlog before the restart.
func (c *logCompactor) assumeBacklog(r *replica) {
	if r.logBytes() > c.w.store.cfg.Compaction.MinBytes {
		first, _ := r.worker.log.Bounds()
		c.setBacklog(r, first-1)
	}
}

// updateBacklog brings the backlog of a leader up to date, and the claim of any replica.
func (c *logCompactor) updateBacklog(r *replica) {
	rw := &r.worker
	if rw.leads {
		index, away := c.findBacklog(r)
		// The next append tells the followers, but an idle shard has none. A member that is only slow does not justify a heartbeat.
		begins := rw.backlog == nil && away
		frees := rw.backlog != nil && index == 0 && c.w.store.claims.bytesOf(r) > c.w.store.cfg.Compaction.MinBytes
		if (begins || frees) && rw.awake() {
			c.w.wake(r)
		} else if begins || frees {
			c.w.queue.addWake(r, 0)
		}
		c.setBacklog(r, index)
	}
	if rw.backlog != nil {
		c.renewClaim(r)
	}
}

// findBacklog returns the index above which a leader's log is needed by members that lag, or 0. A member lags if it lacks an entry that
// was applied some ticks ago, or any entry if it is away. A backlog then lasts until no member lacks an applied entry.
func (c *logCompactor) findBacklog(r *replica) (index uint64, anyAway bool) {
	rw := &r.worker
	_, last := rw.log.Bounds()
	due := rw.compaction.recent
	if rw.backlog != nil {
		due = r.applied.Load()
	}
	rw.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		has, ok := rw.servedFrom(&pr)
		if base.ReplicaID(id) == r.id || !ok || has >= last {
			return
		}
		away := !c.w.store.responds(r.storeOf(base.ReplicaID(id)))
		if away || has < due {
			index, anyAway = min(cmp.Or(index, has), has), anyAway || away
		}
	})
	return index, anyAway
}

// backlogHasEnded reports whether a leader still keeps a backlog that no member needs.
func (c *logCompactor) backlogHasEnded(r *replica) bool {
	if !r.worker.leads || r.worker.backlog == nil {
		return false
	}
	index, _ := c.findBacklog(r)
	return index == 0
}

// servedFrom returns the index above which a member may need a leader's entries. ok is false if it needs a snapshot anyway.
func (rw *replicaWorker) servedFrom(pr *tracker.Progress) (index uint64, ok bool) {
	first, _ := rw.log.Bounds()
	switch {
	case first == engine.InitialIndex+1 && pr.Match < first && !pr.IsLearner:
		// Its store may not have reached the split that creates this shard. It declines all snapshots until then.
		return engine.InitialIndex, true
	case pr.Match+1 >= first:
		return pr.Match, true
	case pr.State != tracker.StateProbe || pr.Next < first:
		return 0, false
	case pr.Match > 0:
		return pr.Next - 1, true // its snapshot has been installed, and its response is on its way
	case rw.keptBacklog() != nil:
		return rw.backlog.index, true // it has not responded since the election, but the last leader knew
	}
	return first - 1, true
}

// renewClaim tells the store the present size of a backlog, or that it has been truncated.
func (c *logCompactor) renewClaim(r *replica) {
	b := r.worker.keptBacklog()
	if b == nil {
		c.w.store.claims.withdraw(r)
		return
	}
	c.w.store.claims.put(r, claim{
		backlog: b, shard: r.shard, leads: r.worker.leads, since: b.since,
		logBytes: r.logBytes(), lacked: c.bytesAbove(r, b.index), shardBytes: r.size.Bytes(),
	})
}

// claim is a replica's request for the space of its backlog.
type claim struct {
	backlog *backlog
	shard   base.ShardID
	leads   bool
	since   time.Duration

	logBytes, lacked, shardBytes uint64 // the whole log, the backlog in it, and the snapshot that it saves
}

// isOverdue reports whether the member has taken no entry for too long. Multiples of the golden ratio spread the deadlines evenly.
func (c *claim) isOverdue(now, downAfter time.Duration) bool {
	_, spread := math.Modf(float64(c.shard) * math.Phi)
	return float64(now-c.since) > float64(downAfter)*(1+spread)
}

// compareClaims puts the more valuable claim first. A follower's log is of use only if the leadership moves.
func compareClaims(a, b claim) int {
	if a.leads != b.leads {
		if a.leads {
			return -1
		}
		return 1
	}
	saved := func(c claim) float64 { return float64(c.shardBytes) / float64(max(c.lacked, 1)) }
	return cmp.Or(cmp.Compare(saved(b), saved(a)), cmp.Compare(a.shard, b.shard))
}

// claims divides the space for backlogs among the replicas of a store. It is safe for concurrent use, and takes no lock under its own.
type claims struct {
	cfg    *Compaction
	engine *engine.Engine

	downAfter atomic.Int64
	granted   atomic.Uint64 // bytes of logs, as of the last decision
	excess    atomic.Bool   // that decision has refused a log that is over the floor

	mu struct {
		sync.Mutex
		all              map[*replica]claim
		logBytes, lacked uint64 // sums over all
		refusing         bool   // the last decision has refused a claim
	}
}

func (q *claims) init(cfg *Compaction, e *engine.Engine) {
	q.cfg, q.engine, q.mu.all = cfg, e, make(map[*replica]claim)
	q.downAfter.Store(int64(cfg.DownAfter))
}

// SetDownAfter changes Compaction.DownAfter.
func (s *Store) SetDownAfter(d time.Duration) { s.claims.downAfter.Store(int64(d)) }

// put adds or replaces a claim. A new one counts as granted until the next decision.
func (q *claims) put(r *replica, c claim) {
	q.mu.Lock()
	defer q.mu.Unlock()
	old := q.mu.all[r]
	q.mu.all[r] = c
	q.mu.logBytes += c.logBytes - old.logBytes
	q.mu.lacked += c.lacked - old.lacked
}

func (q *claims) withdraw(r *replica) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if old, ok := q.mu.all[r]; ok {
		delete(q.mu.all, r)
		q.mu.logBytes -= old.logBytes
		q.mu.lacked -= old.lacked
		old.backlog.refused.Store(false)
	}
}

// bytesOf returns the size of a replica's log at its last claim.
func (q *claims) bytesOf(r *replica) uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.mu.all[r].logBytes
}

// otherLogs returns the sizes of the logs that have no granted claim.
func (q *claims) otherLogs(replicas []*replica) (sizes []uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, r := range replicas {
		if c, ok := q.mu.all[r]; !ok || c.backlog.refused.Load() {
			sizes = append(sizes, r.logBytes())
		}
	}
	return sizes
}

// limit returns how many bytes the granted logs may have. The free space shrinks as they grow, so they take at most half of what the
// disk had above its low limit. A quarter of the store's cap is left to the other logs.
func (q *claims) limit() uint64 {
	_, free, low, _ := q.engine.Space()
	return min(free-min(low, free), q.cfg.StoreCapBytes/4*3)
}

// decide grants and refuses the claims. It looks at none while they are small, and is called by one goroutine.
func (q *claims) decide(clk clock.Clock) {
	q.mu.Lock()
	idle := len(q.mu.all) == 0 && !q.mu.refusing && q.granted.Load() == 0
	q.mu.Unlock()
	if idle {
		return
	}
	now, room, overdueRoom := clk.Boot(), q.limit(), q.cfg.SurplusBytes

	q.mu.Lock()
	defer q.mu.Unlock()
	granted, lacked, excess := q.mu.logBytes, q.mu.lacked, false
	if q.mu.refusing || granted > min(room, overdueRoom) {
		q.mu.refusing = false
		ranked := make([]claim, 0, len(q.mu.all))
		for _, c := range q.mu.all {
			ranked = append(ranked, c)
		}
		slices.SortFunc(ranked, compareClaims)
		for _, c := range ranked {
			overdue := c.isOverdue(now, time.Duration(q.downAfter.Load()))
			refused := c.logBytes > room || overdue && c.logBytes > overdueRoom
			c.backlog.refused.Store(refused)
			if refused {
				granted, lacked = granted-c.logBytes, lacked-c.lacked
				q.mu.refusing, excess = true, excess || c.logBytes > q.cfg.MinBytes
				continue
			}
			room -= c.logBytes
			if overdue {
				overdueRoom -= c.logBytes
			}
		}
	}
	q.granted.Store(granted)
	q.excess.Store(excess)
	q.engine.SetLogBacklog(lacked)
}
