package shard

import (
	"slices"

	"github.com/shardd/shardd/internal/prefetch"
)

// Prefetching. With hundreds of active shards, the state of a replica has left the CPU's caches before its next write arrives.
// That state is spread over some thirty objects, so a visit would spend most of its time on one cache miss after the other. But
// each loop over replicas knows them all in advance. So it loads the state of the next few replicas while it works on the present
// one. It does that in steps, because each step follows pointers that the step before has loaded.
//
// Nothing in this file changes a result. docs/design/write-path.md has the gain.

const (
	// prefetchFrom is the number of replicas from which their state is assumed not to fit into the caches.
	prefetchFrom = 32
	// followerDepth and leaderDepth say how many references away from the RawNode the state lies that replication uses. Only a
	// leader uses the progress of each follower.
	followerDepth = 2
	leaderDepth   = 5
	// prefetchedEntries is the most entries of one apply run whose data is prefetched.
	prefetchedEntries = 4
)

// prefetches reports whether the worker has so many active replicas that prefetching pays.
func (w *worker) prefetches() bool { return len(w.steady.list)+len(w.awake) >= prefetchFrom }

// prefetchVisits prepares the visits or looks that follow the one of replicas[i].
func (w *worker) prefetchVisits(replicas []*replica, i int) {
	if w.prefetches() {
		prefetch.Ahead(replicas, i, (*replica).prefetchForWorker, (*replica).prefetchReferenced, (*replica).prefetchRaft)
	}
}

// prefetchSynced prepares the groups of a durable pass that follow groups[i].
func (w *worker) prefetchSynced(groups []written, i int) {
	if !w.prefetches() {
		return
	}
	prefetch.Ahead(groups, i,
		func(g written) {
			rw := &g.r.worker
			prefetch.Load(prefetch.Between(&g.r.store, &g.r.strained), prefetch.Between(&rw.rn, &rw.leading.replicated), prefetch.Of(&rw.peers))
		},
		func(g written) {
			if rw := &g.r.worker; !rw.parked() && len(rw.held) > 0 {
				prefetch.Load(prefetch.Slice(rw.held), prefetch.Slice(rw.peers), prefetch.Of(g.r.grant.Load()))
				prefetch.Load(rw.raftMemory...)
			}
		})
}

// prefetchActivation loads what worker.activate reads.
func (r *replica) prefetchActivation() {
	prefetch.Load(prefetch.Of(&r.shard), prefetch.Between(&r.worker.life, &r.worker.visited), prefetch.Of(&r.worker.leads))
}

func (r *replica) prefetchForWorker() {
	prefetch.Load(prefetch.Between(&r.store, &r.strained), prefetch.Of(&r.in), prefetch.Of(&r.followerReads.fresh),
		prefetch.Of(&r.applyQueue), prefetch.Of(&r.worker))
}

// prefetchReferenced loads what the replica itself points to.
func (r *replica) prefetchReferenced() {
	rw := &r.worker
	if rw.parked() || rw.disposed() {
		return
	}
	prefetch.Load(prefetch.Slice(rw.raftMemory), prefetch.Of(rw.log), prefetch.Slice(rw.peers), prefetch.Of(r.lead.Load()))
	if !rw.leads {
		prefetch.Load(prefetch.Of(r.grant.Load()))
		return
	}
	prefetch.Load(prefetch.Of(r.lease.Load()), prefetch.Slice(rw.leading.stamps), prefetch.Of(rw.flows), prefetch.End(rw.pending),
		prefetch.Slice(rw.notices))
}

// prefetchRaft loads the replica's RawNode and the end of its Raft log.
func (r *replica) prefetchRaft() {
	rw := &r.worker
	if rw.parked() || rw.disposed() || rw.raftMemory == nil {
		return
	}
	prefetch.Load(rw.raftMemory...)
	rw.log.Prefetch()
	if f := rw.flows; f != nil {
		prefetch.Load(prefetch.Of(f.next))
	}
}

// locateRaft records where the state of a steady replica's RawNode is. Those objects stay in place until the leader or the members
// change, and such a visit forgets them. A worker with few writes saves the memory.
func (w *worker) locateRaft(r *replica) {
	rw := &r.worker
	if rw.raftMemory != nil || !w.deferred.busy || !w.prefetches() || rw.awake() || rw.parked() || rw.disposed() || rw.rn == nil {
		return
	}
	depth := followerDepth
	if rw.leads {
		depth = leaderDepth
	}
	var scratch [32]prefetch.Range
	rw.raftMemory = slices.Clone(prefetch.AppendReachable(scratch[:0], rw.rn, depth))
}

// prefetchIntake prepares the delivery of the messages or writes that follow the one for replicas[i]. A replica may be nil.
func prefetchIntake(replicas []*replica, i int) {
	prefetch.Ahead(replicas, i,
		func(r *replica) {
			if r != nil {
				prefetch.Load(prefetch.Between(&r.store, &r.strained), prefetch.Of(&r.in))
			}
		},
		func(r *replica) {
			if r != nil {
				prefetch.Load(prefetch.Of(r.desc.Load()), prefetch.Of(r.lead.Load()))
			}
		},
		(*replica).prefetchDescriptor)
}

// prefetchDescriptor loads what the replica's descriptor points to. r may be nil.
func (r *replica) prefetchDescriptor() {
	if r == nil {
		return
	}
	if d := r.desc.Load(); d != nil {
		prefetch.Load(prefetch.Slice(d.Replicas), prefetch.Slice(d.Start), prefetch.Slice(d.End))
	}
}

// prefetchTakes prepares the apply queues that follow the one of replicas[i].
func prefetchTakes(replicas []*replica, i int) {
	prefetch.Ahead(replicas, i,
		func(r *replica) { prefetch.Load(prefetch.Of(&r.applyQueue)) },
		func(r *replica) {
			r.applyQueue.withTasks(func(tasks []applyTask) { prefetch.Load(prefetch.Slice(tasks)) })
		},
		func(r *replica) {
			r.applyQueue.withTasks(func(tasks []applyTask) {
				for k := range min(len(tasks), prefetchedEntries) {
					prefetch.Load(prefetch.Start(tasks[k].ents), tasks[k].data)
				}
			})
		})
}

func (q *applyQueue) withTasks(f func([]applyTask)) {
	q.Lock()
	defer q.Unlock()
	f(q.tasks)
}

// prefetchApplies prepares the runs that follow runs[i].
func prefetchApplies(runs []*applyRun, i int) {
	prefetch.Ahead(runs, i,
		func(run *applyRun) {
			r := run.r
			prefetch.Load(prefetch.Between(&r.store, &r.load), prefetch.Between(&r.wait, &r.machine), prefetch.Slice(run.ents))
		},
		func(run *applyRun) {
			prefetch.Load(prefetch.Of(run.r.machine), prefetch.Of(run.r.desc.Load()))
			for k := range min(len(run.ents), prefetchedEntries) {
				prefetch.Load(prefetch.Slice(run.ents[k].Data))
			}
		},
		func(run *applyRun) { run.r.prefetchDescriptor() })
}
