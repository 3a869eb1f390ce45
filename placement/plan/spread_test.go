package plan

import (
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// n1 leaves, and only n4 is in its zone.
func TestTheWaitForTheBestTargetEnds(t *testing.T) {
	for name, c := range map[string]struct {
		n1    Commission
		spoil func(v *ClusterView)
		waits time.Duration
	}{
		"its copies hang": {Removed, func(*ClusterView) {}, 5 * time.Minute},
		"it keeps old replicas": {Removed, func(v *ClusterView) {
			for sh := range v.Shards("") {
				v.applyReplicaReport(v.Store(4), &ReplicaReport{Shard: sh.ID, Replica: 9})
			}
		}, time.Minute},
		"it is drained of leaders": {Decommissioning, func(v *ClusterView) {
			v.SetMember(Member{ID: 4, Labels: v.Store(4).Labels, Drain: DrainLeaders}, v.now)
		}, 5 * time.Minute},
	} {
		v := evenView(6, 20)
		began := v.now
		v.SetMember(Member{ID: 1, Labels: v.Store(1).Labels, Commission: c.n1}, began)
		c.spoil(v)
		p, cfg := NewPlanner(began), Config{Off: PartAll &^ PartRepair}
		var hanging []*Operator
		var elsewhere base.StoreID
		for now := began; elsewhere == 0 && now < began+time.Hour; now += time.Second {
			for _, s := range v.Stores() {
				s.Seen = now
			}
			for len(hanging) > 0 && now > hanging[0].Deadline {
				p.Ended(hanging[0], "timed out", now)
				hanging = hanging[1:]
			}
			for _, op := range p.Round(v, cfg, now, hanging).Ops {
				hanging = append(hanging, &op)
				if op.Kind == OpMove && op.To != 4 {
					elsewhere = op.To
				}
			}
		}
		if took := v.now - began; took < c.waits || took > c.waits+time.Minute {
			t.Errorf("%s: a replica goes to another zone after %s, want %s", name, took, c.waits)
		}
	}
}
