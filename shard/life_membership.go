package shard

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/confchange"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/shard/internal/isolation"
)

// Changes of members. Ask: the request goes to the leader's worker. Check: the worker checks it against the applied
// descriptor and what the leader knows of the other replicas. Where a heartbeat may change the result, it checks again
// for a few ticks. Propose: one conf change entry, whose context says what it does. Apply: decideChange decides about
// it alike on every replica. Respond: once the change is applied here. A change of voters leaves the shard in a joint
// configuration, which every leader ends by itself (tickJoint). If the leader crashes in between, nobody answers the
// caller: the next descriptor shows whether the change happened.

// ReplicaOp is one step of a change of replicas. The numbers are part of the log's format.
type ReplicaOp uint8

// Operations. A voter is never removed directly: demote it, let the shard leave the joint configuration, and then remove
// it.
const (
	AddLearner ReplicaOp = 1 // a new replica, under the next replica id
	Promote    ReplicaOp = 2 // learner to voter
	Demote     ReplicaOp = 3 // voter to learner
	Remove     ReplicaOp = 4 // a learner
)

// String returns the words used in errors.
func (o ReplicaOp) String() string {
	names := [...]string{AddLearner: "add learner", Promote: "promote", Demote: "demote", Remove: "remove"}
	if o >= AddLearner && int(o) < len(names) {
		return names[o]
	}
	return fmt.Sprintf("operation(%d)", uint8(o))
}

// ReplicaChange requests one operation on a store's replica. Replica 0 means the replica that the store holds. AddLearner accepts
// only 0 or the next id.
type ReplicaChange struct {
	Op      ReplicaOp
	Store   base.StoreID
	Replica base.ReplicaID
	// Repair tells AddLearner that the shard lacks a sound voter, so the learner's Raft snapshot is a recovery. Only the present leader
	// remembers it.
	Repair bool
}

// ChangeError rejects a change of replicas: the change has had no effect and never will. Retry says that the same request may
// succeed later.
type ChangeError struct {
	Shard  base.ShardID
	Reason string
	Retry  bool
}

func (e *ChangeError) Error() string {
	return fmt.Sprintf("change replicas of %s: %s", e.Shard, e.Reason)
}

// ErrAmbiguousChange says that the outcome of a proposed change is not known here. The shard's descriptor shows it.
var ErrAmbiguousChange = errors.New("it is not known whether the replicas were changed")

const (
	// maxPromoteLag is how many entries a learner may lack when it is promoted, and a voter that counts as caught up. A
	// busy group has that many in flight. It is far less than what would stop commits while the replica fetches it.
	maxPromoteLag = 1024
	// changeHeartbeats is for how many heartbeats a change waits for responses of the other replicas before it is
	// refused.
	changeHeartbeats = 3
)

// changeRequest is a change that is not in the log yet.
type changeRequest struct {
	confVer uint64
	changes []ReplicaChange
	ticks   int                           // left to wait
	done    func(*base.Descriptor, error) // called once, must not block
}

// ChangeReplicas changes the members of a shard that this store leads, and returns the descriptor once the change is
// applied here. changes holds one AddLearner, one Remove (of a learner), or any number of Promote and Demote, which
// become one joint change. The shard leaves the joint configuration by itself, after ChangeReplicas has returned.
// confVer is the Epoch.ConfVer for which the changes were made; 0 takes any. Errors: *NotFoundError, *NotLeaderError,
// *FaultedError, *ChangeError (refused), ErrAmbiguousChange (proposed, and the leadership was lost or ctx ended),
// ErrStopping.
func (s *Store) ChangeReplicas(
	ctx context.Context, shard base.ShardID, confVer uint64, changes []ReplicaChange,
) (*base.Descriptor, error) {
	d, _, err := callAndWait(ctx, s, shard, "change replicas of", ErrAmbiguousChange, func(r *replica, done boundaryDone) {
		s.workerOf(shard).startChange(r, &changeRequest{
			confVer: confVer, changes: changes, ticks: changeHeartbeats * s.cfg.HeartbeatTick,
			done: func(d *base.Descriptor, err error) { done(d, 0, err) },
		})
	})
	return d, err
}

