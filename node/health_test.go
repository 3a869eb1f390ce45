package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testutil"
)

// failed are the names of the findings that are not ok, of the cluster and of the node that is asked.
func failed(ctx context.Context, p *proc) (map[string]string, error) {
	st, err := p.admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
	if err != nil {
		return nil, err
	}
	h, err := p.admin().Health(ctx, &pb.HealthRequest{Findings: true})
	if err != nil {
		return nil, err
	}
	out := map[string]string{}
	for _, f := range slices.Concat(st.Findings, h.Findings) {
		if !f.Ok {
			out[f.Name] = f.Detail
		}
	}
	return out, nil
}

func webOf(t *testing.T) (ps []*proc) {
	t.Helper()
	for i := range 3 {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.http = "127.0.0.1:0"
		ps = append(ps, p.start())
	}
	return ps
}

func TestHealthFailsIfNoFurtherNodeMayBeLost(t *testing.T) {
	inVirtualTime(t, testHealthFailsIfNoFurtherNodeMayBeLost)
}

func testHealthFailsIfNoFurtherNodeMayBeLost(t *testing.T) {
	ps := webOf(t)
	initAll(t, ps[0], ps, 3)
	eventually(t, "nothing is found", func(ctx context.Context) error {
		if bad, err := failed(ctx, ps[0]); err != nil || len(bad) > 0 {
			return fmt.Errorf("%v %v", bad, err)
		}
		return nil
	})
	id := ps[2].n.self().String()
	ps[2].halt()
	eventually(t, "no node is to spare", func(ctx context.Context) error {
		bad, err := failed(ctx, ps[0])
		if err != nil || !strings.Contains(bad["a node to spare"], "4 shards would stop") || bad["reaches "+id] == "" {
			return fmt.Errorf("%v %v", bad, err)
		}
		return nil
	})
	ps[2].start()
	eventually(t, "all is well again", func(ctx context.Context) error {
		if bad, err := failed(ctx, ps[0]); err != nil || len(bad) > 0 {
			return fmt.Errorf("%v %v", bad, err)
		}
		return nil
	})
}

func TestTheMetricOfAnIdleClusterNoticesADeadNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startProcs(t, 3)
		initAll(t, ps[0], ps, 3)
		time.Sleep(time.Minute)
		at := slices.IndexFunc(ps, func(p *proc) bool { return p.member().leadsMeta() })
		expect := func(want float64) {
			t.Helper()
			time.Sleep(35 * time.Second) // the metric has an interval of 30 s
			checks := testutil.Series(t, ps[at].n.reg, "shardd_driver_failed_check")
			if got, ok := checks["replicas"]; !ok || got != want {
				t.Fatalf("the check of the replicas is not %v: %v", want, checks)
			}
		}
		fingerprint := ps[at].member().admin.StatusFingerprint
		before := fingerprint()
		expect(0)
		if after := fingerprint(); before == "" || after != before {
			t.Errorf("the fingerprint of an idle cluster was %q, and is %q", before, after)
		}
		testutil.Result(ps[at].admin().SetBalance(testContext(t), &pb.SetBalanceRequest{Pause: []string{"hot"}}))(t)
		if fingerprint() == before {
			t.Error("a changed record of the meta shard did not change the fingerprint")
		}
		expect(0)
		ps[(at+1)%3].halt()
		expect(1)
	})
}

func TestAClusterOfOneNodeIsHealthy(t *testing.T) { inVirtualTime(t, testAClusterOfOneNodeIsHealthy) }

func testAClusterOfOneNodeIsHealthy(t *testing.T) {
	p := newProc(t, "p").start()
	initAll(t, p, []*proc{p}, 2)
	st, err := p.admin().ClusterStatus(testContext(t), &pb.ClusterStatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range st.Findings {
		if !f.Ok || f.Name == "a node to spare" && !strings.Contains(f.Detail, "cannot survive the loss") {
			t.Errorf("%s: %t %s", f.Name, f.Ok, f.Detail)
		}
	}
}

// A dead node shows as soon as its report is late, not once it has been silent for as long as a slow one may be.
func TestStatusShowsADeadNodeAtOnce(t *testing.T) { inVirtualTime(t, testStatusShowsADeadNodeAtOnce) }

func testStatusShowsADeadNodeAtOnce(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 1)
	victim := ps[2]
	id := uint64(victim.n.self())
	victim.halt()
	from := time.Now()
	eventually(t, "status shows it", func(ctx context.Context) error {
		st, err := ps[0].admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		if err != nil {
			return err
		}
		for _, n := range st.Nodes {
			if n.Alive != (n.NodeId != id) {
				return fmt.Errorf("n%d alive: %t", n.NodeId, n.Alive)
			}
		}
		return nil
	})
	if d := time.Since(from); d > 2*time.Second {
		t.Errorf("it took %s", d)
	}
}

