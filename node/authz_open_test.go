package node

import (
	"context"
	"crypto/tls"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
)

// changeLimit bounds the time from the end of an apply until a change of rights holds for what is open.
const changeLimit = 2 * time.Second

// securedProcs starts a cluster with certificates whose first document is that of its maker, ops.
func securedProcs(t *testing.T, ca *pkitest.CA, n int) []*proc {
	t.Helper()
	var ps []*proc
	for id := base.StoreID(1); int(id) <= n; id++ {
		p := newProc(t, fmt.Sprint(id)).withTLS(ca, id, "")
		p.http = "127.0.0.1:0"
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, 1)
	settled(t, ps[0], 1)
	return ps
}

func applyRights(t *testing.T, p *proc, yaml string) {
	t.Helper()
	yaml = "principals:\n  - {name: ops, grants: [{admin: true}]}\n" + yaml
	if r, err := p.admin().ApplyAccess(testContext(t), &pb.ApplyAccessRequest{Yaml: yaml}); err != nil || len(r.Behind) > 0 {
		t.Fatalf("%v %v", r, err)
	}
}

// soon fails the test unless f comes true within changeLimit.
func soon(t *testing.T, what string, f func() bool) {
	t.Helper()
	began := time.Now()
	eventually(t, what, func(context.Context) error {
		if f() {
			return nil
		}
		return errPending
	})
	if took := time.Since(began); took > changeLimit {
		t.Errorf("%s after %s", what, took)
	}
}

// What is open is judged by the document that is in force, not by the one under which it was opened.
func TestChangesOfRightsHoldForWhatIsOpen(t *testing.T) {
	inVirtualTime(t, testChangesOfRightsHoldForWhatIsOpen)
}

func testChangesOfRightsHoldForWhatIsOpen(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	ps := securedProcs(t, ca, 1)
	const shop = "  - {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}]}\n"
	applyRights(t, ps[0], shop)
	ctx := testContext(t)
	v := &visitor{name: "shop", files: ca.Client("shop")}
	v.connect(t, ps[0])
	stream := openOps(t, v.proc, rpc.ClassClient)
	n := uint64(0)
	get := func() string {
		n++
		op := wire.Op{Code: wire.OpGet, Shard: 2, Version: 1, Req: n, Key: base.UserKey([]byte("shop/1"))}
		if err := stream.s.Send(op.Append(rpc.GetBuffer(op.Size()))); err != nil {
			return "ended"
		}
		resp, err := stream.next()
		switch {
		case err != nil:
			return "ended"
		case resp.Flags&wire.FlagDenied != 0:
			return string(resp.Payload)
		}
		return letIn
	}
	responses := func() [3]string {
		_, err := v.kv().Get(ctx, &pb.GetRequest{Key: []byte("shop/1")})
		return [3]string{get(), letInOrDenied(err), v.visit(ctx, "/metrics")}
	}
	if got := responses(); got != [3]string{letIn, letIn, letIn} {
		t.Fatalf("at first: %q", got)
	}
	applyRights(t, ps[0], "  - {name: shop, grants: [{on: {prefix: shop/}, may: [write]}]}\n")
	soon(t, "a right that is taken is gone", func() bool {
		got := responses()
		return strings.Contains(got[0], "may not read") && got[1] == denied && got[2] == letIn
	})
	applyRights(t, ps[0], "  - {name: shop}\n")
	soon(t, "one without grants sees the state and no data", func() bool {
		got := responses()
		return strings.Contains(got[0], "may not read") && got[1] == denied && got[2] == letIn
	})
	applyRights(t, ps[0], shop+"revoked: [{principal: shop}]\n")
	soon(t, "a revoked principal is out", func() bool {
		got := responses()
		return got[0] == "shop is revoked" && got[1] == denied && got[2] == denied
	})
	applyRights(t, ps[0], shop)
	soon(t, "rights that are given back hold", func() bool { return responses() == [3]string{letIn, letIn, letIn} })
	applyRights(t, ps[0], shop+fmt.Sprintf("revoked: [{serial: %q}]\n", serialOf(t, v.files)))
	soon(t, "the connection of a revoked certificate ends", func() bool {
		return get() == "ended" && v.visit(ctx, "/metrics") == denied
	})
	if got := untilTold(ctx, func() string { return v.call(ctx, pb.KVService_Get_FullMethodName, false) }); got != denied {
		t.Errorf("the next connection: %s", got)
	}
}

