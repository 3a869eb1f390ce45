// Package leadrank is the one rule for who should lead a shard. Stores, the planner and the jobs all rank the voters with it, so
// none of them undoes a transfer of another. It measures nothing, and it does not know whether a voter is alive and caught up.
//
// A leader moves only to a voter with a better rank, or for balance to an equal one. A leader that cannot stay, because its node
// stops or its replica leaves, goes to the best voter that there is.
//
// A store knows less than the planner: it has no preferences, and forgets sooner that a node was slow. Those two come last in the
// order, so a transfer that is an improvement for the store is never a step back for the planner.
package leadrank

import (
	"cmp"

	"github.com/shardd/shardd/internal/base"
)

// Flaws is a set of reasons why a node should not lead. Each flaw outweighs all those before it, so the smaller set is the better
// one. Nodes send each other these bits.
type Flaws uint32

// The flaws, by how much a leader with them harms its shard.
const (
	Slow      Flaws = 1 << iota // it serves everything, but late
	Drained                     // it serves everything, but its operator may stop it
	LowDisk                     // it refuses writes that add data
	FullDisk                    // it has little room even for deletes
	Unhealthy                   // it is stopping, stalled or cut off
)

// Node is what is known about a node.
type Node struct {
	Slow, Drained, LowDisk, FullDisk bool
	// FailsCheck says that the node reports a failed health check.
	FailsCheck bool
}

// Flaws returns the flaws of the node.
func (n Node) Flaws() (f Flaws) {
	if n.Slow {
		f |= Slow
	}
	if n.Drained {
		f |= Drained
	}
	if n.LowDisk {
		f |= LowDisk
	}
	switch {
	case n.FullDisk: // it always fails a check
		f |= FullDisk
	case n.FailsCheck:
		f |= Unhealthy
	}
	return f
}

// String describes the gravest flaw. It completes a sentence whose subject is a node.
func (f Flaws) String() string {
	switch {
	case f >= Unhealthy:
		return "is unhealthy"
	case f >= FullDisk:
		return "has no disk space left"
	case f >= LowDisk:
		return "is short of disk space"
	case f >= Drained:
		return "is giving up its leaderships"
	case f >= Slow:
		return "is slow"
	}
	return "is fit to lead"
}

// Rank says how well a node would lead one shard. The zero value is the best.
type Rank struct {
	Flaws      Flaws // those that count for the shard
	Preference int   // by the shard's placement rule; smaller is better
}

// Of returns the rank of a node. writable says that the voters without a full disk are a quorum. Otherwise no leader can add data,
// and moving leaders for space would only gather all reads on the remaining nodes.
func Of(flaws Flaws, preference int, writable bool) Rank {
	if flaws >= Unhealthy {
		return Rank{Flaws: Unhealthy} // nothing makes one such node better than another
	}
	if !writable {
		flaws &^= LowDisk | FullDisk
	}
	if flaws&Slow != 0 {
		preference = 0 // the preferred node may be the one that is still slow
	}
	return Rank{Flaws: flaws, Preference: preference}
}

// Compare returns a negative number if r is better than o, and a positive one if it is worse.
func (r Rank) Compare(o Rank) int {
	return cmp.Or(cmp.Compare(r.Flaws, o.Flaws), cmp.Compare(r.Preference, o.Preference))
}

// Better reports whether a leader of rank o should hand over to a voter of rank r.
func (r Rank) Better(o Rank) bool { return r.Compare(o) < 0 }

// Source ranks nodes for any shard.
type Source interface {
	LeaderRank(*base.Descriptor, base.StoreID) Rank
}

// CompareNodes compares the ranks of two nodes. Without a source, all nodes are equal.
func CompareNodes(s Source, d *base.Descriptor, a, b base.StoreID) int {
	if s == nil {
		return 0
	}
	return s.LeaderRank(d, a).Compare(s.LeaderRank(d, b))
}
