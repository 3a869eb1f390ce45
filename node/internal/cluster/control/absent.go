package control

import (
	"context"
	"maps"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// absentInterval is how often the meta leader calls the members that do not report.
const absentInterval = time.Second

// CallAbsent calls the members that do not report, whenever this node is the meta leader, until ctx ends. An empty node at such an
// address learns from the call that it must not create a cluster (membership.Enroller.NoteCall). Nobody else calls a lost node
// once its replicas have been replaced. A member that does not respond either is known to be down, so its last report stops counting
// even if nobody asks for a status. CallAbsent also retires the members that a new node has replaced.
func (ro *Roster) CallAbsent(ctx context.Context) {
	for ctxutil.Sleep(ctx, clock.UntilAligned(absentInterval)) {
		if _, leads := ro.Meta.Leads(); leads {
			ro.callAbsent(ctx)
			ro.retireReplaced(ctx)
		}
	}
}

func (ro *Roster) callAbsent(ctx context.Context) {
	stores, absent := ro.Reports.Stores(), ro.Peers.Others()
	maps.DeleteFunc(absent, func(id base.StoreID, _ string) bool {
		st, reported := stores[id]
		return reported && !ro.inDoubt(st, 2*ro.ReportInterval)
	})
	if len(absent) == 0 {
		return
	}
	const timeout = absentInterval * 3 / 4
	read, cancel := context.WithTimeout(ctx, timeout)
	drains, err := ro.Jobs.Drains.All(read, ro.Dir, ro.Clock.Boot())
	cancel()
	if err != nil {
		return
	}
	maps.DeleteFunc(absent, func(id base.StoreID, _ string) bool {
		return drains.Commissions[id] == placement.Decommissioned || drains.Commissions[id] == placement.Removed
	})
	// The calls have their own timeout, or a slow meta shard would make healthy nodes count as down.
	ctx, cancel = context.WithTimeout(ctx, timeout)
	defer cancel()
	asked := ro.Clock.Boot()
	// All calls begin at once. One that waited for its turn behind dead nodes would fail without having been made.
	ctxutil.Gather(slices.Collect(maps.Keys(absent)), func(id base.StoreID) error {
		// Peers.To would not send the call to a node that is not the member.
		cc, err := ro.Peers.Conns.To(absent[id])
		if err == nil {
			_, err = pb.NewInternalServiceClient(cc).Ping(ctx, &pb.PingRequest{ClusterId: ro.Peers.Self.Cluster[:]})
		}
		if err != nil {
			ro.Reports.Silent(id, asked)
		} else { // it may run on a copy from the time when it was alone, and report to itself
			ro.Recheck(cluster.NodeAddr{ID: id, Addr: absent[id]})
		}
		return err
	})
}
