package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/cluster"
)

// stopAll stops the nodes as if their machines were taken down.
func stopAll(t *testing.T, ps []*proc) {
	t.Helper()
	for _, p := range ps {
		if err := p.term(); err != nil {
			t.Fatalf("%s: %v", p.name, err)
		}
	}
}

// booksAgree waits until every node knows where every other one is.
func booksAgree(t *testing.T, ps []*proc) {
	t.Helper()
	eventually(t, "address books", func(context.Context) error {
		for _, p := range ps {
			for _, q := range ps {
				if addr, _ := p.member().addresses.Addr(q.store()); p != q && addr != q.Addr() {
					return fmt.Errorf("%s has %s at %s, it is at %s", p.store(), q.store(), addr, q.Addr())
				}
			}
		}
		return nil
	})
}

func TestNodesWithExchangedAddressesFindEachOther(t *testing.T) { eachBirth(t, exchanged) }

func exchanged(t *testing.T, ps []*proc) {
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 10, 2)
	stopAll(t, ps)
	before := addrs(ps)
	for i, p := range ps {
		p.SetAddr(before[(i+1)%3])
		p.join = nil
		p.start()
	}
	for _, p := range ps {
		l.check(t, p)
	}
	l.put(t, ps[1], 10, 2)
	booksAgree(t, ps)
}

func TestNodesWithNewAddressesComeBackWithJoin(t *testing.T) {
	inVirtualTime(t, testNodesWithNewAddressesComeBackWithJoin)
}

func testNodesWithNewAddressesComeBackWithJoin(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 2)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 10, 2)
	settled(t, ps[0], 2)
	stopAll(t, ps)
	for _, p := range ps {
		p.moveAddr()
	}
	for _, p := range ps {
		p.start()
	}
	for _, p := range ps {
		eventually(t, "the remedy", func(ctx context.Context) error {
			h, err := p.admin().Health(ctx, &pb.HealthRequest{})
			if err == nil && !strings.Contains(fmt.Sprint(h.Checks), "start this node with --join") {
				err = fmt.Errorf("checks %v", h.Checks)
			}
			return err
		})
	}
	stopAll(t, ps)
	ps[0].join, ps[1].join, ps[2].join = []string{ps[1].Addr()}, []string{ps[2].Addr()}, []string{ps[1].Addr()}
	for _, p := range ps {
		p.start()
	}
	l.check(t, ps[0])
	l.put(t, ps[2], 10, 2)
	booksAgree(t, ps)
}

// Of several addresses of --join one belongs to another cluster now: that is no reason to end. That all do is.
func TestAMemberEndsIfAllJoinAddressesAreOfAnotherCluster(t *testing.T) {
	inVirtualTime(t, testAMemberEndsIfAllJoinAddressesAreOfAnotherCluster)
}

func testAMemberEndsIfAllJoinAddressesAreOfAnotherCluster(t *testing.T) {
	ps := startProcs(t, 2)
	initAll(t, ps[0], ps, 1)
	other := newProc(t, "other").start()
	initAll(t, other, []*proc{other}, 1)
	if err := ps[1].term(); err != nil {
		t.Fatal(err)
	}
	ps[1].join = []string{other.Addr(), ps[0].Addr()}
	ps[1].start()
	settled(t, ps[1], 1)
	if err := ps[1].term(); err != nil {
		t.Fatalf("it has ended: %v", err)
	}
	ps[1].join = []string{other.Addr()}
	ps[1].start()
	select {
	case <-ps[1].Done():
	case <-testContext(t).Done():
		t.Fatal("it goes on")
	}
	if engine.ExitCode(ps[1].Wait()) != engine.ExitOtherCluster {
		t.Errorf("ended with %v", ps[1].Wait())
	}
}

func TestAddressesThatNobodyCanReachAreRefused(t *testing.T) {
	for _, c := range []struct {
		listen, advertise string
		ok                bool
	}{
		{"127.0.0.1:7400", "", true}, {"0.0.0.0:7400", "db1:7400", true}, {":7400", "10.0.0.1:7400", true},
		{"0.0.0.0:7400", "", false}, {"[::]:7400", "", false}, {":7400", "", false},
		{"127.0.0.1:7400", "0.0.0.0:7400", false}, {"0.0.0.0:7400", "[::]:7400", false},
		{"127.0.0.1:7400", ":7400", false}, {"127.0.0.1:7400", "db1:0", false},
	} {
		err := Config{DataDir: "d", Listen: c.listen, Advertise: c.advertise, TLS: TLS{Mode: "off"}}.Validate()
		if (err == nil) != c.ok || err != nil && !strings.Contains(err.Error(), "--advertise") {
			t.Errorf("listen %q, advertise %q: %v", c.listen, c.advertise, err)
		}
	}
	if _, err := New(Config{DataDir: "d", FS: engine.NewMemFS(), Listen: "127.0.0.1:0", Advertise: "0.0.0.0:1"}); err == nil {
		t.Error(errors.New("a node was made"))
	}
}

