package node

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

// metaLeaderFirst returns the nodes with the meta leader in front.
func metaLeaderFirst(t *testing.T, ps []*proc) []*proc {
	t.Helper()
	lead := metaLeader(t, ps).self
	at := slices.IndexFunc(ps, func(p *proc) bool { return p.store() == lead })
	return slices.Concat(ps[at:], ps[:at])
}

func (p *proc) handShardTo(id base.ShardID, to *proc) {
	p.t.Helper()
	eventually(p.t, "leader transfer", func(ctx context.Context) error {
		_, err := p.admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: uint64(id), ToNode: uint64(to.store())})
		return err
	})
}

func (p *proc) listedNode(ctx context.Context, id base.StoreID) (*pb.NodeInfo, error) {
	list, err := p.admin().ListNodes(ctx, &pb.ListNodesRequest{})
	for _, n := range list.GetNodes() {
		if base.StoreID(n.NodeId) == id {
			return n, nil
		}
	}
	return nil, fmt.Errorf("%s is not listed: %v", id, err)
}

func TestTheLastReportOfALostNodeStopsCounting(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const shards = 2
		ps := metaLeaderFirst(t, startSettled(t, 3, shards))
		lead, victim, lost := ps[0], ps[1], ps[1].store()
		spare := joinBalanced(t, "spare", ps...)
		lead.handShardTo(2, victim)
		ctx := testContext(t)
		eventually(t, "the node reports its leadership", func(ctx context.Context) error {
			n, err := lead.listedNode(ctx, lost)
			if err == nil && (n.Leaders == 0 || n.Load == nil) {
				err = fmt.Errorf("%v", n)
			}
			return err
		})

		victim.halt()
		stopped := time.Now()
		eventually(t, "the planner knows that the node is down, although nobody asks for a status", func(context.Context) (err error) {
			lead.member().plan.Read(func(v *plan.ClusterView) {
				if !v.Store(lost).Silent() {
					err = errPending
				}
			})
			return err
		})
		if took := time.Since(stopped); took > placement.AliveFor/2 {
			t.Errorf("the planner has counted on the node for %s", took)
		}
		nodes, err := lead.member().jobCluster.Nodes(ctx)
		if n := nodes[lost]; err != nil || n.Alive || n.Gone() || n.Leaders == 0 {
			t.Errorf("jobs see %+v, %v", n, err)
		}
		if disk := lead.member().jobCluster.Disk(ctx, lost, 2); disk != placement.DiskSilent {
			t.Errorf("jobs do not wait for the disk of the node: %v", disk)
		}
		n, err := lead.listedNode(ctx, lost)
		if err != nil || n.Alive || n.Replicas != shards+1 || n.Leaders != 0 || n.Load != nil || n.CpuMillis != 0 {
			t.Errorf("before the repair: %v, %v", n, err)
		}

		lead.job(&pb.JobSpec{Kind: "move", ShardId: 2, FromNode: uint64(lost), ToNode: uint64(spare.store())})
		eventually(t, "the replaced replica is no longer counted", func(ctx context.Context) error {
			n, err := lead.listedNode(ctx, lost)
			if err == nil && n.Replicas != shards {
				err = fmt.Errorf("%v", n)
			}
			return err
		})
	})
}

func TestANodeThatHasJustStoppedLeadsNothing(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := metaLeaderFirst(t, startSettled(t, 3, 1))
		lead, victim, lost := ps[0], ps[1], ps[1].store()
		lead.handShardTo(2, victim)
		settled(t, lead, 1)
		victim.halt()
		eventually(t, "the connection breaks", func(context.Context) error {
			if !lead.member().transport.LostWithin(lost, time.Minute) {
				return errPending
			}
			return nil
		})
		ctx := testContext(t)
		top, topErr := lead.admin().Top(ctx, &pb.TopRequest{})
		list, err := lead.admin().ListShards(ctx, &pb.ListShardsRequest{})
		testutil.Must(t, topErr, err)
		for _, s := range slices.Concat(top.Shards, list.Shards) {
			if s.Leader == uint64(lost) || s.Leader == 0 && s.Load != nil {
				t.Errorf("%s is down: %v", lost, s)
			}
		}
	})
}

func TestAFormerMetaLeaderExportsNothingAboutTheCluster(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := metaLeaderFirst(t, startSettled(t, 3, 1))
		exported := func() (names []string) {
			all, err := ps[0].n.Metrics().Gather()
			testutil.Must(t, err)
			for _, f := range all {
				name := f.GetName()
				if name == "shardd_driver_spread" || name == "shardd_driver_failed_check" ||
					name == "shardd_driver_shards" && f.Metric[0].GetGauge().GetValue() != 0 {
					names = append(names, name)
				}
			}
			return names
		}
		await := func(count int) {
			eventually(t, "the gauges of the cluster", func(context.Context) error {
				if names := exported(); len(names) != count {
					return fmt.Errorf("exported: %v", names)
				}
				return nil
			})
		}
		await(3)
		ps[0].handShardTo(base.MetaShard, ps[1])
		deposed := time.Now()
		await(0)
		if took := time.Since(deposed); took > time.Second {
			t.Errorf("the gauges have outlasted the leadership by %s", took)
		}
		if d, ok := ps[0].member().plan.Descriptor(2); ok {
			t.Errorf("the former leader still has the report of %v", d)
		}
	})
}
