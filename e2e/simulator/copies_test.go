package simulator

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/node"
)

const (
	firstCopiesSeed = 1005
	copiesSeedStep  = 10

	// countedWithin is how long the peers of a node need to hear that its write counter has risen, and to record that.
	countedWithin = 3 * time.Second
	// metWithin is how soon a running copy meets a witness after the network has returned, or the witness has started.
	metWithin = 4 * time.Second
)

func isCopies(seed int64) bool {
	return seed >= firstCopiesSeed && seed%copiesSeedStep == firstCopiesSeed%copiesSeedStep
}

// copies is a simulation of an operator who takes volume snapshots, clones machines and restores old volumes, while the cluster grows
// from one node. A copy that is cut off may acknowledge writes that are then lost, which the checkers of a storm do not allow.
type copies struct {
	*cluster
	dice      dice
	rows      workload.Rows // that the real cluster has acknowledged
	snapshots map[*member][]volume
	result    result
}

// volume is a snapshot of a node's disk.
type volume struct {
	disk    *engine.FS
	counter float64 // at least the write counter that the disk has
}

func simulateCopies(t *testing.T, seed int64, nodeLog *slog.Logger) result {
	began, d := time.Now(), newDice(uint64(seed))
	sc := &scenario{
		nodes: 1, maxNodes: pick(d, 3, 4, 5), splits: [][]byte{[]byte("m")},
		latency: pick(d, 0, time.Millisecond, 20*time.Millisecond), syncTime: pick(d, 200*time.Microsecond, 5*time.Millisecond),
		settings: node.Settings{
			Workers: 1, ApplyWorkers: 1, MemTableBytes: 1 << 20, CacheBytes: 4 << 20, RowCacheBytes: -1, ReserveBytes: -1,
			NoLeases: d.oneIn(8), NoSleep: d.oneIn(8),
		},
	}
	episodes := 6
	if seed == firstCopiesSeed { // every go test runs it
		sc.maxNodes, episodes = 3, 3
	}
	c := &copies{
		cluster: startCluster(t, seed, sc, &timeline{T: t}, nodeLog, newBackupStorage(t, seed)), dice: d,
		rows: workload.Rows{}, snapshots: map[*member][]volume{}, result: result{Faults: map[string]int{}, Operations: map[string]int{}},
	}
	for size := 1; size <= sc.maxNodes; size++ {
		if size > 1 {
			c.grow()
		}
		for range episodes {
			c.snapshot(pick(d, c.all()...))
			if size == 1 || d.oneIn(3) {
				c.clone()
			} else {
				c.restoreVolumes()
			}
			c.checkCluster()
		}
	}
	c.result.ClusterTime = time.Since(began)
	return c.result
}

func (c *copies) grow() {
	m := c.addMember()
	c.release(m)
	c.must("start", c.start(m))
	c.awaitMembers()
	c.checkCluster()
}

// counter returns the write counter of a node as another node, or that node itself, has last seen it.
func (c *copies) counter(at, of *member) float64 {
	families, err := at.node.Metrics().Gather()
	c.must("gather metrics", err)
	for _, family := range families {
		for _, metric := range family.GetMetric() {
			if family.GetName() == "shardd_node_tally" && metric.GetLabel()[0].GetValue() == of.String() {
				return metric.GetGauge().GetValue()
			}
		}
	}
	return 0
}

// snapshot copies the volumes of some nodes, which run or are stopped. The writes that follow make the copies old.
func (c *copies) snapshot(members ...*member) {
	c.write()
	for _, m := range members {
		atRest := c.dice.oneIn(2)
		if atRest {
			c.ended(m, m.Stop())
		}
		counter := c.counter(m, m) + 1 // the metric rises after the sync
		c.snapshots[m] = append(c.snapshots[m], volume{m.Disk().CrashClone(100, 1), counter})
		if atRest {
			c.restart(m)
		}
	}
	c.write()
	c.write()
}

// write writes a row to each shard, and waits until the nodes have counted that.
func (c *copies) write() {
	for _, prefix := range []string{"a", "z"} {
		key := fmt.Sprint(prefix, len(c.rows))
		c.await("a put succeeds", servedWithin, func(ctx context.Context) error {
			running := slices.DeleteFunc(c.all(), func(m *member) bool { return !m.Running() })
			return c.putAt(ctx, pick(c.dice, running...), key)
		})
		c.rows[key] = ""
	}
	time.Sleep(countedWithin)
}

// putAt sends a put to one node, as a load balancer does.
func (c *copies) putAt(ctx context.Context, m *member, key string) error {
	cc, err := grpc.NewClient("passthrough:///"+m.Addr(), append(rpc.DialOptions(), grpc.WithContextDialer(c.machines.Dial))...)
	if err != nil {
		return err
	}
	defer cc.Close()
	_, err = pb.NewKVServiceClient(cc).Put(ctx, &pb.PutRequest{Key: []byte(key)})
	return err
}

// clone starts a snapshot on another machine, with the cluster's addresses in --join.
func (c *copies) clone() {
	members := c.all()
	original := pick(c.dice, slices.DeleteFunc(c.all(), func(m *member) bool { return len(c.snapshots[m]) == 0 })...)
	clone := c.addMember()
	c.forget(clone) // or the others would name it in --join
	c.network.addHost(clone.Host)
	defer c.network.removeHost(clone.Host)
	clone.SetDisk(pick(c.dice, c.snapshots[original]...).disk.CrashClone(100, 1))

	how := pick(c.dice, reachable, cutOff)
	if len(members) == 1 && c.dice.oneIn(3) {
		how = stopped
	}
	c.timeline.Logf("%s is a clone of %s", clone, original)
	c.startCopies("clone", []*member{clone}, members, how)
}