// stranger makes a cluster of one node at the address of a node that is down.
func stranger(t *testing.T, of *proc) *proc {
	t.Helper()
	s := newProc(t, "stranger").start()
	initAll(t, s, []*proc{s}, 2) // init is refused at an address where a cluster expects a member
	s.halt()
	s.SetAddr(of.Addr())
	s.start()
	settled(t, s, 2)
	return s
}

// The only replicas are on a node whose address another cluster gets. What the nodes that are left forward is for the node
// that they knew there: writes, reads, calls, and the registration of a node that joins.
func TestNoCallIsForwardedToAnotherCluster(t *testing.T) {
	inVirtualTime(t, testNoCallIsForwardedToAnotherCluster)
}

func testNoCallIsForwardedToAnotherCluster(t *testing.T) {
	ps := growProcs(t, 2, 2)
	eventually(t, "put", func(ctx context.Context) error {
		_, err := ps[1].kv().Put(ctx, &pb.PutRequest{Key: []byte("k000"), Value: []byte("ours")})
		return err
	})
	ps[0].halt()
	s := stranger(t, ps[0])
	late := newProc(t, "late")
	late.join = []string{ps[1].Addr()}
	late.start()

	short := func() context.Context {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		t.Cleanup(cancel)
		return ctx
	}
	at := ps[1]
	for what, call := range map[string]func(context.Context) error{
		"put": func(ctx context.Context) error {
			_, err := at.kv().Put(ctx, &pb.PutRequest{Key: []byte("k000"), Value: []byte("lost")})
			return err
		},
		"get": func(ctx context.Context) error {
			_, err := at.kv().Get(ctx, &pb.GetRequest{Key: []byte("k000")})
			return err
		},
		"look-up": func(ctx context.Context) error {
			_, err := pb.NewRouteServiceClient(at.conn).Lookup(ctx, &pb.LookupRequest{Key: []byte("\x02k")})
			return err
		},
		"nodes": func(ctx context.Context) error {
			_, err := at.admin().ListNodes(ctx, &pb.ListNodesRequest{})
			return err
		},
		"job": func(ctx context.Context) error {
			_, err := at.admin().StartJob(ctx, &pb.StartJobRequest{Spec: &pb.JobSpec{Kind: "verify"}})
			return err
		},
		"removal": func(ctx context.Context) error {
			_, err := at.admin().RemoveNode(ctx, &pb.RemoveNodeRequest{NodeId: 2, Dead: true})
			return err
		},
	} {
		if err := call(short()); status.Code(err) != codes.Unavailable && status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("%s: %v", what, err)
		}
	}
	if _, err := s.kv().Get(testContext(t), &pb.GetRequest{Key: []byte("k000")}); status.Code(err) != codes.NotFound {
		t.Errorf("the other cluster has the key: %v", err)
	}
	nodes, err := s.admin().ListNodes(testContext(t), &pb.ListNodesRequest{})
	if err != nil || len(nodes.Nodes) != 1 {
		t.Errorf("nodes of the other cluster: %v %v", nodes, err)
	}
	if jobs, err := s.admin().ListJobs(testContext(t), &pb.ListJobsRequest{}); err != nil || len(jobs.Jobs) != 0 {
		t.Errorf("jobs of the other cluster: %v %v", jobs, err)
	}
	if late.n.self() != 0 {
		t.Errorf("the node that joins was registered as %s", late.n.self())
	}
	if !ps[1].Running() {
		t.Errorf("the node that is left has ended: %v", ps[1].Wait())
	}
}

func TestANodeRefusesWhatIsNotMeantForIt(t *testing.T) {
	inVirtualTime(t, testANodeRefusesWhatIsNotMeantForIt)
}

