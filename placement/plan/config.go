package plan

import (
	"fmt"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/defaults"
)

// Config holds the settings of the planner. A field that is zero has its default, which is given in brackets.
type Config struct {
	// Rules say how many replicas a shard has, and where. If Rules is nil, a shard has Voters voters, spread over
	// DefaultLevels.
	Rules  Rules
	Voters int // (3)

	// Off lists the paused parts of the planner.
	Off Parts

	// Operators limits the operators that run at the same time (64). Growth has a limit for big clusters. Each operator
	// costs the meta shard a few writes.
	Operators int
	// StoreSnapshots limits the replicas that move to one store at the same time, and those that move away from it (4
	// each). Growth has a limit for large machines.
	StoreSnapshots int
	// StoreTransfers limits the leaderships that move to or from one store at the same time (8).
	StoreTransfers int
	// Boundaries limits the splits and merges that run at the same time (32). They count as Operators too.
	Boundaries int

	// DownAfter is how long a store may be silent before its replicas are replaced (5 min). A shorter time heals sooner,
	// but copies data for a node that only restarts.
	DownAfter time.Duration
	// AliveFor is how long a store gets new work after its last report (10 s).
	AliveFor time.Duration
	// Grace is how long a new driver waits for stores that have not reported yet (1 min).
	Grace time.Duration
	// Settle is how long a shard is not split by load after its range has changed (1 min), because the reported load is
	// still that of the old range. A split by size waits up to Settle/12.
	Settle time.Duration

	// SplitBytes is the size above which a shard is split (256 MiB). A rule may set another size.
	SplitBytes uint64
	// SplitRequests (2,500), SplitByteRate (32 MiB) and SplitCPUMicros (500,000) are loads per second. A shard above one
	// of them is split if its leader knows a key that divides the load.
	SplitRequests, SplitByteRate, SplitCPUMicros uint64
	// MergeBytes is the largest size at which a shard may merge with a neighbour (SplitBytes/10).
	MergeBytes uint64
	// MergeAge is how long the ranges of both shards must be unchanged before a merge (10 min). MergeColdFor is how long
	// both must have had little load (5 min).
	MergeAge, MergeColdFor time.Duration

	// SnapshotRate is the lowest speed of a snapshot that the planner expects, in bytes per second (4 MiB). Deadlines of
	// operators follow from it.
	SnapshotRate uint64
	// ScanPerRound limits how many shards with a need one round looks at (2,000).
	ScanPerRound int
}

const (
	jointTimeout   = 30 * time.Second // how long a shard may stay in a joint configuration before the driver replaces its leader
	slowFor        = time.Minute      // how long a store counts as slow after its last report that said so
	leaderCooldown = 2 * time.Minute  // how long a shard keeps a new leader although its store is busy
	// After an operator has failed, its shard pauses for firstBackoff. The pause doubles with each failure, up to maxBackoff.
	firstBackoff, maxBackoff = 10 * time.Second, 10 * time.Minute
	// mergeRequests and mergeByteRate are the highest loads per second at which a shard may merge.
	mergeRequests, mergeByteRate = 10, 64 << 10
	// Balance accepts that two stores differ by minTolerance replicas or leaders, or by tolerancePercent of the mean if that is more.
	minTolerance, tolerancePercent = 2, 1
	byteTolerancePercent           = 20   // how far the bytes of a store may exceed the mean before balance moves replicas away
	hotRatio                       = 1.25 // the load of a store, relative to the mean, above which balance moves leaders away
	minHotRequests                 = 1000 // a store with fewer requests per second is never busy enough for that
	journalBytes                   = 4 << 20
)

// Parts names parts of the planner.
type Parts uint8

// Parts.
const (
	PartSplit Parts = 1 << iota
	PartMerge
	PartReplicas // balance of replicas, and spread
	PartLeaders
	PartHot
	PartRepair // replacing replicas that are lost, faulted or on stores that must lose them
	PartAll    = PartSplit | PartMerge | PartReplicas | PartLeaders | PartHot | PartRepair
)

var partNames = [...]string{"split", "merge", "replicas", "leaders", "hot", "repair"}

// ParsePart reads the word of one part, or all.
func ParsePart(s string) (Parts, error) {
	if s == "all" {
		return PartAll, nil
	}
	if i := slices.Index(partNames[:], s); i >= 0 {
		return 1 << i, nil
	}
	return 0, fmt.Errorf("unknown placement driver part %.32q; use all or one of %q", s, partNames[:])
}

// Names returns the words of the parts.
func (p Parts) Names() []string { return namesOf(p, partNames[:]) }

const defaultOperators = 64

// WithDefaults returns the settings with every zero field filled in.
func (c Config) WithDefaults() Config {
	setDefault(&c.Voters, 3)
	if c.Rules == nil {
		c.Rules = &Uniform{Voters: c.Voters, Levels: DefaultLevels()}
	}
	setDefault(&c.Operators, defaultOperators)
	setDefault(&c.StoreSnapshots, leastStreams+spareMoves)
	setDefault(&c.StoreTransfers, 8)
	setDefault(&c.Boundaries, defaultOperators/2)
	setDefault(&c.DownAfter, defaults.DownAfter)
	setDefault(&c.AliveFor, 10*time.Second)
	setDefault(&c.Grace, time.Minute)
	setDefault(&c.Settle, time.Minute)
	setDefault(&c.SplitBytes, defaults.SplitBytes)
	setDefault(&c.SplitRequests, defaults.SplitLoadRequests)
	setDefault(&c.SplitByteRate, defaults.SplitLoadBytes)
	setDefault(&c.SplitCPUMicros, defaults.SplitCPUMicros)
	setDefault(&c.MergeBytes, c.SplitBytes/10)
	setDefault(&c.MergeAge, defaults.MergeAge)
	setDefault(&c.MergeColdFor, 5*time.Minute)
	setDefault(&c.SnapshotRate, 4<<20)
	setDefault(&c.ScanPerRound, 2000)
	return c
}

func setDefault[T comparable](at *T, def T) {
	if *at == *new(T) {
		*at = def
	}
}