// startChange takes a request on the worker.
func (w *worker) startChange(r *replica, req *changeRequest) {
	switch {
	case r.worker.disposed() || r.worker.rn == nil:
		req.done(nil, r.endError())
	case r.worker.change != nil:
		req.done(nil, &ChangeError{Shard: r.shard, Reason: "another change of replicas is being checked", Retry: true})
	default:
		w.tryChange(r, req)
	}
}

// tryChange checks a request, and then proposes it, refuses it or keeps it for the next tick.
func (w *worker) tryChange(r *replica, req *changeRequest) {
	rw := &r.worker
	rw.change = nil
	c, next, err := w.checkChange(r, req)
	if err == nil {
		if why := w.unfit(r, r.desc.Load(), next); why != "" && req.ticks > 0 {
			rw.change = req // a heartbeat may change that
			return
		} else if why != "" {
			err = &ChangeError{Shard: r.shard, Reason: why, Retry: true}
		}
	}
	if err == nil {
		if ch := req.changes[0]; ch.Op == AddLearner {
			rw.leading.repairs = ch.Repair
		}
		err = w.proposeConf(r, &c, req.done)
	}
	if err != nil {
		req.done(nil, err)
	}
}

// tickMembership does the slow work of a group at each tick: members, leaderships and the length of the log.
func (w *worker) tickMembership(r *replica, ticks int) {
	rw := &r.worker
	w.tickChange(r, ticks)
	if rw.leads {
		if rw.nonvoter {
			w.tickNonvoter(r, ticks)
		} else {
			w.tickLeaseless(r, w.slowedTicks(r, ticks))
			w.tickJoint(r, ticks)
			w.transfers.shed(r, ticks)
			w.strains.tick(r, ticks)
			w.store.merges.tickFrozen(r, ticks)
		}
	}
	if !r.uninitialised() {
		w.logs.compact(r, ticks)
	}
}

// tickChange tries a waiting change again.
func (w *worker) tickChange(r *replica, ticks int) {
	if req := r.worker.change; req != nil {
		req.ticks -= ticks
		w.tryChange(r, req)
	}
}

// checkChange resolves a request against the applied descriptor and returns the descriptor that it leads to.
func (w *worker) checkChange(r *replica, req *changeRequest) (c confContext, next *base.Descriptor, err error) {
	refuse := func(retry bool, format string, args ...any) (confContext, *base.Descriptor, error) {
		return c, nil, &ChangeError{Shard: r.shard, Reason: fmt.Sprintf(format, args...), Retry: retry}
	}
	st := r.worker.rn.BasicStatus()
	if st.RaftState != raft.StateLeader || r.worker.nonvoter {
		return c, nil, r.notLeaderError(st.Lead)
	}
	d := r.desc.Load()
	if req.confVer != 0 && req.confVer != d.Epoch.ConfVer {
		return refuse(false, "the request is for ConfVer %d, but the shard is at %d", req.confVer, d.Epoch.ConfVer)
	}
	if c, err = resolveChanges(d, req.changes); err != nil {
		return refuse(false, "%s", err)
	}
	switch why := r.confBusy(&st); {
	case r.frozen.Load() != nil || r.worker.freezing:
		return refuse(true, "the shard is frozen for a merge")
	case isJoint(d):
		return refuse(true, "the shard is in a joint configuration, which its leader is about to leave")
	case why != "":
		return refuse(true, "%s", why)
	}
	if next, err = c.next(d); err != nil {
		return refuse(false, "%s", err)
	}
	if _, err := decideConf(r.appliedState().Conf, st.Applied, c.change()); err != nil {
		return refuse(false, "%s", err)
	}
	return c, next, nil
}

// resolveChanges finds the replicas that a request means. Its errors say what to correct.
func resolveChanges(d *base.Descriptor, changes []ReplicaChange) (confContext, error) {
	c := confContext{confVer: d.Epoch.ConfVer}
	if len(changes) == 0 {
		return c, errors.New("the request contains no change")
	}
	for _, ch := range changes {
		o := confOp{op: ch.Op, replica: ch.Replica, store: ch.Store}
		switch old, ok := d.ReplicaOn(ch.Store); {
		case ch.Op < AddLearner || ch.Op > Remove:
			return c, fmt.Errorf("unknown %s", ch.Op)
		case ch.Store == 0:
			return c, fmt.Errorf("%s: no store given", ch.Op)
		case ch.Op == AddLearner && ok:
			return c, fmt.Errorf("%s already holds replica %s", ch.Store, old.Replica)
		case ch.Op == AddLearner && ch.Replica != 0 && ch.Replica != d.NextReplicaID:
			return c, fmt.Errorf("a new replica gets the next id, %s, not %s", d.NextReplicaID, ch.Replica)
		case ch.Op == AddLearner:
			o.replica = d.NextReplicaID
		case !ok:
			return c, fmt.Errorf("%s: the shard has no replica on %s", ch.Op, ch.Store)
		case ch.Replica != 0 && ch.Replica != old.Replica:
			return c, fmt.Errorf("%s: the replica on %s is %s, not %s", ch.Op, ch.Store, old.Replica, ch.Replica)
		default:
			o.replica = old.Replica
		}
		c.ops = append(c.ops, o)
	}
	return c, c.checkShape()
}

