package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/seeds"
)

const (
	nemesisNodes = 5
	// writableWithin is how soon after the end of a fault every shard has to take writes.
	writableWithin = 10 * time.Second
	// healthGap lies between two runs of `shardctl health`. In a tight loop it would take more CPU time than the nodes.
	healthGap = 300 * time.Millisecond
	// faultsPerRound come one after the other under one load, whose history is judged at the end of the round. The short run
	// has all kinds of faults in one round.
	faultsPerRound = 6
	// criticalSpace is the free space of a full disk, which is below the nodes' critical limit.
	criticalSpace = 12 << 20
)

// nemesis hurts a cluster of five nodes and 64 shards in every way that the other tests try alone, one after the other and
// under load, while the placement driver works. After each fault every shard takes writes within ten seconds, and
// `shardctl health` tells the truth: it fails while something is wrong, and passes once that is fixed. The nodes
// begin with the last release. Once all are upgraded, transactions, counters, expiring rows and watches run beside the
// plain load, and a continuous schedule archives all keys.
type nemesis struct {
	t        *testing.T
	c        *harness.Cluster
	l        *workload.Registers
	txns     *workload.Transactions // nil until the cluster has version 2
	counted  *txnMetrics            // set with txns
	rnd      *rand.Rand
	disks    []*harness.Disk // nil where this machine lets a test make none
	full     *harness.Disk   // the disk that is being kept full
	older    []int           // nodes that still run the release before
	rotten   int             // the node whose disk flips bits: damage is met late, and two such disks may hold two replicas of three
	flipped  []int           // nodes whose logs may hold damage that nothing has met
	count    map[string]int
	jobsDone map[string]int           // beside transactions, by kind
	worst    map[string]time.Duration // until every shard took writes after the end of the fault
}

// fault hurts the cluster and returns what heals it.
type fault struct {
	name string
	hurt func(*nemesis) (heal func())
	// ill: health has to fail meanwhile. stops: writes may stand still meanwhile.
	ill, stops bool
	// disk: it needs disks of the test's own. anytime: also while nodes of two releases run.
	disk, anytime bool
}

var faults = []fault{
	{name: "kill", hurt: (*nemesis).kill, ill: true, anytime: true},
	{name: "pause", hurt: (*nemesis).pause, ill: true, anytime: true},
	{name: "restart", hurt: (*nemesis).restart, anytime: true},
	{name: "one-way cut", hurt: (*nemesis).cut, ill: true},
	{name: "full disk", hurt: (*nemesis).fill, ill: true, disk: true},
	{name: "stalled disk", hurt: (*nemesis).stall, ill: true, disk: true},
	{name: "damaged file", hurt: (*nemesis).damage},
	{name: "new address", hurt: (*nemesis).readdress},
	{name: "power cut of all", hurt: (*nemesis).killAll, stops: true},
	{name: "split", hurt: (*nemesis).split, anytime: true},
	{name: "merge", hurt: (*nemesis).merge, anytime: true},
	{name: "move", hurt: (*nemesis).move, anytime: true},
}

