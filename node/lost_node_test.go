package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/placement"
)

func TestInitIsRefusedAtAMemberThatHasLostItsDisk(t *testing.T) {
	// The first node has the only replica of the meta shard. The second node has no replica, so it gets no Raft messages.
	for lost, name := range []string{"the founder", "a node without replicas"} {
		runInVirtualTime(t, name, func(t *testing.T) {
			ps := growProcs(t, 2, 1)
			p := ps[lost]
			p.halt()
			p.SetDisk(engine.NewMemFS())
			p.join = nil
			time.Sleep(20 * time.Second)
			p.start()
			time.Sleep(3 * time.Second)
			_, err := p.admin().Init(testContext(t), &pb.InitRequest{})
			if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "--join") {
				t.Fatalf("init while the cluster runs: %v", err)
			}
			st, err := p.admin().NodeStatus(testContext(t), &pb.NodeStatusRequest{})
			if err != nil || st.ClusterId != "" || st.Waiting == membership.WaitingText {
				t.Fatalf("the node does not say that it is expected: %v, %v", st, err)
			}

			ps[1-lost].halt()
			time.Sleep(11 * time.Second)
			initAll(t, p, []*proc{p}, 1)
		})
	}
}

func TestTheAddressOfARemovedNodeIsFreeForANewCluster(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := growProcs(t, 2, 1)
		p, id := ps[1], ps[1].store()
		p.halt()
		p.SetDisk(engine.NewMemFS())
		p.join = nil
		p.start()
		time.Sleep(30 * time.Second)
		if _, err := ps[0].admin().RemoveNode(testContext(t), &pb.RemoveNodeRequest{NodeId: uint64(id), Dead: true}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(12 * time.Second)
		initAll(t, p, []*proc{p}, 1)
	})
}

func TestAMoveToANodeThatHasJustDiedDoesNotBlockTheRepairOfItsShard(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := balancedProcs(t, 5, 1)
		if _, err := ps[0].admin().SetBalance(testContext(t), &pb.SetBalanceRequest{Limits: &pb.BalanceLimits{DownAfterMs: 15_000}}); err != nil {
			t.Fatal(err)
		}
		atRest(t, ps[0])
		holds := func(id base.ShardID, p *proc) bool {
			_, ok := p.member().store.Descriptor(id)
			return ok
		}
		// At most one of the two nodes that die may have a replica of the meta shard.
		var voter, target *proc
		for _, v := range ps {
			for _, to := range ps {
				if holds(2, v) && !holds(2, to) && !(holds(base.MetaShard, v) && holds(base.MetaShard, to)) {
					voter, target = v, to
				}
			}
		}
		live := slices.DeleteFunc(slices.Clone(ps), func(p *proc) bool { return p == voter || p == target })
		from, to := voter.store(), target.store()
		target.Host.Unplug()
		move := live[0].startJob(&pb.JobSpec{Kind: "move", ShardId: 2, FromNode: uint64(from), ToNode: uint64(to)})
		target.halt()
		voter.halt()
		eventually(t, "the shard is repaired", func(ctx context.Context) error {
			now, err := live[0].member().shards.Status(ctx, 2)
			if err != nil {
				return err
			}
			for _, p := range live {
				if !hasRole(p.store(), base.RoleVoter)(now.Desc) {
					return fmt.Errorf("it is %s", now.Desc)
				}
			}
			return nil
		})
		if j := live[0].awaitJob(move, placement.JobFailed); !strings.Contains(j.Error, to.String()+" went down") {
			t.Errorf("the move has failed with %q", j.Error)
		}
	})
}

func TestADeposedMetaLeaderClaimsNoBackupJob(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startBackupCluster(t)
		// To the present leader, this is a successor of which it has not heard yet.
		if _, err := c.procs[0].member().dir.TakeDriverToken(testContext(t), 1000); err != nil {
			t.Fatal(err)
		}
		id := c.create(&pb.BackupSpec{})
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		var last *pb.BackupJob
		_, _ = c.admin.WaitBackup(ctx, id, func(j *pb.BackupJob) { last = j }) // it times out
		if last.GetState() != pb.BackupState_BACKUP_STATE_QUEUED || last.GetRuns() != 0 {
			t.Errorf("the job was claimed: %v", last)
		}
	})
}
