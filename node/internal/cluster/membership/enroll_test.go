package membership

import (
	"errors"
	"log/slog"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/placement"
)

var testCluster = base.ClusterID{1}

// emptyNode returns the configuration of an Enroller on an empty store.
func emptyNode(t *testing.T) EnrollerConfig {
	t.Helper()
	log, gate := slog.New(slog.DiscardHandler), clusterversion.NewGate(clusterversion.Oldest)
	eng, err := engine.Open(engine.Options{Dir: "d", FS: engine.NewMemFS(), Gate: gate, Logger: log})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { eng.Close() })
	return EnrollerConfig{
		Certificate: func() pki.Identity { return pki.Identity{} }, Engine: eng, Logger: log,
		Versions:   &LocalVersions{Supported: clusterversion.Own, Gate: gate, Engine: eng},
		CrashPoint: func(string) error { return nil }, OnAccess: func([]byte) {},
	}
}

// adoption returns the request that makes a node a member of a cluster of n1 and n2.
func adoption(t *testing.T, c base.ClusterID, node uint64) *pb.AdoptRequest {
	t.Helper()
	f, err := placement.NewNumberedBootstrap(placement.Cluster{ID: c}, []placement.Node{{Address: "a:1"}, {Address: "b:1"}}, nil)
	if err != nil {
		t.Fatal(err)
	}
	meta, _ := f.Descriptors()
	return &pb.AdoptRequest{
		ClusterId: c[:], NodeId: node, MetaDescriptor: meta.Append(nil), Addresses: map[uint64]string{1: "a:1", 2: "b:1"},
		Versions: &pb.Versions{Cluster: uint32(clusterversion.Oldest)},
	}
}

func TestANodeIsAdoptedOnlyOnce(t *testing.T) {
	e := NewEnroller(emptyNode(t))
	for _, c := range []struct {
		what string
		req  *pb.AdoptRequest
		want codes.Code
	}{
		{"first adoption", adoption(t, testCluster, 2), codes.OK},
		{"retry", adoption(t, testCluster, 2), codes.OK},
		{"another id", adoption(t, testCluster, 1), codes.FailedPrecondition},
		{"another cluster", adoption(t, base.ClusterID{2}, 2), codes.FailedPrecondition},
	} {
		if _, err := e.Adopt(t.Context(), c.req); status.Code(err) != c.want {
			t.Errorf("%s: %v, want %s", c.what, err, c.want)
		}
	}
	select {
	case <-e.Enrolled():
	default:
		t.Error("the node is not enrolled")
	}
}

func TestACrashBeforeTheIdentLeavesAnEmptyNode(t *testing.T) {
	cfg := emptyNode(t)
	crashing := cfg
	crashing.CrashPoint = func(name string) error { return errors.New(name) }
	if _, err := NewEnroller(crashing).Adopt(t.Context(), adoption(t, testCluster, 2)); err == nil {
		t.Fatal("the adoption passed the crash point")
	}
	e := NewEnroller(cfg)
	if e.Waiting() != WaitingText {
		t.Errorf("the node is %s, want %s", e.Waiting(), WaitingText)
	}
	if _, err := e.Adopt(t.Context(), adoption(t, base.ClusterID{2}, 1)); err != nil {
		t.Errorf("adoption by another cluster: %v", err)
	}
}

func TestOnlyAPeerWithAllItsStateIsVerified(t *testing.T) {
	cfg := emptyNode(t)
	if _, err := NewEnroller(cfg).Adopt(t.Context(), adoption(t, testCluster, 2)); err != nil {
		t.Fatal(err)
	}
	r := NewRollbackDetector(RollbackConfig{
		Engine: cfg.Engine, OnAccess: func([]byte) {}, Stopping: func() bool { return false },
		Logger: cfg.Logger, Registerer: prometheus.NewRegistry(),
	})
	const run = 77 // the process of n1 whose ping has reported the write counter 10
	r.NotePeerCounter(1, 10, run)
	for _, c := range []struct {
		what string
		own  *pb.Memory
		want bool
	}{
		{"an old copy", &pb.Memory{Tally: 9, Lives: []*pb.Life{{Id: run}}}, false},
		{"an old copy that has counted on", &pb.Memory{Tally: 20, Lives: []*pb.Life{{Id: run}, {Id: 78, From: 9}}}, false},
		{"the latest directory", &pb.Memory{Tally: 10, Lives: []*pb.Life{{Id: run}}}, true},
	} {
		_, err := r.Recall(t.Context(), &pb.RecallRequest{ClusterId: testCluster[:], NodeId: 1, AskedNodeId: 2, Own: c.own})
		if agrees := len(r.agreeingPeers()) > 0; err != nil || agrees != c.want {
			t.Errorf("%s: verified %t (%v), want %t", c.what, agrees, err, c.want)
		}
	}
	if r.isVerified(1) {
		t.Error("Raft messages may pass before the other witnesses were asked")
	}
	if err := r.CheckAtStart(t.Context()); err != nil || !r.isVerified(1) {
		t.Errorf("after a round: verified %t (%v)", r.isVerified(1), err)
	}
}
