package admin

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/node/internal/cluster/health"
	"github.com/shardd/shardd/placement/stores"
)

// The status counts every shard. The index in the meta shard is complete, but slow to read. The reports in memory are quick, but
// lack the shards whose nodes are all down. So a census takes turns: it reads a page of the index, and then follows the reports until
// it meets a gap, or a shard whose reports are due. The first page covers a small cluster.

const (
	// gapPage is the size of the first page at a gap. The following pages double.
	gapPage = 16
	// mostGroups bounds the memory of a census whose shards are all different.
	mostGroups = 1 << 16
	// censusesAtOnce bounds the censuses for the readiness of nodes. After a restart of many nodes, the others share their results.
	censusesAtOnce = 3
)

func (s *Cluster) ClusterStatus(ctx context.Context, req *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error) {
	return readReports(ctx, s.Meta, req, s.clusterStatus, pb.AdminServiceClient.ClusterStatus)
}

func (s *Cluster) clusterStatus(ctx context.Context, req *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error) {
	if req.ReadinessOf == 0 {
		return s.fullStatus(ctx, req)
	}
	all, err := s.Readiness.get(ctx, s.takeCensus)
	if err != nil {
		return nil, err
	}
	return &pb.ClusterStatusResponse{
		Nodes:  slices.DeleteFunc(slices.Clone(all.Nodes), func(n *pb.NodeInfo) bool { return n.NodeId != req.ReadinessOf }),
		Shards: all.Shards, ShardsWithoutLeader: all.ShardsWithoutLeader, ShardsCreating: all.ShardsCreating,
		ShardsUnderReplicated: all.ShardsUnderReplicated, Findings: all.Findings,
	}, nil
}

func (s *Cluster) fullStatus(ctx context.Context, req *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error) {
	retired, err := s.Roster.Retired(ctx)
	if err != nil {
		return nil, err
	}
	resp, err := s.takeCensus(ctx, req)
	if err != nil {
		return nil, err
	}
	resp.RetiredNodes = retired
	return resp, nil
}

// SharedStatus gives each caller the result of a census that began after its call.
type SharedStatus struct {
	turns  *semaphore.Weighted
	begun  atomic.Uint64
	latest atomic.Pointer[numberedStatus]
}

type numberedStatus struct {
	number uint64
	status *pb.ClusterStatusResponse
}

// NewSharedStatus returns a SharedStatus without a result.
func NewSharedStatus() *SharedStatus {
	return &SharedStatus{turns: semaphore.NewWeighted(censusesAtOnce)}
}

func (s *SharedStatus) get(ctx context.Context, take func(context.Context, *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error)) (
	*pb.ClusterStatusResponse, error) {
	tooOld := s.begun.Load()
	if err := s.turns.Acquire(ctx, 1); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	defer s.turns.Release(1)
	if latest := s.latest.Load(); latest != nil && latest.number > tooOld {
		return latest.status, nil
	}
	number := s.begun.Add(1)
	st, err := take(ctx, &pb.ClusterStatusRequest{})
	if err == nil {
		s.latest.Store(&numberedStatus{number, st})
	}
	return st, err
}

// census is one count of all shards.
type census struct {
	resp     *pb.ClusterStatusResponse
	account  *health.Account
	tally    *verdict.Tally // nil unless the caller wants details
	settleBy time.Time
	reports  control.Groups[shardGroup]
	groups   []*shardGroup // not yet in resp and account
}

// shardGroup is a number of shards that are alike.
type shardGroup struct {
	first  shardInfo
	count  uint32
	detail func(shard uint64) // nil without a tally
}

func (g *shardGroup) add(id base.ShardID) {
	g.count++
	if g.detail != nil {
		g.detail(uint64(id))
	}
}

