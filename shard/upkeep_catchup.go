package shard

import (
	"slices"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/internal/base"
)

// Catching up after a snapshot. A snapshot is useless without the entries that were written while it travelled, and a busy
// shard writes more than its log budget in that time. So the leader pins that part of its log, whatever the budget (L6).
//
// Queued: the snapshot has read nothing yet, so the pin follows the applied index and keeps nothing. Sending: the pin stays
// at the snapshot's index. Catching up: the pin follows what the follower has, until that is within the budget again.
//
// Progress is measured in rounds, as in section 4.2.1 of the Raft thesis. In each round the follower takes what was
// written during the previous one, and the snapshot is the first round. Rounds get shorter if and only if the follower
// gains, whatever the sizes of the entries. The leader gives the pin up if the follower stops or falls further behind, or
// if the pinned log is too large. A new leader has no pin, so the follower may then need another snapshot.

const (
	// catchUpSlack is for how many election timeouts a follower may make no progress, for example while it restarts. A round
	// may last that much longer than twice the shortest one.
	catchUpSlack = 30
	// pinFactor is how many times the size of its shard a pinned log may have, if that is more than Compaction.SurplusBytes.
	pinFactor = 16
)

// catchUp tracks a follower that has installed a Raft snapshot and still lacks the entries after it.
type catchUp struct {
	to     base.ReplicaID
	has    uint64 // the log above this index is pinned
	target uint64 // the round ends when the follower has this index

	began, moved time.Duration // the round, and the last rise of has; on Clock.Boot
	shortest     time.Duration // of all rounds so far
}

// beginCatchUp passes the pin of an installed snapshot on to its follower.
func (f *followerSnapshots) beginCatchUp(r *replica, s *sendingSnapshot, now time.Duration) {
	if !s.unpinned {
		f.catching = append(f.catching, catchUp{
			to: s.To, has: s.Index, target: r.lastIndex(), began: now, moved: now, shortest: now - s.Started,
		})
	}
}

// endCatchUp forgets a follower that needs another snapshot.
func (f *followerSnapshots) endCatchUp(to base.ReplicaID) {
	f.catching = slices.DeleteFunc(f.catching, func(c catchUp) bool { return c.to == to })
}

// overtaken reports whether a message is an acknowledgement that a follower sent before it installed its snapshot. On a congested
// link, that arrives seconds later. Raft would go back to its index, and ask for another snapshot.
func (s *snapshotState) overtaken(m *raftpb.Message) bool {
	return m.Type == raftpb.MsgAppResp && !m.Reject && slices.ContainsFunc(s.catching(), func(c catchUp) bool {
		return uint64(c.to) == m.From && m.Index < c.has
	})
}

// pinned returns the lowest index above which a snapshot or a follower that catches up needs the log.
func (s *snapshotState) pinned() (index uint64, ok bool) {
	f := s.snapshots
	if f == nil {
		return 0, false
	}
	pin := func(at uint64) {
		if !ok || at < index {
			index, ok = at, true
		}
	}
	for i := range f.sending {
		if !f.sending[i].unpinned {
			pin(f.sending[i].Index)
		}
	}
	for i := range f.catching {
		pin(f.catching[i].has)
	}
	return index, ok
}

// movePins advances the pins of a replica's log, and releases those that are no longer needed or worth their space.
func (c *logCompactor) movePins(r *replica) {
	sent, now, timeout := r.worker.snapshots, c.w.now, c.w.store.cfg.Compaction.PinTimeout
	if sent == nil {
		return
	}
	for i := range sent.sending {
		s := &sent.sending[i]
		applied := r.applied.Load() // before the flag: a view that is opened afterwards has at least this index
		switch {
		case s.queued != nil && s.queued.Load():
			s.Index, s.Started, s.unpinned = applied, now, false
		case s.unpinned:
		case timeout > 0 && now-s.Started > timeout:
			s.unpinned = true
			c.reportUnpinned(r, s.To, s.Index, "sending the Raft snapshot takes too long; raise snapshot-send-limit and "+
				"snapshot-receive-limit")
		case c.bytesAbove(r, s.Index) > c.pinLimit(r):
			s.unpinned = true
			c.reportUnpinned(r, s.To, s.Index, "too much was written during the Raft snapshot; free disk space, or raise "+
				"snapshot-send-limit, snapshot-receive-limit or log-store-cap")
		}
	}
	kept := sent.catching[:0]
	for _, f := range sent.catching {
		if c.followCatchUp(r, &f) {
			kept = append(kept, f)
		}
	}
	sent.catching = kept
}

// followCatchUp takes note of a follower's progress, and reports whether it still needs and deserves its pin.
func (c *logCompactor) followCatchUp(r *replica, f *catchUp) bool {
	rw, cfg, now := &r.worker, &c.w.store.cfg, c.w.now
	member, confirmed := false, false
	rw.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if base.ReplicaID(id) != f.to {
			return
		}
		member, confirmed = true, pr.Match >= f.has
		if pr.Match > f.has {
			f.has, f.moved = pr.Match, now
		}
	})
	if !rw.leads || !member {
		return false
	}
	lag := c.bytesAbove(r, f.has)
	if confirmed && f.has >= f.target {
		if lag <= c.budget(r)/2 {
			return false // from here on the budget covers it
		}
		f.target, f.began, f.shortest = r.lastIndex(), now, min(f.shortest, now-f.began)
	}
	switch slack := time.Duration(catchUpSlack*cfg.ElectionTick) * cfg.Tick; {
	case now-f.moved > slack:
		c.reportUnpinned(r, f.to, f.has, "the follower has stopped accepting entries; see `shardctl health`")
	case now-f.began > 2*f.shortest+slack:
		c.reportUnpinned(r, f.to, f.has, "the follower accepts entries more slowly than they are written; check its disk and "+
			"its network")
	case lag > c.pinLimit(r):
		c.reportUnpinned(r, f.to, f.has, "the follower is too far behind; free disk space, or raise log-store-cap")
	default:
		return true
	}
	return false
}

// bytesAbove estimates the size of the entries above an index.
func (c *logCompactor) bytesAbove(r *replica, index uint64) uint64 {
	first, last := r.worker.log.Bounds()
	entries := last - first + 1
	return entryBytes(min(last-min(index, last), entries), r.worker.log.Bytes(), entries)
}

// pinLimit returns how many bytes of log a pin may keep. The free space shrinks as a pinned log grows, so the log takes at
// most half of what the disk had above its low limit.
func (c *logCompactor) pinLimit(r *replica) uint64 {
	s := c.w.store
	size, _ := r.sizeNow(c.w.now)
	_, free, low, _ := s.engine.Space()
	return max(c.budget(r), min(max(s.cfg.Compaction.SurplusBytes, pinFactor*size), free-min(low, free)))
}

func (c *logCompactor) reportUnpinned(r *replica, to base.ReplicaID, index uint64, why string) {
	s := c.w.store
	s.metrics.abandoned.Inc()
	s.log.Warn("the leader no longer keeps its Raft log for a follower, which may need another Raft snapshot", "replica", r.String(),
		"follower", base.ReplicaName(r.shard, to), "lacks_bytes", c.bytesAbove(r, index), "reason", why)
}
