package admin

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/authz"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/control"
	"github.com/shardd/shardd/node/internal/health"
	"github.com/shardd/shardd/node/internal/membership"
	"github.com/shardd/shardd/node/internal/recovery"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

// Cluster handles the RPCs about the cluster as a whole: its status, its version, and recovery from the loss of a quorum.
type Cluster struct {
	View       *control.View
	Dir        *placement.Directory
	Meta       *cluster.Meta
	Roster     *control.Roster
	Policy     *control.PolicyCache
	Store      *shard.Store
	Authorizer *authz.Authorizer
	Upgrader   *membership.Upgrader
	Recoverer  *recovery.Recoverer
	Self       cluster.Self
	Gate       *clusterversion.Gate
	LostWithin func(base.StoreID, time.Duration) bool // see transport.Transport
}

func (s *Cluster) ClusterStatus(ctx context.Context, req *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.ClusterStatus); !local {
		return resp, err
	}
	nodes, err := s.Roster.List(ctx)
	if err != nil {
		return nil, err
	}
	resp := &pb.ClusterStatusResponse{
		ClusterId: s.Self.Cluster.String(), Nodes: nodes, MetaLeader: uint64(s.Meta.Leader()), ClusterVersion: uint32(s.Gate.Active()),
		AccessVersion: s.Authorizer.Version(),
	}
	policy, _ := s.Policy.Current(ctx) // after an error, the previous policy is in force
	account := health.NewAccount(nodes, policy.Set)
	account.DoubtLost(s.LostWithin)
	settleBy := s.settleDeadline(ctx)
	for after := []byte(nil); ; {
		page, next, err := s.settledPage(ctx, after, account, settleBy)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		for _, info := range page {
			resp.Shards++
			switch {
			case info.creating:
				resp.ShardsCreating++
			case info.leader == 0:
				resp.ShardsWithoutLeader++
			}
			if !info.creating && account.HasReplicaDown(info.desc, &info.state) {
				resp.ShardsUnderReplicated++
			}
			account.Add(info.desc, &info.state, info.creating)
		}
		if after = next; next == nil {
			resp.Findings = account.Results()
			return resp, nil
		}
	}
}

// settlePoll is the pause between two looks at shards that await reports.
const settlePoll = 100 * time.Millisecond

// settleDeadline returns until when ClusterStatus waits for reports. That allows for the next report of every node, and for the early
// one by which a new leader confirms its followers.
func (s *Cluster) settleDeadline(ctx context.Context) time.Time {
	wait := min(s.Roster.ReportInterval*3/2, cluster.CallTimeout/2)
	if end, ok := ctx.Deadline(); ok {
		wait = min(wait, time.Until(end)/2)
	}
	return time.Now().Add(wait)
}

// settledPage returns a page of shards. Reports lag behind routine changes, so it reads the page again until each shard has been
// seen with all its reports, or until the deadline. It never assumes a state that was not reported.
func (s *Cluster) settledPage(ctx context.Context, after []byte, account *health.Account, deadline time.Time) ([]shardInfo, []byte, error) {
	var earlier []shardInfo
	awaits := func(info shardInfo) bool { return !info.creating && account.AwaitsReports(info.desc, &info.state) }
	for {
		page, next, err := s.Dir.ListShards(ctx, after, listPage)
		if err != nil {
			return nil, nil, err
		}
		settled := make(map[base.ShardID]shardInfo, len(earlier))
		for _, info := range slices.DeleteFunc(earlier, awaits) {
			settled[info.desc.Shard] = info
		}
		infos := shardInfos(page, s.View, s.Store)
		for i, info := range infos {
			if was, ok := settled[info.desc.Shard]; ok && awaits(info) {
				infos[i] = was
			}
		}
		if !slices.ContainsFunc(infos, awaits) || time.Until(deadline) <= 0 {
			return infos, next, nil
		}
		earlier = infos
		ctxutil.Sleep(ctx, min(settlePoll, time.Until(deadline)))
	}
}

// StatusFingerprint serves as health.Watcher.Fingerprint. It covers the records in the meta shard, the cached rules, the reports and
// broken connections. Extend it when the checks of ClusterStatus get another input.
func (s *Cluster) StatusFingerprint() string {
	meta, ok := s.Store.Summary(base.MetaShard)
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