// The long run lasts an hour. The short run ends once each kind of fault has happened beside the transactions. The test runs
// alone because it asserts writableWithin.
func TestANemesisOfAllFaultsLosesNothing(t *testing.T) {
	const span = time.Hour
	today := binaries(t)
	last := harness.Release(t, harness.Releases(t)[0])
	seed := uint64(seeds.One(t))
	n := &nemesis{t: t, c: harness.New(t, today, nemesisNodes), rnd: rand.New(rand.NewPCG(seed, 0)),
		count: map[string]int{}, jobsDone: map[string]int{}, worst: map[string]time.Duration{}}
	n.rotten = n.victim()
	for i, nd := range n.c.Nodes {
		nd.Balance = true
		nd.Args = append(nd.Args, "--memtable", "8MiB", "--cache", "16MiB", "--entry-cache", "16MiB", "--row-cache", "8MiB",
			"--disk-low", "64MiB", "--disk-critical", "24MiB", "--disk-reserve", "8MiB")
		n.c.PutBehindProxy(i)
		if len(n.disks) < i {
			continue // the first could not be made
		}
		if d, err := n.c.PutOnFile(i, 1<<30); err == nil {
			n.disks = append(n.disks, d)
		} else {
			t.Logf("no full and no stalled disks: %v", err)
		}
	}
	n.startOlder(last)
	n.c.StartAll()
	n.c.InitOn(workload.Splits(shards), 0, 1, 2, 3, 4)
	n.l = newLoad(t, n.c.DB(client.WithTimeout(20*time.Second)))
	n.l.DBs = append(n.l.DBs, n.l.DBs[0], n.c.DB(client.WithoutSessions())) // for a third of the clients
	n.healthy("at the beginning")
	deck := []fault{}
	from, drawn := time.Now(), 0 // drawn counts the faults that were taken from the deck beside transactions
	goOn := func() bool { return long() && time.Since(from) < span || !long() && drawn < len(faults) }
	// Once this holds, the remaining nodes are upgraded without faults in between.
	mixedEnough := func() bool { return long() && time.Since(from) > span/6 || !long() && len(n.older) < nemesisNodes-1 }
	// However slow the machine, transactions get a round, and a round gets a fault.
	for round := 1; (goOn() || n.txns == nil) && !t.Failed(); round++ {
		stop, finishTxns := n.l.Run(round), func() {}
		if len(n.older) == 0 {
			if n.txns == nil {
				n.txns = workload.NewTransactions(t, n.c.DB(), n.c.DB(client.WithoutSessions()), seed)
				n.counted, deck = newTxnMetrics(t, n.c), nil
			}
			finishTxns = n.txns.Run(round)
			n.merge()
			n.spreadTxnKeys()
		}
		n.l.WaitWrites("before the faults")
		for i := 0; i < scale(len(faults), faultsPerRound) && (goOn() || i == 0 || len(n.older) > 0) && !t.Failed(); i++ {
			if len(n.older) > 0 && (i%3 == 0 || mixedEnough()) {
				if n.upgrade(); len(n.older) == 0 {
					break
				}
				continue
			}
			if len(deck) == 0 { // each once, in a new order
				deck = slices.Clone(faults)
				n.rnd.Shuffle(len(deck), func(i, j int) { deck[i], deck[j] = deck[j], deck[i] })
			}
			f := deck[0]
			deck = deck[1:]
			if n.txns != nil {
				drawn++
			}
			if f.disk && n.disks == nil || !f.anytime && len(n.older) > 0 {
				i--
				continue
			}
			n.run(&f)
		}
		stop()
		finishTxns()
		t.Logf("round %d: %d operations are linearizable", round, n.l.Judge(round))
	}
	n.healthy("at the end")
	if len(n.flipped) > 0 { // the comparison reads all rows, and so meets damage that nothing has met since it came about
		for _, found := range n.c.Compare().GetFindings() {
			if strings.Contains(found, "differs") {
				t.Error(found)
			}
		}
		n.healthy("once all damage is known")
	}
	// The stores are checked against the descriptors, so no move or merge may be in progress when the nodes stop.
	n.c.Until("pause the driver", func(ctx context.Context) error {
		_, err := n.c.Admin.SetBalance(ctx, &sharddv1.SetBalanceRequest{Pause: []string{"all"}})
		return err
	})
	n.c.WaitSettled(n.flipped...)
	if n.txns != nil {
		n.counted.waitNoParticipants()
		n.txns.WaitSwept()
		checkArchive(n.c)
		n.txns.Report()
		n.counted.report()
		t.Logf("jobs done beside transactions: %v", n.jobsDone)
	}
	n.c.Verify()
	n.c.StopAll()
	if err := n.c.CheckStores(n.flipped...); err != nil {
		t.Error(err)
	}
	for _, name := range slices.Sorted(maps.Keys(n.count)) {
		t.Logf("%-18s %3d times, every shard writable after at most %s", name, n.count[name], n.worst[name].Round(time.Millisecond))
	}
}

