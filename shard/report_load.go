package shard

import (
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/loadstats"
)

// Load of a shard. Reads are counted at the replica that serves them, and writes on every replica as they are applied.
// That costs a few atomic adds, no look at the clock and no allocation. One read in loadstats.SampleEvery, and every
// run of apply, is timed. On busy shards the keys of the sampled reads go to a sampler (package loadstats). Whoever
// asks for the rates, or a sample that comes a second after the last update, turns the counts into decayed rates.
// Nothing runs for an idle shard. All of it is in memory: a restart, a snapshot or a new leader begins at zero.

type (
	// Load holds a replica's requests, bytes and CPU time per second.
	Load = loadstats.Load
	// SplitLimits say at which size or load a shard should be split.
	SplitLimits = loadstats.Limits
	// LoadSplit says where a busy shard could be split to divide its load.
	LoadSplit = loadstats.Split
	// HotKey is one of the busiest keys of a shard.
	HotKey = loadstats.HotKey
)

// Splits and merges pass load and size on with the next three methods. Sizes are measured again.

// inheritLoad gives a right-hand side, which is not published yet, its part of the left side's load. It is called
// before shareLoad.
func (s *Store) inheritLoad(r *replica, left *replica, part float64) {
	r.load.Inherit(&left.load, s.clock.Boot(), part)
	r.size.TakeFrom(&left.size.Estimate, part, s.engine.FlushEpoch())
}

// shareLoad leaves the left side of a split a part of its load. Its new descriptor is published.
func (s *Store) shareLoad(r *replica, part float64) {
	r.load.Share(s.clock.Boot(), part)
	r.size.Share(part)
	r.size.Forget()
}

// absorbLoad adds the load of a shard that was merged into this one. The new descriptor is published.
func (s *Store) absorbLoad(r *replica, right *replica) {
	r.load.Absorb(&right.load, s.clock.Boot())
	r.size.TakeFrom(&right.size.Estimate, 1, s.engine.FlushEpoch())
	r.size.Forget()
}

// foldLoad returns the replica's rates. It decides whether the replica's requests are sampled, and whether its load is urgent news.
func (s *Store) foldLoad(r *replica, now time.Duration) Load {
	rate := r.load.Update(r.shard, s.splitLimits(), now)
	busy := rate.Requests() >= urgentRequests || rate.Bytes() >= urgentBytes || r.load.Sampler() != nil
	if busy && r.lead.Load().leads {
		s.changes.markUrgent(r)
	}
	return rate
}

// timed is a running read. start is not 0 if the read is sampled.
type timed struct{ start time.Duration }

// countApplied counts the log entries of a committed run and the time that they took.
func (s *Store) countApplied(r *replica, ents []raftpb.Entry, took, now time.Duration) {
	var ops, bytes uint64
	for i := range ents {
		if len(ents[i].Data) == 0 || ents[i].Type != raftpb.EntryNormal {
			continue
		}
		if h, _, err := wire.DecodeEntry(ents[i].Data); err == nil {
			ops += uint64(h.Count)
			bytes += uint64(len(ents[i].Data))
		}
		if _, raises := wire.RaiseOf(ents[i].Data); raises {
			ops--
		}
	}
	if ops == 0 {
		return
	}
	r.load.CountWrites(ops, bytes, took)
	s.changes.mark(r)
	if r.load.UpdateDue(now) {
		s.foldLoad(r, now)
	}
}

func (s *Store) splitLimits() *SplitLimits { return s.split.Load() }

// SetSplitLimits changes when shards count as due for a split, and when their leaders here refuse writes. Zero fields
// mean the default. The limits hold until the next start.
func (s *Store) SetSplitLimits(l SplitLimits) {
	l = l.WithDefaults()
	s.split.Store(&l)
}

// LoadSample is what a leader has learned from the requests that it sampled in the last whole window of ten seconds. It is zero for
// a shard that has had less than about a hundred requests per second, or has not had more for long enough.
type LoadSample struct {
	Split LoadSplit
	// HotKeys are the busiest keys, busiest first, among the Sampled requests. Only requests on single keys count.
	HotKeys []HotKey
	Sampled uint64
}

// LoadSample returns the sample of a shard that this store leads, with up to hotKeys of its busiest keys. The split key is never
// inside a group of keys. Errors: *NotFoundError, *FaultedError, *NotLeaderError.
func (s *Store) LoadSample(shard base.ShardID, hotKeys int, groups ...engine.KeyGroup) (LoadSample, error) {
	r, err := s.leading(shard)
	if err != nil {
		return LoadSample{}, err
	}
	now := s.clock.Boot()
	s.foldLoad(r, now)
	sm := r.load.Sampler()
	if sm == nil {
		return LoadSample{}, nil
	}
	top, sampled := sm.HotKeys(hotKeys, now)
	return LoadSample{Split: sm.Divide(r.desc.Load(), groups, now), HotKeys: top, Sampled: sampled}, nil
}

// leading returns the replica of a shard that this store leads.
func (s *Store) leading(shard base.ShardID) (*replica, error) {
	r, err := s.replicas.find(shard)
	if err != nil {
		return nil, err
	}
	if l := r.lead.Load(); !l.leads {
		return nil, &NotLeaderError{Shard: shard, Leader: l.store}
	}
	return r, nil
}
