package simulator

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/node"
)

// registerPrefixes is the number of key prefixes that the register workload uses.
const registerPrefixes = 3

// scenario is what a seed has chosen before the cluster starts. Each seed stresses a few workloads and a few faults, because
// a bug that needs one fault several times in a row hardly shows in an even mix.
type scenario struct {
	nodes    int
	splits   [][]byte
	settings node.Settings
	keyspace bool   // whether the nodes have etcd ports and serve keyspaces
	keySeed  uint64 // of the keys that encrypt stores; 0 if none is encrypted

	watches, followerReads bool // whether the workloads use them

	maxNodes   int
	capacities []uint64 // of the machines' disks, in turn; empty if they report none
	zones      []string // of the machines, in turn; empty if they have no labels
	zoneLabel  string   // the label that names the zone

	latency    time.Duration // of every link
	syncTime   time.Duration // of every disk
	copyTime   time.Duration // of a Raft snapshot; 0: as fast as the link
	clockError time.Duration // bounds the jumps of wall clocks

	workloads map[string]float64 // the probability that each workload takes part in a pulse
	faults    []fault            // the deck that faults are drawn from; the favourites are in it several times
	favourite []string
}

// dice draws the random choices of one goroutine.
type dice struct{ *rand.Rand }

func newDice(seed uint64) dice { return dice{rand.New(rand.NewPCG(seed, 0))} }

// fork returns dice for another goroutine.
func (d dice) fork() dice { return newDice(d.Uint64()) }

func (d dice) oneIn(n int) bool { return d.IntN(n) == 0 }

// between returns a duration from lo to hi. Each order of magnitude is equally likely.
func (d dice) between(lo, hi time.Duration) time.Duration {
	return time.Duration(float64(lo) * math.Pow(float64(hi)/float64(lo), d.Float64())).Round(10 * time.Microsecond)
}

func pick[T any](d dice, choices ...T) T { return choices[d.IntN(len(choices))] }

func shuffled[T any](d dice, items []T) []T {
	items = slices.Clone(items)
	d.Shuffle(len(items), func(i, j int) { items[i], items[j] = items[j], items[i] })
	return items
}

// splitKeys returns the keys at which a split divides the keys of a workload.
func splitKeys() [][]byte {
	keys := slices.Concat(workload.TransactionBoundaries()...)
	for i := range registerPrefixes {
		keys = append(keys, fmt.Appendf(nil, "%02d/fill/000004", i), fmt.Appendf(nil, "%02d/reg/", i))
	}
	return append(keys, append(transferShards(), []byte("transfers/"))...)
}

func newScenario(d dice) *scenario {
	s := &scenario{
		nodes:      pick(d, 1, 3, 3, 3, 3, 3, 4, 4, 5),
		maxNodes:   5,
		latency:    pick(d, 0, 0, time.Millisecond, 5*time.Millisecond),
		syncTime:   pick(d, 200*time.Microsecond, time.Millisecond, 5*time.Millisecond, 20*time.Millisecond),
		clockError: pick(d, 0, 0, 500*time.Millisecond, 30*time.Second, time.Hour),
		workloads:  map[string]float64{},
		settings: node.Settings{
			Workers: pick(d, 1, 2), ApplyWorkers: pick(d, 1, 2),
			NoLeases: d.oneIn(8), NoSleep: d.oneIn(12), NoOverlap: d.oneIn(6), NoBalance: d.oneIn(6),
			MemTableBytes: pick[int64](d, 256<<10, 1<<20), CacheBytes: 4 << 20, RowCacheBytes: pick[int64](d, -1, 1<<20),
			EntryCacheBytes: pick[int64](d, 64<<10, 4<<20), ReserveBytes: -1,
			Compression: pick(d, engine.CompressFast, engine.CompressBalanced),
			DownAfter:   pick(d, 0, 20*time.Second), MergeAge: pick(d, 0, 0, time.Minute),
			BusyBytes: 1 << 10, // each burst of requests makes followers defer their entries
		},
	}
	if s.settings.Compression == engine.CompressFast { // as on a large machine, where the engine decides when to flush
		s.settings.MaxMemTableBytes, s.settings.MaxCacheBytes = 8*s.settings.MemTableBytes, 8*s.settings.CacheBytes
	}
	if d.oneIn(2) { // a follower that is behind gets a snapshot
		s.settings.LogFloorBytes, s.settings.LogSpareBytes, s.settings.LogShardCapBytes = 1<<10, 1<<10, 4<<10
	}
	if d.oneIn(2) {
		s.settings.WatchHistoryBytes = 64 << 10
	}
	for _, keys := range shuffled(d, workload.TransactionBoundaries())[:2+d.IntN(3)] {
		s.splits = append(s.splits, pick(d, keys...))
	}
	s.splits = append(s.splits, []byte("01"), pick(d, transferShards()[1:]...))
	slices.SortFunc(s.splits, slices.Compare)

	for i, name := range shuffled(d, workload.Names()) {
		if s.workloads[name] = 0.04; i < 2 {
			s.workloads[name] = 0.6
		}
	}
	s.workloads["registers"] = 1

	for _, f := range shuffled(d, allFaults()) {
		copies := f.weight
		if len(s.favourite) < 4 {
			s.favourite, copies = append(s.favourite, f.name), 6*copies
		}
		s.faults = append(s.faults, slices.Repeat([]fault{f}, copies)...)
	}
	return s
}