// confBusy returns why raft would refuse any conf change now, or an empty string. Raft refuses one by an empty entry
// without a reason, so its conditions are repeated here: there is no second change while one is not applied, or while
// the log may hold one of an earlier term.
func (r *replica) confBusy(st *raft.BasicStatus) string {
	switch applied := r.appliedState(); {
	case st.LeadTransferee != 0:
		return "a leadership transfer is in progress"
	case applied.Term != st.Term:
		return "the leader has not applied an entry of its term yet"
	case r.worker.leading.confIndex > applied.Index:
		return "another change of replicas is in progress"
	case r.store.workerOf(r.shard).pauses.has(r):
		return heldReason
	}
	return ""
}

// unfit returns why the group cannot bear a change, or an empty string. In the present configuration and in the next
// one, as many voters as a quorum needs must be alive and caught up, and so must every learner that becomes a voter.
func (w *worker) unfit(r *replica, d, next *base.Descriptor) string {
	first, _ := r.worker.log.FirstIndex()
	commit := r.commit.Load()
	type state struct {
		voter, learner string // why it does not count as a caught-up voter, may not be promoted
	}
	known := map[base.ReplicaID]state{}
	last := r.lastIndex()
	r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		rid := base.ReplicaID(id)
		if rid == r.id {
			known[rid] = state{}
			return
		}
		pr.RecentActive = r.isActive(id, &pr, w.now)
		known[rid] = state{voter: lags(&pr, first, last, commit), learner: lags(&pr, first, last, last)}
	})
	for _, rep := range next.Replicas {
		if old, _ := d.Replica(rep.Replica); old.Role == base.RoleLearner && rep.Role == base.RoleIncoming {
			if why := known[rep.Replica].learner; why != "" {
				return fmt.Sprintf("the learner on %s %s", rep.Store, why)
			}
		}
	}
	check := func(what string, d *base.Descriptor, votes func(base.Role) bool) string {
		voters, fit, why := 0, 0, ""
		for _, rep := range d.Replicas {
			if !votes(rep.Role) {
				continue
			}
			voters++
			if w := known[rep.Replica].voter; w == "" {
				fit++
			} else if why == "" {
				why = fmt.Sprintf("the replica on %s %s", rep.Store, w)
			}
		}
		if fit >= voters/2+1 {
			return ""
		}
		return fmt.Sprintf("%d of the %d voters of the %s configuration are alive and caught up, but %d are needed: %s",
			fit, voters, what, voters/2+1, why)
	}
	if why := check("present", d, func(role base.Role) bool { return role == base.RoleVoter }); why != "" {
		return why
	}
	return check("next", next, func(role base.Role) bool { return role == base.RoleVoter || role == base.RoleIncoming })
}

// lags returns why a follower does not count as caught up to an index, or an empty string if it does.
func lags(pr *tracker.Progress, first, last, index uint64) string {
	switch {
	case needsSnapshot(pr, first):
		return "needs a Raft snapshot first"
	case !pr.RecentActive:
		return "has not responded recently"
	case !follows(pr, last):
		return fmt.Sprintf("is in state %s, not replicating", pr.State)
	case pr.Match+maxPromoteLag < index:
		return fmt.Sprintf("is %d entries behind, and the limit is %d", index-pr.Match, maxPromoteLag)
	}
	return ""
}

// needsSnapshot reports whether a log that begins at first cannot feed a follower.
func needsSnapshot(pr *tracker.Progress, first uint64) bool {
	return pr.State == tracker.StateSnapshot || pr.Next < first
}

