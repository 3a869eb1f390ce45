// Package basetest builds shard descriptors. Only tests import it.
package basetest

import "github.com/shardd/shardd/internal/base"

// Desc returns a descriptor at epoch 1.1 for the user keys in [start, end). An empty end stands for the end of the user space. Each
// store has a voter, and their ids count from 1.
func Desc(id base.ShardID, start, end string, stores ...base.StoreID) *base.Descriptor {
	d := &base.Descriptor{
		Shard: id, Start: base.UserKey([]byte(start)), End: base.UserEnd(),
		Epoch: base.Epoch{ConfVer: 1, Version: 1}, NextReplicaID: base.ReplicaID(len(stores) + 1),
	}
	if end != "" {
		d.End = base.UserKey([]byte(end))
	}
	for i, s := range stores {
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: base.ReplicaID(i + 1), Store: s, Role: base.RoleVoter})
	}
	return d
}
