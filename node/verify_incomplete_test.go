package node

import (
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

func TestVerifyWaitsForAReplicaThatASplitHasNotCreatedYet(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 1)
		gather(t, ps[0], 1)
		net := clusterOf(t).Net
		net.ChangeLink(ps[0].Host, ps[2].Host, func(l *memnet.Link) { l.Cut = true })
		req := ps[0].splitRequest(2)
		req.Keys, req.NewShardIds = [][]byte{base.UserKey([]byte("m"))}, []uint64{198}
		if _, err := ps[0].internal().SplitShard(testContext(t), req); err != nil {
			t.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond)
		if _, ok := ps[2].member().store.Descriptor(198); ok {
			t.Fatal("the node that is cut off has applied the split")
		}
		defer time.AfterFunc(5*time.Second, net.Heal).Stop()
		if f := ps[1].verified(198, 0); len(f) > 0 {
			t.Errorf("findings %q", f)
		}
	})
}

func TestVerifyPassesOverALearnerThatWaitsForItsData(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := growProcs(t, 3, 1)
		learner := ps[2].store()
		clusterOf(t).Net.ChangeLink(ps[0].Host, ps[2].Host, func(l *memnet.Link) { l.Cut = true })
		ps[0].change(2, hasRole(learner, base.RoleLearner), shard.ReplicaChange{Op: shard.AddLearner, Store: learner})
		if f := ps[1].verified(2, 0); len(f) > 0 {
			t.Errorf("findings %q", f)
		}
	})
}

func TestAnUnreachableReplicaIsNoDifferenceAndHidesNone(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 1)
		gather(t, ps[0], 1)
		down := ps[2].store()
		ps[2].halt()
		spec := &pb.JobSpec{Kind: "verify", ShardId: 2}
		j := ps[0].awaitJob(ps[0].startJob(spec), placement.JobFailed)
		if len(j.Findings) > 0 || !strings.Contains(j.Error, "no difference was found") || !strings.Contains(j.Error, "on "+down.String()) {
			t.Errorf("findings %q, error %q", j.Findings, j.Error)
		}

		b := ps[1].n.eng.NewBatch()
		defer b.Close()
		b.Put(base.UserKey([]byte("stray")), engine.ValueHeader{Version: 1}, []byte("x"))
		if err := ps[1].n.eng.Commit(b, false); err != nil {
			t.Fatal(err)
		}
		j = ps[0].job(spec)
		if len(j.Findings) != 1 || !strings.Contains(j.Findings[0], "no majority") || len(j.Steps) != 2 {
			t.Errorf("findings %q, steps %v", j.Findings, j.Steps)
		}
	})
}
