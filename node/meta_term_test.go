package node

import (
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/node/internal/cluster"
)

// A silent node without replicas makes each status wait for its probe. The meta leader hands over meanwhile, and drops its reports.
func TestAStatusThatOutlastsTheMetaLeaderComesFromTheNextOne(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := metaLeaderFirst(t, startSettled(t, 3, 2))
		silent := newProc(t, "silent")
		silent.join = addrs(ps)
		silent.start().ready()
		for _, p := range ps {
			clusterOf(t).Net.ChangeLink(silent.Host, p.Host, func(l *memnet.Link) { l.Cut = true })
		}
		time.Sleep(2 * cluster.ProbeTimeout) // until its report is late

		transfer := time.AfterFunc(cluster.ProbeTimeout/10, func() {
			if _, err := ps[0].member().store.Transfer(t.Context(), base.MetaShard, ps[1].store()); err != nil {
				t.Error(err)
			}
		})
		st, err := ps[0].admin().ClusterStatus(testContext(t), &pb.ClusterStatusRequest{})
		if transfer.Stop() {
			t.Fatal("the status has ended before the transfer")
		}
		if err != nil || st.ShardsUnderReplicated+st.ShardsWithoutLeader > 0 {
			t.Errorf("all shards are sound, but the status is %v, %v", st, err)
		}
	})
}