// run does one fault.
func (n *nemesis) run(f *fault) {
	n.t.Helper()
	n.count[f.name]++
	n.t.Logf("%s %s", time.Now().Format("15:04:05.000"), f.name)
	heal := f.hurt(n)
	if !f.stops {
		n.waitWritesDuring(f.name)
	}
	if f.ill {
		n.c.Until("health fails during: "+f.name, func(context.Context) error {
			if out, _, code := n.c.Ctl("health"); code != 4 {
				if n.full != nil { // the node has freed the log that it kept for the archive
					n.full.Fill(criticalSpace)
				}
				time.Sleep(healthGap)
				return fmt.Errorf("exit code %d:\n%s", code, out)
			}
			return nil
		})
	}
	heal()
	healed := time.Now()
	n.worst[f.name] = max(n.worst[f.name], n.l.Probe("after: "+f.name, writableWithin))
	n.l.WaitWrites("after: " + f.name)
	n.healthy("after: " + f.name)
	if n.txns != nil {
		n.txns.AfterFault(f.name, healed)
		n.counted.read()
	}
}

// waitWritesDuring waits for a write of each shard beside a fault. A bit that was flipped in an earlier round may be met just
// now: a shard whose replica stops for it has lost two of three, and takes writes again once the fault at hand is over.
func (n *nemesis) waitWritesDuring(fault string) {
	n.t.Helper()
	from := n.l.Now()
	n.c.Until("writes during: "+fault, func(context.Context) error {
		err := n.l.Written(from)
		if err == nil || n.l.Now()-from < writableWithin {
			return err
		}
		out, _, _ := n.c.Ctl("health", "-o", "json")
		i := max(strings.Index(out, "1 replica has stopped"), strings.Index(out, "replicas have stopped"))
		if i >= 0 {
			n.t.Logf("during: %s, damage was met as well: %s %v", fault, out[strings.LastIndex(out[:i], "\""):i], err)
			return nil
		}
		return err
	})
}

// healthy waits until the cluster calls itself healthy: all replicas are where they should be, and a node is to spare. It does
// what health says of damage, which may be met long after it came about.
func (n *nemesis) healthy(when string) {
	n.t.Helper()
	n.c.Until("health "+when, func(context.Context) error {
		out, stderr, code := n.c.Ctl("health", "-o", "json")
		if code == 0 {
			return nil
		}
		var h struct {
			Checks []struct {
				Where, Name, Detail string
				OK                  bool
			}
		}
		if err := json.Unmarshal([]byte(out), &h); err != nil {
			return fmt.Errorf("exit code %d: %s%w: %s", code, stderr, err, out)
		}
		var bad []string
		for _, k := range h.Checks {
			if k.OK {
				continue
			}
			bad = append(bad, k.Where+" "+k.Name+": "+k.Detail)
			if strings.Contains(k.Detail, "A restart of the node rewrites") {
				var id uint64
				v := slices.IndexFunc(n.c.Nodes, func(nd *harness.Node) bool {
					id = n.c.ID(nd.Index)
					return fmt.Sprintf("n%d", id) == k.Where
				})
				n.t.Logf("%s, %s: restarted", when, bad[len(bad)-1])
				n.stop(v)
				n.revive(v, id)
			}
		}
		time.Sleep(healthGap)
		return fmt.Errorf("exit code %d: %s%s", code, stderr, strings.Join(bad, "\n"))
	})
}

func (n *nemesis) victim() int { return n.rnd.IntN(len(n.c.Nodes)) }

func (n *nemesis) kill() (heal func()) {
	v := n.victim()
	n.c.Kill(v)
	return func() { n.c.Start(v) }
}

func (n *nemesis) killAll() (heal func()) {
	for i := range n.c.Nodes {
		n.c.Kill(i)
	}
	return n.c.StartAll
}

func (n *nemesis) pause() (heal func()) {
	v := n.victim()
	n.c.Pause(v)
	return func() { n.c.Resume(v) }
}

// restart stops a node gracefully and starts it again.
func (n *nemesis) restart() (heal func()) {
	v := n.victim()
	n.stop(v)
	return func() { n.c.Start(v) }
}

