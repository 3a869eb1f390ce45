package control

import (
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/stores"
)

func TestTheFingerprintCoversWhatHealthDependsOn(t *testing.T) {
	replicas := []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}}
	meta := &base.Descriptor{Shard: base.MetaShard, Start: base.SystemStart(), End: base.UserStart(), Replicas: replicas, NextReplicaID: 2}
	user := &base.Descriptor{Shard: 7, Start: base.UserStart(), End: base.UserEnd(), Replicas: replicas, NextReplicaID: 2}
	of := func(d *base.Descriptor, leads bool) []plan.ReplicaReport {
		return []plan.ReplicaReport{{Shard: d.Shard, Replica: 1, Desc: d, Leads: leads, Term: 6}}
	}
	for name, c := range map[string]struct {
		node             stores.Report
		shards           plan.StoreReport
		dies, lost, same bool
	}{
		"a larger heap":             {node: stores.Report{HeapBytes: 9}, same: true},
		"the meta shard, as before": {shards: plan.StoreReport{Replicas: of(meta, true)}, same: true},
		"the meta shard, changed":   {shards: plan.StoreReport{Replicas: of(meta, false)}},
		"another shard":             {shards: plan.StoreReport{Replicas: of(user, false)}},
		"a removed replica":         {shards: plan.StoreReport{Removed: []base.ShardID{user.Shard}}},
		"a replica left out":        {shards: plan.StoreReport{Full: true, Replicas: of(meta, true)}},
		"other contacts":            {shards: plan.StoreReport{Contacts: map[base.StoreID]uint64{2: 1}}},
		"a restart":                 {node: stores.Report{Node: placement.Node{Incarnation: 1}}},
		"a low disk":                {node: stores.Report{Level: "low"}},
		"a failed check":            {node: stores.Report{Unhealthy: "disk"}},
		"no more reports":           {dies: true},
		"a broken connection":       {lost: true},
	} {
		wall := &skewedClock{Clock: clock.System()}
		v := &DriverView{Latest: stores.NewReports(wall)}
		report := func(node stores.Report, shards plan.StoreReport) {
			node.Node.ID, shards.Store = 1, 1
			nodeErr := v.Latest.Add(&node)
			_, err := v.report(1, &shards)
			testutil.Must(t, nodeErr, err)
		}
		report(stores.Report{}, plan.StoreReport{Full: true, Replicas: append(of(meta, true), of(user, true)...)})
		before := v.Fingerprint(meta, func(base.StoreID, time.Duration) bool { return false })
		report(c.node, c.shards)
		if c.dies {
			wall.passed = 2 * placement.AliveFor
		}
		after := v.Fingerprint(meta, func(base.StoreID, time.Duration) bool { return c.lost })
		if (after == before) != c.same {
			t.Errorf("%s: the fingerprint was %s, and is %s", name, before, after)
		}
	}
}
