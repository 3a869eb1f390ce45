package figures

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"sort"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

// The life of a cluster with large stores. It is loaded, each node reboots under writes, one is lost and replaced, one is added, and one
// is decommissioned. Two backups are taken, and the second is restored into a new cluster, whose rows are compared with what was written.
// The placement driver decides every move. life_machines_test.go runs this scaled down in one process, and with real processes.

const (
	gib = 1 << 30
	// rowsPerRecord is how many neighbouring rows one write has. Single puts would spend most of a run on loading.
	rowsPerRecord = 8
	replicas      = 3
)

// lifeSize describes a life at full size.
type lifeSize struct {
	nodes      int
	storeBytes int64         // of the values on each node
	splitBytes int64         // shards have 5/8 of it; 0 means the size that the driver chooses for such a store
	valueBytes int           // does not shrink
	absence    time.Duration // of a node that reboots
	missRate   int64         // the bytes per second that it misses
	nodeRate   int64         // the bytes per second of each node's disk and network; 0 means those of this machine
	shrink     int64         // all other sizes and rates are divided by this
}

// lifeFigures are the results that have a bound.
type lifeFigures struct {
	receivedPerMissed float64 // the worst of the reboots
	filesPerGiB       float64 // of the node that was filled by moves, at full size
	getCost           float64 // the CPU time of a get there, of that on a node that was written to
	freedPerLeft      float64
	replace, verify   time.Duration
}

// machines run the nodes of one cluster. They have one machine for each node of the life, and two more.
type machines interface {
	addrs() []string
	dialOptions() []grpc.DialOption
	// start runs a node, which joins the cluster of the given addresses if it is new.
	start(i int, join []string)
	kill(i int)
	// discard ends a node, and deletes its data.
	discard(i int)
	files(i int) map[string]int64
	// metrics returns the counters by their names with labels.
	metrics(i int) map[string]float64
	// cpuTime may include that of the other nodes and the clients.
	cpuTime(i int) time.Duration
}

type life struct {
	lifeSize
	t           *testing.T
	newMachines func() machines
	figures     lifeFigures

	noise    []byte   // each value is a part of it
	order    []int    // the records in the order in which they are written, again and again
	written  int      // the position in order
	versions []uint32 // how often each record has been written

	machines machines
	ids      map[int]uint64 // of the nodes in the cluster, by machine
	admin    *admin.Client
	db       *client.DB
}

// live runs a life, and checks what depends neither on its size nor on the speed of this machine.
func live(t *testing.T, size lifeSize, newMachines func() machines) lifeFigures {
	l := &life{lifeSize: size, t: t, newMachines: newMachines}
	l.splitBytes = cmp.Or(l.splitBytes, int64(plan.GrownSplitBytes(uint64(l.storeBytes))))
	data := l.storeBytes * int64(l.nodes) / replicas
	records := int(data/l.shrink/l.recordBytes()) + 1
	l.order, l.versions = rand.New(rand.NewPCG(1, 2)).Perm(records), make([]uint32, records)
	l.noise = make([]byte, min(data/l.shrink, 64*mib))
	testutil.Result(rand.NewChaCha8([32]byte{}).Read(l.noise))(t)
	var splits [][]byte
	for i, shards := 1, int(data/(l.splitBytes*5/8)); i < shards; i++ {
		splits = append(splits, rowKey(i*records/shards, 0))
	}
	t.Logf("%d nodes with %.1f GiB each, in %d shards, divided by %d. Bytes below are at full size.",
		l.nodes, float64(l.storeBytes)/gib, len(splits)+1, l.shrink)

	l.create(splits)
	l.step("load", l.load)
	for i := range l.nodes {
		l.step(fmt.Sprintf("reboot n%d", l.ids[i]), func() { l.reboot(i) })
	}
	fresh, added := l.nodes, l.nodes+1
	l.figures.replace = l.step("lose and replace a node", func() { l.replace(0, fresh) })
	l.compareStores(fresh, 1)
	l.step("reclaim older garbage", l.reclaim)
	before := l.measureStores()
	l.step("add a node", func() { l.add(added) })
	l.step("free the space", func() { l.awaitFreed(before) })
	l.step("decommission a node", func() { l.decommission(1) })
	l.step("back up", func() { l.backUp(false) })
	l.write(records/100, 0)
	l.step("back up again, after 1 % was overwritten", func() { l.backUp(true) })
	l.step("verify", l.timeVerify)

	l.dismantle()
	l.create(nil)
	l.step("restore into a new cluster", l.restore)
	l.step("verify that cluster", func() { l.verify(0) })
	l.step("compare all rows", l.compareRows)

	f := l.figures
	t.Logf("%.2f bytes received for each byte missed; %.1f files for each GiB after moves; a get there costs %.2f; "+
		"%.2f of the bytes that left were freed", f.receivedPerMissed, f.filesPerGiB, f.getCost, f.freedPerLeft)
	return f
}