// Right after an election the new leader of the meta shard has no reports yet: it asks before it shows or judges anybody.
func TestANewMetaLeaderWaitsForReportsBeforeItJudges(t *testing.T) {
	inVirtualTime(t, testANewMetaLeaderWaitsForReportsBeforeItJudges)
}

func testANewMetaLeaderWaitsForReportsBeforeItJudges(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 2)
	dead := ps[2]
	id := uint64(dead.n.self())
	eventually(t, "the node that is to die leads the meta shard", func(ctx context.Context) error {
		_, err := ps[0].admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: 1, ToNode: id})
		return err
	})
	dead.halt()
	eventually(t, "a new leader", func(ctx context.Context) error {
		st, err := ps[0].admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		if err != nil {
			return err
		}
		for _, n := range st.Nodes {
			if n.Alive != (n.NodeId != id) {
				t.Errorf("the first response says n%d alive: %t", n.NodeId, n.Alive)
			}
		}
		_, err = ps[0].admin().RemoveNode(ctx, &pb.RemoveNodeRequest{NodeId: id, Dead: true})
		if err != nil {
			t.Errorf("two of three live, and the third is not removed as dead: %v", err)
		}
		return nil
	})
}

func TestWithoutTheMetaShardNodesStayReady(t *testing.T) {
	inVirtualTime(t, testWithoutTheMetaShardNodesStayReady)
}

func testWithoutTheMetaShardNodesStayReady(t *testing.T) {
	ps := webOf(t)
	initAll(t, ps[0], ps, 2)
	left := ps[0]
	ready := func(ctx context.Context) error {
		code, body := left.check("/readyz")
		h, err := healthpb.NewHealthClient(left.conn).Check(ctx, &healthpb.HealthCheckRequest{})
		if err != nil || code != http.StatusOK || h.Status != healthpb.HealthCheckResponse_SERVING {
			return fmt.Errorf("%d %s, %s, %v", code, body, h.GetStatus(), err)
		}
		return nil
	}
	eventually(t, "ready", ready)
	ps[1].halt()
	ps[2].halt()
	eventually(t, "the node has noticed that the meta shard is gone", func(ctx context.Context) error {
		h, err := left.admin().Health(ctx, &pb.HealthRequest{})
		if err == nil && h.Ok {
			err = fmt.Errorf("all checks pass")
		}
		return err
	})
	if err := ready(testContext(t)); err != nil {
		t.Error(err)
	}
}

// hazardCluster is three nodes, each with HTTP, whose store failures end them as they would end a process.
func hazardCluster(t *testing.T, shards int, tune func(*Config)) []*proc {
	var ps []*proc
	for i := range 3 {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.http = "127.0.0.1:0"
		p.tune = tune
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, shards)
	settled(t, ps[0], shards)
	return ps
}

func (p *proc) check(path string) (code int, body string) {
	p.t.Helper()
	web := webClient(p.t, nil)
	defer web.CloseIdleConnections()
	resp, err := web.Get("http://" + p.n.HTTPAddr() + path)
	if err != nil {
		p.t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		p.t.Fatal(err)
	}
	return resp.StatusCode, string(b)
}

// leads returns the shards that a node leads.
func (p *proc) leads() (ids []base.ShardID) {
	for _, s := range p.n.member.Load().store.Summaries() {
		if s.Leads {
			ids = append(ids, s.Desc.Shard)
		}
	}
	return ids
}

// gather brings all leaderships to p.
func gather(t *testing.T, p *proc, shards int) {
	t.Helper()
	eventually(t, "one node leads everything", func(ctx context.Context) error {
		for s := uint64(1); s <= uint64(shards)+1; s++ {
			_, err := p.admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: s, ToNode: uint64(p.n.self())})
			if err != nil {
				return err
			}
		}
		if got := len(p.leads()); got != shards+1 {
			return fmt.Errorf("leads %d of %d shards", got, shards+1)
		}
		return nil
	})
}

