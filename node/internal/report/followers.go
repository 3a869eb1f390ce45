package report

import (
	"context"
	"encoding/binary"
	"maps"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/shard"
)

const (
	// Each report checks the followers of at least minFollowerChecks shards, and of enough shards to cover all of them within
	// followerCycle reports. A shard with a known problem is checked for every report.
	minFollowerChecks = 32
	followerCycle     = 120
	// silentAfter is how many checks in a row must find a follower inactive. One check is not enough, because Raft resets
	// the activity of all followers at each election timeout.
	silentAfter = 5
	// progressTimeout bounds the wait for the store's workers.
	progressTimeout = 50 * time.Millisecond
)

// followers monitors the followers of the shards that this node leads. A follower is silent if it does not respond to its
// leader, and behind if it needs a Raft snapshot.
type followers struct {
	next  int // the position of the round-robin check
	known map[base.ShardID]*followerProblems
}

// followerProblems is the result of the latest checks of one shard.
type followerProblems struct {
	missed         map[base.ReplicaID]int // consecutive checks that found the follower inactive
	silent, behind string                 // see packIDs
}

func (f *followers) of(id base.ShardID) (silent, behind string) {
	if k := f.known[id]; k != nil {
		return k.silent, k.behind
	}
	return "", ""
}

// check reads the progress of the next shards in turn, and of those with a known problem. It returns the shards for which
// the result has changed.
func (f *followers) check(ctx context.Context, s replicaSource, led []base.ShardID) (changed []base.ShardID) {
	if f.known == nil {
		f.known = make(map[base.ShardID]*followerProblems)
	}
	ask := make(map[base.ShardID]bool)
	for id, k := range f.known {
		if _, ok := slices.BinarySearch(led, id); ok {
			ask[id] = true
		} else {
			delete(f.known, id)
			if k.silent+k.behind != "" {
				changed = append(changed, id)
			}
		}
	}
	for range min(len(led), max(minFollowerChecks, len(led)/followerCycle)) {
		f.next = (f.next + 1) % len(led)
		ask[led[f.next]] = true
	}
	ctx, cancel := context.WithTimeout(ctx, progressTimeout)
	defer cancel()
	// A busy worker may miss the timeout. Its shards are then checked in a later report.
	for id, ps := range s.ProgressOf(ctx, slices.Collect(maps.Keys(ask))) {
		silent, behind := f.of(id)
		f.update(id, ps)
		if a, b := f.of(id); a != silent || b != behind {
			changed = append(changed, id)
		}
	}
	return changed
}

// update records the progress of one shard's followers.
func (f *followers) update(id base.ShardID, ps []shard.Progress) {
	k := f.known[id]
	if k == nil {
		k = &followerProblems{missed: make(map[base.ReplicaID]int)}
	}
	var silent, behind []base.ReplicaID
	missed := make(map[base.ReplicaID]int)
	last := uint64(0)
	for _, p := range ps {
		last = max(last, p.Match)
	}
	for _, p := range ps {
		// Heartbeats use a separate connection, so a follower may respond to them and still never receive an append.
		if stuck := p.State == "probe" && p.Match < last; stuck || !p.Active {
			missed[p.Replica] = k.missed[p.Replica] + 1
			if missed[p.Replica] >= silentAfter {
				silent = append(silent, p.Replica)
			}
		}
		if p.PendingSnapshot != 0 {
			behind = append(behind, p.Replica)
		}
	}
	if len(missed) == 0 && len(behind) == 0 {
		delete(f.known, id)
		return
	}
	k.missed, k.silent, k.behind = missed, packIDs(silent), packIDs(behind)
	f.known[id] = k
}

// packIDs sorts ids and encodes them as a string, which keeps reportDetail comparable.
func packIDs(ids []base.ReplicaID) string {
	slices.Sort(ids)
	var b []byte
	for _, id := range ids {
		b = binary.BigEndian.AppendUint64(b, uint64(id))
	}
	return string(b)
}

func unpackIDs(s string) (out []uint64) {
	for b := []byte(s); len(b) >= 8; b = b[8:] {
		out = append(out, binary.BigEndian.Uint64(b))
	}
	return out
}