func (n *nemesis) stop(v int) {
	n.t.Helper()
	if code, err := n.c.Nodes[v].Proc.Stop(harness.WaitTimeout); code != 0 || err != nil {
		n.t.Fatalf("graceful stop of node %d: exit code %d, %v", v, code, err)
	}
}

// cut leaves a node that can call the others and cannot be called.
func (n *nemesis) cut() (heal func()) {
	link := n.c.Nodes[n.victim()].Link
	link.Cut()
	return link.Heal
}

func (n *nemesis) fill() (heal func()) {
	n.full = n.disks[n.victim()]
	n.full.Fill(criticalSpace)
	return func() {
		n.full.Empty()
		n.full = nil
	}
}

func (n *nemesis) stall() (heal func()) {
	d := n.disks[n.victim()]
	d.Freeze()
	return d.Thaw
}

// damage flips a bit in a table or a file of values of a node that is down.
func (n *nemesis) damage() (heal func()) {
	v := n.rotten
	id := n.c.ID(v)
	n.c.Kill(v)
	kinds := []string{".sst", ".blob"}
	n.rnd.Shuffle(len(kinds), func(i, j int) { kinds[i], kinds[j] = kinds[j], kinds[i] })
	for _, kind := range kinds {
		if files := filesOf(n.t, n.c.Nodes[v].Dir, kind, 1<<10); len(files) > 0 {
			flip(n.t, files[n.rnd.IntN(len(files))], n.rnd.Float64())
			n.flipped = []int{v}
			break
		}
	}
	return func() { n.revive(v, id) }
}

// revive starts a node whose files are damaged. Should it refuse, it joins from scratch with an empty directory, and its old self is
// removed; else the driver replaces the replicas that have stopped.
func (n *nemesis) revive(v int, id uint64) {
	n.t.Helper()
	if startDamaged(n.c, v) {
		return
	}
	if code, _ := n.c.Nodes[v].Proc.Wait(0); code != 13 {
		n.t.Errorf("the damaged node ended with %d, want 13:\n%s", code, harness.Tail(n.c.Nodes[v].LogPath, 10))
	}
	n.t.Logf("n%d joins again: %s", id, harness.Tail(n.c.Nodes[v].LogPath, 1))
	n.c.Wipe(v)
	n.c.Join(v)
	n.c.Until("the damaged node is struck out", func(context.Context) error {
		if _, stderr, code := n.c.Ctl("nodes", "remove", fmt.Sprintf("n%d", id), "--dead", "--yes"); code != 0 {
			return errors.New(stderr)
		}
		return nil
	})
}

// readdress gives a node another address, as a container that is recreated has.
func (n *nemesis) readdress() (heal func()) {
	v := n.victim()
	n.stop(v)
	n.c.Nodes[v].Link.Cut()
	n.c.PutBehindProxy(v)
	return func() { n.c.Join(v) }
}

// jobs runs jobs at the same time; each may be refused or fail, since the driver works on the same shards.
func (n *nemesis) jobs(specs ...*sharddv1.JobSpec) (heal func()) {
	n.t.Helper()
	var ids []uint64
	for _, spec := range specs {
		if id, err := n.c.Begin(n.t.Context(), spec); err == nil {
			ids = append(ids, id)
		} else {
			n.t.Logf("%s of s%d: %v", spec.GetKind(), spec.GetShardId(), err)
		}
	}
	for _, id := range ids {
		j, err := n.c.Await(n.t.Context(), id, 2*harness.WaitTimeout)
		if err != nil {
			n.t.Fatalf("job j%d: %v", id, err)
		}
		if j.GetState() != admin.JobDone {
			n.t.Logf("%s", harness.Steps(j))
		} else if n.txns != nil {
			n.jobsDone[j.GetSpec().GetKind()]++
		}
	}
	return func() {}
}

// split splits a shard of the plain load, and one of each workload of transactions.
func (n *nemesis) split() (heal func()) {
	keys := [][]byte{fmt.Appendf(nil, "%02d/reg/", n.rnd.IntN(shards))}
	if n.txns != nil {
		for _, boundaries := range workload.TransactionBoundaries() {
			_, unused := n.divide(boundaries)
			keys = append(keys, unused[:min(1, len(unused))]...)
		}
	}
	return n.jobs(harness.Split(0, keys...))
}

