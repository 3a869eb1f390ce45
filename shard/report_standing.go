package shard

import (
	"context"
	"maps"

	"github.com/shardd/shardd/internal/base"
)

// Standing is a leader's account of its shard: how far the replicas are, and whether the shard accepts puts.
type Standing struct {
	Progress []Progress // empty if this store does not lead the shard
	Refusal  string     // why the leader refuses puts; empty if it accepts them
}

// Standings returns the standing of the given shards, and of all shards whose leader is here and is awake or has a trailing follower.
// That includes every shard with a live follower that does not keep up (V11), so a caller need not ask about idle shards.
// The shards of workers that have not responded when ctx ends are left out.
func (s *Store) Standings(ctx context.Context, shards []base.ShardID) map[base.ShardID]Standing {
	out := make(map[base.ShardID]Standing, len(shards))
	for id, progress := range s.askProgress(ctx, shards) {
		if r := s.replicas.lookup(id); r != nil {
			out[id] = Standing{Progress: progress, Refusal: s.refusal(r)}
		}
	}
	return out
}

// refusal returns why a leader refuses puts until disk space is freed or its shard is split, or "".
func (s *Store) refusal(r *replica) string {
	limit := s.sizeLimit().Full()
	full, tight := limit > 0 && r.size.RowBytes() >= limit, s.space.Tight()
	if !full && !tight || r.shard == base.MetaShard || !r.lead.Load().leads || r.uninitialised() {
		return ""
	}
	if tight {
		if response, ok := s.space.CheckGrowth(r.forSpace()); !ok {
			return string(response.Payload)
		}
	}
	if full {
		return "the shard has twice the split size; `shardctl why " + r.shard.String() + "` says why it has not been split"
	}
	return ""
}

// askProgress is Progress for some shards and for all awake leaders, with one request to each worker. Shards without a known
// progress are left out, and so are those of workers that have not responded when ctx ends.
func (s *Store) askProgress(ctx context.Context, shards []base.ShardID) map[base.ShardID][]Progress {
	parts := make([][]*replica, len(s.workers))
	for _, id := range shards {
		if r, err := s.replicas.find(id); err == nil {
			i := s.pool.Worker(uint64(id))
			parts[i] = append(parts[i], r)
		}
	}
	ch := make(chan map[base.ShardID][]Progress, len(parts))
	asked := 0
	for i, part := range parts {
		w := s.workers[i]
		queued := w.peek(func() { ch <- w.progressOfAll(part) })
		if queued {
			asked++
		}
	}
	out := make(map[base.ShardID][]Progress, len(shards))
	for range asked {
		select {
		case part := <-ch:
			maps.Copy(out, part)
		case <-ctx.Done():
			return out
		}
	}
	return out
}

func (w *worker) progressOfAll(replicas []*replica) map[base.ShardID][]Progress {
	out := make(map[base.ShardID][]Progress, len(replicas))
	for _, r := range replicas {
		out[r.shard] = progressOf(r, w.now)
	}
	for _, r := range w.awake {
		if r.lead.Load().leads && out[r.shard] == nil {
			out[r.shard] = progressOf(r, w.now)
		}
	}
	for _, s := range w.steady.list {
		if r := s.r; r.worker.leading.trailing && out[r.shard] == nil {
			out[r.shard] = progressOf(r, w.now)
		}
	}
	return out
}

// KnowsALeader reports whether a voter on this store leads its shard, or follows a leader on a store that heard accepts.
func (s *Store) KnowsALeader(heard func(base.StoreID) bool) bool {
	s.replicas.RLock()
	defer s.replicas.RUnlock()
	for _, r := range s.replicas.byShard {
		l, d := r.lead.Load(), r.desc.Load()
		if l.leader == 0 || d == nil || r.faulted.Load() != nil || !heard(l.store) {
			continue
		}
		if own, ok := d.Replica(r.id); ok && own.Role != base.RoleLearner { // a learner never forgets its leader
			return true
		}
	}
	return false
}