func (l *life) must(err error) {
	l.t.Helper()
	testutil.Must(l.t, err)
}

// step runs a part of the life, and logs its time and the bytes of the busiest nodes.
func (l *life) step(name string, run func()) time.Duration {
	l.t.Helper()
	counters := []struct{ what, metric string }{
		{"sent", "shardd_snapshotter_sent_bytes_total"}, {"received", "shardd_snapshotter_received_bytes_total"},
		{"flushed", "shardd_engine_flushed_bytes_total"}, {"compacted", "shardd_engine_compacted_bytes_total"},
		{"verified", "shardd_node_verify_bytes_total"},
	}
	gather := func() map[int]map[string]float64 {
		all := map[int]map[string]float64{}
		for i := range l.ids {
			all[i] = l.machines.metrics(i)
		}
		return all
	}
	before := gather()
	began, cpu := time.Now(), ownCPUTime()
	run()
	took, after := time.Since(began), gather()
	var busiest []string
	for _, counter := range counters {
		most := 0.0
		for i := range l.ids {
			most = max(most, after[i][counter.metric]-before[i][counter.metric])
		}
		if full := l.fullGiB(most); full >= 0.05 {
			busiest = append(busiest, fmt.Sprintf("; %s %.1f GiB", counter.what, full))
		}
	}
	l.t.Logf("%s: %s (%s of this process's CPU time)%s", name, took.Round(time.Second), (ownCPUTime() - cpu).Round(100*time.Millisecond),
		strings.Join(busiest, ""))
	return took
}

func (l *life) fullGiB(bytes float64) float64 { return bytes * float64(l.shrink) / gib }

// until repeats try until it succeeds.
func (l *life) until(what string, try func(context.Context) error) {
	l.t.Helper()
	ctx, cancel := context.WithTimeout(l.t.Context(), 30*time.Minute+time.Duration(l.storeBytes/gib)*4*time.Second)
	defer cancel()
	pauses := ctxutil.Backoff{First: 100 * time.Millisecond, Most: 5 * time.Second, Factor: 1.05}
	for {
		err := try(ctx)
		if err == nil {
			return
		}
		if !ctxutil.Sleep(ctx, pauses.Next()) {
			l.t.Fatalf("%s: %v", what, err)
		}
	}
}

// create makes a cluster on new machines.
func (l *life) create(splits [][]byte) {
	l.machines, l.ids = l.newMachines(), map[int]uint64{}
	addrs, dial := l.machines.addrs(), l.machines.dialOptions()
	for i := range l.nodes {
		l.machines.start(i, nil)
	}
	a := testutil.Result(admin.Open(addrs, dial...))(l.t)
	l.t.Cleanup(func() { _ = a.Close() }) // dismantle may have closed it
	l.admin = a
	l.until("init", func(ctx context.Context) error {
		_, err := a.Init(ctx, addrs[:l.nodes], splits)
		return err
	})
	for i := range l.nodes {
		l.awaitMember(i)
	}
	if l.shrink > 1 {
		l.until("set the limits", func(ctx context.Context) error {
			_, err := a.SetBalance(ctx, shrunkBalance(l.nodes))
			return err
		})
	}
	l.awaitRest()
	db := testutil.Result(client.Open(l.t.Context(), addrs, client.WithDialOptions(dial...), client.WithTimeout(time.Minute)))(l.t)
	l.t.Cleanup(func() { _ = db.Close() })
	l.db = db
}