// lastIndex returns the end of the log as raft knows it, with entries that are not on disk yet.
func (r *replica) lastIndex() (last uint64) {
	r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if base.ReplicaID(id) == r.id {
			last = pr.Match
		}
	})
	return last
}

func (r *replica) notLeaderError(lead uint64) error {
	e := &NotLeaderError{Shard: r.shard}
	if lead != 0 && base.ReplicaID(lead) != r.id {
		e.Leader = r.storeOf(base.ReplicaID(lead))
	}
	return e
}

// endError returns why a replica that has ended takes no more requests.
func (r *replica) endError() error {
	if why, bad := r.faultReason(); bad {
		return &FaultedError{Shard: r.shard, Replica: r.id, Reason: why}
	}
	return ErrStopping
}

// endMembership ends all waits for changes, boundary commands and verifications at a replica that stops. What was
// proposed may still happen elsewhere.
func (r *replica) endMembership(err error) {
	if req := r.worker.change; req != nil {
		r.worker.change = nil
		req.done(nil, err)
	}
	r.worker.endTracked(func(*tracked) error { return fmt.Errorf("%s: %w: %w", r, ErrAmbiguousChange, err) })
}

// How a conf change is applied. Apply decides: it checks the change against the descriptor and the configuration in the
// AppliedState, which are the same on every replica (R8), and commits the next descriptor and ConfState with the
// applied index. The worker then tells raft of an accepted change (ApplyConfChange) and advances the Ready that
// committed it (R2). After a crash between the two, the replica starts from what is on disk. A change that removes this
// very replica is committed as its removal, in one synced step with the id record.

// confResult is apply's decision about a conf change, for the worker.
type confResult struct {
	index, term uint64
	cc          raftpb.ConfChangeV2
	refused     error            // nil: accepted
	removed     bool             // accepted, and this replica is no member after it
	conf        raftpb.ConfState // after it
	desc        *base.Descriptor // after it
}

// decideConf returns the configuration that a change leads to, or why it is refused. It is a pure function.
func decideConf(conf raftpb.ConfState, index uint64, cc raftpb.ConfChangeV2) (raftpb.ConfState, error) {
	ch := confchange.Changer{Tracker: tracker.MakeProgressTracker(1), LastIndex: index}
	cfg, prs, err := confchange.Restore(ch, conf)
	if err != nil {
		return raftpb.ConfState{}, fmt.Errorf("restore configuration %v: %w", conf, err)
	}
	ch.Tracker.Config, ch.Tracker.Progress = cfg, prs
	switch auto, joint := cc.EnterJoint(); {
	case cc.LeaveJoint():
		cfg, prs, err = ch.LeaveJoint()
	case joint:
		cfg, prs, err = ch.EnterJoint(auto, cc.Changes...)
	default:
		cfg, prs, err = ch.Simple(cc.Changes...)
	}
	if err != nil {
		return raftpb.ConfState{}, err
	}
	ch.Tracker.Config, ch.Tracker.Progress = cfg, prs
	return ch.Tracker.ConfState(), nil
}

func decodeConf(e *raftpb.Entry) (cc raftpb.ConfChangeV2, err error) {
	switch e.Type {
	case raftpb.EntryConfChange:
		var v1 raftpb.ConfChange
		err = v1.Unmarshal(e.Data)
		cc = v1.AsV2()
	case raftpb.EntryConfChangeV2:
		err = cc.Unmarshal(e.Data)
	default:
		return cc, fmt.Errorf("entry %d has the unknown type %s", e.Index, e.Type)
	}
	if err != nil {
		return raftpb.ConfChangeV2{}, fmt.Errorf("conf change at %d: %w", e.Index, err)
	}
	return cc, nil
}

// decideChange returns the descriptor and the configuration that the conf change at an index leads to, or why it is
// refused. It is a pure function. The error unknown must fault the replica, since a newer binary may apply what this
// one does not know.
func decideChange(
	d *base.Descriptor, conf raftpb.ConfState, index uint64, cc raftpb.ConfChangeV2,
) (next *base.Descriptor, nextConf raftpb.ConfState, refused, unknown error) {
	fail := func(err error) (*base.Descriptor, raftpb.ConfState, error, error) {
		return nil, raftpb.ConfState{}, err, nil
	}
	c, err := decodeConfContext(cc.Context)
	switch {
	case errors.Is(err, errConfLayout):
		return nil, raftpb.ConfState{}, nil, err
	case err != nil:
		return fail(err)
	}
	if want := c.change(); want.Transition != cc.Transition || !slices.Equal(want.Changes, cc.Changes) {
		return fail(errors.New("the entry's context describes a different change than the entry"))
	}
	if next, err = c.next(d); err != nil {
		return fail(err)
	}
	if nextConf, err = decideConf(conf, index, cc); err != nil {
		return fail(err)
	}
	if err := nextConf.Equivalent(engine.ConfStateOf(next)); err != nil {
		return fail(fmt.Errorf("descriptor %s does not describe the configuration: %w", next, err))
	}
	return next, nextConf, nil, nil
}

