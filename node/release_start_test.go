package node

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// These tests are about the first start of this release on the data directory of an earlier one.

// olderPeer is a running node of an earlier release, as far as a starting node can see it.
type olderPeer struct {
	pb.UnimplementedAdminServiceServer
	status *pb.NodeStatusResponse
}

func (o olderPeer) NodeStatus(context.Context, *pb.NodeStatusRequest) (*pb.NodeStatusResponse, error) {
	return o.status, nil
}

func serveOlderPeer(t *testing.T, status *pb.NodeStatusResponse) {
	server := grpc.NewServer(rpcserver.Options()...)
	pb.RegisterAdminServiceServer(server, olderPeer{status: status})
	lis := testutil.Result(clusterOf(t).Add("older").Host.Listen(status.Address))(t)
	go server.Serve(lis)
	t.Cleanup(server.Stop)
}

// contentsOf returns the files below a directory, by name.
func contentsOf(t *testing.T, dir string) map[string]string {
	files := map[string]string{}
	testutil.Must(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() && entry.Name() != "LOCK" {
			files[path] = string(testutil.Result(os.ReadFile(path))(t))
		}
		return err
	}))
	return files
}

func TestANodeAmongOlderPeersExitsBeforeItChangesItsDirectory(t *testing.T) {
	const stopAll = "stop all nodes of the cluster, and then start them all with this release"
	for name, c := range map[string]struct {
		release      string
		peer         *pb.Versions
		otherCluster bool
		says         []string // nil: the node starts
	}{
		"the first release": {release: "first-release", says: []string{"n2 at 127.65.5.2:22400", "at cluster version 1,", stopAll}},
		"0.5.0":             {release: "edf122c6", peer: &pb.Versions{Least: 1, Greatest: 6, Cluster: 6}, says: []string{stopAll}},
		"0.6.0":             {release: "6a436baa", peer: &pb.Versions{Least: 1, Greatest: 7, Cluster: 7}, says: []string{stopAll}},
		"0.7.0, not finalized": {
			release: "6a436baa", peer: &pb.Versions{Least: 7, Greatest: 8, Cluster: 7}, says: []string{"`shardctl upgrade finalize`", stopAll},
		},
		"0.7.0, finalized": {release: "6a436baa", peer: &pb.Versions{Least: 7, Greatest: 8, Cluster: 8}},
		"another cluster":  {release: "edf122c6", peer: &pb.Versions{Least: 1, Greatest: 6, Cluster: 6}, otherCluster: true},
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			dir := unpack(t, filepath.Join("testdata", c.release, "cluster.tar.gz"))
			before := contentsOf(t, dir)
			p, ident := fixtureProc(t, dir, 4) // it was killed, so it has a log to replay
			if c.otherCluster {
				ident.Cluster[0]++
			}
			serveOlderPeer(t, &pb.NodeStatusResponse{
				ClusterId: ident.Cluster.String(), NodeId: 2, Address: "127.65.5.2:22400", Versions: c.peer,
			})
			if c.says == nil {
				p.start()
				return
			}
			err := p.Start(p.build)
			for _, text := range c.says {
				if engine.ExitCode(err) != engine.ExitNewerFormat || !strings.Contains(err.Error(), text) {
					t.Errorf("the start gave %v, want %q", err, text)
				}
			}
			if !maps.Equal(contentsOf(t, dir), before) {
				t.Error("the files have changed")
			}
		})
	}
}

func TestAnEmptyNodeDoesNotJoinAnOlderCluster(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		early, late, addr := newProc(t, "early"), newProc(t, "late"), clusterOf(t).Net.NewAddr()
		early.join, late.join = []string{addr}, []string{addr}
		early.start()
		serveOlderPeer(t, &pb.NodeStatusResponse{
			ClusterId: base.ClusterID{1}.String(), NodeId: 1, Address: addr, Versions: &pb.Versions{Least: 1, Greatest: 6, Cluster: 6},
		})
		for _, err := range []error{early.Wait(), late.Start(late.build)} {
			if engine.ExitCode(err) != engine.ExitNewerFormat || !strings.Contains(err.Error(), "runs an older release") {
				t.Errorf("the node ended with %v", err)
			}
		}
		if files, _ := late.Disk().Files("data"); len(files) > 0 {
			t.Errorf("the node has written %v", files)
		}
	})
}

func TestOfflineToolsLeaveAnOldDirectoryAsItIs(t *testing.T) {
	t.Parallel()
	for _, release := range []string{"first-release", "edf122c6"} {
		dir := unpack(t, filepath.Join("testdata", release, "cluster.tar.gz"))
		before, store, rows := contentsOf(t, dir), engine.Options{Dir: filepath.Join(dir, "n1")}, 0
		testutil.Result(engine.Inspect(store))(t)
		testutil.Must(t, engine.SalvageRows(store, func(_, _ []byte, _ uint64) error { rows++; return nil }, func(engine.Loss) {}))
		if rows == 0 || !maps.Equal(contentsOf(t, dir), before) {
			t.Errorf("%s: %d rows were salvaged, and the files must not change", release, rows)
		}
	}
}

// oldCluster is a stopped cluster of an earlier release, on disks in memory.
type oldCluster struct {
	t     *testing.T
	ps    []*proc
	disks []*engine.FS // as the release has left them
	at    time.Time    // of each start
	rows  []fixtureRow
}

func newOldCluster(t *testing.T, dir string, ps []*proc, at time.Time, rows []fixtureRow) *oldCluster {
	c := &oldCluster{t: t, ps: ps, at: at, rows: rows}
	for i, p := range ps {
		disk, tune := engine.NewMemFS(), p.tune
		testutil.Must(t, disk.CopyIn("data", os.DirFS(filepath.Join(dir, fmt.Sprintf("n%d", i+1)))))
		c.disks = append(c.disks, disk)
		p.tune = func(cfg *Config) {
			tune(cfg)
			cfg.DataDir, cfg.FS = "data", p.Disk()
		}
	}
	return c
}

