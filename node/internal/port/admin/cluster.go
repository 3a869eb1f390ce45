package admin

import (
	"context"
	"fmt"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/node/internal/cluster/recovery"
	"github.com/shardd/shardd/node/internal/port/authz"
	"github.com/shardd/shardd/placement"
)

// Cluster handles the RPCs about the cluster as a whole: its status, its version, and recovery from the loss of a quorum.
type Cluster struct {
	View       *control.DriverView
	Dir        *placement.Directory
	Meta       *cluster.Meta
	Roster     *control.Roster
	Policy     *control.PolicyCache
	Store      localReplicas
	Authorizer *authz.Authorizer
	Upgrader   *membership.Upgrader
	Recoverer  *recovery.Recoverer
	Self       cluster.Self
	Gate       *clusterversion.Gate
	Readiness  *SharedStatus
	LostWithin func(base.StoreID, time.Duration) bool // see transport.Transport
}

// StatusFingerprint serves as health.Watcher.Fingerprint. It covers the records in the meta shard, the cached rules, the reports and
// broken connections. Extend it when the checks of ClusterStatus get another input.
func (s *Cluster) StatusFingerprint() string {
	meta, ok := s.Store.Status(base.MetaShard)
	if !ok || meta.Desc == nil {
		return ""
	}
	return fmt.Sprintln(meta.Applied, s.Policy.Cached().Revision, s.View.Fingerprint(meta.Desc, s.LostWithin))
}

func (s *Cluster) ClusterVersion(ctx context.Context, req *pb.ClusterVersionRequest) (*pb.ClusterVersionResponse, error) {
	return cluster.CallMetaLeader(ctx, s.Meta, req, s.Upgrader.Status, pb.AdminServiceClient.ClusterVersion)
}

func (s *Cluster) SetClusterVersion(ctx context.Context, req *pb.SetClusterVersionRequest) (*pb.SetClusterVersionResponse, error) {
	return cluster.CallMetaLeader(ctx, s.Meta, req, s.Upgrader.Set, pb.AdminServiceClient.SetClusterVersion)
}

func (s *Cluster) RecoverQuorum(ctx context.Context, req *pb.RecoverQuorumRequest) (*pb.RecoverQuorumResponse, error) {
	return s.Recoverer.RecoverQuorum(ctx, req)
}