// applyConf decides about a conf change and adds the result to the batch.
func (run *applyRun) applyConf(b *engine.Batch, e *raftpb.Entry) error {
	cc, err := decodeConf(e)
	if err != nil {
		return err
	}
	m := run.r.machine
	next, conf, refused, err := decideChange(m.Descriptor(), m.Applied().Conf, e.Index, cc)
	if err != nil {
		return fmt.Errorf("conf change at %d: %w", e.Index, err)
	}
	if f := m.Applied().Freeze; f != nil && refused == nil {
		refused = fmt.Errorf("the shard is frozen, to be merged into %s", f.Into)
	}
	run.conf = &confResult{index: e.Index, term: e.Term, cc: cc, refused: refused, conf: conf, desc: next}
	if refused != nil {
		run.r.store.log.Warn("conf change refused", "replica", run.r.String(), "index", e.Index, "reason", refused)
		return m.ApplyConfState(b, e.Index, e.Term, nil, nil)
	}
	if _, listed := next.Replica(run.r.id); !listed {
		run.removed, run.conf.removed = true, true
		return nil // the removal deletes everything of this replica, so nothing is written here
	}
	return m.ApplyConfState(b, e.Index, e.Term, &conf, next)
}

// proposeConf proposes a conf change. done is called with the new descriptor once the change is decided, unless
// proposeConf returns an error.
func (w *worker) proposeConf(r *replica, c *confContext, done func(*base.Descriptor, error)) error {
	c.id = w.store.proposals.Add(1)
	// A node that receives the shard may never hear of the open readers. So the log passes their versions first, and the nodes that give
	// the shard up can serve them.
	if s := w.store; s.feeds.log.HasReaders() {
		r.isolation.RaiseFloor(s.locks.shared.Now() + 1)
	}
	var entry isolation.Entry
	err := r.logFloor(&entry)
	entry.End()
	if err == nil {
		err = r.worker.rn.ProposeConfChange(c.change())
	}
	if err != nil {
		return &ChangeError{Shard: r.shard, Reason: "Raft rejected the proposal: " + err.Error(), Retry: true}
	}
	r.worker.track(&tracked{id: c.id, conf: true, decided: true, done: func(d *base.Descriptor, _ uint64, err error) { done(d, err) }})
	return nil
}

// takeConfResults goes on with a Ready once apply has decided about its conf changes.
func (w *worker) takeConfResults(r *replica) {
	rw := &r.worker
	if !rw.synced() || rw.confs == 0 {
		return
	}
	r.in.Lock()
	results := r.in.confs
	r.in.confs = nil
	r.in.Unlock()
	var gone []peer
	ruled := r.leaseDesc.Load()
	for i := range results {
		c := &results[i]
		if c.removed {
			w.store.lifecycle.removeApplied(w, r, engine.IDRecord{NextReplicaID: c.desc.NextReplicaID})
			return // the Ready stays in flight, since the replica has been removed
		}
		rw.confs--
		if c.refused == nil { // raft must not see a refused change: it panics at an invalid one, at every start
			w.sendOwnRemoval(r, c)
			ruled = c.desc
			gone = append(gone, r.removedBy(c.desc)...)
			r.adoptConf(c.index, &c.conf, c.desc) // before raft sends anything to a new replica
			got := rw.rn.ApplyConfChange(c.cc)
			if err := c.conf.Equivalent(*got); err != nil {
				panic(fmt.Sprintf("raft and apply disagree on the configuration: %v", err))
			}
			w.store.log.Info("replicas changed", "replica", r.String(), "index", c.index, "to", c.desc.String())
		}
		rw.decideTracked(r.shard, c.index, c.term, c.desc, c.refused)
	}
	if len(results) > 0 {
		w.publishRole(r)
		r.leaseDesc.Store(ruled)
		w.releaseRemoved(r, gone) // the lease does not count them any more
		for _, p := range gone {
			rw.restartFlow(uint64(p.replica)) // no acknowledgement will free its share of the window
		}
	}
	if rw.confs == 0 {
		w.advance(r)
	}
}