// load gives each node a copy of a disk, and sets its clock.
func (c *oldCluster) load(disks []*engine.FS) {
	for i, p := range c.ps {
		p.SetDisk(disks[i].CrashClone(100, 1))
	}
	setWall(c.at, c.ps...)
}

// crashLog collects what a power loss would leave of some disks at each of their steps. It leaves out repetitions.
type crashLog struct {
	mu     sync.Mutex // holds up the steps of all disks, so that each crash is one moment
	active bool
	last   [sha256.Size]byte
	all    [][]*engine.FS
}

func logCrashes(t *testing.T, ps ...*proc) *crashLog {
	l := &crashLog{}
	for _, p := range ps {
		p.Disk().OnStep(func() {
			l.mu.Lock()
			defer l.mu.Unlock()
			if l.active {
				l.addLocked(t, ps)
			}
		})
	}
	return l
}

func (l *crashLog) addLocked(t *testing.T, ps []*proc) {
	var disks []*engine.FS
	h := sha256.New()
	for _, p := range ps {
		disk := p.Disk().CrashClone(0, 1)
		files, err := disk.Files("data")
		for _, name := range slices.Sorted(maps.Keys(files)) {
			fmt.Fprintln(h, name)
			if err == nil {
				err = disk.EditFile("data/"+name, func(b []byte) []byte { h.Write(b); return b })
			}
		}
		if err != nil {
			t.Error(err)
		}
		disks = append(disks, disk)
	}
	if sum := [sha256.Size]byte(h.Sum(nil)); sum != l.last {
		l.last, l.all = sum, append(l.all, disks)
	}
}

func (l *crashLog) setActive(active bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.active = active
}

// crashesWhileOpening returns the disks after a crash at each step of New. No node has told another anything by then, so the crashes
// of the nodes can be combined.
func (c *oldCluster) crashesWhileOpening() (crashes [][]*engine.FS) {
	c.load(c.disks)
	var logs []*crashLog
	steps := 0
	for _, p := range c.ps {
		log := logCrashes(c.t, p)
		log.setActive(true)
		p.made = func(*Node) { log.setActive(false) }
		p.start().halt()
		p.made = nil
		logs, steps = append(logs, log), max(steps, len(log.all))
	}
	for step := range steps {
		var disks []*engine.FS
		for _, log := range logs {
			disks = append(disks, log.all[min(step, len(log.all)-1)]...)
		}
		crashes = append(crashes, disks)
	}
	return crashes
}

// crashesWhileRaising returns the disks after a crash of all nodes at each later step, until the meta shard has the new version.
func (c *oldCluster) crashesWhileRaising() [][]*engine.FS {
	c.load(c.disks)
	log := logCrashes(c.t, c.ps...)
	last := c.ps[len(c.ps)-1]
	last.made = func(*Node) { log.setActive(true) }
	c.startAndRaise()
	last.made = nil
	log.setActive(false)
	c.halt()
	return log.all
}

// startAndRaise starts all nodes, and waits until the meta shard has the version at which they run.
func (c *oldCluster) startAndRaise() {
	for _, p := range c.ps {
		p.start()
	}
	eventually(c.t, "the record has the version", func(ctx context.Context) error {
		m := c.ps[0].n.member.Load()
		if m == nil {
			return errPending
		}
		record, err := m.dir.Versions(ctx)
		if err == nil && record.Active != clusterversion.Oldest {
			return fmt.Errorf("it is %+v", record)
		}
		return err
	})
}

func (c *oldCluster) halt() {
	for _, p := range c.ps {
		p.halt()
	}
}

// sampledCrashes is how many of the crashes after New a run tries for each release. Most of them differ only in Raft's records.
const sampledCrashes = 6

func (c *oldCluster) checkCrashes() {
	opening, raising := c.crashesWhileOpening(), c.crashesWhileRaising()
	if len(opening) < 5 || len(raising) < sampledCrashes {
		c.t.Fatalf("only %d and %d crashes", len(opening), len(raising))
	}
	c.t.Logf("%d crashes while the stores open, and %d afterwards", len(opening), len(raising))
	stride := len(raising) / sampledCrashes
	for i := int(uint64(startSeed(c.t)) % uint64(stride)); i < len(raising); i += stride {
		opening = append(opening, raising[i])
	}
	for i, disks := range opening {
		c.load(disks)
		c.startAndRaise()
		compareRows(c.t, fmt.Sprint("after crash ", i), scanFixture(c.t, c.ps[0]), c.rows)
		c.halt()
	}
}

func TestACrashAtAnyStepOfTheFirstStartLosesNothing(t *testing.T) {
	runInVirtualTime(t, "first-release", func(t *testing.T) { // it has no fixture with features
		from := filepath.Join("testdata", "first-release")
		dir, rows := unpack(t, filepath.Join(from, "cluster.tar.gz")), readJSONLines[fixtureRow](t, filepath.Join(from, "rows.jsonl"))
		var ps []*proc
		for i := 1; i <= 4; i++ {
			p, _ := fixtureProc(t, dir, i)
			ps = append(ps, p)
		}
		newOldCluster(t, dir, ps, wire.TimeOf(rows[0].Version).Add(time.Hour), rows).checkCrashes()
	})
	withEachFeatureFixture(t, func(t *testing.T, f *featureFixture) {
		f.prepare()
		newOldCluster(t, f.dir, f.ps, f.opened, f.want()).checkCrashes()
	})
}
