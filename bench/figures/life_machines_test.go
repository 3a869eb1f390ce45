package figures

import (
	"flag"
	"fmt"
	"log/slog"
	"os"
	"runtime/debug"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
	"github.com/shardd/shardd/placement/plan"
)

var (
	rehearsedGiB    = flag.Int64("rehearsal.gib", 0, "TestRehearsal stands for stores of so many GiB; 0 selects its short form")
	rehearsedShrink = flag.Int64("rehearsal.shrink", 4096, "with -rehearsal.gib, it divides all sizes by this")
	livedGB         = flag.Float64("life.gb", 10, "with SHARDD_E2E=figures, TestFiguresOfALife has stores of so many GB")
)

// TestRehearsal lives the life of five large nodes, with 128 GiB of memory and 1 GiB/s of disk and network each.
//
// The data, the shards, memtables, tables, caches and Raft logs, and all rates are divided by one factor. A node thus has the real
// numbers of replicas, tables, blob files and flushes. Since both bytes and rates shrink, a copy takes as much virtual time as it would
// at full size, and the driver and the reclaimer keep their real timers.
//
// Rows, blocks, the meta shard, the segments of the write-ahead log, and the files of backups do not shrink. The driver neither splits
// nor merges. Computing takes no time, and no disk is short of space, so the times are those of idle nodes with enough CPUs. Backups and
// restores have no limit on their rate, so their times mean nothing.
//
// Without -rehearsal.gib, three stores stand for 24 GiB in a few large shards, and the absences are short.
func TestRehearsal(t *testing.T) {
	if testing.Short() {
		t.Skip("takes several seconds; not with -short")
	}
	size := lifeSize{
		nodes: 5, storeBytes: *rehearsedGiB * gib, valueBytes: 1000, absence: 4 * time.Minute, missRate: 50 * mib, nodeRate: gib,
		shrink: *rehearsedShrink,
	}
	short := *rehearsedGiB == 0
	if short {
		size.nodes, size.storeBytes, size.splitBytes, size.shrink = 3, 24*gib, 3*gib, 2048
		size.absence, size.missRate = 12*time.Second, 250*mib
	}
	defer debug.SetGCPercent(debug.SetGCPercent(200))
	backups := t.TempDir()
	testcluster.Run(t, func(t *testing.T) {
		f := live(t, size, func() machines { return newVirtualMachines(t, size, backups) })
		if f.filesPerGiB > 16 {
			t.Errorf("a node that was filled by moves has %.1f files for each GiB, want at most 16", f.filesPerGiB)
		}
		if short { // a leader may send its first message twice, and here that has all that a shard has missed
			return
		}
		times := float64(4<<40) / float64(size.storeBytes)
		replace, verify := times*f.replace.Hours(), times*f.verify.Hours()
		t.Logf("at 4 TiB, replacing a node takes %.2f hours, and verifying all nodes %.2f", replace, verify)
		if f.receivedPerMissed > 1.5 || f.getCost > 1.2 || replace > 1.5 || verify > 4 {
			t.Error("want at most 1.5 bytes for each byte missed, 1.2 for a get, 1.5 hours for a replacement, and 4 for a verification")
		}
	})
}

// Three processes with default settings live the same life at real size. Large values make the load cheap. A node that reboots misses an
// eighth of its store.
func TestFiguresOfALife(t *testing.T) {
	begin(t)
	size := lifeSize{
		nodes: 3, storeBytes: int64(sized(0.2, *livedGB) * 1e9), splitBytes: sized[int64](32*mib, 0), valueBytes: 64 << 10,
		absence: sized(2*time.Second, time.Duration(*livedGB*2500)*time.Millisecond), missRate: sized[int64](5*mib, 50*mib), shrink: 1,
	}
	backups := t.TempDir()
	live(t, size, func() machines {
		c := newCluster(t, size.nodes+2)
		for _, n := range c.Nodes {
			n.Args, n.Balance = append(n.Args, "--backup-dir", backups), true
		}
		return processes{c}
	})
}

// shrunkBalance returns the limits that the driver would choose on nodes with 32 CPUs. It also keeps the shards as they are. Pebble
// estimates their sizes by whole blocks, and one block of keys stands for more values than a shrunk shard has.
func shrunkBalance(nodes int) *pb.SetBalanceRequest {
	streams := defaults.SnapshotStreams(32)
	_, moves := plan.Growth{}.Limits(streams)
	return &pb.SetBalanceRequest{
		Pause: []string{"split", "merge"}, Limits: &pb.BalanceLimits{Operators: uint32(streams * nodes), NodeSnapshots: uint32(moves)},
	}
}