// A node whose certificate is revoked is neither heard nor told anything, and comes back with a new one.
func TestANodeWithARevokedCertificateIsCutOff(t *testing.T) {
	inVirtualTime(t, testANodeWithARevokedCertificateIsCutOff)
}

func testANodeWithARevokedCertificateIsCutOff(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	ps := securedProcs(t, ca, 3)
	out := ps[2]
	files := out.config().TLS
	serial := serialOf(t, pki.Files{Cert: files.Cert, Key: files.Key})
	rights := fmt.Sprintf("revoked: [{serial: %q}]\n", serial)
	if r, err := ps[0].admin().ApplyAccess(testContext(t), &pb.ApplyAccessRequest{
		Yaml: "principals:\n  - {name: ops, grants: [{admin: true}]}\n" + rights,
	}); err != nil {
		t.Fatalf("%v %v", r, err) // whether the node itself has heard of it is open
	}
	applied := time.Now()
	heard := func(by, of *proc) time.Duration {
		m := by.member()
		for _, p := range m.liveness.Status(m.clock.Boot()) {
			if p.Store == of.store() && p.Heard >= 0 {
				return p.Heard
			}
		}
		return 0
	}
	for _, pair := range [][2]*proc{{ps[0], out}, {ps[1], out}, {out, ps[0]}, {out, ps[1]}} {
		eventually(t, pair[0].name+" and "+pair[1].name+" are apart", func(context.Context) error {
			ago := heard(pair[0], pair[1])
			if ago < changeLimit {
				return fmt.Errorf("heard %s ago", ago)
			}
			if last := time.Now().Add(-ago).Sub(applied); last > changeLimit {
				t.Errorf("n%s heard n%s %s after the certificate was revoked", pair[0].name, pair[1].name, last)
			}
			return nil
		})
	}
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 5, 1)

	// Its files are renewed, as `shardctl certs node --renew` does.
	next := ca.Node(out.store())
	for from, to := range map[string]string{next.Cert: files.Cert, next.Key: files.Key} {
		text, err := os.ReadFile(from)
		if err == nil {
			err = os.WriteFile(to, text, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	settled(t, out, 1)
	l.check(t, out)
}

// A certificate is looked at when a connection opens: one that expires later does not end it, so that nobody is cut off who
// has renewed the files in time.
func TestAnOpenConnectionOutlivesItsCertificate(t *testing.T) {
	inVirtualTime(t, testAnOpenConnectionOutlivesItsCertificate)
}

func testAnOpenConnectionOutlivesItsCertificate(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	ps := securedProcs(t, ca, 1)
	const lifetime = 3 * time.Second // certificates know whole seconds
	files := ca.Issue(pki.Request{Identity: pki.Identity{Principal: "ops"}, From: time.Now(), TTL: lifetime})
	open := &visitor{name: "open", files: files}
	open.connect(t, ps[0])
	ctx := testContext(t)
	status := func(v *visitor) string {
		_, err := v.admin().NodeStatus(ctx, &pb.NodeStatusRequest{})
		return letInOrDenied(err)
	}
	if got := status(open); got != letIn {
		t.Fatal(got)
	}
	pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	if err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Until(pair.Leaf.NotAfter.Add(time.Second)))
	late := &visitor{name: "late", files: files}
	late.connect(t, ps[0])
	if got := untilTold(ctx, func() string { return status(late) }); got != denied {
		t.Errorf("a new connection: %s", got)
	}
	if got := status(open); got != letIn {
		t.Errorf("the open one: %s", got)
	}
}

// A node that is removed while it runs loses what it has open, is told why, and ends.
func TestARemovedNodeIsToldOverTLSAndEnds(t *testing.T) {
	inVirtualTime(t, testARemovedNodeIsToldOverTLSAndEnds)
}

func testARemovedNodeIsToldOverTLSAndEnds(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	ps := securedProcs(t, ca, 3)
	out := ps[2]
	for _, p := range ps[:2] {
		if err := p.member().fences.Change(engine.FenceChange{Add: []engine.Fence{{Store: out.store()}}}); err != nil {
			t.Fatal(err)
		}
	}
	select {
	case <-out.Done():
	case <-testContext(t).Done():
		t.Fatal("it runs on")
	}
	if code := engine.ExitCode(out.Wait()); code != engine.ExitOtherStore {
		t.Errorf("it ends with exit code %d: %v", code, out.Wait())
	}
}

// The response to a join has the access document.
func TestTheCertificateOfARemovedNodeCannotJoin(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca := pkitest.New(t, base.ClusterID{})
		ps := securedProcs(t, ca, 3)
		for _, p := range ps[:2] {
			if err := p.member().fences.Change(engine.FenceChange{Add: []engine.Fence{{Store: 3}}}); err != nil {
				t.Fatal(err)
			}
		}
		<-ps[2].Done()
		removed := pb.NewInternalServiceClient(ps[0].connect(dialAs(t, ca.Node(3))...))
		for _, id := range []uint64{0, 3} {
			eventually(t, "the join is refused", func(ctx context.Context) error {
				_, err := removed.Join(ctx, &pb.JoinRequest{Address: "new:7400", Nonce: make([]byte, 16), NodeId: id, Versions: ps[0].n.versions.Message()})
				if err == nil {
					t.Fatalf("it has joined with the id %d", id)
				}
				if status.Code(err) == codes.AlreadyExists {
					return nil
				}
				return err // the meta shard may have lost its leader
			})
		}
	})
}