// dismantle frees the disk for the next cluster.
func (l *life) dismantle() {
	l.must(errors.Join(l.db.Close(), l.admin.Close()))
	for i := range l.ids {
		l.machines.discard(i)
	}
}

func (l *life) awaitMember(i int) {
	l.until("a node becomes a member", func(ctx context.Context) error {
		st, err := l.admin.At(l.machines.addrs()[i]).NodeStatus(ctx)
		if l.ids[i] = st.GetNodeId(); err == nil && (st.NodeId == 0 || st.Waiting != "") {
			return errors.New(st.Waiting)
		}
		return err
	})
}

// awaitRest waits until all shards are healthy, and the driver has nothing to do.
func (l *life) awaitRest() {
	l.t.Helper()
	began := time.Now() // earlier quiet does not count, because the driver may not have seen the last change yet
	l.until("the cluster comes to rest", func(ctx context.Context) error {
		b, err := l.admin.BalanceStatus(ctx)
		if err != nil {
			return err
		}
		if b.State != "running" || min(int64(b.QuietMs), time.Since(began).Milliseconds()) < 3000 {
			return fmt.Errorf("the driver is %s, with the operators %v", b.State, b.Running)
		}
		return l.checkHealth(ctx)
	})
}

func (l *life) checkHealth(ctx context.Context) error {
	st, err := l.admin.ClusterStatus(ctx)
	lags := slices.ContainsFunc(st.GetNodes(), func(n *pb.NodeInfo) bool {
		return n.Commission != placement.Removed.String() && (!n.Alive || n.ShardsBehind > 0)
	})
	if lags || st.GetShardsCreating()+st.GetShardsWithoutLeader()+st.GetShardsUnderReplicated() > 0 {
		return fmt.Errorf("the cluster is not healthy: %v", st)
	}
	return err
}

func rowKey(record, row int) []byte { return fmt.Appendf(nil, "%09d/%d", record, row) }

func (l *life) recordBytes() int64 { return rowsPerRecord * int64(l.valueBytes) }

func (l *life) value(record, row int) []byte {
	at := rand.NewPCG(uint64(record*rowsPerRecord+row), uint64(l.versions[record])).Uint64()
	return l.noise[at%uint64(len(l.noise)-l.valueBytes):][:l.valueBytes]
}

// write writes the next n records, and returns them. Each node gets nodeRate bytes per second at full size, or as many as it takes.
func (l *life) write(n int, nodeRate int64) (records []int) {
	for range min(n, len(l.order)) {
		records = append(records, l.order[l.written%len(l.order)])
		l.written++
	}
	pace := rate.NewLimiter(rate.Inf, 1)
	if nodeRate > 0 {
		pace.SetLimit(rate.Limit(l.recordsPerSecond(nodeRate)))
	}
	var next atomic.Int64
	writers, ctx := errgroup.WithContext(l.t.Context())
	for range 16 {
		writers.Go(func() error {
			for i := int(next.Add(1)) - 1; i < len(records); i = int(next.Add(1)) - 1 {
				if err := pace.Wait(ctx); err != nil {
					return err
				}
				record, batch := records[i], client.NewBatch()
				l.versions[record]++
				for row := range rowsPerRecord {
					batch.Put(rowKey(record, row), l.value(record, row))
				}
				if _, err := l.db.All().Batch(ctx, batch); err != nil {
					return err
				}
			}
			return nil
		})
	}
	l.must(writers.Wait())
	return records
}

func (l *life) recordsPerSecond(nodeRate int64) float64 {
	return float64(nodeRate) * float64(l.nodes) / replicas / float64(l.shrink*l.recordBytes())
}

// placedShard is a shard with the records from first up to end.
type placedShard struct {
	*pb.ShardInfo
	first, end int
}

// shardsOn returns the shards that have rows on a machine. A record that two shards share counts for the first.
func (l *life) shardsOn(i int) (shards []placedShard) {
	l.until("list the shards", func(ctx context.Context) error {
		shards = nil
		for s, err := range l.admin.ListShards(ctx) {
			if err != nil {
				return err
			}
			p := placedShard{s, l.recordsBelow(s.Start), l.recordsBelow(s.End)}
			if p.first < p.end && slices.ContainsFunc(s.Replicas, func(r *pb.ReplicaInfo) bool { return r.NodeId == l.ids[i] }) {
				shards = append(shards, p)
			}
		}
		return nil
	})
	return shards
}