func testANodeRefusesWhatIsNotMeantForIt(t *testing.T) {
	p := newProc(t, "p").start()
	id := initAll(t, p, []*proc{p}, 1).ClusterId
	other := strings.Repeat("ab", 16)
	for _, c := range []struct {
		cluster, node string
		refused       bool
	}{
		{"", "", false}, {"any", "", false}, {id, "", false}, {id, "1", false}, {"", "1", false},
		{other, "", true}, {other, "1", true}, {id, "2", true}, {"", "2", true},
	} {
		ctx := testContext(t)
		for k, v := range map[string]string{"shardd-cluster": c.cluster, "shardd-node": c.node} {
			if v != "" {
				ctx = metadata.AppendToOutgoingContext(ctx, k, v)
			}
		}
		name := fmt.Sprintf("%q %q", c.cluster, c.node)
		_, err := p.kv().Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte(name)})
		_, serr := rpc.OpenBatch(ctx, p.conn, rpc.ClassClient)
		for what, err := range map[string]error{"call": err, "stream": serr} {
			if (err != nil) != c.refused || err != nil && (status.Code(err) != codes.Unavailable ||
				!strings.Contains(err.Error(), "n1 of cluster "+id)) {
				t.Errorf("%s for %s: %v", what, name, err)
			}
		}
	}
	v, err := p.kv().Get(testContext(t), &pb.GetRequest{Key: []byte("k")})
	if err != nil || string(v.Value) != `"" "1"` {
		t.Errorf("the last write that was taken: %q %v", v.GetValue(), err)
	}
	empty := newProc(t, "empty").start()
	ctx := metadata.AppendToOutgoingContext(testContext(t), "shardd-cluster", id)
	if _, err := empty.admin().Init(ctx, &pb.InitRequest{}); status.Code(err) != codes.Unavailable {
		t.Errorf("a node of no cluster has made one for somebody who means another: %v", err)
	}
}

// Everything is refused that goes from one node to another by a name that is not the other's.
func TestConnectionsNameTheNodeThatIsMeant(t *testing.T) {
	inVirtualTime(t, testConnectionsNameTheNodeThatIsMeant)
}

func testConnectionsNameTheNodeThatIsMeant(t *testing.T) {
	ps := startProcs(t, 2)
	initAll(t, ps[0], ps, 1)
	m := ps[0].member()
	other := ps[1].store()
	wrong := cluster.NodeAddr{ID: other + 7, Addr: ps[1].Addr()}
	m.peers.LearnAddresses(map[uint64]string{uint64(wrong.ID): wrong.Addr})
	ways := map[string]func() error{
		"operations": func() error {
			_, err := m.peers.OpenStream(testContext(t), wrong.ID)
			return err
		},
		"snapshots": func() error {
			cc, err := m.peers.DialSnapshots(wrong.ID)
			if err != nil {
				return err
			}
			_, err = rpc.OpenBatch(testContext(t), cc, rpc.ClassNode)
			return err
		},
		"calls": func() error {
			_, err := m.peers.InternalAt(wrong).Replica(testContext(t), &pb.ReplicaRequest{ClusterId: m.cluster[:], ShardId: 1})
			return err
		},
	}
	for what, way := range ways {
		var e *rpc.MisdirectedError
		if err := way(); !errors.As(err, &e) || e.Got.Node != other || e.Got.Cluster != m.cluster {
			t.Errorf("%s: %v", what, err)
		}
	}
}

func TestANodeThatIsBackIsNotReportedAsDown(t *testing.T) {
	inVirtualTime(t, testANodeThatIsBackIsNotReportedAsDown)
}

func testANodeThatIsBackIsNotReportedAsDown(t *testing.T) {
	asker, back := newProc(t, "asker"), newProc(t, "back")
	asker.made = func(n *Node) { // by itself gRPC does not dial again within the test
		never := grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{BaseDelay: time.Hour, MaxDelay: time.Hour}, MinConnectTimeout: waitTimeout,
		})
		n.conns.Options, n.bulk.Options = append(n.conns.Options, never), append(n.bulk.Options, never)
	}
	ps := []*proc{asker.start(), back.start(), newProc(t, "third").start()}
	initAll(t, asker, ps, 1)
	mutual(t, ps)
	if err := back.term(); err != nil {
		t.Fatal(err)
	}
	var conns []*rpc.Conn
	for _, pool := range []*cluster.ConnPool{asker.n.conns, asker.n.bulk} {
		cc, err := pool.To(back.Addr())
		if err != nil {
			t.Fatal(err)
		}
		eventually(t, "a dial fails", func(context.Context) error {
			if cc.Connect(); cc.GetState() != connectivity.TransientFailure {
				return errPending
			}
			return nil
		})
		conns = append(conns, cc)
	}
	back.start()
	for _, cc := range conns {
		eventually(t, "the node that is back answers", func(ctx context.Context) error {
			_, err := pb.NewAdminServiceClient(cc).NodeStatus(ctx, &pb.NodeStatusRequest{})
			return err
		})
	}
}
