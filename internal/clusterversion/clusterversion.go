// Package clusterversion decides which formats a cluster may use. Each binary supports a range of versions. The cluster version
// is a version that all nodes support. It is stored in the meta shard and never decreases.
//
// Code may write a new format, such as an entry kind, a record layout or a table format, only if the Gate allows its version.
// The reason is that a replica must stop when it finds an entry that it does not understand. To add a format, add the next
// Version here with a comment on what it introduces. Only writing needs the gate, not reading.
package clusterversion

import (
	"fmt"
	"strconv"
	"sync/atomic"
)

// Version is a step in the formats that members of a cluster share.
type Version uint32

// The versions, each with the formats that it brings.
const (
	// V1 is the first release.
	V1 Version = 1
	// V2 brings merge records that name the lineage of the left shard, and records of what peers have seen of a store.
	// Heartbeats of store liveness say how full a disk is. Stores keep the access document. Jobs say who asked for them.
	// Writes have sessions, batches span shards, and snapshots hold them. Rows expire, and steps modify them.
	V2 Version = 2
	// V3 brings the write-ahead log that a store keeps in segment files of its own. Heartbeats of store liveness say how
	// fast a store takes writes.
	V3 Version = 3
	// V4 brings a hint about the priority of its writes in the header of a Raft log entry. A cluster that begins at V4 places its
	// first shards on copysets. Writes have request ids, whose records are stored and sent in snapshots. The meta shard
	// has an event log.
	V4 Version = 4
	// V5 means that every node records in the meta shard which revisions keyspaces have reached, so activations can use lower ones.
	// The times of a keyspace's changes may lag behind the wall clock. A restore can replace a keyspace. The head of a keyspace may
	// have limits on requests, and a keyspace may have users. Backups may be encrypted. Views reserve their shards.
	// Stores write change records for an archive, and shards apply replays.
	V5 Version = 5
	// V6 means that a split keyspace commits to a log beside its head, and that shards apply fenced batches.
	// Followers send Raft snapshots, and each node gets only its part of a view's plan.
	// Transactions read the past, add to binary counters, share commits, and may have up to 10 MiB.
	V6 Version = 6
	// V7 means that transactions read at a version. Shards apply raises of their timestamps, and commits with a given version.
	// Stores record a ceiling of versions, and exchange it in heartbeats of store liveness and in votes.
	// An import of a keyspace can follow its source. Certificates may name a pod, and the meta shard and fences record when they were issued.
	V7 Version = 7
	// V8 means that a restore closes its target to clients. Replays begin and end a restore in a shard, whose applied state lists the
	// closed keys. The restore's own scans have a tag that lets them read those keys. The meta shard has a record for each unfinished
	// restore, and the record of a standby has a stage. Shards apply stamped puts, and check up to 100,000 rows of a transaction.
	// The results of reads on a standby have a flag, and clients may read the row of its step.
	V8 Version = 8
	// V9 means that a backup may keep its shards in pages, and the files of a shard in a list and a folder of their own.
	// Nodes serve counts and estimates.
	// The meta shard keeps the heat map.
	// Shards apply group commits whose members have request ids or locks, and steps that store a stamped key.
	// Replicas stage the rows of a bulk import.
	V9 Version = 9

	// Oldest and Latest are the range that this binary supports in a running cluster. Oldest is the latest version of the previous
	// release. Data of all versions stays readable: a store that is below Oldest is raised to it when it opens.
	Oldest = V8
	Latest = V9
)

// String returns the number.
func (v Version) String() string { return strconv.FormatUint(uint64(v), 10) }

// Gate holds the version that the cluster has agreed on. A nil Gate allows everything that this binary supports: tools and
// tests that have no cluster of mixed releases need none.
type Gate struct{ active atomic.Uint32 }

// NewGate returns a gate at v.
func NewGate(v Version) *Gate {
	g := &Gate{}
	g.active.Store(uint32(v))
	return g
}

// Active returns the cluster's version.
func (g *Gate) Active() Version {
	if g == nil {
		return Latest
	}
	return Version(g.active.Load())
}

// Allows reports whether formats of v may be written.
func (g *Gate) Allows(v Version) bool { return g.Active() >= v }

// Raise lifts the gate to v and reports whether that changed it; it never sinks. The caller has v on disk first: a store
// that forgot it in a crash would refuse what it wrote itself.
func (g *Gate) Raise(v Version) bool {
	for {
		old := g.active.Load()
		if uint32(v) <= old {
			return false
		}
		if g.active.CompareAndSwap(old, uint32(v)) {
			return true
		}
	}
}

// Range is what a binary supports. The zero Range is that of the first release, which does not say.
type Range struct{ Least, Greatest Version }

// Own is the range of this binary.
var Own = Range{Oldest, Latest}

func (r Range) known() Range { return Range{max(r.Least, V1), max(r.Greatest, V1)} }

// Supports reports whether v is in the range.
func (r Range) Supports(v Version) bool {
	r = r.known()
	return r.Least <= v && v <= r.Greatest
}

// String is "2", or "1 to 2".
func (r Range) String() string {
	if r = r.known(); r.Least == r.Greatest {
		return r.Least.String()
	}
	return fmt.Sprintf("%s to %s", r.Least, r.Greatest)
}

// Check says what to do if who does not support the version that a cluster has reached.
func (r Range) Check(who string, cluster Version) error {
	if r.Supports(cluster) {
		return nil
	}
	do := "upgrade that node to a newer release"
	if r.known().Least > cluster {
		do = "stop all nodes, and then start them all with the newer release"
	}
	return fmt.Errorf("%s supports cluster version %s, but the cluster is at %s: %s", who, r, cluster, do)
}
