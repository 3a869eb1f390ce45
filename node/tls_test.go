package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
)

// withTLS gives a node a certificate, and the test that of a principal.
func (p *proc) withTLS(ca *pkitest.CA, number base.StoreID, mode string) *proc {
	p.t.Helper()
	f := ca.Node(number)
	tune := p.tune
	p.tune = func(c *Config) {
		if tune != nil {
			tune(c)
		}
		c.TLS = TLS{Cert: f.Cert, Key: f.Key, CA: f.CA, Mode: mode}
	}
	p.dial = dialAs(p.t, ca.Client("ops"))
	return p
}

func dialAs(t *testing.T, f pki.Files) []grpc.DialOption {
	t.Helper()
	opts, err := rpc.ClientTLS(f.CA, f.Cert, f.Key)
	if err != nil {
		t.Fatal(err)
	}
	return opts
}

// Nodes have the numbers of their certificates and the cluster has the id of its CA, in whatever order they come.
func TestNodesHaveTheNumbersOfTheirCertificates(t *testing.T) {
	inVirtualTime(t, testNodesHaveTheNumbersOfTheirCertificates)
}

func testNodesHaveTheNumbersOfTheirCertificates(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	var first []*proc
	for _, id := range []base.StoreID{4, 1, 2} {
		first = append(first, newProc(t, fmt.Sprint(id)).withTLS(ca, id, "").start())
	}
	if resp := initAll(t, first[0], first, 3); resp.ClusterId != ca.Cluster.String() {
		t.Errorf("cluster %s, its CA is of %s", resp.ClusterId, ca.Cluster)
	}
	settled(t, first[0], 3)
	join := func(id base.StoreID) *proc {
		p := newProc(t, fmt.Sprint(id)).withTLS(ca, id, "")
		p.join = []string{first[1].Addr()}
		return p.start()
	}
	late := join(7)
	serves := func(p *proc) {
		eventually(t, "node "+p.name+" joins", func(ctx context.Context) error {
			st, err := p.admin().NodeStatus(ctx, &pb.NodeStatusRequest{})
			if err == nil && (st.Waiting != "" || base.StoreID(st.NodeId).String() != p.name) {
				err = fmt.Errorf("it is n%d: %s", st.NodeId, st.Waiting)
			}
			return err
		})
	}
	serves(late)
	serves(join(3)) // between two others
	serves(join(6))
	newLedger(startSeed(t)).put(t, late, 10, 3)
	for _, taken := range []base.StoreID{7, 2} {
		p := join(taken)
		<-p.Done()
		if p.Wait() == nil || !strings.Contains(p.Wait().Error(), "next free id with `shardctl certs node 8`") {
			t.Errorf("a second n%d ends with %v", taken, p.Wait())
		}
	}
}

// A node whose response to the join was lost is not another one when it starts again.
func TestANodeThatEndedWhileItJoinedKeepsItsNumber(t *testing.T) {
	inVirtualTime(t, testANodeThatEndedWhileItJoinedKeepsItsNumber)
}

func testANodeThatEndedWhileItJoinedKeepsItsNumber(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	first := newProc(t, "1").withTLS(ca, 1, "").start()
	initAll(t, first, []*proc{first}, 1)
	p := newProc(t, "2").withTLS(ca, 2, "")
	p.join = []string{first.Addr()}
	p.made = func(n *Node) {
		n.crash = func(point string) {
			if point == "meta replica written" {
				n.Kill()
			}
		}
	}
	p.start()
	<-p.Done()
	p.made = nil
	p.start()
	eventually(t, "node joins", func(ctx context.Context) error {
		st, err := p.admin().NodeStatus(ctx, &pb.NodeStatusRequest{})
		if err == nil && (st.NodeId != 2 || st.Waiting != "") {
			err = errPending
		}
		return err
	})
}

func TestOnlyNodesMakeCallsBetweenNodes(t *testing.T) {
	inVirtualTime(t, testOnlyNodesMakeCallsBetweenNodes)
}