// adoptConf takes over what a configuration changes for the worker: where the replicas live, whether this one votes,
// and which configuration a truncation from index on has to record.
func (r *replica) adoptConf(index uint64, conf *raftpb.ConfState, d *base.Descriptor) {
	rw := &r.worker
	peers := make([]peer, 0, len(d.Replicas))
	for _, rep := range d.Replicas {
		peers = append(peers, peer{rep.Replica, rep.Store})
	}
	for _, p := range rw.peers {
		if p.replica >= d.NextReplicaID { // learned from a message: newer than the descriptor
			peers = append(peers, p)
		}
	}
	rw.peers = peers
	kept := *conf // not all of what apply has sent
	rw.conf = &kept
	rw.nonvoter = !votes(rw.conf, uint64(r.id))
	rw.history.changed(index, rw.conf)
}

// votes reports whether a replica is a voter of a configuration, in either half if it is joint.
func votes(conf *raftpb.ConfState, id uint64) bool {
	return slices.Contains(conf.Voters, id) || slices.Contains(conf.VotersOutgoing, id)
}

// sendOwnRemoval sends the removing entry and its commit index to each replica that a change removes. Raft forgets such
// a replica as soon as the change is applied, and the replica would have to ask around later.
func (w *worker) sendOwnRemoval(r *replica, c *confResult) {
	rw := &r.worker
	st := rw.rn.BasicStatus()
	if st.RaftState != raft.StateLeader {
		return
	}
	rw.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if _, stays := c.desc.Replica(base.ReplicaID(id)); stays || pr.State != tracker.StateReplicate {
			return
		}
		m := raftpb.Message{
			Type: raftpb.MsgApp, From: uint64(r.id), To: id, Term: st.Term, Index: pr.Match, Commit: c.index,
		}
		var err error
		if m.LogTerm, err = rw.log.Term(pr.Match); err != nil {
			return
		}
		if pr.Match < c.index {
			if m.Entries, err = rw.log.Entries(pr.Match+1, c.index+1, w.store.cfg.MaxSizePerMsg); err != nil {
				return
			}
		}
		w.out.post(r, &m)
	})
}

// confContext is the Context of a conf change entry. With the present descriptor alone it suffices to compute the next
// one:
//
//	u8 layout version | u8 operations | u64 expected ConfVer | u64 proposal id
//	operations x { u8 operation | u64 replica | u64 store }
//
// No operations mean that the joint configuration is left. Every replica applies the same bytes to the same descriptor,
// so all of them get the same next descriptor or refuse the change (I6, R8).
type confContext struct {
	confVer uint64 // of the descriptor that the change was made for
	id      uint64 // finds the waiter; unique in one incarnation of the proposing store
	ops     []confOp
}

type confOp struct {
	op      ReplicaOp
	replica base.ReplicaID
	store   base.StoreID
}

const (
	confContextVersion = 1
	confContextFixed   = 1 + 1 + 8 + 8
	confOpSize         = 1 + 8 + 8
	maxConfOps         = 64 // a descriptor lists no more replicas
)

// errConfLayout marks a context whose layout this binary does not know. The replica is faulted; nothing is skipped.
var errConfLayout = fmt.Errorf("unknown layout, %w", base.ErrNewer)

func (c *confContext) append(buf []byte) []byte {
	buf = append(buf, confContextVersion, byte(len(c.ops)))
	buf = binary.BigEndian.AppendUint64(buf, c.confVer)
	buf = binary.BigEndian.AppendUint64(buf, c.id)
	for _, o := range c.ops {
		buf = append(buf, byte(o.op))
		buf = binary.BigEndian.AppendUint64(buf, uint64(o.replica))
		buf = binary.BigEndian.AppendUint64(buf, uint64(o.store))
	}
	return buf
}