// cockroach#41691, hashicorp/raft#503: a node whose disk stood still kept its leaderships, and with them the cluster,
// for minutes. It must say what is wrong, by name, and lose them, also those of shards that nobody writes to.
//
// This test runs on the real clock, because writers wait for mutexes behind a stalled disk, which stops virtual time.
func TestANodeWithAStalledDiskLeadsNothingAndSaysSo(t *testing.T) {
	t.Parallel()
	const shards = 4
	ps := hazardCluster(t, shards, nil)
	sick := ps[1]
	gather(t, sick, shards)
	release := sync.OnceFunc(sick.Disk().HoldSyncs())
	t.Cleanup(release)

	// Nothing is written by the test: the store's own probe finds out.
	eventually(t, "the node says that its disk is stalled", func(context.Context) error {
		for _, path := range []string{"/readyz", "/livez"} {
			if code, body := sick.check(path); code != http.StatusServiceUnavailable || !strings.Contains(body, "[-] engine: ") {
				return fmt.Errorf("%s: %d %s", path, code, body)
			}
		}
		if _, body := sick.check("/readyz"); !strings.Contains(body, "[-] store: ") {
			return fmt.Errorf("the store is not named: %s", body)
		}
		if sick.grpcServes(livenessService) {
			return fmt.Errorf("gRPC health calls it alive")
		}
		return nil
	})
	eventually(t, "the others lead everything", func(context.Context) error {
		if n := len(ps[0].leads()) + len(ps[2].leads()); n != shards+1 {
			return fmt.Errorf("the others lead %d shards", n)
		}
		return nil
	})
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 4*shards, shards)
	l.put(t, sick, 4*shards, shards) // also what comes to it: it does not hold on to operations for shards that have left
	l.check(t, ps[2])

	release()
	eventually(t, "the node is ready again", func(context.Context) error {
		if code, body := sick.check("/readyz"); code != http.StatusOK {
			return fmt.Errorf("%d %s", code, body)
		}
		return nil
	})
	l.check(t, sick)
}

// tikv#5420, #10562: a full disk made a node that cannot restart, and took its peers along. After a failed sync it must end, be
// refused with its own exit code while there is no space, and catch up once there is. The others notice only a lost node.
func TestAFullDiskEndsItsNodeAndNobodyElse(t *testing.T) {
	inVirtualTime(t, testAFullDiskEndsItsNodeAndNobodyElse)
}

func testAFullDiskEndsItsNodeAndNobodyElse(t *testing.T) {
	const shards = 4
	ended := make(chan error, 1)
	ps := hazardCluster(t, shards, nil)
	sick := ps[2]
	if err := sick.term(); err != nil {
		t.Fatal(err)
	}
	sick.tune = func(c *Config) {
		c.Fatal = func(err error) { ended <- err }
	}
	sick.start()
	settled(t, ps[0], shards)
	gather(t, sick, shards)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 4*shards, shards)

	sick.Disk().FailSyncs(syscall.ENOSPC) // a failed write would only wait
	select {
	case err := <-ended: // its own reports, probes and logs are writes enough
		if !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("ended by %v", err)
		}
	case <-testContext(t).Done():
		t.Fatal("the node goes on with a full disk")
	}
	sick.halt()
	l.put(t, ps[1], 4*shards, shards)

	sick.Disk().FailSyncs(nil)
	sick.Disk().FailWrites(syscall.ENOSPC)
	if _, err := New(sick.config()); engine.ExitCode(err) != engine.ExitNoSpace || !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("start on a full disk: %v", err)
	}
	sick.Disk().FailWrites(nil)
	sick.start()
	l.check(t, sick)
	gather(t, sick, shards) // it has what it needs to lead again
}

// etcd#22214: a blocked log line froze the store. The log of every node here is a pipe that nobody reads.
func TestNodesServeWhileNobodyReadsTheirLogs(t *testing.T) {
	inVirtualTime(t, testNodesServeWhileNobodyReadsTheirLogs)
}