func (s *Cluster) takeCensus(ctx context.Context, req *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error) {
	nodes, err := s.Roster.List(ctx)
	if err != nil {
		return nil, err
	}
	policy, policyErr := s.Policy.Current(ctx) // after an error, the previous policy is in force
	c := &census{account: health.NewAccount(nodes, policy.Set), settleBy: s.settleDeadline(ctx), resp: &pb.ClusterStatusResponse{
		ClusterId: s.Self.Cluster.String(), Nodes: nodes, MetaLeader: uint64(s.Meta.Leader()), ClusterVersion: uint32(s.Gate.Active()),
		AccessVersion: s.Authorizer.Version(),
	}}
	c.account.DoubtLost(s.LostWithin)
	c.account.DoubtRules(policyErr)
	c.reports = control.Groups[shardGroup]{View: s.View, Rules: policy.Set, New: c.newSettledGroup, Add: (*shardGroup).add}
	if req.Details {
		c.tally = verdict.NewTally(nodes, req.SilentNodes)
		c.resp.Details = c.tally.Details
	}
	if err := s.countShards(ctx, c); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	c.resp.Findings = c.account.Results()
	return c.resp, nil
}

func (s *Cluster) countShards(ctx context.Context, c *census) error {
	creating := false
	for after, size := []byte(nil), listPage; ; {
		page, next, err := s.settledPage(ctx, after, size, c.account, c.settleBy)
		if err != nil {
			return err
		}
		for _, info := range page {
			c.newGroup(info).add(info.desc.Shard)
		}
		if next == nil {
			c.foldFrom(0)
			return nil
		}
		c.foldFrom(mostGroups)
		if after == nil { // only the index says which shards are still being created
			bootstrap, err := s.Dir.Bootstrap(ctx)
			if err != nil {
				return err
			}
			creating = bootstrap != nil
		}
		after = next
		size = min(2*size, listPage)
		if creating {
			continue
		}
		if last := c.followReports(page[len(page)-1].desc.End); last != nil {
			after = last.Start
			size = gapPage
		}
	}
}

// followReports counts the reported shards from a key on, and returns the last of them, or nil.
func (c *census) followReports(from []byte) (last *base.Descriptor) {
	for {
		reached, more := c.reports.Walk(from)
		if reached != nil {
			last, from = reached, reached.End
		}
		c.foldFrom(mostGroups)
		if !more {
			return last
		}
	}
}

func (c *census) newSettledGroup(d *base.Descriptor, st stores.ShardState) *shardGroup {
	if c.account.AwaitsReports(d, &st) && time.Until(c.settleBy) > 0 {
		return nil
	}
	return c.newGroup(shardInfo{desc: d, leader: st.Leader, state: st})
}

func (c *census) newGroup(first shardInfo) *shardGroup {
	g := &shardGroup{first: first}
	if c.tally != nil {
		g.detail = c.tally.Adder(first.proto())
	}
	c.groups = append(c.groups, g)
	return g
}

// foldFrom adds the groups to the totals and forgets them, if there are at least so many.
func (c *census) foldFrom(groups int) {
	if len(c.groups) < groups {
		return
	}
	for _, g := range c.groups {
		info := &g.first
		c.resp.Shards += g.count
		switch {
		case info.creating:
			c.resp.ShardsCreating += g.count
		case info.leader == 0:
			c.resp.ShardsWithoutLeader += g.count
		}
		if !info.creating && c.account.HasReplicaDown(info.desc, &info.state) {
			c.resp.ShardsUnderReplicated += g.count
		}
		c.account.Add(info.desc, &info.state, info.creating, int(g.count))
	}
	c.groups = nil
	c.reports.Reset()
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
func (s *Cluster) settledPage(ctx context.Context, after []byte, size int, account *health.Account, deadline time.Time) (
	[]shardInfo, []byte, error) {
	var earlier []shardInfo
	awaits := func(info shardInfo) bool { return !info.creating && account.AwaitsReports(info.desc, &info.state) }
	for {
		page, next, err := s.Dir.ListShards(ctx, after, size)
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
