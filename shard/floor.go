package shard

// raiseFloor raises the replica's floor to version, unless it is higher already.
func (r *replica) raiseFloor(version uint64) {
	for old := r.floor.Load(); old < version && !r.floor.CompareAndSwap(old, version); {
		old = r.floor.Load()
	}
}