// decodeConfContext reads the whole of b. It wraps errConfLayout for a later layout and base.ErrCorrupt for bytes that
// no version has written.
func decodeConfContext(b []byte) (confContext, error) {
	if len(b) == 0 {
		return confContext{}, fmt.Errorf("conf change without a context: %w", base.ErrCorrupt)
	}
	if b[0] != confContextVersion {
		return confContext{}, fmt.Errorf("context of a conf change has layout version %d, but this binary supports %d: %w",
			b[0], confContextVersion, errConfLayout)
	}
	if len(b) < confContextFixed || len(b) != confContextFixed+int(b[1])*confOpSize || b[1] > maxConfOps {
		return confContext{}, fmt.Errorf("context of a conf change has the invalid length %d: %w", len(b), base.ErrCorrupt)
	}
	c := confContext{confVer: binary.BigEndian.Uint64(b[2:]), id: binary.BigEndian.Uint64(b[10:])}
	for i := range int(b[1]) {
		at := b[confContextFixed+i*confOpSize:]
		o := confOp{
			op: ReplicaOp(at[0]), replica: base.ReplicaID(binary.BigEndian.Uint64(at[1:])),
			store: base.StoreID(binary.BigEndian.Uint64(at[9:])),
		}
		switch {
		case o.op < AddLearner || o.op > Remove:
			return confContext{}, fmt.Errorf("conf change has the unknown operation %d: %w", at[0], errConfLayout)
		case o.replica == 0 || o.store == 0:
			return confContext{}, fmt.Errorf("conf change has an invalid replica id (%d) or store id (%d): %w", o.replica, o.store, base.ErrCorrupt)
		}
		c.ops = append(c.ops, o)
	}
	if err := c.checkShape(); err != nil {
		return confContext{}, fmt.Errorf("%w: %w", err, base.ErrCorrupt)
	}
	return c, nil
}

// checkShape checks what does not need a descriptor.
func (c *confContext) checkShape() error {
	if len(c.ops) > maxConfOps {
		return fmt.Errorf("%d operations in one change of replicas, but the limit is %d", len(c.ops), maxConfOps)
	}
	for i, o := range c.ops {
		if (o.op == AddLearner || o.op == Remove) && len(c.ops) > 1 {
			return fmt.Errorf("%s cannot be combined with other changes", o.op)
		}
		for _, p := range c.ops[:i] {
			if p.replica == o.replica || p.store == o.store {
				return fmt.Errorf("replica %s on %s is changed twice", o.replica, o.store)
			}
		}
	}
	return nil
}

// change returns the conf change for raft, with the context in it. Learners come and go in a simple change, and voters
// change in an explicitly joint one (R6).
func (c *confContext) change() raftpb.ConfChangeV2 {
	cc := raftpb.ConfChangeV2{Context: c.append(make([]byte, 0, confContextFixed+len(c.ops)*confOpSize))}
	for _, o := range c.ops {
		typ := raftpb.ConfChangeAddLearnerNode
		switch o.op {
		case Promote:
			typ = raftpb.ConfChangeAddNode
		case Remove:
			typ = raftpb.ConfChangeRemoveNode
		}
		if o.op == Promote || o.op == Demote {
			cc.Transition = raftpb.ConfChangeTransitionJointExplicit
		}
		cc.Changes = append(cc.Changes, raftpb.ConfChangeSingle{Type: typ, NodeID: uint64(o.replica)})
	}
	return cc
}

// next returns the descriptor that the change makes of d, or why it is refused. It is a pure function.
func (c *confContext) next(d *base.Descriptor) (*base.Descriptor, error) {
	if c.confVer != d.Epoch.ConfVer {
		return nil, fmt.Errorf("the request is for ConfVer %d, but the shard is at %d", c.confVer, d.Epoch.ConfVer)
	}
	n := d.Clone()
	n.Epoch.ConfVer++
	if len(c.ops) == 0 {
		return leaveJoint(n)
	}
	if isJoint(d) {
		return nil, errors.New("the shard is in a joint configuration")
	}
	for _, o := range c.ops {
		if err := o.apply(n); err != nil {
			return nil, err
		}
	}
	return n, n.Validate()
}

// leaveJoint gives the replicas of n the roles that they have after the joint configuration.
func leaveJoint(n *base.Descriptor) (*base.Descriptor, error) {
	if !isJoint(n) {
		return nil, errors.New("the shard is not in a joint configuration")
	}
	base.LeaveJoint(n)
	return n, nil
}

