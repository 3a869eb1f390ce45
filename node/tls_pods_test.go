package node

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

// inPod gives the next start of a node the pod's name and a certificate.
func (p *proc) inPod(f pki.Files) *proc {
	p.tune = func(c *Config) {
		c.Name, c.Settings.NoBalance = p.name, false
		c.TLS = TLS{Cert: f.Cert, Key: f.Key, CA: f.CA}
	}
	return p
}

// newPod returns the machine of the pod db-N.
func newPod(t *testing.T, ca *pkitest.CA, ordinal int, f pki.Files) *proc {
	p := newProc(t, fmt.Sprint("db-", ordinal)).inPod(f)
	p.http = "127.0.0.1:0"
	p.dial = dialAs(t, ca.Issue(pki.Request{Identity: pki.Identity{Cluster: ca.Cluster, Principal: "ops"}}))
	return p
}

// startPods starts a cluster in the pods db-0 to db-2, and returns their certificates too. That of db-1 names the node n2.
func startPods(t *testing.T, ca *pkitest.CA) (ps []*proc, files []pki.Files) {
	files = []pki.Files{ca.Pod("db-0"), ca.Issue(pki.Request{Identity: pki.Identity{Cluster: ca.Cluster, Node: 2}}), ca.Pod("db-2")}
	for i, f := range files {
		ps = append(ps, newPod(t, ca, i, f).start())
	}
	initAll(t, ps[0], ps, 1)
	awaitReady(t, ps...)
	for _, p := range ps {
		p.join = addrs(ps)
	}
	return ps, files
}

func wantID(t *testing.T, p *proc, want uint64) {
	t.Helper()
	awaitReady(t, p)
	if got := p.id(t); got != want {
		t.Fatalf("%s is n%d, want n%d", p.name, got, want)
	}
}

// actAs returns the code with which a node responds to a request that claims to come from another node.
func actAs(t *testing.T, at *proc, f pki.Files, claimed base.StoreID) codes.Code {
	_, err := pb.NewInternalServiceClient(at.connect(dialAs(t, f)...)).Inventory(testContext(t), &pb.InventoryRequest{
		ClusterId: at.member().cluster[:], AskingNode: uint64(claimed),
	})
	return status.Code(err)
}

func removeDead(ctx context.Context, at *proc, id uint64) error {
	_, err := at.admin().RemoveNode(ctx, &pb.RemoveNodeRequest{NodeId: id, Dead: true})
	return err
}

func TestTheCertificateOfAPodCoversOnlyItsOwnNodes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca := pkitest.NewForAnyCluster(t)
		ps, files := startPods(t, ca)
		wantID(t, ps[2], 3)
		volume := ps[2].mount(engine.NewMemFS())
		wantID(t, ps[2], 1003)
		awaitRetired(t, ps, 3)
		for claimed, want := range map[base.StoreID]codes.Code{1003: codes.OK, 1: codes.Unauthenticated, 1002: codes.Unauthenticated} {
			if got := actAs(t, ps[1], files[2], claimed); got != want {
				t.Errorf("db-2 as %s: %s, want %s", claimed, got, want)
			}
		}
		if got := actAs(t, ps[0], files[1], 1002); got != codes.Unauthenticated {
			t.Errorf("the certificate of n2 as n1002: %s", got)
		}

		// Both nodes have used one certificate, so the removal of one would shut out the other.
		if err := removeDead(testContext(t), ps[0], 3); err == nil || !strings.Contains(err.Error(), "would also shut out n1003") {
			t.Errorf("the removal of n3: %v", err)
		}
		ps[2].mount(volume)
		wantID(t, ps[2], 3)
		awaitRetired(t, ps)

		testutil.Must(t, ps[2].term())
		if err := ps[2].inPod(ca.Pod("db-3")).Start(ps[2].build); err == nil || !strings.Contains(err.Error(), "whose nodes are n4, n1004") {
			t.Errorf("n3 in the pod db-3: %v", err)
		}
	})
}

func TestARemovalShutsOutTheEarlierCertificatesOfAPod(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca := pkitest.NewForAnyCluster(t)
		ps, _ := startPods(t, ca)
		at, machine := ps[0], ps[2]
		time.Sleep(time.Second)
		renewed := ca.Pod("db-2") // no node has seen it
		time.Sleep(time.Second)
		successor := ca.Pod("db-2")
		machine.inPod(successor).mount(engine.NewMemFS())
		wantID(t, machine, 1003)
		awaitRetired(t, ps, 3)

		ctx := t.Context()
		old := &visitor{name: "n3", files: renewed}
		old.connect(t, at)
		wantAll := func(want string) {
			t.Helper()
			if got := untilTold(ctx, func() string { return old.visit(ctx, "GET /v1/kv") }); got != want {
				t.Errorf("a read over HTTP: %s, want %s", got, want)
			}
			if got := untilTold(ctx, func() string { return old.operate(ctx) }); got != want {
				t.Errorf("an operation: %s, want %s", got, want)
			}
		}
		wantAll(letIn)
		stream := testutil.Result(rpc.OpenBatch(ctx, old.conn, rpc.ClassNode))(t)

		// One node misses the removal, and learns of it later.
		testutil.Must(t, ps[1].term())
		eventually(t, "n3 is removed", func(ctx context.Context) error { return removeDead(ctx, at, 3) })
		if _, err := stream.Recv(); err == nil {
			t.Error("an open stream goes on")
		}
		wantAll(denied)
		ps[1].start()
		awaitReady(t, ps...)
		newLedger(0).put(t, machine, 3, 1)

		// Each node has the removal on disk, so it needs no other node to enforce it.
		for _, p := range ps {
			testutil.Must(t, p.term())
		}
		for _, p := range ps[:2] {
			p.start()
			if got := actAs(t, p, renewed, 1003); got != codes.Unauthenticated {
				t.Errorf("the key of n3 as n1003 at %s: %s", p.name, got)
			}
			testutil.Must(t, p.term())
		}
		for _, p := range ps {
			p.start()
		}
		awaitReady(t, ps...)

		// Without a successor, all certificates until the removal are shut out.
		testutil.Must(t, machine.term())
		time.Sleep(time.Second)
		unseen := ca.Pod("db-2")
		eventually(t, "n1003 is removed", func(ctx context.Context) error { return removeDead(ctx, at, 1003) })
		for _, f := range []pki.Files{renewed, successor, unseen} {
			machine.SetDisk(engine.NewMemFS())
			<-machine.inPod(f).start().Done()
			if err := machine.Wait(); err == nil || !strings.Contains(err.Error(), "before n1003 was removed") {
				t.Errorf("a join with an earlier certificate: %v", err)
			}
		}
		time.Sleep(time.Second)
		machine.inPod(ca.Pod("db-2")).start()
		wantID(t, machine, 2003)
		testutil.Must(t, removeDead(testContext(t), at, 1003)) // a repetition leaves the new node alone
		if got := actAs(t, at, ca.Pod("db-2"), 2003); got != codes.OK {
			t.Errorf("a new certificate as n2003: %s", got)
		}
		awaitReady(t, ps...)
	})
}