func testNodesServeWhileNobodyReadsTheirLogs(t *testing.T) {
	const shards = 4
	gate := make(chan struct{})
	var writes atomic.Int64
	sink := writerFunc(func(b []byte) (int, error) {
		writes.Add(1)
		<-gate
		return len(b), nil
	})
	var flushes []func()
	ps := hazardCluster(t, shards, func(c *Config) {
		log, flush := cli.Logger(sink, "text", "debug")
		flushes = append(flushes, flush)
		c.Logger = log
	})
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 4*shards, shards)
	gather(t, ps[1], shards)
	ps[1].kill(100, 1) // elections are what a node logs most about
	l.put(t, ps[2], 4*shards, shards)
	ps[1].start()
	l.check(t, ps[1])
	if writes.Load() == 0 {
		t.Error("nothing was logged: the log blocked nobody")
	}
	for _, p := range ps {
		if err := p.term(); err != nil {
			t.Error(err)
		}
	}
	close(gate)
	for _, flush := range flushes {
		flush()
	}
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(b []byte) (int, error) { return f(b) }

// pd#9138, cockroach#15898: ids repeated, or shrank, when the leadership of the control plane changed. Nodes join here
// through all members at once while the meta shard's leadership moves, and once its leader is killed.
func TestNodeIDsNeverRepeatAcrossMetaLeaders(t *testing.T) {
	inVirtualTime(t, testNodeIDsNeverRepeatAcrossMetaLeaders)
}

func testNodeIDsNeverRepeatAcrossMetaLeaders(t *testing.T) {
	ps := hazardCluster(t, 1, nil)
	ctx, cancel := context.WithCancel(testContext(t))
	defer cancel()
	var mu sync.Mutex
	given := map[uint64]string{1: "founder", 2: "founder", 3: "founder"}
	joined, round := 0, 0
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	for w := range 3 {
		wg.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				nonce := fmt.Sprintf("nonce-%d-%d", w, i)
				// As a node does: ask members in turn until one answers, always with the same nonce.
				for attempt := w; ctx.Err() == nil; attempt++ {
					resp, err := pb.NewInternalServiceClient(ps[attempt%2].conn).Join(ctx, &pb.JoinRequest{
						Address: fmt.Sprintf("127.0.0.2:%d", 1+w*10000+i), Nonce: []byte(nonce), Versions: ps[0].n.versions.Message(),
					})
					if err != nil {
						continue
					}
					mu.Lock()
					if owner, dup := given[resp.NodeId]; dup {
						t.Errorf("id %d was given to %s and to %s", resp.NodeId, owner, nonce)
					}
					given[resp.NodeId] = nonce
					joined++
					mu.Unlock()
					break
				}
			}
		})
	}
	// Joins go on between any two changes.
	progress := func(what string) {
		mu.Lock()
		want := joined + 6
		mu.Unlock()
		eventually(t, what, func(context.Context) error {
			mu.Lock()
			defer mu.Unlock()
			if joined < want {
				return fmt.Errorf("%d of %d joins", joined, want)
			}
			return nil
		})
	}
	var before uint64
	for ; round < 6; round++ {
		progress("joins")
		to := ps[round%3]
		eventually(t, "transfer of the meta shard", func(ctx context.Context) error {
			resp, err := ps[0].admin().TransferLeader(ctx, &pb.TransferLeaderRequest{
				ShardId: uint64(base.MetaShard), ToNode: uint64(to.n.self()),
			})
			if err == nil {
				before = max(before, resp.Term)
			}
			return err
		})
	}
	if lead := ps[2].leads(); len(lead) == 0 || lead[0] != base.MetaShard {
		eventually(t, "the last node leads the meta shard", func(ctx context.Context) error {
			_, err := ps[0].admin().TransferLeader(ctx, &pb.TransferLeaderRequest{
				ShardId: uint64(base.MetaShard), ToNode: uint64(ps[2].n.self()),
			})
			return err
		})
	}
	progress("joins before the leader dies")
	ps[2].kill(0, startSeed(t))
	progress("joins after the leader died")
	ps[2].start()
	progress("joins with a third member again")
	cancel()
	wg.Wait()
	st, ok := ps[0].n.member.Load().store.Status(base.MetaShard)
	if !ok || st.Term <= before {
		t.Errorf("the meta shard is in term %d, was led in %d: its leader never changed by force", st.Term, before)
	}
	t.Logf("%d joins, meta shard in term %d", joined, st.Term)
}

// unread is the response to a client that does not read.
type unread struct {
	http.ResponseWriter
	begun func()
	over  <-chan struct{}
}

