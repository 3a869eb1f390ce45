package shard

import "github.com/shardd/shardd/shard/internal/invariant"

// A replica's worker keeps three states. Each is changed only by its method to, which checks the step in builds with the tag
// "invariants". brokenInvariant says how they fit together.

// lifeState says who may use a replica object. Parking is independent of the rest, because a boundary step also parks a replica
// that has ended, and may release one that it has replaced.
//
//	running --fault, stop, replacement--> disposed --its worker forgets it--> retired
type lifeState uint8

const (
	lifeParked   lifeState = 1 << iota // nothing is stepped; the Raft group and log belong to the caller of park
	lifeDisposed                       // replaced, removed, stopped, or cleaned up after a fault
	lifeRetired                        // disposed, and no longer among its worker's replicas
)

// allows reports whether next is one step away.
func (s lifeState) allows(next lifeState) bool {
	switch s ^ next {
	case lifeParked:
		return true
	case lifeDisposed:
		return s&lifeDisposed == 0
	case lifeRetired:
		return s&^lifeParked == lifeDisposed
	}
	return false
}

func (s *lifeState) to(next lifeState) {
	if invariant.Enabled && !s.allows(next) {
		invariant.Failf("lifeState goes from %03b to %03b", *s, next)
	}
	*s = next
}

func (l *lifeCycleState) parked() bool   { return l.life&lifeParked != 0 }
func (l *lifeCycleState) disposed() bool { return l.life&lifeDisposed != 0 }
func (l *lifeCycleState) retired() bool  { return l.life&lifeRetired != 0 }

// activity says how much attention a replica gets from its worker (pass_quiesce.go, pass_steady.go). It means nothing once the replica is disposed.
//
//	new --> awake <--> steady <--> quiesced --> awake
//	new --> starting --> quiesced
type activity uint8

const (
	activityNew      activity = iota // its worker has not seen it yet
	activityStarting                 // the same, but it was loaded when the store started, and may wait for a message
	activityAwake                    // receives ticks
	activitySteady                   // is looked at from time to time
	activityQuiesced                 // gets neither ticks nor looks
)

func (s activity) allows(next activity) bool {
	switch next {
	case activityStarting:
		return s == activityNew
	case activityAwake:
		return s == activityNew || s == activitySteady || s == activityQuiesced
	case activitySteady:
		return s == activityAwake || s == activityQuiesced
	case activityQuiesced:
		return s == activityStarting || s == activitySteady
	}
	return false
}

func (s *activity) to(next activity) {
	if invariant.Enabled && !s.allows(next) {
		invariant.Failf("activity goes from %d to %d", *s, next)
	}
	*s = next
}

func (t *tickState) awake() bool { return t.activity == activityAwake }

// readyState is the progress of a group's Ready.
//
//	none --exclusive--> syncing --> synced --advance--> none
//	none --any other--> synced
type readyState uint8

const (
	readyNone    readyState = iota
	readySyncing            // waits for the group's syncs
	readySynced             // waits for no sync, but perhaps for its conf change
)

func (s readyState) allows(next readyState) bool {
	if s == readySynced {
		return next == readyNone
	}
	return next > s
}

func (s *readyState) to(next readyState) {
	if invariant.Enabled && !s.allows(next) {
		invariant.Failf("readyState goes from %d to %d", *s, next)
	}
	*s = next
}

func (p *readyProgress) inflight() bool { return p.readyState != readyNone }
func (p *readyProgress) synced() bool   { return p.readyState == readySynced }

// beginStepping precedes the steps of a visit. It checks INVARIANT(parked) and INVARIANT(inflight).
func (r *replica) beginStepping() {
	if rw := &r.worker; invariant.Enabled && (rw.life != 0 || rw.inflight()) {
		invariant.Failf("%s is stepped in lifeState %03b and readyState %d", r, rw.life, rw.readyState)
	}
	r.worker.stepping = true
}

// check runs after each visit in builds with the tag "invariants".
func (w *worker) check(r *replica) {
	if broken := w.brokenInvariant(r); broken != "" {
		invariant.Failf("%s: %s", r, broken)
	}
}

// brokenInvariant returns a rule that a replica breaks between two visits, or "".
func (w *worker) brokenInvariant(r *replica) string {
	rw := &r.worker
	switch {
	case w.store.workerOf(r.shard) != w:
		return "only its own worker visits a replica"
	case rw.disposed() && (r.lease.Load() != nil || r.lead.Load().leads):
		return "a disposed replica serves nobody"
	case rw.disposed() && len(rw.writes)+len(rw.pending)+len(rw.reads) > 0:
		return "a disposed replica has answered all requests"
	case rw.disposed(), rw.parked():
		return ""
	case rw.awake() && !rw.listed:
		return "an awake replica is listed for ticks"
	case (rw.activity == activitySteady) != (rw.steadyAt != 0), rw.steadyAt != 0 && w.steady.list[rw.steadyAt-1].r != r:
		return "exactly the steady replicas are listed for looks"
	case (rw.activity == activityQuiesced) != r.quiesced.Load():
		return "quiescence is published"
	case rw.readyState == readySyncing && !rw.disk.Syncing() && r.faulted.Load() == nil:
		return "a Ready waits only for a sync that is running"
	case rw.synced() != (rw.confs > 0):
		return "a synced Ready stays in flight exactly while it has conf changes to apply"
	case rw.leads != (rw.leading.first != 0), rw.leads && rw.leading.term != rw.term, !rw.leads && rw.leading.confIndex != 0:
		return "leading describes the current leadership"
	case !rw.leads && (r.lease.Load() != nil || r.lead.Load().leads || rw.leading.yielded):
		return "only a leader serves, holds a lease or yields"
	case rw.leading.confIndex > r.lastIndex():
		return "the change that a leader has proposed is in its log"
	case !rw.flowsAreSound():
		return "flows count the entries that a leader has in flight"
	case r.applied.Load() > r.appliedState().Index:
		return "the applied index follows the committed batch"
	case r.applied.Load() > r.commit.Load():
		return "only committed entries are applied"
	}
	return ""
}