// chooseReaders leaves out the watches, the follower reads or both for some seeds, because a leader treats intents differently beside
// them. The first seeds, which CI runs, have all four combinations.
func (s *scenario) chooseReaders(seed int64) {
	kind := seed % 5
	s.watches = hasKeyspace(seed) || (kind != 2 && kind != 3)
	s.followerReads = kind != 2 && kind != 4
}

// isLarge reports whether a seed has enough nodes for copysets. Such a seed is slow, so none of those that CI runs is large.
func isLarge(seed int64) bool { return seed > 1000 && seed%10 == 7 }

// enlarge gives the scenario six or seven nodes, whose disks differ in size.
func (s *scenario) enlarge(d dice) {
	s.nodes, s.maxNodes = pick(d, 6, 6, 7), 7
	s.capacities = shuffled(d, []uint64{2 * freeBytes, 2 * freeBytes, pick[uint64](d, 3, 4, 8) * freeBytes})
}

// addKeyspaces adds the keyspaces, and the workloads that need them.
func (s *scenario) addKeyspaces() {
	s.keyspace = true
	s.workloads[workload.KeyspaceName], s.workloads[workload.LimitedKeyspaceName], s.workloads[workload.WideRangesName] = 0.5, 0.2, 0.05
	s.workloads[workload.LockServiceName], s.workloads[workload.TenantsName] = 0.2, 0.2
}

// writeTime is about how long a write takes without faults.
func (s *scenario) writeTime() time.Duration { return s.syncTime + 4*(s.latency+memnet.BaseLatency) }

func (s *scenario) String() string {
	var busy []string
	for _, name := range workload.Names() {
		if s.workloads[name] > 0.5 {
			busy = append(busy, name)
		}
	}
	if s.keyspace {
		busy = append(busy, workload.KeyspaceName)
	}
	c := &s.settings
	return fmt.Sprintf("%d nodes, splits at %q\n"+
		"latency %s, syncs take %s, clocks may be wrong by %s\n"+
		"leases %t, sleep %t, overlap %t, balance %t, workers %d+%d, memtable %d KiB, "+
		"short logs %t, short history %t, down-after %s, merge-age %s (0s: default)\n"+
		"watches %t, follower reads %t, busiest workloads: %s\nmost frequent faults: %s",
		s.nodes, s.splits, s.latency, s.syncTime, s.clockError,
		!c.NoLeases, !c.NoSleep, !c.NoOverlap, !c.NoBalance, c.Workers, c.ApplyWorkers, c.MemTableBytes>>10, c.LogFloorBytes > 0,
		c.WatchHistoryBytes > 0, c.DownAfter, c.MergeAge,
		s.watches, s.followerReads, strings.Join(busy, ", "), strings.Join(s.favourite, ", "))
}
