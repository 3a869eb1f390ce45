package shard

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// orphanAge is for how long a replica may stay uninitialised before it asks whether it still should exist.
const orphanAge = 10 * time.Second

// Orphan is a replica that may have been removed from its shard, and should check with the shard's leader (I5).
type Orphan struct {
	Shard   base.ShardID
	Replica base.ReplicaID
	Desc    *base.Descriptor // nil: uninitialised
	Reason  string
}

// Orphans lists the replicas that should ask, by shard. Those are replicas that are faulted, that are uninitialised for
// more than 10 s, that have not heard of a leader for more than two election timeouts, that are frozen for a merge into
// a shard which is not here, or whose shard has a newer replica on this store. The leader's descriptor then is the
// proof for RemoveReplica.
func (s *Store) Orphans() []Orphan { return s.suspects.orphans(s.clock.Boot()) }

func (d *suspects) orphans(now time.Duration) []Orphan {
	var out []Orphan
	for _, r := range d.take() {
		if why := d.orphaned(r, now); why != "" {
			out = append(out, Orphan{Shard: r.shard, Replica: r.id, Desc: r.desc.Load(), Reason: why})
		}
	}
	return out
}

// suspects lists the replicas that may be orphans, so that Orphans need not visit the many quiesced replicas. Every event that can
// orphan a quiesced replica adds it to this list.
type suspects struct {
	replicas     *replicaTable
	tick         time.Duration
	electionTick int

	mu     sync.Mutex
	list   []*replica
	rounds int
}

// fullLookEvery is the number of calls of Orphans of which one looks at all replicas, in case one became an orphan
// unnoticed. A node makes about one call a second.
const fullLookEvery = 256

// silence is the number of ticks without a message of a leader after which a replica is suspect.
func (d *suspects) silence() int64 { return 2 * int64(d.electionTick) }

// add has Orphans look at a replica. It is called after the change that makes the replica suspect, and the replica
// may be in any state.
func (d *suspects) add(r *replica) {
	if r.suspected.Load() || r.suspected.Swap(true) {
		return
	}
	d.mu.Lock()
	d.list = append(d.list, r)
	d.mu.Unlock()
}

// isSuspect reports whether the replica may be an orphan.
func (d *suspects) isSuspect(r *replica, limit int64) bool {
	return r.silent.Load() > limit || r.faulted.Load() != nil || r.frozen.Load() != nil || r.newer.Load() || r.uninitialised()
}

// take returns the replicas that may be orphans, by shard. They stay on the list.
func (d *suspects) take() (out []*replica) {
	limit := d.silence()
	d.mu.Lock()
	list := d.list
	d.list = nil
	all := d.rounds%fullLookEvery == 0
	d.rounds++
	d.mu.Unlock()
	for _, r := range list {
		r.suspected.Store(false) // before the look, so that a later change puts the replica on the list again
	}
	d.replicas.RLock()
	if all {
		list = slices.AppendSeq(list[:0], maps.Values(d.replicas.byShard))
	}
	for _, r := range list {
		if d.replicas.byShard[r.shard] == r && d.isSuspect(r, limit) {
			out = append(out, r)
		}
	}
	d.replicas.RUnlock()
	for _, r := range out {
		d.add(r)
	}
	slices.SortFunc(out, func(a, b *replica) int { return cmp.Compare(a.shard, b.shard) })
	return out
}

// frozenElsewhere reports whether the replica is frozen for a merge into a shard that this store does not have.
func (d *suspects) frozenElsewhere(r *replica, now time.Duration) bool {
	f := r.frozen.Load()
	return f != nil && now-r.born > orphanAge && d.replicas.lookup(f.Into) == nil
}

func (d *suspects) orphaned(r *replica, now time.Duration) string {
	silent := r.silent.Load()
	why, bad := r.faultReason()
	switch {
	case bad:
		return "faulted: " + why
	case r.newer.Load():
		return "this store receives messages for a newer replica of the shard"
	case r.uninitialised():
		if age := now - r.born; age > orphanAge {
			return fmt.Sprintf("uninitialised for %s", age.Round(time.Second))
		}
	case d.frozenElsewhere(r, now):
		return "the replica is frozen for a merge into a shard that is not on this store"
	case silent > d.silence() && !r.lead.Load().leads:
		return fmt.Sprintf("no message from a leader for %s", time.Duration(silent)*d.tick)
	}
	return ""
}
