package node

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/keyspace/users"
)

func TestATokenLastsWhileItIsUsed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _, root, blue, red := startTenants(t, 1)
		renewals := red.keepAliveStream(withEtcdToken(t.Context(), red.token), t)
		for i := range time.Duration(4) {
			ps[0].Clock.SetOffset(i * users.TokenTTL / 2)
			blue.must(nil, errors.Join(blue.get("blue/k", false), renewals.Send(&etcdpb.LeaseKeepAliveRequest{ID: 1})))
			red.must(renewals.Recv())
		}
		red.must(nil, red.get("red/k", false))
		wantEtcdError(t, "a token that was not used", root.get("k", false), etcdpb.ErrInvalidAuthToken)
		root = root.logIn("root", "root")
		root.must(root.UserDelete(root.ctx(), &etcdpb.AuthUserDeleteRequest{Name: "blue"}))
		wantEtcdError(t, "a token in use whose user is deleted", blue.get("blue/k", false), etcdpb.ErrInvalidAuthToken)
	})
}

func TestOneTenantLeavesWatchesForAnother(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, func(cfg *Config) { cfg.Settings.MemoryBytes = 256 << 20 })[0]
		nobody := usersAt(dialPort(t, p.etcdAddr, nil), t)
		nobody.addUser("root", "root", "root")
		nobody.addTenant("blue")
		nobody.enable()
		leaked := testutil.Result(nobody.Watch(nobody.logIn("root", "root").ctx()))(t)
		for refused := false; !refused; {
			const batch = 256
			for range batch {
				testutil.Must(t, leaked.SendMsg(sampleRequest(etcdpb.Watch_Watch_FullMethodName)))
			}
			for range batch {
				refused = testutil.Result(leaked.Recv())(t).Canceled
			}
		}
		if reason := nobody.logIn("blue", "blue").watchDenial("blue/k", ""); reason != "" {
			t.Error(reason)
		}
		for _, u := range p.n.auth.Quotas.Usage() {
			if !strings.Contains(u.Who.Host, "user") && u.Used[quota.Streams] > 0 {
				t.Errorf("the stream of a user counts for all %s", u.Who)
			}
		}
	})
}

func TestADeletedUserObservesNoFirstLeader(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		_, ports, root, blue, _ := startTenants(t, 1)
		elections, name := etcdpb.NewElectionClient(ports[0].conn), []byte("blue/e")
		leaders := testutil.Result(elections.Observe(blue.ctx(), &etcdpb.LeaderRequest{Name: name}))(t)
		time.Sleep(time.Second)
		root.must(root.UserDelete(root.ctx(), &etcdpb.AuthUserDeleteRequest{Name: "blue"}))
		root.must(elections.Campaign(root.ctx(), &etcdpb.CampaignRequest{Name: name}))
		_, err := leaders.Recv()
		wantEtcdError(t, "the observer", err, etcdpb.ErrInvalidAuthToken)
	})
}

func TestACallerIsBothItsPrincipalAndItsUser(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSecuredPort(t, "require", testKeyspace)
		const reader = "  - {name: reader, grants: [{on: all, may: read}]}\n"
		p.grant(reader + "  - {name: root, grants: [{on: all, may: read}]}")
		ops, early := usersAt(p.as("ops"), t), usersAt(p.as("reader"), t).logIn("blue", "blue")
		ops.addUser("root", "", "root")
		ops.addTenant("blue")
		ops.enable()
		wantEtcdError(t, "a login from before AuthEnable", early.put("blue/k", 0), etcdpb.ErrInvalidAuthToken)
		ops.must(nil, errors.Join(early.get("k", false), early.logIn("blue", "blue").put("blue/k", 0)))

		outcomes := map[string]string{"root": "ok", "reader": "denied", "blue": "denied"}
		for who, outcome := range outcomes {
			err := readToEnd[*etcdpb.SnapshotResponse](p.as(who).Snapshot(testContext(t), &etcdpb.SnapshotRequest{}))
			if (err == nil) != (outcome == "ok") {
				t.Errorf("the snapshot of %s: %v", who, err)
			}
		}

		watch := p.as("root").watchKey(t.Context(), t, 0)
		p.grant(reader)
		_, err := watch.Recv()
		wantPortError(t, "a user that has lost its grant", err, codes.Unavailable, "call again")
		p.as("root").watchKey(t.Context(), t, 0)

		ops.must(nil, p.term())
		text, lines := auditLines(t, p.auditLog)
		for who, outcome := range outcomes {
			all := find(lines, map[string]any{"who": who, "call": "etcd Snapshot"})
			if len(all) != 1 || all[0]["outcome"] != outcome {
				t.Errorf("want one snapshot of %s, which is %s:\n%s", who, outcome, text)
			}
		}
	})
}

func TestUsersWithOneCertificateHaveSharesOfItsRate(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSecuredPort(t, "require", testKeyspace)
		p.grant("  - {name: app, grants: [{on: all, may: read}], limits: {requests: 40}}")
		ops, app := usersAt(p.as("ops"), t), usersAt(p.as("app"), t)
		ops.addUser("root", "", "root")
		ops.addTenant("blue")
		ops.addTenant("red")
		ops.enable()
		blue, red := app.logIn("blue", "blue"), app.logIn("red", "red")
		var refusal error
		for range 100 {
			if err := blue.get("blue/k", false); err != nil {
				refusal = err
			}
		}
		wantPortError(t, "the busy user", refusal, codes.ResourceExhausted, "user blue of keyspace")
		for range 5 {
			red.must(nil, red.get("red/k", false))
		}
	})
}

func TestACallThatWaitsForAQuorumKeepsItsUser(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _, root, _, _ := startTenants(t, 3)
		for _, p := range ps {
			p.kill(100, 1)
		}
		log, tune := filepath.Join(t.TempDir(), "audit.log"), ps[0].tune
		ps[0].tune = func(cfg *Config) {
			tune(cfg)
			cfg.Audit.Log = log
		}
		ps[0].start()
		root = root.at(dialPort(t, ps[0].etcdAddr, nil, grpc.WithDefaultCallOptions(grpc.WaitForReady(true))))
		added := make(chan error)
		go func() {
			_, err := root.RoleAdd(root.ctx(), &etcdpb.AuthRoleAddRequest{Name: "late"})
			added <- err
		}()
		time.Sleep(1100 * time.Millisecond) // a call that needs no quorum waits for a second
		ps[1].start()
		ps[2].start()
		root.must(nil, errors.Join(<-added, ps[0].term()))
		if text, _ := auditLines(t, log); !strings.Contains(string(text), `"as":"root"`) {
			t.Errorf("the audit log does not name the user:\n%s", text)
		}
	})
}
