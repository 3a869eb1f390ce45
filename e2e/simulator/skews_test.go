package simulator

import (
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/node"
)

// A storm has few transactions at a time, and most of them commit in two phases. The seeds of skews are short instead, and have nothing
// but transactions that read several shards and write one, without a pause. All clocks jump faster than the nodes can agree on a
// time, so only floors and ceilings keep the versions in order. Beside them, a few clients check that readers keep the order of writes.

const (
	firstSkewsSeed = 1009
	skewsSeedStep  = 10
)

func isSkews(seed int64) bool {
	return seed >= firstSkewsSeed && seed%skewsSeedStep == firstSkewsSeed%skewsSeedStep
}

// skewPrefixes begin the keys of the lists, and the shards.
func skewPrefixes() []string { return []string{"b", "c", "d", "e"} }

// orderPrefixes lie in three shards, so their range still has two after the merge. Only the lists of one shard lie between them.
func orderPrefixes() []string { return []string{"b~", "c~", "d!"} }

// cutsNodesOff reports whether a fault of these seeds can make a reader give a node up, also for a while after its end.
func cutsNodesOff(fault string) bool {
	return slices.Contains([]string{"power loss", "kill", "partition", "lost responses"}, fault)
}

func newSkewsScenario(seed int64, d dice) *scenario {
	n := seed / skewsSeedStep
	s := &scenario{
		nodes: pick(d, 3, 3, 4), syncTime: time.Millisecond, latency: pick(d, 0, time.Millisecond, 4*time.Millisecond),
		clockError: pick(d, 200*time.Millisecond, 2*time.Second, 30*time.Second, time.Hour),
		watches:    n&1 != 0, followerReads: n&2 != 0,
		settings: node.Settings{Workers: 1, ApplyWorkers: 1, CacheBytes: 1 << 20, MemTableBytes: 1 << 20, ReserveBytes: -1, NoLeases: d.oneIn(8)},
	}
	for _, prefix := range skewPrefixes() {
		s.splits = append(s.splits, []byte(prefix))
	}
	others := []string{"clock jump", "merge", "move", "leader transfer"}
	s.faults = slices.DeleteFunc(allFaults(), func(f fault) bool { return !cutsNodesOff(f.name) && !slices.Contains(others, f.name) })
	s.faults = append(s.faults, fault{name: "split", run: (*incident).splitLists}, fault{name: "split", run: (*incident).splitLog})
	return s
}

func (in *incident) splitLists() bool {
	key := []byte(pick(in.dice, skewPrefixes()...) + "28") // the keys of the lists go on with 24 to 31
	return in.job(harness.Split(0, key), "split at %q", key)
}

// simulateSkews runs a seed. It must be called in virtual time.
func simulateSkews(t *testing.T, seed int64, nodeLog *slog.Logger) result {
	began, d, tl := time.Now(), newDice(uint64(seed)), &timeline{T: t}
	s := newSkewsScenario(seed, d)
	tl.Logf("seed %d\n%s", seed, s)
	c := startCluster(t, seed, s, tl, nodeLog, backupStorage{})
	c.repair()
	hosts := hostsOf(c.all())
	defer c.network.injectBetween(hosts[:1], hosts[1:], memnet.Link{Latency: 8 * time.Millisecond})() // intents stay open for longer
	jumps := d.fork()
	defer every(d.fork(), 300*time.Millisecond, func() {
		for _, m := range c.all() {
			m.Clock.SetOffset(time.Duration(float64(s.clockError) * (2*jumps.Float64() - 1)).Round(time.Millisecond))
		}
	})()
	load := workload.NewTransactions(tl, c.openClient("client1"), c.openClient("client2", client.WithoutSessions()), uint64(seed))
	load.Versioned, load.NoWatches, load.NoFollowerReads = true, !s.watches, !s.followerReads
	load.Stamped, c.lastLogKey = true, load.LastLogKey
	finish := load.RunSkews(skewPrefixes()...)
	var cutOff atomic.Bool
	load.Ports = new(c.ports())
	stopOrders := load.RunOrders(&workload.Orders{
		Prefixes: orderPrefixes(), Writer: c.openClient("client3"), AllReachable: func() bool { return !cutOff.Load() },
	})
	time.Sleep(time.Second)

	// Transfers come first, because the versions of a new leader jump, and the orders are checked most strictly before any outage.
	transfers := slices.Repeat([]fault{{name: "leader transfer", run: (*incident).transferLeader}}, 3)
	storm, stormBegan, faults := &storm{cluster: c, rhythm: newRhythm(d.fork(), nil)}, time.Now(), map[string]int{}
	for _, f := range slices.Concat(transfers, shuffled(d, s.faults)) { // one at a time
		storm.begin()
		if cutsNodesOff(f.name) {
			cutOff.Store(true)
		}
		in := &incident{cluster: c, storm: storm, dice: d.fork(), lasts: d.between(500*time.Millisecond, 4*time.Second)}
		if f.run(in) {
			faults[f.name]++
		}
		c.release(in.victims...)
		time.Sleep(time.Second)
	}
	r := result{StormTime: time.Since(stormBegan), Faults: faults}
	stopOrders()
	finish()
	load.Report()
	c.checkStores()
	r.ClusterTime, r.Operations, r.Commits = time.Since(began), load.Succeeded(), c.commits.counts()
	if n := r.Commits[intentPath]; n < 20 {
		tl.Errorf("only %d transactions have committed with an intent", n)
	}
	return r
}
