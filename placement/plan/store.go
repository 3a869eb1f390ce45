package plan

import (
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
	"github.com/shardd/shardd/internal/leadrank"
)

// Commission says whether a node belongs to the cluster.
type Commission uint8

// Commissions.
const (
	Active          Commission = iota
	Decommissioning            // all its replicas leave, it gets no new ones
	Decommissioned             // has none left, and gets none
	Removed                    // gone for good: its replicas are replaced at once
)

// String returns the word that the API uses; empty for Active.
func (c Commission) String() string {
	return [...]string{"", "decommissioning", "decommissioned", "removed"}[c&3]
}

// Drain says what a node is kept free of. Each value includes the one before it. The numbers are those of
// placement.DrainMode.
type Drain uint8

// Drains.
const (
	DrainNone Drain = iota
	DrainLeaders
	DrainReplicas
)

// Disk says how full a store's disk is. The store itself decides that.
type Disk uint8

// Disk levels.
const (
	DiskOK       Disk = iota
	DiskLow           // gets no more replicas, and its leaders refuse writes that add data
	DiskCritical      // its followers refuse entries too
)

// ParseDisk reads the word of a report. An unknown word counts as ok.
func ParseDisk(s string) Disk {
	switch s {
	case "low":
		return DiskLow
	case "critical":
		return DiskCritical
	}
	return DiskOK
}

// Load is the load of a shard at its leader, per second. The store that reports it averages over about half a minute.
type Load struct {
	Reads, Writes         uint32 // requests
	ReadBytes, WriteBytes uint32
	CPUMicros             uint32 // microseconds of processor
}

// Requests returns reads and writes.
func (l Load) Requests() uint64 { return uint64(l.Reads) + uint64(l.Writes) }

// Bytes returns bytes read and written.
func (l Load) Bytes() uint64 { return uint64(l.ReadBytes) + uint64(l.WriteBytes) }

// LoadSum is a sum of loads. It uses whole numbers, so that adding and subtracting the same load leaves nothing
// behind.
type LoadSum struct {
	Requests, Bytes, CPUMicros int64
	Reads, ReadBytes           int64 // the parts of Requests and Bytes that are not writes
}

func (s *LoadSum) add(l Load, sign int64) {
	s.Requests += sign * int64(l.Requests())
	s.Bytes += sign * int64(l.Bytes())
	s.Reads += sign * int64(l.Reads)
	s.ReadBytes += sign * int64(l.ReadBytes)
	s.CPUMicros += sign * int64(l.CPUMicros)
}

// Member holds the records of the meta shard about a node. The driver passes it to ClusterView.SetMember.
type Member struct {
	ID         base.StoreID
	Labels     map[string]string
	Commission Commission
	Drain      Drain
	// ReplacedBy is another member that responds at the address of this one, or 0. The store then counts as down at once.
	ReplacedBy base.StoreID
}

// Store is one store of the view. Other packages may only read it.
type Store struct {
	Member
	Incarnation uint64
	// Number is the number of its last report.
	Number uint64
	// Seen is the time of the last report, on the owner's boot clock. Known is false until the first report.
	Seen  time.Duration
	Known bool
	// Full means that the present incarnation has reported all its replicas.
	Full bool
	// Listed says that the meta shard has a record of the store. The planner ignores stores that only report.
	Listed bool

	DiskBytes, DiskFree, DiskCapacity uint64
	DiskLow                           uint64 // what the store keeps free itself
	Disk                              Disk
	Unhealthy, Slow                   string // why, empty if not
	CPUMillis                         uint64
	// SlowSeen is the time of the last report that said that the store is slow or unhealthy. It is valid if SlowEver is
	// set.
	SlowSeen time.Duration
	SlowEver bool
	// These say since when the store has been unhealthy, drained or alive. Each is valid only while the store is in that state.
	unhealthySince, drainedSince, aliveSince time.Duration

	// The view computes these totals: the replicas that descriptors list on the store, how many of them lead, the bytes
	// of all, and the load of the leaders.
	Replicas, Leaders int
	Bytes             uint64
	Load              LoadSum

	// capacity is DiskCapacity without its small changes. weight follows from the capacities of all stores.
	capacity uint64
	weight   copyset.Weight

	diskLowIsSet bool // see StoreReport.DiskLowIsSet

	digest   uint64
	contacts map[base.StoreID]uint64 // see StoreReport.Contacts
	// shards are the shards that list the store in their descriptor, or that the store has reported. Peer.pos is an
	// index into it.
	shards []*Shard
	silent bool // see ClusterView.Silence
	// down, alive and slow are the results of the last tick.
	down, alive, slow bool
	checkedFlaws      leadrank.Flaws // its flaws at the last tick
	index             int32          // its place in ClusterView.order
}

// Shards calls f for each shard that lists the store or has a replica on it, in no particular order, until f returns
// false. f must not change the view.
func (s *Store) Shards(f func(*Shard) bool) { slices.Values(s.shards)(f) }

// Silent reports whether the store is known to have stopped since its last report.
func (s *Store) Silent() bool { return s.silent }
