package node

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/port/authz"
)

const accessText = `principals:
  - name: ops
    grants: [{admin: true}]
  - name: shop
    grants: [{on: {prefix: shop/}, may: [read]}]
`

// metaLeader returns the member that leads the meta shard.
func metaLeader(t *testing.T, ps []*proc) (lead *member) {
	t.Helper()
	eventually(t, "a leader of the meta shard", func(context.Context) error {
		for _, p := range ps {
			if m := p.n.member.Load(); m != nil {
				if term, leads := m.meta.Leads(); leads {
					m.reports.EnterTerm(term)
					lead = m
					return nil
				}
			}
		}
		return fmt.Errorf("none")
	})
	return lead
}

// applyAs applies an access document in the name of a principal.
func applyAs(t *testing.T, ps []*proc, principal, yaml string) (resp *pb.ApplyAccessResponse, err error) {
	t.Helper()
	return metaLeader(t, ps).access.Apply(testContext(t), caller.Identity{Principal: principal}, &pb.ApplyAccessRequest{Yaml: yaml})
}

func (p *proc) allows(principal string, verb access.Verb, key string) bool {
	held := p.n.auth.Document()
	return held == nil || held.Set.Of(principal).MayKey(verb, []byte(key))
}

func TestAnAccessDocumentReachesAllNodesAndStays(t *testing.T) {
	inVirtualTime(t, testAnAccessDocumentReachesAllNodesAndStays)
}

func testAnAccessDocumentReachesAllNodesAndStays(t *testing.T) {
	ps := startSettled(t, 3, 1)
	ctx := testContext(t)
	if r, err := ps[1].admin().GetAccess(ctx, &pb.GetAccessRequest{}); err != nil || r.Version != 0 || r.Yaml != "" {
		t.Fatalf("at first: %v %v", r, err)
	}
	if r, err := ps[1].admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: accessText, DryRun: true}); err != nil ||
		len(r.Diff) != 4 || len(r.Warnings) != 2 || !strings.HasPrefix(r.Warnings[1], "error: applying an access document") {
		t.Errorf("tried: %v %v", r, err)
	}
	if _, err := ps[1].admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: accessText}); status.Code(err) !=
		codes.FailedPrecondition || !strings.Contains(err.Error(), "requires a client certificate") {
		t.Errorf("applied by somebody without a name: %v", err)
	}
	if _, err := ps[1].admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: "principals: []"}); status.Code(err) !=
		codes.InvalidArgument || !strings.Contains(err.Error(), "has no admin") {
		t.Errorf("a document without an admin: %v", err)
	}

	began := time.Now()
	r, err := applyAs(t, ps, "ops", accessText)
	if err != nil || r.Version != 1 || len(r.Behind) > 0 {
		t.Fatalf("applied: %v %v", r, err)
	}
	t.Logf("on all nodes after %s", time.Since(began))
	for _, p := range ps {
		if !p.allows("shop", access.Read, "shop/1") || p.allows("shop", access.Read, "other") {
			t.Errorf("%s decides by another document", p.name)
		}
	}
	if _, err := ps[2].admin().GetAccess(ctx, &pb.GetAccessRequest{}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("asked by somebody without a name: %v", err)
	}
	people := &metaLeader(t, ps).admin
	got, err := people.GetAccess(ctx, &pb.GetAccessRequest{})
	if err != nil || got.Yaml != "version: 1\n"+accessText || got.AppliedBy != "ops" || len(got.Behind) > 0 {
		t.Errorf("%v %v", got, err)
	}
	if x, err := people.ExplainAccess(ctx, &pb.ExplainAccessRequest{Principal: "shop", Key: []byte("shop/1"), May: "write"}); err != nil ||
		x.Allowed || !strings.Contains(x.Remedy, "{on: {key: shop/1}, may: [write]}") || x.Version != 1 {
		t.Errorf("explained: %v %v", x, err)
	}

	if r, err := applyAs(t, ps, "ops", accessText); err != nil || r.Version != 1 || len(r.Diff) > 0 {
		t.Errorf("the same again: %v %v", r, err)
	}
	if _, err := applyAs(t, ps, "ops", "version: 7\n"+accessText+"# more\n"); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("made from another version: %v", err)
	}
	next := strings.Replace(got.Yaml, "shop/", "store/", 1)
	if r, err := applyAs(t, ps, "ops", next); err != nil || r.Version != 2 || !slices.Contains(r.Diff,
		"+ shop may read: keys with prefix store/") {
		t.Errorf("the next: %v %v", r, err)
	}
	if _, err := applyAs(t, ps, "ops", strings.Replace(got.Yaml, "shop/", "lost/", 1)); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("a change that would undo another: %v", err)
	}

	// A node alone finds no leader, and decides as before.
	for _, p := range ps {
		p.kill(0, 1)
	}
	ps[2].tune = func(c *Config) { c.TLS.Mode = "off" }
	ps[2].start()
	eventually(t, "a node that serves alone", func(context.Context) error {
		if ps[2].n.member.Load() == nil {
			return fmt.Errorf("not yet")
		}
		return nil
	})
	if !ps[2].allows("shop", access.Read, "store/1") || ps[2].allows("shop", access.Read, "shop/1") {
		t.Error("a restart has changed who may do what")
	}
	// Others that find no leader either learn from it.
	response, err := ps[2].n.member.Load().receiver.Report(ctx, &pb.ReportRequest{NodeId: 1, AccessVersion: 1})
	if err != nil || !response.NotLeader || len(response.Access) == 0 {
		t.Errorf("a node with an older document is told %v, %v", response, err)
	}
}