func (u unread) Write([]byte) (int, error) {
	u.begun()
	<-u.over
	return 0, net.ErrClosed
}

// Hazard: four clients that did not read the metrics kept everybody else from them.
func TestClientsThatDoNotReadMetricsDelayNobody(t *testing.T) {
	inVirtualTime(t, testClientsThatDoNotReadMetricsDelayNobody)
}

func testClientsThatDoNotReadMetricsDelayNobody(t *testing.T) {
	p := newProc(t, "a")
	p.http = "127.0.0.1:0"
	p.start()
	h := p.n.newHTTP().Handler
	request := func() *http.Request { return httptest.NewRequest(http.MethodGet, "/metrics", nil) }
	over := make(chan struct{})
	var begun, ended sync.WaitGroup
	for range 8 {
		begun.Add(1)
		u := unread{ResponseWriter: httptest.NewRecorder(), begun: sync.OnceFunc(begun.Done), over: over}
		ended.Go(func() { h.ServeHTTP(u, request()) })
	}
	begun.Wait()
	r := httptest.NewRecorder()
	h.ServeHTTP(r, request())
	if r.Code != http.StatusOK || r.Body.Len() == 0 {
		t.Errorf("metrics: %d, %d bytes", r.Code, r.Body.Len())
	}
	close(over)
	ended.Wait()
}

// This test runs on the real clock, because its subject is the write deadline of a TCP connection.
func TestAResponseThatNobodyReadsEnds(t *testing.T) {
	ended := make(chan error, 1)
	server := httptest.NewServer(withTimeout(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		for block := make([]byte, 1<<20); ; {
			if _, err := w.Write(block); err != nil {
				ended <- err
				return
			}
		}
	}), 10*time.Millisecond))
	defer server.Close()
	c, err := net.Dial("tcp", server.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := io.WriteString(c, "GET / HTTP/1.1\r\nHost: a\r\n\r\n"); err != nil {
		t.Fatal(err)
	}
	if err := <-ended; err == nil {
		t.Fatal("the response never ended")
	}
}

// level waits until p and the meta leader say how full p's disk is.
func (p *proc) level(want engine.SpaceLevel, by *proc) {
	p.t.Helper()
	eventually(p.t, p.name+" has level "+want.String(), func(ctx context.Context) error {
		st, err := p.admin().NodeStatus(ctx, &pb.NodeStatusRequest{})
		if err != nil || st.DiskLevel != want.String() {
			return fmt.Errorf("status %v: %w", st, err)
		}
		list, err := by.admin().ListNodes(ctx, &pb.ListNodesRequest{})
		if err != nil {
			return err
		}
		for _, n := range list.Nodes {
			if n.NodeId == uint64(p.store()) && n.DiskLevel == want.String() {
				return nil
			}
		}
		return fmt.Errorf("nodes %v", list.Nodes)
	})
}

func TestANodeLowOnDiskLeadsNothingUntilItHasSpace(t *testing.T) {
	inVirtualTime(t, testANodeLowOnDiskLeadsNothingUntilItHasSpace)
}

func testANodeLowOnDiskLeadsNothingUntilItHasSpace(t *testing.T) {
	const shards = 3
	var ps []*proc
	for i := range 3 {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.tune = func(c *Config) { c.Settings.LowSpaceBytes, c.Settings.CriticalSpaceBytes = 1<<30, 1<<20 }
		p.Disk().SetFree(1 << 40)
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, shards)
	settled(t, ps[0], shards)
	full := ps[1]
	gather(t, full, shards)
	full.Disk().SetFree(1 << 29)
	full.level(engine.SpaceLow, ps[0])
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 4*shards, shards) // goes through because the leaderships go
	eventually(t, "it leads nothing", func(context.Context) error {
		if led := full.leads(); len(led) > 0 {
			return fmt.Errorf("it leads %v", led)
		}
		return nil
	})
	full.Disk().SetFree(1 << 19)
	full.level(engine.SpaceCritical, ps[0])
	h, err := full.admin().Health(testContext(t), &pb.HealthRequest{})
	if err != nil || h.Ok {
		t.Errorf("its health: %v %v", h, err)
	}
	l.put(t, ps[0], 4*shards, shards) // without it: the other two are a quorum
	full.Disk().SetFree(1 << 40)
	full.level(engine.SpaceOK, ps[2])
	full.ready()
	gather(t, full, shards)
	l.check(t, full)
}