// apply changes one replica of n.
func (o *confOp) apply(n *base.Descriptor) error {
	if o.op == AddLearner {
		if old, ok := n.ReplicaOn(o.store); ok {
			return fmt.Errorf("%s already holds replica %s", o.store, old.Replica)
		}
		if o.replica != n.NextReplicaID {
			return fmt.Errorf("the next replica id is %s, not %s", n.NextReplicaID, o.replica)
		}
		n.NextReplicaID++
		n.Replicas = append(n.Replicas, base.ReplicaDesc{Replica: o.replica, Store: o.store, Role: base.RoleLearner})
		return nil
	}
	for i := range n.Replicas {
		r := &n.Replicas[i]
		if r.Replica != o.replica || r.Store != o.store {
			continue
		}
		switch {
		case o.op == Promote && r.Role == base.RoleLearner:
			r.Role = base.RoleIncoming
		case o.op == Demote && r.Role == base.RoleVoter:
			r.Role = base.RoleOutgoing
		case o.op == Remove && r.Role == base.RoleLearner:
			n.Replicas = append(n.Replicas[:i:i], n.Replicas[i+1:]...)
		case o.op == Remove && r.Role == base.RoleVoter:
			return fmt.Errorf("replica %s on %s is a voter: demote it first", o.replica, o.store)
		default:
			return fmt.Errorf("cannot %s replica %s on %s, which is a %s", o.op, o.replica, o.store, r.Role)
		}
		return nil
	}
	return fmt.Errorf("the shard has no replica %s on %s", o.replica, o.store)
}

// isJoint reports whether d describes a joint configuration.
func isJoint(d *base.Descriptor) bool { return base.InJoint(d) }

// Leaving a joint configuration. Raft can leave by itself, but it proposes that only once and only at the leader that
// entered, so it is lost with that leader (R6). Here every leader checks the applied descriptor on its ticks. A leader
// that is on its way out first hands the leadership to a voter that stays. Then the leader proposes an empty conf
// change, one at a time, and again every few ticks until it is applied. After a crash or a lost leadership the next
// leader does the rest.

// leaveTicks is the number of ticks between two attempts to leave.
const leaveTicks = 5

// jointState tracks a leader's progress in leaving the current joint configuration.
type jointState struct {
	confVer uint64 // of the descriptor that is joint, with term the identity of what follows
	term    uint64
	ticks   int // since this leader has seen it
	wait    int // until the next attempt
}

// tickJoint leads a group out of its joint configuration.
func (w *worker) tickJoint(r *replica, ticks int) {
	rw := &r.worker
	d := r.desc.Load()
	st := rw.rn.BasicStatus()
	if !isJoint(d) || st.RaftState != raft.StateLeader {
		rw.leading.joint = nil
		return
	}
	j := rw.leading.joint
	if j == nil || j.term != st.Term || j.confVer != d.Epoch.ConfVer {
		j = &jointState{term: st.Term, confVer: d.Epoch.ConfVer}
		rw.leading.joint = j
	}
	j.ticks += ticks
	j.wait -= ticks
	if self, _ := d.Replica(r.id); self.Role == base.RoleOutgoing && j.ticks <= 2*w.store.cfg.ElectionTick {
		// With the next heartbeat the other voters learn that they may lead in the joint configuration.
		if rw.transfer == nil && j.ticks > w.store.cfg.HeartbeatTick {
			w.transfers.start(r, transferRequest{done: func(uint64, error) {}})
		}
		return
	}
	if j.wait > 0 || r.confBusy(&st) != "" {
		return
	}
	j.wait = leaveTicks
	c := confContext{confVer: d.Epoch.ConfVer}
	if err := w.proposeConf(r, &c, func(*base.Descriptor, error) {}); err != nil {
		w.store.log.Debug("cannot leave the joint configuration yet", "replica", r.String(), "reason", err)
	}
}

// tickNonvoter hands over the leadership of a leader that is no voter any more. The leader goes on to replicate until a
// voter has the whole log and takes over. Without such a voter, raft's check for a quorum ends the leadership.
func (w *worker) tickNonvoter(r *replica, ticks int) {
	rw := &r.worker
	rw.shedWait -= int32(ticks)
	if rw.transfer == nil && rw.shedWait <= 0 && rw.rn.BasicStatus().RaftState == raft.StateLeader {
		rw.shedWait = int32(w.store.cfg.HeartbeatTick)
		w.transfers.start(r, transferRequest{done: func(uint64, error) {}})
	}
}
