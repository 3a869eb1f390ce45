package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/port/authz"
)

// wantDeniedEverywhere fails the test unless a certificate is denied at the main port and at the HTTP address.
func wantDeniedEverywhere(t *testing.T, p *proc, v *visitor) {
	t.Helper()
	v.connect(t, p)
	ctx := testContext(t)
	for _, method := range []string{pb.KVService_Get_FullMethodName, pb.AdminService_ApplyAccess_FullMethodName, rpcpolicy.ClientStream} {
		if got := v.call(ctx, method, false); got != denied {
			t.Errorf("%s calls %s at %s: %s", v.name, method, p.name, got)
		}
	}
	if got := v.visit(ctx, "/metrics"); got != denied {
		t.Errorf("%s reads the metrics of %s: %s", v.name, p.name, got)
	}
}

// The node is killed as soon as it is a member, and restarts before any other node can tell it anything.
func TestAMemberHasTheFirstAccessDocumentWheneverItIsKilled(t *testing.T) {
	t.Parallel()
	for victim, name := range []string{"the founder", "an adopted node", "a node that joins"} {
		runInVirtualTime(t, name, func(t *testing.T) {
			ca := pkitest.New(t, base.ClusterID{})
			var ps []*proc
			for id := range base.StoreID(max(victim+1, 2)) {
				p := newProc(t, fmt.Sprint(id+1)).withTLS(ca, id+1, "")
				p.http = "127.0.0.1:0"
				ps = append(ps, p)
			}
			killed, seed := ps[victim], startSeed(t)
			killed.made = func(n *Node) {
				n.crash = func(point string) {
					if point == "ident written" {
						killed.powerOff(0, seed)
					}
				}
			}
			for i, p := range ps {
				if i == 2 {
					p.join = addrs(ps[:1])
				}
				p.start()
			}
			init := &pb.InitRequest{Nodes: addrs(ps[:2])}
			ctx, cancel := context.WithCancel(testContext(t))
			defer cancel()
			failure := make(chan error, 1)
			go func() {
				_, err := ps[0].admin().Init(ctx, init) // it may die with the founder
				failure <- err
			}()
			select {
			case <-killed.Done():
			case <-ctx.Done():
				t.Fatalf("the node has written no ident; init has returned %v", <-failure)
			}
			for _, p := range ps {
				p.halt()
			}
			killed.made = nil
			if v := killed.start().n.auth.Version(); v != 1 {
				t.Fatalf("the node restarts with version %d of the access document", v)
			}
			for _, p := range ps {
				if p != killed {
					p.start()
				}
			}
			eventually(t, "the caller of init is the admin", func(ctx context.Context) error {
				if _, err := ps[0].admin().Init(ctx, init); err != nil {
					return err
				}
				stored, err := ps[0].member().dir.Access(ctx)
				if err == nil && stored.By != "ops" {
					return fmt.Errorf("the meta shard has %+v", stored)
				}
				return err
			})
			for _, p := range ps[:2] {
				wantDeniedEverywhere(t, p, &visitor{name: "prometheus", files: ca.Client("prometheus")})
			}
		})
	}
}

func TestANodeThatRequiresTLSServesOnlyNodesUntilItHasAnAccessDocument(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "1").start()
		cluster, _ := base.ParseClusterID(initAll(t, p, []*proc{p}, 1).ClusterId)
		rows := newLedger(startSeed(t))
		rows.put(t, p, 1, 1)
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		ca := pkitest.New(t, cluster)
		p.http = "127.0.0.1:0"
		p.withTLS(ca, 1, "").start()
		asNode := &proc{t: t, conn: p.connect(dialAs(t, ca.Node(1))...)}
		settled(t, asNode, 1)

		if err := p.n.cfg.CheckData(); !errors.Is(err, errNoAccess) {
			t.Errorf("the check of the settings: %v", err)
		}
		wantDeniedEverywhere(t, p, &visitor{name: "ops", files: ca.Client("ops")})
		_, err := p.kv().Get(testContext(t), &pb.GetRequest{Key: []byte("k")})
		if status.Code(err) != codes.PermissionDenied || !strings.Contains(err.Error(), "shardctl access apply") {
			t.Errorf("the denial names no remedy: %v", err)
		}
		eventually(t, "the node is unready for that reason alone", func(context.Context) error {
			if err := p.n.checks.Ready(); err == nil || !strings.Contains(err.Error(), authz.ErrClosed.Error()) {
				return errors.Join(errPending, err)
			}
			return p.n.checks.Serves()
		})
		for _, c := range p.n.checks.Findings() {
			if c.Ok == (c.Name == "access") {
				t.Errorf("the check %s: %v", c.Name, c)
			}
		}

		applyRights(t, asNode, "")
		rows.check(t, p)
		awaitReady(t, p)
		if err := p.n.cfg.CheckData(); err != nil {
			t.Errorf("the check of the settings, with a document: %v", err)
		}
		wantDeniedEverywhere(t, p, &visitor{name: "prometheus", files: ca.Client("prometheus")})
	})
}