// merge merges two shards of the plain load, and two of each workload of transactions.
func (n *nemesis) merge() (heal func()) {
	keys := [][]byte{fmt.Appendf(nil, "%02d", 1+n.rnd.IntN(shards-1))}
	if n.txns != nil {
		for _, boundaries := range workload.TransactionBoundaries() {
			used, _ := n.divide(boundaries)
			keys = append(keys, used[:min(1, len(used))]...)
		}
	}
	var specs []*sharddv1.JobSpec
	all := n.c.Shards()
	for _, key := range keys {
		right := n.c.ShardOf(key)
		if i := slices.IndexFunc(all, func(s *sharddv1.ShardInfo) bool { return bytes.Equal(s.GetEnd(), right.GetStart()) }); i >= 0 {
			specs = append(specs, harness.Merge(all[i].GetShardId(), right.GetShardId()))
		}
	}
	return n.jobs(specs...)
}

// spreadTxnKeys splits until the keys of each workload lie in six shards. The nemesis and the driver merge them again.
func (n *nemesis) spreadTxnKeys() {
	const splits = 5
	n.c.Until("the keys of transactions are spread", func(context.Context) error {
		n.c.WaitTiles()
		var keys [][]byte
		for _, boundaries := range workload.TransactionBoundaries() {
			used, unused := n.divide(boundaries)
			keys = append(keys, unused[:max(0, splits-len(used))]...)
		}
		if len(keys) == 0 {
			return nil
		}
		n.jobs(harness.Split(0, keys...))
		return fmt.Errorf("no shards began at %q", keys)
	})
	n.healthy("after the keys of transactions were spread")
}

// divide returns the keys at which a shard begins and the others, both in random order.
func (n *nemesis) divide(keys [][]byte) (used, unused [][]byte) {
	all := n.c.Shards()
	for _, i := range n.rnd.Perm(len(keys)) {
		if slices.ContainsFunc(all, func(s *sharddv1.ShardInfo) bool { return bytes.Equal(s.GetStart(), base.UserKey(keys[i])) }) {
			used = append(used, keys[i])
		} else {
			unused = append(unused, keys[i])
		}
	}
	return used, unused
}

// move moves a replica of any shard, and one of each workload of transactions.
func (n *nemesis) move() (heal func()) {
	choices := [][]*sharddv1.ShardInfo{n.c.Shards()}
	if n.txns != nil {
		for _, keys := range workload.TransactionBoundaries() {
			choices = append(choices, []*sharddv1.ShardInfo{n.c.ShardOf(keys[n.rnd.IntN(len(keys))])})
		}
	}
	var specs []*sharddv1.JobSpec
	for _, among := range choices {
		if shard, from, to, ok := pickMove(n.c, n.rnd, among); ok {
			specs = append(specs, harness.Move(shard, from, to))
		}
	}
	return n.jobs(specs...)
}

// startOlder has the nodes begin with an earlier release.
func (n *nemesis) startOlder(bin harness.Binaries) {
	for i := range n.c.Nodes {
		n.c.Use(i, bin)
		n.older = append(n.older, i)
	}
}

// upgrade restarts one node with this release, and finalizes the upgrade behind the last.
func (n *nemesis) upgrade() {
	n.t.Helper()
	v := n.older[0]
	n.older = n.older[1:]
	n.run(&fault{name: "upgrade", hurt: func(n *nemesis) (heal func()) {
		n.stop(v)
		n.c.Use(v, binaries(n.t))
		allowArchive(n.c, n.c.Nodes[v])
		return func() { n.c.Start(v) }
	}})
	if len(n.older) > 0 {
		return
	}
	n.c.WaitHealthy()
	if out, stderr, code := n.c.Ctl("upgrade", "finalize", "--timeout", "60s"); code != 0 {
		n.t.Fatalf("finalize the upgrade: exit code %d\n%s%s", code, out, stderr)
	}
	n.c.WaitVersion(uint32(clusterversion.Latest))
	startArchive(n.c)
}
