package node

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

func TestAHostNameOfAnotherKeyspaceNeverLeadsToTheGrantedOne(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startSecuredPort(t, "require", ""), testContext(t)
		p.grant("  - {name: app, grants: [{on: {prefix: _etcd/test/}, may: [read, write]}]}")
		put := func(host string) error {
			_, err := p.as("app", grpc.WithAuthority(host)).Put(ctx, &etcdpb.PutRequest{Key: []byte("k")})
			return err
		}
		// The certificate covers only the names below db1.example.com, so the client must not verify this one.
		web := webClient(t, p.tlsWith(p.ca.Client("app")))
		readAtNode := func() {
			t.Helper()
			wantHTTP(t, sendHTTP(t, web, "https://"+p.etcdAddr+"/v3/kv/range", strings.NewReader(`{"key":"aw=="}`),
				"Host", "db1.example.com", "Connection", "close"), 200, `"count":`)
		}
		if err := put("test.db1.example.com"); err != nil {
			t.Fatal(err)
		}
		readAtNode()
		wantPortError(t, "before the creation", put("events.db1.example.com"), codes.NotFound, `begins with "events", but no keyspace`)
		wantPortError(t, "an invalid name", put("1st.db1.example.com"), codes.NotFound, `begins with "1st"`)

		mustCreateKeyspace(p.etcdProc, "events")
		mustCreateKeyspace(p.etcdProc, "db1")
		wantEtcdError(t, "without a grant", put("events.db1.example.com"), etcdpb.ErrPermissionDenied)
		readAtNode()

		if err := p.member().keyspaceManager().Delete(ctx, "events"); err != nil {
			t.Fatal(err)
		}
		wantPortError(t, "after the deletion", put("events.db1.example.com"), codes.NotFound, "no keyspace has that name")
		resp, err := p.as("app").Range(ctx, &etcdpb.RangeRequest{Key: []byte("k")})
		if err != nil || resp.Kvs[0].Version != 1 {
			t.Errorf("the granted keyspace has %v, %v", resp, err)
		}
	})
}

func TestABoundEtcdPortRefusesTheHostNameOfAnotherKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startEtcd(t, 1, nil)[0], testContext(t)
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		p.made = func(n *Node) { n.addr = "db1.example.com:7000" }
		p.start().ready()
		p.countKeys()
		read := func(host string) error { return dialPort(t, p.etcdAddr, nil, grpc.WithAuthority(host)).readKey(ctx) }
		for _, host := range []string{"db1.example.com:2379", "test.db1.example.com", "etcd.example.com", "localhost", p.etcdAddr} {
			if err := read(host); err != nil {
				t.Errorf("%s: %v", host, err)
			}
		}
		wantPortError(t, "another keyspace", read("Events.db1.example.com.:2379"), codes.NotFound, "serves only the keyspace test")
	})
}

func TestApplyingAccessWarnsIfPlainHostNamesLeadElsewhere(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSecuredPort(t, "require", "")
		document := func(grants ...string) string {
			for i, prefix := range grants {
				grants[i] = "{on: {prefix: " + prefix + "}, may: read}"
			}
			return "principals:\n  - {name: ops, grants: [{admin: true}]}\n  - {name: app, grants: [" + strings.Join(grants, ", ") + "]}\n"
		}
		for _, step := range []struct{ yaml, want string }{
			{document("shop/"), ""},
			{document("_etcd/kube/"), ""},
			{document("_etcd/kube/", "shop/"), ""},
			{document("_etcd/kube/", "_etcd/events/"), "principal app gets a second keyspace, so its grants no longer choose kube"},
			{document("_etcd/kube/", "_etcd/events/", "_etcd/pods/"), ""},
			{document("_etcd/events/"), "principal app keeps only the keyspace events"},
			{document("_etcd/kube/"), "principal app moves from the keyspace events to kube"},
			{document("shop/"), "principal app loses its only keyspace, kube"},
		} {
			for _, dryRun := range []bool{true, false} {
				resp, err := p.admin().ApplyAccess(testContext(t), &pb.ApplyAccessRequest{Yaml: step.yaml, DryRun: dryRun})
				got := slices.DeleteFunc(resp.GetWarnings(), func(w string) bool { return !strings.Contains(w, "keyspace") })
				if text := strings.Join(got, "\n"); err != nil || len(got) > 1 || !strings.HasPrefix(text, step.want) || step.want == "" && text != "" {
					t.Errorf("%s(dry run: %t): got %q, %v, want %q", step.yaml, dryRun, got, err, step.want)
				}
			}
		}
	})
}