func testOnlyNodesMakeCallsBetweenNodes(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	p := newProc(t, "1").withTLS(ca, 1, "").start()
	initAll(t, p, []*proc{p}, 1)
	report := &pb.ReportRequest{ClusterId: ca.Cluster[:], NodeId: 2, Address: "a:1", Versions: p.n.versions.Message()}
	for _, c := range []struct {
		who  string
		as   pki.Files
		call func(context.Context, *grpc.ClientConn) error
		want codes.Code
	}{
		{"principal", ca.Client("ops"), nil, codes.PermissionDenied},
		{"nobody", pki.Files{CA: ca.File}, nil, codes.PermissionDenied},
		{"another node", ca.Node(3), nil, codes.Unauthenticated},
		{"the node itself", ca.Node(2), nil, codes.NotFound}, // it has not joined
		{"principal", ca.Client("ops"), func(ctx context.Context, cc *grpc.ClientConn) error {
			s, err := rpc.OpenBatch(ctx, cc, rpc.ClassNode)
			if err == nil {
				s.Close()
			}
			return err
		}, codes.PermissionDenied},
		{"another node", ca.Node(3), func(ctx context.Context, cc *grpc.ClientConn) error {
			s, err := pb.NewSnapshotServiceClient(cc).Stream(ctx)
			if err != nil {
				return err
			}
			meta := engine.SnapshotMeta{Shard: base.MetaShard, From: 2, To: 1, FromStore: 2, ToStore: 1, RaftTerm: 9,
				Desc: p.n.member.Load().meta.Desc(), Applied: engine.AppliedState{Index: 9, Term: 9}}
			if err := s.Send(&pb.StreamRequest{Frame: &pb.StreamRequest_Reserve{Reserve: &pb.SnapshotReserve{
				ClusterId: ca.Cluster[:], SnapshotId: make([]byte, 16), Meta: meta.Append(nil),
			}}}); err != nil {
				return err
			}
			_, err = s.Recv()
			return err
		}, codes.Unauthenticated},
		{"nobody", pki.Files{CA: ca.File}, func(ctx context.Context, cc *grpc.ClientConn) error {
			_, err := pb.NewKVServiceClient(cc).Get(ctx, &pb.GetRequest{Key: []byte("k")})
			return err
		}, codes.Unauthenticated},
	} {
		cc := p.connect(dialAs(t, c.as)...)
		if c.call == nil {
			c.call = func(ctx context.Context, cc *grpc.ClientConn) error {
				_, err := pb.NewInternalServiceClient(cc).Report(ctx, report)
				return err
			}
		}
		if err := c.call(testContext(t), cc); status.Code(err) != c.want {
			t.Errorf("%s: %v, want %s", c.who, err, c.want)
		}
		cc.Close()
	}
}

// Nodes with and without TLS work in one cluster while it moves, whoever is restarted.
func TestNodesWithAndWithoutTLSWorkTogether(t *testing.T) {
	inVirtualTime(t, testNodesWithAndWithoutTLSWorkTogether)
}

func testNodesWithAndWithoutTLSWorkTogether(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 3)
	st := settled(t, ps[0], 3)
	cluster, _ := base.ParseClusterID(st.ClusterId)
	ca := pkitest.New(t, cluster)
	l := newLedger(startSeed(t))
	restart := func(p *proc, mode string) {
		t.Helper()
		id := p.n.self()
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		p.withTLS(ca, id, mode)
		p.start()
		settled(t, p, 3)
		l.put(t, p, 5, 3)
	}
	for _, mode := range []string{"accept", "require"} {
		for _, p := range ps {
			restart(p, mode)
		}
		applyRights(t, ps[0], "")
	}
	for _, p := range ps {
		l.check(t, p)
	}
	for _, n := range settled(t, ps[0], 3).Nodes {
		if n.Tls.GetMode() != "require" || time.Until(time.UnixMilli(int64(n.Tls.GetExpiresMs()))) < time.Hour {
			t.Errorf("n%d says %v", n.NodeId, n.Tls)
		}
	}
}

func TestACertificateHasToBeThatOfTheDirectory(t *testing.T) {
	inVirtualTime(t, testACertificateHasToBeThatOfTheDirectory)
}

func testACertificateHasToBeThatOfTheDirectory(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	p := newProc(t, "1").withTLS(ca, 1, "").start()
	initAll(t, p, []*proc{p}, 1)
	if err := p.term(); err != nil {
		t.Fatal(err)
	}
	for want, f := range map[string]pki.Files{
		"is for n2, but the data directory data belongs to n1": ca.Node(2),
		"is for cluster ": pkitest.New(t, base.ClusterID{}).Node(1),
	} {
		cfg := p.config()
		cfg.TLS = TLS{Cert: f.Cert, Key: f.Key, CA: f.CA}
		n, err := New(cfg)
		if err == nil {
			err = errors.Join(errors.New("it starts"), n.closeAll())
		}
		if !strings.Contains(err.Error(), want) {
			t.Errorf("got %v\nwant %s", err, want)
		}
	}
}

func TestTLSSettingsThatDoNotFitTogetherAreRefused(t *testing.T) {
	for _, c := range []struct {
		tls  TLS
		want string
	}{
		{TLS{}, ""}, {TLS{Mode: "off"}, ""}, {TLS{Cert: "a", Key: "b", CA: "c", Mode: "off"}, "would ignore its certificate"},
		{TLS{Cert: "a", Key: "b"}, "are needed together"}, {TLS{Mode: "accept"}, "tls-mode accept: it needs tls-cert"},
		{TLS{Cert: "a", Key: "b", CA: "c", Mode: "on"}, "not one of off, accept and require"},
	} {
		cfg := Config{DataDir: "d", Listen: "127.0.0.1:0", TLS: c.tls}
		if err := cfg.Validate(); (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: %v, want %s", c.tls, err, c.want)
		}
	}
}