// virtualMachines run scaled-down nodes in this process.
type virtualMachines struct {
	*testcluster.Cluster[*engine.FS]
	t       *testing.T
	size    lifeSize
	backups string
	nodes   map[int]*node.Node
}

func newVirtualMachines(t *testing.T, size lifeSize, backups string) machines {
	newDisk := func() *engine.FS { return engine.NewShrunkFS(size.shrink) }
	v := &virtualMachines{Cluster: testcluster.New(1, newDisk), t: t, size: size, backups: backups, nodes: map[int]*node.Node{}}
	t.Cleanup(func() { testutil.Must(t, v.Close()) })
	for i := range size.nodes + 2 {
		v.Add(fmt.Sprint(i))
	}
	return v
}

func (v *virtualMachines) addrs() (addrs []string) {
	for _, m := range v.Machines() {
		addrs = append(addrs, m.Addr())
	}
	return addrs
}

func (v *virtualMachines) dialOptions() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithContextDialer(v.Dial)}
}

func (v *virtualMachines) start(i int, join []string) {
	rate := uint64(v.size.nodeRate / v.size.shrink)
	testutil.Must(v.t, v.Machines()[i].Start(func(env testcluster.Env[*engine.FS]) (_ testcluster.Process, err error) {
		v.nodes[i], err = node.New(node.Config{
			DataDir: "data", FS: env.FS, Listen: env.Listen, Listener: env.Listener, Dial: env.Dial, Clock: env.Clock, Join: join,
			Logger: slog.New(slog.DiscardHandler), MaxFiles: 1 << 19, Fatal: func(error) {}, // Run returns the error
			Settings: node.Settings{
				CacheBytes: defaults.CacheBytes, MaxCacheBytes: 16 * gib, MemTableBytes: defaults.MemTableBytes, MaxMemTableBytes: gib,
				RowCacheBytes: 256 * mib, EntryCacheBytes: 128 * mib, StagingBytes: defaults.StagingBytes, ReserveBytes: -1,
				SnapshotSendBytes: rate, SnapshotReceiveBytes: rate, Backup: node.BackupAccess{Dir: v.backups},
				ScrubInterval: -1, // its lowest rate does not shrink
			},
		})
		return v.nodes[i], err
	}))
}

func (v *virtualMachines) kill(i int) { testutil.Must(v.t, v.Machines()[i].Kill()) }

func (v *virtualMachines) discard(i int) {
	_ = v.Machines()[i].Kill() // a node that was removed has ended with an error
	v.Machines()[i].SetDisk(nil)
	delete(v.nodes, i)
}

func (v *virtualMachines) files(i int) map[string]int64 {
	synctest.Wait() // so that no file is deleted meanwhile
	return testutil.Result(v.Machines()[i].Disk().Files("data"))(v.t)
}

func (v *virtualMachines) metrics(i int) map[string]float64 {
	counters := map[string]float64{}
	for _, family := range testutil.Result(v.nodes[i].Metrics().Gather())(v.t) {
		for _, series := range family.Metric {
			name := family.GetName()
			for _, label := range series.Label { // those that the life reads have at most one
				name += fmt.Sprintf("{%s=%q}", label.GetName(), label.GetValue())
			}
			counters[name] = series.GetCounter().GetValue()
		}
	}
	return counters
}

func (v *virtualMachines) cpuTime(int) time.Duration { return ownCPUTime() }

func ownCPUTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // it fails only for other arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// processes run each node in a process of its own.
type processes struct{ *harness.Cluster }

func (p processes) addrs() []string                { return p.Addrs() }
func (p processes) dialOptions() []grpc.DialOption { return nil }
func (p processes) kill(i int)                     { p.Kill(i) }

func (p processes) start(i int, join []string) {
	if len(join) > 0 {
		p.Nodes[i].Args = append(p.Nodes[i].Args, "--join", strings.Join(join, ","))
	}
	p.Start(i)
}

func (p processes) discard(i int) {
	p.Kill(i)
	p.Wipe(i)
}

func (p processes) files(i int) map[string]int64 {
	sizes := map[string]int64{}
	for _, entry := range testutil.Result(os.ReadDir(p.Nodes[i].Dir))(p.T()) {
		if info, err := entry.Info(); err == nil { // otherwise the store has just deleted it
			sizes[entry.Name()] = info.Size()
		}
	}
	return sizes
}

func (p processes) metrics(i int) map[string]float64 { return harness.Scrape(p.T(), p.Nodes[i].HTTP) }

func (p processes) cpuTime(i int) time.Duration {
	return time.Duration(p.metrics(i)["process_cpu_seconds_total"] * float64(time.Second))
}