func (l *life) recordsBelow(routingKey []byte) int {
	return sort.Search(len(l.order), func(record int) bool { return bytes.Compare(base.UserKey(rowKey(record, 0)), routingKey) >= 0 })
}

// storeState is what one node holds at some time.
type storeState struct {
	shards        int
	holds         []bool // by record
	tables, blobs int
	fileBytes     int64 // of the tables and blob files
}

func (l *life) measureStore(i int) storeState {
	shards := l.shardsOn(i)
	s := storeState{shards: len(shards), holds: make([]bool, len(l.order))}
	for _, p := range shards {
		for record := p.first; record < p.end; record++ {
			s.holds[record] = true
		}
	}
	s.tables, s.blobs, s.fileBytes = l.dataFiles(i)
	return s
}

func (l *life) dataFiles(i int) (tables, blobs int, bytes int64) {
	for name, size := range l.machines.files(i) {
		switch filepath.Ext(name) {
		case ".sst":
			tables++
		case ".blob":
			blobs++
		default:
			continue
		}
		bytes += size
	}
	return tables, blobs, bytes
}

func (l *life) measureStores() map[int]storeState {
	stores := map[int]storeState{}
	for i := range l.ids {
		stores[i] = l.measureStore(i)
	}
	return stores
}

// describeStore logs the counts of a store, and returns its files for each GiB at full size.
func (l *life) describeStore(what string, i int) float64 {
	l.t.Helper()
	s := l.measureStore(i)
	size := l.fullGiB(float64(s.fileBytes))
	l.t.Logf("  n%d, %s: %d replicas, %.1f GiB in %d tables and %d blob files", l.ids[i], what, s.shards, size, s.tables, s.blobs)
	return float64(s.tables+s.blobs) / size
}

func (l *life) load() {
	l.write(len(l.order), l.nodeRate)
	l.awaitRest()
	l.describeStore("loaded", 0)
}

// reboot kills a node, and starts it after the absence. The writes go on while it catches up, which adds up to a twentieth to
// what it receives. Heartbeats and votes do not count, because they do not shrink.
func (l *life) reboot(i int) {
	holds := l.measureStore(i).holds
	write := func(d time.Duration) (bytes float64) {
		for _, record := range l.write(int(l.recordsPerSecond(l.missRate)*d.Seconds())+1, l.missRate) {
			if holds[record] {
				bytes += float64(l.recordBytes())
			}
		}
		return bytes
	}
	write(l.absence / 20)
	l.machines.kill(i)
	missed := write(l.absence)
	l.machines.start(i, nil)
	write(l.absence / 20)
	l.until("the node catches up", l.checkHealth)
	l.awaitRest()
	m := l.machines.metrics(i)
	received := m[`shardd_transport_received_bytes_total{lane="bulk"}`] + m["shardd_snapshotter_received_bytes_total"]
	moved := m["shardd_shard_replicas_created_total"] // the driver may bring further replicas
	snapshots := m["shardd_shard_snapshots_installed_total"]
	l.t.Logf("  n%d missed %.2f GiB, and received %.2f GiB with %.0f Raft snapshots and %.0f new replicas", l.ids[i], l.fullGiB(missed),
		l.fullGiB(received), snapshots, moved)
	if received < missed || snapshots > moved {
		l.t.Errorf("n%d must get all that it has missed, and only from Raft logs", l.ids[i])
	}
	l.figures.receivedPerMissed = max(l.figures.receivedPerMissed, received/missed)
}

func (l *life) join(i int) {
	var members []string
	for member := range l.ids {
		members = append(members, l.machines.addrs()[member])
	}
	l.machines.start(i, members)
	l.awaitMember(i)
}