// While TLS is rolled out, callers without it are believed if they say that they are nodes; everybody else needs a name.
func TestWithoutTLSOnlyNodesAreBelieved(t *testing.T) {
	inVirtualTime(t, testWithoutTLSOnlyNodesAreBelieved)
}

func testWithoutTLSOnlyNodesAreBelieved(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	p := newProc(t, "1").withTLS(ca, 1, "accept")
	p.http = "127.0.0.1:0"
	p.start()
	initAll(t, p, []*proc{p}, 1)
	applyRights(t, p, "")
	v := &visitor{name: "plain", plain: true}
	v.connect(t, p)
	ctx := testContext(t)
	hop := metadata.AppendToOutgoingContext(ctx, "shardd-hop", "1")
	for _, c := range []struct {
		ctx    context.Context
		method string
		want   string
	}{
		{ctx, pb.KVService_Get_FullMethodName, denied},
		{ctx, pb.AdminService_ClusterStatus_FullMethodName, denied},
		{ctx, pb.AdminService_ListShards_FullMethodName, denied},
		{ctx, rpcpolicy.ClientStream, denied},
		{ctx, pb.AdminService_NodeStatus_FullMethodName, letIn},
		{ctx, pb.InternalService_Report_FullMethodName, letIn},
		{hop, pb.AdminService_ListShards_FullMethodName, letIn},
	} {
		if got := v.call(c.ctx, c.method, false); got != c.want {
			t.Errorf("%s: %s, want %s", c.method, got, c.want)
		}
	}
	for path, want := range map[string]string{"/livez": letIn, "/metrics": denied} {
		if got := v.visit(ctx, path); got != want {
			t.Errorf("%s: %s, want %s", path, got, want)
		}
	}
}

// A token ends for an open stream as well.
func TestAnOpenStreamEndsItsRightsWithItsToken(t *testing.T) {
	inVirtualTime(t, testAnOpenStreamEndsItsRightsWithItsToken)
}

func testAnOpenStreamEndsItsRightsWithItsToken(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	p := newProc(t, "1").withTLS(ca, 1, "").start()
	initAll(t, p, []*proc{p}, 1)
	sign, err := tokens.NewSigner()
	if err != nil {
		t.Fatal(err)
	}
	applyRights(t, p, fmt.Sprintf("  - {name: shop, grants: [{on: all, may: [read]}]}\ntokenKeys: [{name: k, key: %q}]\n", sign.Key()))
	token, err := sign.Token(pki.Identity{Cluster: ca.Cluster, Principal: "shop"}, time.Now(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	v := &visitor{name: "shop", files: pki.Files{CA: ca.File}, token: token}
	v.connect(t, p)
	s, err := rpc.OpenBatch(v.with(testContext(t)), v.conn, rpc.ClassClient)
	if err != nil {
		t.Fatal(err)
	}
	c := &opClient{t: t, s: s}
	get := wire.Op{Code: wire.OpGet, Shard: 2, Version: 1, Req: 1, Key: base.UserKey([]byte("k"))}
	for _, want := range []string{"", "the token expired", ""} { // the last one after the clock is put right
		c.send(get)
		resp, err := c.next()
		if err != nil || (resp.Flags&wire.FlagDenied != 0) != (want != "") || !strings.Contains(string(resp.Payload), want) {
			t.Errorf("%v %s %q, want %q", err, resp.Code, resp.Payload, want)
		}
		if p.Clock.SetOffset(2 * time.Hour); want != "" {
			p.Clock.SetOffset(0)
			time.Sleep(time.Second)
		}
	}
}
