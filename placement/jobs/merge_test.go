package jobs

import (
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestAMergeAlignsItsShardsWithoutLosingAZone(t *testing.T) {
	on := func(id base.ShardID, stores ...base.StoreID) *base.Descriptor {
		d := &base.Descriptor{Shard: id}
		for _, s := range stores {
			d.Replicas = append(d.Replicas, base.ReplicaDesc{Store: s, Role: base.RoleVoter})
		}
		return d
	}
	intoFreeZone := func(d *base.Descriptor, from, to base.StoreID) bool {
		for _, r := range d.Replicas {
			if r.Store != from && r.Store%3 == to%3 {
				return false
			}
		}
		return true
	}
	if m, fits := alignment(on(2, 1, 2, 3), on(3, 6, 4, 5), intoFreeZone); !fits || m.Shard != 3 || m.From%3 != m.To%3 {
		t.Errorf("two well spread shards are aligned by %+v", m)
	}
	if m, fits := alignment(on(2, 1, 2, 4), on(3, 1, 2, 3), intoFreeZone); !fits || m.Shard != 2 || m.From != 4 || m.To != 3 {
		t.Errorf("a badly spread left shard is aligned by %+v", m)
	}
}