// awaitFilled waits until the driver has given a new node its share.
func (l *life) awaitFilled(i int) {
	l.until("the new node is filled", func(ctx context.Context) error {
		nodes, err := l.admin.ListNodes(ctx)
		var own, all uint32
		for _, n := range nodes {
			if all += n.Replicas; n.NodeId == l.ids[i] {
				own = n.Replicas
			}
		}
		if err == nil && float64(own) < 0.6*float64(all)/float64(len(l.ids)) {
			return fmt.Errorf("it has %d of %d replicas", own, all)
		}
		return err
	})
	l.awaitRest()
}

func (l *life) remove(i int, dead bool) {
	l.until("remove a node", func(ctx context.Context) error {
		_, err := l.admin.RemoveNode(ctx, l.ids[i], dead)
		return err
	})
	delete(l.ids, i)
}

func (l *life) replace(lost, fresh int) {
	l.machines.discard(lost)
	l.join(fresh)
	l.remove(lost, true)
	l.awaitFilled(fresh)
}

func (l *life) add(i int) {
	l.join(i)
	l.awaitFilled(i)
}

// compareStores compares a node that was filled by moves with one that was written to. The two serve uniform gets in turns.
func (l *life) compareStores(moved, written int) {
	l.figures.filesPerGiB = l.describeStore("filled by moves", moved)
	l.describeStore("written to", written)
	rng := rand.New(rand.NewPCG(3, 4))
	costOfGets := func(i int) float64 {
		shards := l.ledBy(i, i == written)
		before := l.machines.cpuTime(i)
		for range min(len(l.order)/1000+1, 50) {
			keys := make([][]byte, 64)
			for k := range keys {
				s := shards[rng.IntN(len(shards))]
				keys[k] = rowKey(s.first+rng.IntN(s.end-s.first), rng.IntN(rowsPerRecord))
			}
			testutil.Result(l.db.All().MultiGet(l.t.Context(), keys))(l.t)
		}
		return float64(max(l.machines.cpuTime(i)-before, time.Microsecond))
	}
	var ratios []float64
	for range 11 {
		ratios = append(ratios, costOfGets(moved)/costOfGets(written))
	}
	l.figures.getCost = median(ratios)
	l.t.Logf("  a get on the first takes %.2f of the CPU time, the median of %.2f", l.figures.getCost, ratios)
}

// ledBy returns the shards that a node leads. The driver may leave a node of a small cluster without any, and it then gets one. With
// original set, only the replicas count that the node has had since the load.
func (l *life) ledBy(i int, original bool) (led []placedShard) {
	id := l.ids[i]
	l.until("a node leads a shard", func(ctx context.Context) error {
		isCopy := func(r *pb.ReplicaInfo) bool { return r.NodeId == id && r.ReplicaId > replicas }
		shards := slices.DeleteFunc(l.shardsOn(i), func(s placedShard) bool { return original && slices.ContainsFunc(s.Replicas, isCopy) })
		first := shards[0].ShardId
		if led = slices.DeleteFunc(shards, func(s placedShard) bool { return s.Leader != id }); len(led) > 0 {
			return nil
		}
		_, err := l.admin.TransferLeader(ctx, first, id)
		return cmp.Or(err, errors.New("the new leader has not reported yet"))
	})
	return led
}

// reclaim frees the garbage of the overwrites, which would otherwise count as the space of replicas that leave.
func (l *life) reclaim() {
	for _, id := range l.ids {
		testutil.Result(l.admin.StartReclaim(l.t.Context(), id))(l.t)
	}
	for _, id := range l.ids {
		l.until("a node reclaims space", func(ctx context.Context) error {
			st, err := l.admin.ReclaimStatus(ctx, id)
			if err == nil && (st.Step != "done" || st.Error != "") {
				return fmt.Errorf("its state is %v", st)
			}
			return err
		})
	}
}