func TestOnlyNodeShortOfSpaceServesReadsAndDeletes(t *testing.T) {
	inVirtualTime(t, testOnlyNodeShortOfSpaceServesReadsAndDeletes)
}

func testOnlyNodeShortOfSpaceServesReadsAndDeletes(t *testing.T) {
	p := newProc(t, "p")
	p.tune = func(c *Config) { c.Settings.LowSpaceBytes, c.Settings.CriticalSpaceBytes = 1<<30, 1<<20 }
	p.Disk().SetFree(1 << 40)
	p.start()
	initAll(t, p, []*proc{p}, 1)
	l := newLedger(startSeed(t))
	l.put(t, p, 5, 1)
	p.Disk().SetFree(1 << 29)
	p.level(engine.SpaceLow, p)
	eventually(t, "a write is refused for the reason", func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, waitTimeout/100)
		defer cancel()
		_, err := p.kv().Put(ctx, &pb.PutRequest{Key: []byte("more"), Value: []byte("v")})
		if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "512 MiB are free, disk-low is 1024 MiB") {
			return fmt.Errorf("put: %v", err)
		}
		return nil
	})
	if h, err := p.admin().Health(testContext(t), &pb.HealthRequest{}); err != nil || h.Ok || !strings.Contains(h.String(), "disk-low") {
		t.Errorf("the health of a node that refuses puts: %v, %v", h, err)
	}
	l.check(t, p)
	for key := range l.rows {
		if _, err := p.kv().Delete(testContext(t), &pb.DeleteRequest{Key: []byte(key)}); err != nil {
			t.Errorf("delete: %v", err)
		}
	}
	p.Disk().SetFree(1 << 40)
	l.put(t, p, 5, 1)
}

func TestReplicaOverADamagedFileStopsAndIsReplaced(t *testing.T) {
	inVirtualTime(t, testReplicaOverADamagedFileStopsAndIsReplaced)
}

func testReplicaOverADamagedFileStopsAndIsReplaced(t *testing.T) {
	const shards = 2
	ps := startSettled(t, 3, shards)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 20, shards)
	late := joinProc(t, "late", ps...)
	sick := ps[2]
	gather(t, sick, shards) // the worst case: it leads

	sick.n.corrupt(base.UserKey([]byte("k0000")), base.UserKey([]byte("k0001"))) // inside the first shard's range
	faulted := func(id base.ShardID) string {
		st, ok := sick.member().store.Status(id)
		if !ok {
			t.Fatalf("no replica of %s", id)
		}
		return st.Faulted
	}
	if why := faulted(2); why == "" {
		t.Error("the replica over the damaged file goes on")
	}
	for _, id := range []base.ShardID{base.MetaShard, 3} {
		if why := faulted(id); why != "" {
			t.Errorf("%s, which it does not touch, stopped: %s", id, why)
		}
	}
	l.put(t, sick, 10, shards)
	l.check(t, ps[0])
	f, err := ps[0].member().shards.Verify(testContext(t), 2, 0, nil)
	if len(f) > 0 || err == nil || !strings.Contains(err.Error(), "the replica has stopped") {
		t.Errorf("verify: %q, %v", f, err)
	}
	eventually(t, "the cluster knows", func(ctx context.Context) error {
		st, err := ps[0].admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		if err == nil && st.ShardsUnderReplicated != 1 {
			err = fmt.Errorf("status %v", st)
		}
		return err
	})

	ps[0].replace(2, sick.store(), late.store())
	eventually(t, "the stopped replica goes", func(context.Context) error {
		if _, ok := sick.member().store.Status(2); ok {
			return errPending
		}
		return nil
	})
	l.check(t, late)
	if f := ps[0].verified(2, 0); len(f) > 0 {
		t.Errorf("verify: %q", f)
	}
}

func TestDamagedFileOfUnknownContentStopsNothing(t *testing.T) {
	inVirtualTime(t, testDamagedFileOfUnknownContentStopsNothing)
}

func testDamagedFileOfUnknownContentStopsNothing(t *testing.T) {
	ps := startSettled(t, 3, 1)
	ps[0].n.corrupt(nil, nil)
	for _, s := range ps[0].member().store.Summaries() {
		if s.Faulted != "" {
			t.Errorf("%s stopped: %s", s.Shard, s.Faulted)
		}
	}
}