// restoreVolumes starts some nodes on old snapshots. Their latest volumes must work afterwards.
func (c *copies) restoreVolumes() {
	members := shuffled(c.dice, c.all())
	restored := members[:1+c.dice.IntN(len(members)-1)]
	others := members[len(restored):]

	// A node that has missed the lost writes would accept the copy. It must not lock the latest volume out.
	var ignorant *member
	if len(restored) == 1 && len(others) > 1 && c.dice.oneIn(2) {
		ignorant, others = others[0], others[1:]
		c.ended(ignorant, ignorant.Stop())
	}
	c.snapshot(restored...)

	old := map[*member]volume{}
	for _, m := range restored {
		old[m] = pick(c.dice, c.snapshots[m]...)
		if ignorant != nil {
			old[m] = c.snapshots[m][len(c.snapshots[m])-1]
		}
	}
	restored = slices.DeleteFunc(slices.Clone(restored), func(m *member) bool {
		return !slices.ContainsFunc(others, func(witness *member) bool { return c.counter(witness, m) > old[m].counter })
	})
	latest := map[*member]*engine.FS{}
	for _, m := range restored {
		c.crash(c.dice, m)
		latest[m] = m.Disk()
		m.SetDisk(old[m].disk.CrashClone(100, 1))
		m.withoutJoin = c.dice.oneIn(3)
	}
	how := pick(c.dice, reachable, cutOff, stopped)
	if ignorant != nil {
		c.restart(ignorant)
		how = pick(c.dice, reachable, cutOff, cutOff)
		defer c.network.injectBetween(hostsOf(restored), hostsOf(others), memnet.Link{Latency: 60 * time.Millisecond})() // so it responds first
	}
	if len(restored) > 1 && len(members) > len(restored)+1 {
		how = reachable // copies that have accepted each other may also be accepted by a node that knows no better
	}
	if len(restored) > 0 {
		c.startCopies("old volume", restored, without(members, restored), how)
	}
	for _, m := range restored {
		m.SetDisk(latest[m])
		m.withoutJoin = false
		c.restart(m)
	}
}

// witnessState is the state of the other nodes when a copy starts.
type witnessState string

const (
	reachable witnessState = "run"
	cutOff    witnessState = "are cut off"
	stopped   witnessState = "are stopped"
)

// startCopies starts machines whose disks are copies, and sends puts to them until they have exited.
func (c *copies) startCopies(kind string, machines, witnesses []*member, how witnessState) {
	c.timeline.Logf("%s: %s start, and the other nodes %s", kind, c.names(hostsOf(machines)...), how)
	c.result.Faults[fmt.Sprintf("%s, while the other nodes %s", kind, how)] += len(machines)
	endSeparation := func() {}
	switch how {
	case cutOff:
		endSeparation = c.network.injectBetween(hostsOf(machines), hostsOf(witnesses), memnet.Link{Cut: true})
	case stopped:
		for _, m := range witnesses {
			c.ended(m, m.Stop())
		}
		endSeparation = func() {
			for _, m := range witnesses {
				c.restart(m)
			}
		}
	}
	var writers sync.WaitGroup
	acked := make([]map[string]time.Time, len(machines))
	for i, m := range machines {
		c.must("start a copy", c.start(m))
		writers.Go(func() { acked[i] = c.putUntilExit(m) })
	}
	met := time.Now()
	if how != reachable {
		time.Sleep(c.dice.between(time.Second, 30*time.Second))
		endSeparation()
	}
	if how != reachable || slices.ContainsFunc(machines, func(m *member) bool { return m.withoutJoin }) {
		met = time.Now().Add(metWithin) // without --join, a copy may not know its witnesses until they call
	}
	err := c.retry(servedWithin, func(context.Context) error {
		if i := slices.IndexFunc(machines, (*member).Running); i >= 0 {
			return fmt.Errorf("%s still runs on a copy", machines[i])
		}
		return nil
	})
	for _, m := range machines {
		if exit := m.Kill(); engine.ExitCode(exit) != engine.ExitOtherStore {
			c.timeline.Errorf("the copy on %s has ended with %v", m, exit)
		}
	}
	writers.Wait()
	c.must("expected that the copies exit", err)
	for _, puts := range acked {
		for key, sent := range puts {
			if !sent.Before(met) {
				c.rows[key] = "" // the copy may have forwarded it
			}
		}
	}
}

// putUntilExit returns the keys that a node has acknowledged, with the times at which they were sent.
func (c *copies) putUntilExit(m *member) map[string]time.Time {
	acked := map[string]time.Time{}
	for m.Running() {
		sent := time.Now()
		key := fmt.Sprint("copy/", m.Machine, "/", sent.UnixNano())
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		if c.putAt(ctx, m, key) == nil {
			acked[key] = sent
		}
		cancel()
		time.Sleep(200 * time.Millisecond)
	}
	return acked
}

// checkCluster demands that no node was driven out, and that the cluster has every row.
func (c *copies) checkCluster() {
	c.openAdmin()
	c.repair()
	db := c.openClient(fmt.Sprint("client", time.Now().UnixNano()))
	rows := c.readAllRows(db)
	c.must("close the client", db.Close())
	for key := range c.rows {
		if _, ok := rows[key]; !ok {
			c.timeline.Errorf("the acknowledged row %q is lost", key)
		}
	}
	c.result.Operations["copies: row found"] += len(c.rows)
	c.must("the rows", nil)
}
