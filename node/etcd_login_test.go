package node

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/testutil"
)

func (c *portClient) tryLogin(ctx context.Context) error {
	_, err := c.Authenticate(ctx, &etcdpb.AuthenticateRequest{Name: "blue", Password: "blue"})
	return err
}

// wantRetriedLogin checks that etcd's Go client keeps its watches after an error. It drops the code of an error with one of etcd's texts.
func wantRetriedLogin(t *testing.T, err error, cause string) {
	t.Helper()
	if status.Code(err) != codes.Unavailable || strings.HasPrefix(etcdpb.Text(err), "etcdserver:") || !strings.Contains(err.Error(), cause) {
		t.Errorf("got %v, want an error with %q after which etcd's client tries again", err, cause)
	}
}

func TestALoginWithoutAQuorumIsRetried(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, ports, _, _, _ := startTenants(t, 3)
		for _, p := range ps {
			p.kill(100, 1)
		}
		ps[0].start()
		ports[0] = dialPort(t, ps[0].etcdAddr, nil, grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
		began := time.Now()
		wantRetriedLogin(t, ports[0].tryLogin(testContext(t)), "no leader")
		if took := time.Since(began); took > waitTimeout/2 {
			t.Errorf("the error came after %s, close to the caller's deadline", took)
		}
		needsLeader := metadata.AppendToOutgoingContext(testContext(t), etcdpb.RequireLeaderKey, etcdpb.RequireLeaderValue)
		wantEtcdError(t, "a caller that requires a leader", ports[0].tryLogin(needsLeader), etcdpb.ErrNoLeader)
		ps[1].start()
		eventually(t, "a login with a quorum", ports[0].tryLogin)
	})
}

func TestALoginAtALimitIsRetried(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startSecuredPort(t, "require", testKeyspace), testContext(t)
		p.grant("  - {name: app, grants: [{on: all, may: read}], limits: {connections: 1, streams: 1}}")
		c := p.as("app")
		c.watchKey(ctx, t, 0)
		wantRetriedLogin(t, c.tryLogin(ctx), "streams")
		wantRetriedLogin(t, p.as("app").tryLogin(ctx), "connections")
		both := p.tlsWith(p.ca.Client("app"))
		both.NextProtos = []string{"http/1.1", "h2"}
		wantRetriedLogin(t, dialPort(t, p.etcdAddr, both).tryLogin(ctx), "connections")
	})
}

func TestALoginToAnInactiveKeyspaceIsRetriedUnlessThatRevealsIt(t *testing.T) {
	for name, bound := range map[string]string{"bound port": "next", "host name": ""} {
		runInVirtualTime(t, name, func(t *testing.T) {
			p, ctx := startSecuredPort(t, "require", bound, withOptionalUserCerts), testContext(t)
			_, err := pb.NewKeyspaceImportServiceClient(p.conn).BeginKeyspaceImport(ctx, &pb.BeginKeyspaceImportRequest{Name: "next", Revision: 1})
			testutil.Must(t, err)
			err = p.as("", grpc.WithAuthority("next.db1.example.com")).tryLogin(ctx)
			if bound == "" {
				wantEtcdError(t, "a stranger", err, etcdpb.ErrAuthFailed)
			} else {
				wantRetriedLogin(t, err, "not active")
			}
		})
	}
}
