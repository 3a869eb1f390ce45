package base

import "slices"

// InJoint reports whether the shard is in a joint configuration.
func InJoint(d *Descriptor) bool {
	return slices.ContainsFunc(d.Replicas, func(r ReplicaDesc) bool { return r.Role == RoleIncoming || r.Role == RoleOutgoing })
}

// LeaveJoint turns incoming voters into voters, and outgoing voters into learners. It does not raise the epoch.
func LeaveJoint(d *Descriptor) {
	for i := range d.Replicas {
		switch r := &d.Replicas[i]; r.Role {
		case RoleIncoming:
			r.Role = RoleVoter
		case RoleOutgoing:
			r.Role = RoleLearner
		}
	}
}

// StoresOf returns the stores of the shard's replicas, in the descriptor's order.
func StoresOf(d *Descriptor) []StoreID {
	on := make([]StoreID, len(d.Replicas))
	for i, r := range d.Replicas {
		on[i] = r.Store
	}
	return on
}