// An empty Behind says that the document is in force everywhere. A new leader of the meta shard has no reports to tell that by, and
// it gets the calls again whose response was lost with the old one.
//
// This test runs on the real clock, because it holds a mutex of the node, and waiting for a mutex stops virtual time.
func TestANewMetaLeaderNamesTheNodesThatLackTheAccessDocument(t *testing.T) {
	t.Parallel()
	ps := startProcs(t, 1)
	initAll(t, ps[0], ps, 1)
	late := newProc(t, "late") // it gets no replica, and so cannot lead
	late.join = addrs(ps)
	late.start().ready()
	settled(t, ps[0], 1)
	lead := metaLeader(t, ps)
	want := []uint64{uint64(late.store())}
	// The node serves, but cannot store a document: its authorizer blocks on the log line that comes before the write.
	unread, blocked := io.Pipe()
	defer unread.Close()
	m := late.member()
	m.n.auth.Attach(authz.Member{
		Cluster: m.cluster, IsRemoved: m.addresses.IsFenced, IsRetired: m.addresses.IsRetired, OnRecorded: func() {},
		Logger: slog.New(slog.NewTextHandler(blocked, nil)),
	})
	for _, call := range []string{"first", "repeated"} {
		lead.reports.Latest.Reset()
		if r, err := applyAs(t, ps, "ops", accessText); err != nil || r.Version != 1 || !slices.Equal(r.Behind, want) {
			t.Errorf("%s call: %v, %v; want %v behind", call, r, err, want)
		}
	}
	lead.reports.Latest.Reset()
	if r, err := lead.admin.GetAccess(testContext(t), &pb.GetAccessRequest{}); err != nil || !slices.Equal(r.Behind, want) {
		t.Errorf("get: %v, %v; want %v behind", r, err, want)
	}
}

func TestAnApplyOfAccessThatOutlivesItsLeadershipLearnsWhoHasTheDocument(t *testing.T) {
	inVirtualTime(t, testAnApplyOfAccessThatOutlivesItsLeadershipLearnsWhoHasTheDocument)
}

func testAnApplyOfAccessThatOutlivesItsLeadershipLearnsWhoHasTheDocument(t *testing.T) {
	ps := securedProcs(t, pkitest.New(t, base.ClusterID{}), 3)
	applyRights(t, ps[0], "  - {name: shop}\n")
	eventually(t, "a node that does not lead finds only the one behind of which nothing is known", func(ctx context.Context) error {
		lead := metaLeader(t, ps)
		former := ps[slices.IndexFunc(ps, func(p *proc) bool { return p.member() != lead })].member()
		if behind := former.access.Await(ctx, []uint64{1, 2, 3, 9}, former.n.auth.Version()); !slices.Equal(behind, []uint64{9}) {
			return fmt.Errorf("%v are behind", behind)
		}
		return nil
	})
}
