package plan

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestAPickerCountsTheSpaceThatEarlierReplicasTake(t *testing.T) {
	// Each store must keep 100 bytes free. Only n1 has replicas.
	sizes := []uint64{100, 100, 100, 100, 40, 40}
	v := NewClusterView()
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

func TestAPickerKeepsTheSpreadAndObjectsToWorseChoices(t *testing.T) {
	v := evenView(6, 1) // n1 and n4 share a zone, and so on
	d := v.Store(1).shards[0].Desc()
	picker := NewPicker(v, Config{}, v.now, nil)
	restarting := func(id base.StoreID) string { return map[base.StoreID]string{4: "is not sending reports"}[id] }
	if to, why := picker.Pick(d, 1, restarting); to != 0 || !strings.Contains(why, "n5 would make the placement worse") {
		t.Errorf("while n4 restarts, the replica on n1 goes to %s: %q", to, why)
	}

	short, surplus := d.Clone(), d.Clone()
	short.Replicas = short.Replicas[1:]
	surplus.Replicas = append(surplus.Replicas, base.ReplicaDesc{Replica: 4, Store: 4, Role: base.RoleVoter})
	for _, c := range []struct {
		d        *base.Descriptor
		from, to base.StoreID
		objects  bool
	}{{d, 1, 4, false}, {d, 1, 5, true}, {short, 0, 4, false}, {short, 0, 5, true}, {surplus, 1, 0, false}, {surplus, 2, 0, true}} {
		if why := picker.Objection(c.d, c.from, c.to, false); (why != "") != c.objects {
			t.Errorf("%s from %s to %s: %q", c.d, c.from, c.to, why)
		}
	}
}