// awaitFreed waits until the old nodes have freed 0.8 of the bytes that have left them, and free no more. Some replicas may also have
// come to them.
func (l *life) awaitFreed(before map[int]storeState) {
	var left, arrived, held int64
	for i, old := range before {
		held += old.fileBytes
		for record, holds := range l.measureStore(i).holds {
			if old.holds[record] && !holds {
				left += l.recordBytes()
			} else if holds && !old.holds[record] {
				arrived += l.recordBytes()
			}
		}
	}
	changed := time.Now()
	l.until("the old nodes free space", func(context.Context) error {
		freed := held + arrived
		for i := range before {
			_, _, size := l.dataFiles(i)
			freed -= size
		}
		share := float64(freed) / float64(left)
		if math.Abs(share-l.figures.freedPerLeft) > 0.01 {
			l.figures.freedPerLeft, changed = share, time.Now()
		}
		if l.figures.freedPerLeft < 0.8 || time.Since(changed) < 5*time.Second {
			return fmt.Errorf("they have freed %d of %d bytes", freed, left)
		}
		return nil
	})
	l.t.Logf("  %.1f GiB left the old nodes, and %.1f GiB came to them; they have freed %.2f of the former", l.fullGiB(float64(left)),
		l.fullGiB(float64(arrived)), l.figures.freedPerLeft)
}

func (l *life) awaitJob(job *pb.Job) {
	l.t.Helper()
	id := job.JobId
	l.until("a job ends", func(ctx context.Context) (err error) {
		if job, err = l.admin.GetJob(ctx, id); err == nil && !admin.Ended(job) {
			return fmt.Errorf("it is still running: %v", job)
		}
		return err
	})
	if job.State != admin.JobDone || len(job.Findings) > 0 {
		l.t.Fatalf("a job has failed: %v", job)
	}
}

func (l *life) decommission(i int) {
	l.awaitJob(testutil.Result(l.admin.Decommission(l.t.Context(), l.ids[i], false))(l.t).Job)
	l.remove(i, false)
	l.machines.discard(i)
	l.awaitRest()
}

// timeVerify counts at least the time that the busiest node needs for its bytes, because the rate does not slow tiny shards down.
func (l *life) timeVerify() {
	const counter = "shardd_node_verify_bytes_total" // nothing else has raised it
	began := time.Now()
	l.verify(l.nodeRate)
	l.figures.verify = time.Since(began)
	for i := range l.ids {
		if l.nodeRate > 0 {
			seconds := l.machines.metrics(i)[counter] * float64(l.shrink) / float64(l.nodeRate)
			l.figures.verify = max(l.figures.verify, time.Duration(seconds*float64(time.Second)))
		}
	}
}

// verify reads at most nodeRate bytes per second at full size, or as many as the nodes allow.
func (l *life) verify(nodeRate int64) {
	spec := &pb.JobSpec{Kind: admin.KindVerify, BytesPerSecond: uint64(nodeRate / l.shrink)}
	l.awaitJob(testutil.Result(l.admin.StartJob(l.t.Context(), spec, false))(l.t))
}

func (l *life) backUp(incremental bool) {
	spec := &pb.BackupSpec{Url: "life", Incremental: incremental}
	job := testutil.Result(l.admin.CreateBackup(l.t.Context(), spec))(l.t)
	job = testutil.Result(l.admin.WaitBackup(l.t.Context(), job.Id, nil))(l.t)
	if job.State != pb.BackupState_BACKUP_STATE_DONE {
		l.t.Fatalf("the backup has failed: %v", job)
	}
	p := job.Progress
	l.t.Logf("  the backup has read %.1f GiB, and written %.1f GiB", l.fullGiB(float64(p.ReadBytes)), l.fullGiB(float64(p.WrittenBytes)))
}

func (l *life) restore() {
	testutil.Result(l.admin.Restore(l.t.Context(), &pb.RestoreRequest{Url: "life"}, nil))(l.t)
	l.awaitRest()
	l.describeStore("restored", 0)
}

func (l *life) compareRows() {
	n := 0
	for got, err := range l.db.All().Scan(l.t.Context()) {
		l.must(err)
		record, row := n/rowsPerRecord, n%rowsPerRecord
		if record >= len(l.order) || !bytes.Equal(got.Key, rowKey(record, row)) || !bytes.Equal(got.Value, l.value(record, row)) {
			l.t.Fatalf("row %d has the key %q, and is not what was written", n, got.Key)
		}
		n++
	}
	if want := len(l.order) * rowsPerRecord; n != want {
		l.t.Fatalf("the restored cluster has %d rows, want %d", n, want)
	}
	l.t.Logf("  all %d rows are as they were written", n)
}
