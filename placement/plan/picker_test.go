package plan

import (
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestAPickerCountsTheSpaceThatEarlierReplicasTake(t *testing.T) {
	// Each store must keep 100 bytes free. Only n1 has replicas.
	sizes := []uint64{100, 100, 100, 100, 40, 40}
	v := NewView()
	var held []ReplicaReport
	for i, size := range sizes {
		d := &base.Descriptor{
			Shard: base.ShardID(i + 2), Start: base.UserKey([]byte{byte(i + 1)}), End: base.UserKey([]byte{byte(i + 2)}),
			Replicas: []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}},
		}
		held = append(held, ReplicaReport{Shard: d.Shard, Replica: 1, Desc: d, Leads: true, Term: 1, Size: size})
	}
	for _, r := range []StoreReport{{Store: 1, Replicas: held}, {Store: 2, DiskFree: 350}, {Store: 3, DiskFree: 200}, {Store: 4, DiskFree: 900}} {
		r.Incarnation, r.Full, r.DiskCapacity = 1, true, 1000
		v.SetMember(Member{ID: r.Store}, 0)
		if _, err := v.Report(&r); err != nil {
			t.Fatal(err)
		}
	}
	veto := func(id base.StoreID) string { return map[base.StoreID]string{4: "is being drained"}[id] }

	picker := NewPicker(v, Config{}, 0, nil)
	for i, want := range []base.StoreID{2, 3, 2, 0, 2} {
		to, why := picker.Pick(held[i].Desc, 1, veto)
		if to != want || to == 0 && why != "n2 is short of disk space, n3 is short of disk space, n4 is being drained" {
			t.Errorf("replica %d of %d bytes goes to %s, want %s: %q", i, sizes[i], to, want, why)
		}
	}

	v.Forget(2)
	unreported := held[5].Desc.Clone()
	unreported.Shard, unreported.Replicas = 99, append(unreported.Replicas, base.ReplicaDesc{Replica: 2, Store: 9, Role: base.RoleVoter})
	if to, why := picker.Pick(unreported, 1, veto); to != 3 {
		t.Errorf("after n2 has left, a replica of an unknown shard goes to %s: %q", to, why)
	}
}
