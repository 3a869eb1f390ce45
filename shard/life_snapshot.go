package shard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/leadrank"
)

// Sending snapshots. Offer: raft asks the log for a snapshot and gets the position of the applied state (R10). Request:
// raft's MsgSnap never leaves as a message. It becomes a request to the snapshotter, which reads its own, newer
// position from the view that it opens (W2). Report: the worker tells raft the outcome exactly once for each MsgSnap.
// It holds a failure back for as long as the receiver has asked, since raft tries again at the next heartbeat. If the
// leadership ends, the stream goes on, and its outcome is not reported.

// Snapshots sends a Raft snapshot to a follower that is too far behind. Send never blocks. It causes exactly one call of Done, from
// any goroutine: with nil once the receiver has installed the snapshot, or with an error. An error with the method Declined()
// (reason string, wait time.Duration) delays the next attempt by wait, up to a minute.
type Snapshots interface {
	Send(SnapshotRequest)
}

// SnapshotRequest describes one Raft snapshot to send.
type SnapshotRequest struct {
	Shard    base.ShardID
	From, To base.ReplicaID
	ToStore  base.StoreID
	Term     uint64 // of the leader that asks
	Index    uint64 // the snapshot must be at this index or above
	Recovery bool   // the shard lacks a sound voter; such snapshots go first and faster
	Done     func(error)
	// Queued tells the leader that the snapshot waits for its turn and has read nothing, so that no log is kept for it
	// meanwhile. A sender that has called it with true calls it with false before it reads the shard. It never blocks.
	Queued func(bool)
	// Followers are the stores of the other replicas that seem fit to send the snapshot instead. See Store.SnapshotSource.
	Followers []base.StoreID
}

// sendingSnapshot is a snapshot between MsgSnap and Done. The log must not be truncated above Index in the meantime.
type sendingSnapshot struct {
	To      base.ReplicaID
	Index   uint64
	Started time.Duration // on Clock.Boot

	term     uint64 // of the latest MsgSnap that it answers
	id       uint64
	queued   *atomic.Bool // set by the sender; Index and Started move on meanwhile
	unpinned bool         // the log is no longer kept for it
	offered  uint64       // the index that raft knows
}

// snapshotDone is the outcome of a snapshot, for the worker.
type snapshotDone struct {
	id  uint64
	err error
}

// snapshotReport is a snapshot outcome that must still be reported to Raft.
type snapshotReport struct {
	to    base.ReplicaID
	term  uint64
	ticks int // until then
	err   error
}

// followerSnapshots are the snapshots that a leader has sent to its followers. It belongs to the worker.
type followerSnapshots struct {
	sending  []sendingSnapshot
	catching []catchUp
	reports  []snapshotReport
}

// snapshotState keeps a replica's followerSnapshots behind a pointer, because few replicas ever have any.
type snapshotState struct {
	snapshots *followerSnapshots // nil: none since the replica last quiesced
}

// ownSnapshots returns the followerSnapshots, to change them.
func (s *snapshotState) ownSnapshots() *followerSnapshots {
	if s.snapshots == nil {
		s.snapshots = &followerSnapshots{}
	}
	return s.snapshots
}

func (s *snapshotState) sending() []sendingSnapshot {
	if s.snapshots == nil {
		return nil
	}
	return s.snapshots.sending
}

func (s *snapshotState) catching() []catchUp {
	if s.snapshots == nil {
		return nil
	}
	return s.snapshots.catching
}

func (s *snapshotState) reports() []snapshotReport {
	if s.snapshots == nil {
		return nil
	}
	return s.snapshots.reports
}

// dropSending forgets the snapshots in flight.
func (s *snapshotState) dropSending() {
	if s.snapshots != nil {
		s.snapshots.sending = nil
	}
}

// maxSnapshotWait is the longest time for which a receiver can hold back the next attempt.
const maxSnapshotWait = time.Minute

// sendSnapshot turns raft's MsgSnap into a request to the snapshotter.
func (f *followerSnapshots) sendSnapshot(r *replica, m *raftpb.Message, now time.Duration) {
	s := r.store
	to, store := base.ReplicaID(m.To), r.storeOf(base.ReplicaID(m.To))
	if s.cfg.Snapshots == nil || store == 0 || store == s.cfg.Store {
		f.reports = append(f.reports, snapshotReport{
			to: to, term: m.Term, ticks: s.cfg.ElectionTick, err: errors.New("the follower's store is not known"),
		})
		return
	}
	index := m.Snapshot.Metadata.Index
	for i := range f.sending {
		if f.sending[i].To == to {
			f.sending[i].term = m.Term // a snapshot of an earlier leadership is in progress; its outcome answers this request too
			return
		}
	}
	id, queued := s.sends.Add(1), new(atomic.Bool)
	f.endCatchUp(to)
	f.sending = append(f.sending, sendingSnapshot{To: to, Index: index, Started: now, term: m.Term, id: id, queued: queued, offered: index})
	repairs := r.worker.leading.repairs && to == r.desc.Load().NextReplicaID-1
	recovery := repairs || r.isRecovery(to, now)
	s.metrics.snapshots.Inc()
	s.log.Info("a follower needs a Raft snapshot", "replica", r.String(), "to", base.ReplicaName(r.shard, to), "store", store,
		"index", index, "recovery", recovery)
	ended := func(err error) { // dropped if the replica is gone by then
		s.leave(r, func(in *rareInbox) { in.sent = append(in.sent, snapshotDone{id: id, err: err}) })
	}
	s.cfg.Snapshots.Send(SnapshotRequest{
		Shard: r.shard, From: r.id, To: to, ToStore: store, Term: m.Term, Index: index, Recovery: recovery,
		Done: ended, Queued: queued.Store, Followers: r.fitSenders(to, now),
	})
}

// fitSenders returns the stores of the followers that a leader may ask to send a snapshot. A drained store is fit for that.
func (r *replica) fitSenders(to base.ReplicaID, now time.Duration) (stores []base.StoreID) {
	const unfit = leadrank.Slow | leadrank.FullDisk | leadrank.Unhealthy
	r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		rep, ok := r.desc.Load().Replica(base.ReplicaID(id))
		if !ok || rep.Replica == r.id || rep.Replica == to || pr.State == tracker.StateSnapshot {
			return
		}
		pr.RecentActive = true // each check for a quorum clears it
		if r.isActive(id, &pr, now) && r.store.flawsOf(rep.Store)&unfit == 0 {
			stores = append(stores, rep.Store)
		}
	})
	return stores
}

// SnapshotSource is a follower that sends a Raft snapshot for its leader (W3).
type SnapshotSource struct{ r *replica }

// SnapshotSource waits until the replica of a shard has applied an index. It fails if ctx ends first, or if the replica is not in
// the leader's term.
func (s *Store) SnapshotSource(ctx context.Context, shard base.ShardID, term, index uint64) (SnapshotSource, error) {
	for {
		r := s.replicas.serving(shard)
		if r == nil || r.faulted.Load() != nil || r.lead.Load().term != term {
			return SnapshotSource{}, fmt.Errorf("%s has no working replica of %s in term %d", s.cfg.Store, shard, term)
		}
		s.pauses.awaitIndexes(ctx, []*replica{r}, func(int) uint64 { return index })
		if r.applied.Load() >= index {
			return SnapshotSource{r}, nil
		}
		if !ctxutil.Sleep(ctx, s.cfg.Tick) {
			return SnapshotSource{}, fmt.Errorf("%s has not applied index %d in time", r, index)
		}
	}
}

// Check returns nil if a view of the shard that was opened before the call may be sent. A removal or an install changes the data in
// another step than the applied state.
func (src SnapshotSource) Check() error {
	r := src.r
	if r.dataGoing.Load() || r.faulted.Load() != nil || r.store.replicas.serving(r.shard) != r {
		return fmt.Errorf("%s has been stopped, replaced or removed", r)
	}
	return nil
}

// Failed stops the replica if the error of its snapshot shows that its data is damaged.
func (src SnapshotSource) Failed(err error) { src.r.store.faults.damaged(src.r, err) }

// isRecovery reports whether the leader itself can see that the shard lacks a voter: the follower is one, or another is down. It
// knows neither how many voters the shard should have, nor which have stopped after a fault. See ReplicaChange.Repair for those.
func (r *replica) isRecovery(to base.ReplicaID, now time.Duration) bool {
	s := r.store
	return slices.ContainsFunc(r.desc.Load().Replicas, func(rep base.ReplicaDesc) bool {
		switch {
		case rep.Role == base.RoleLearner || rep.Replica == r.id:
			return false
		case rep.Replica == to:
			return true
		}
		return s.live != nil && !r.isActive(uint64(rep.Replica), &tracker.Progress{RecentActive: true}, now)
	})
}

// strainedPressure is the compaction backlog at which snapshots slow down, as a fraction of admission control's target. It is
// below the backlog at which client writes are limited.
const strainedPressure = 0.5

// Strained reports whether Raft snapshots to and from this store should slow down, because its compactions are behind or
// foreground requests are delayed.
func (s *Store) Strained() bool {
	a := s.Admission()
	return a.Pressure >= strainedPressure || a.Rate > 0 || s.admissions.governor.Share(governor.Move) < 1
}

// takeSent turns outcomes into reports. After a failure the log may be truncated again.
func (f *followerSnapshots) takeSent(r *replica, sent []snapshotDone, now time.Duration) {
	s := r.store
	for _, d := range sent {
		at := slices.IndexFunc(f.sending, func(s sendingSnapshot) bool { return s.id == d.id })
		if at < 0 {
			continue
		}
		snap := f.sending[at]
		f.sending = slices.Delete(f.sending, at, at+1)
		report := snapshotReport{to: snap.To, term: snap.term, err: d.err}
		if d.err != nil {
			s.metrics.snapshotFailures.Inc()
			s.faults.damaged(r, d.err) // a leader that cannot read its own data cannot send it, so another replica has to lead
			report.ticks = retryTicks(&s.cfg, d.err)
			s.log.Warn("snapshot not installed", "replica", r.String(), "to", base.ReplicaName(r.shard, snap.To),
				"error", d.err, "again in", time.Duration(report.ticks)*s.cfg.Tick)
		} else {
			f.beginCatchUp(r, &snap, now)
			if first, _ := r.worker.log.Bounds(); first > snap.offered+1 {
				// Raft would go on from the index that it knows, which is truncated, and ask for another snapshot. The
				// follower's own response names the real index, and should come first.
				report.ticks = catchUpSlack / 2 * s.cfg.ElectionTick
			}
		}
		f.reports = append(f.reports, report)
	}
}

// retryTicks is for how many ticks a failure is held back from raft: as long as the receiver has asked, or an election
// timeout if the stream broke.
func retryTicks(cfg *Config, err error) int {
	var declined interface {
		Declined() (reason string, wait time.Duration)
	}
	if !errors.As(err, &declined) {
		return cfg.ElectionTick
	}
	_, wait := declined.Declined()
	return max(cfg.ElectionTick, int(min(wait, maxSnapshotWait)/cfg.Tick))
}

// snapshotResponseTicks shortens the ticks for which a leader still waits for a follower's response to an installed snapshot. Only a
// weak store that the quorum can spare may take longer than an election timeout.
func (r *replica) snapshotResponseTicks(to base.ReplicaID, ticks int) int {
	switch {
	case r.worker.rn.Status().Progress[uint64(to)].State != tracker.StateSnapshot:
		return 0 // it has responded
	case slices.Contains(r.store.admissions.appendSpared(nil, r.desc.Load()), r.storeOf(to)):
		return ticks
	}
	return min(ticks, r.store.cfg.ElectionTick)
}

// reportSnapshots tells raft the outcomes that are due: once for each MsgSnap, and only in the term of that MsgSnap.
func (f *followerSnapshots) reportSnapshots(r *replica, ticks int) {
	rn := r.worker.rn
	st := rn.BasicStatus()
	keep := f.reports[:0]
	for _, p := range f.reports {
		if st.RaftState != raft.StateLeader || st.Term != p.term {
			continue
		}
		if p.err == nil && ticks > 0 {
			p.ticks = r.snapshotResponseTicks(p.to, p.ticks)
		}
		if p.ticks -= ticks; p.ticks > 0 {
			keep = append(keep, p)
			continue
		}
		status := raft.SnapshotFinish
		if p.err != nil {
			status = raft.SnapshotFailure
		}
		rn.ReportSnapshot(uint64(p.to), status)
	}
	clear(f.reports[len(keep):])
	f.reports = keep
}

// Receiving snapshots. Accept: before any data is staged, the store checks id records, overlaps, epoch, term and space.
// Reserve: the same checks again, and from then on nobody else may take the range. Park: the replica, and those that
// the snapshot subsumes, are parked. Ingest: one atomic step brings data, records and HardState, with the term of the
// snapshot's leader and the matching vote (I8). Publish: a replica over the new state takes the place of the old one.
// Its first message is the MsgSnap, which raft finds done and answers.
//
// Raft's own rules decide before the ingest whether raft would take the snapshot, while nothing moves. If raft would
// ignore it, raft gets it all the same, so that it answers the leader, and the staged data is dropped. So if an ingest
// fails, nothing has happened to the group, and the old replica goes on. A crash before the ingest leaves the old
// replica, a crash after it the new one. The next start removes staged data.

// DeclinedError says that this store rejects a Raft snapshot. Wait is the time after which another attempt may succeed; 0 means
// that this snapshot will never be accepted.
type DeclinedError struct {
	Shard   base.ShardID
	Replica base.ReplicaID
	Reason  string
	Wait    time.Duration

	kind string // metric label
}

func (e *DeclinedError) Error() string {
	name := base.ReplicaName(e.Shard, e.Replica)
	if e.Wait == 0 {
		return fmt.Sprintf("snapshot for %s declined: %s", name, e.Reason)
	}
	return fmt.Sprintf("snapshot for %s declined: %s; try again in %s", name, e.Reason, e.Wait)
}

// Declined returns the reason and the wait, for callers that do not know this package.
func (e *DeclinedError) Declined() (reason string, wait time.Duration) { return e.Reason, e.Wait }

// LacksRoom reports whether the snapshot was declined because the disk is too full. Another store may take the replica.
func (e *DeclinedError) LacksRoom() bool { return e.kind == "space" }

// How long a declined sender waits. It depends on what has to happen here first.
const (
	waitSplit   = time.Second / 2  // another shard here has to come to a split, or a merge
	waitBusy    = time.Second      // another boundary step of the shard or the range
	waitRemoval = 2 * time.Second  // an older replica has to be removed
	waitSpace   = 10 * time.Second // also: a faulted replica has to be removed
)

// AcceptSnapshot decides, before anything is staged, whether a snapshot would be installed. A replica that already has
// the snapshot's state tells the leader so. The error is a *DeclinedError, ErrStopping or the engine's.
func (s *Store) AcceptSnapshot(m *engine.SnapshotMeta) error {
	if own := s.replicas.lookup(m.Shard); own != nil && own.faulted.Load() == nil {
		if why := own.contradicts(m); why != "" {
			s.faults.quarantine(own, why)
			s.pool.Enqueue(uint64(m.Shard)) // its worker cleans up
		}
	}
	err := s.lifecycle.checkIDRecord(m.Shard, m.To, true)
	if err == nil {
		s.replicas.Lock()
		var own *replica
		own, _, err = s.installs.checkSnapshotLocked(m)
		s.replicas.Unlock()
		if err == nil && own != nil && m.Applied.Index <= own.commit.Load() {
			own.in.pushFirst(m)
			s.pool.Enqueue(uint64(m.Shard))
			err = decline(m, "done", 0, "the replica already has index %d, and the Raft snapshot is at index %d",
				own.commit.Load(), m.Applied.Index)
		}
		if err == nil && own != nil && own.commit.Load() == engine.InitialIndex && own.in.takeLateSplit() {
			// The leader may still take the replica for empty. Raft responds to a snapshot at the initial index with that index.
			initial := *m
			initial.Applied.Index, initial.Applied.Term = engine.InitialIndex, engine.InitialTerm
			own.in.pushFirst(&initial)
			s.pool.Enqueue(uint64(m.Shard))
			err = decline(m, "split-pending", waitSplit, "a split has just created the replica, and the Raft log may be enough")
		}
	}
	return s.installs.declined(m, err)
}

// declined counts a refusal, and turns a *ReplicaIDError into a *DeclinedError.
func (q *installs) declined(m *engine.SnapshotMeta, err error) error {
	if ids, ok := err.(*ReplicaIDError); ok {
		err = decline(m, "mark", 0, "%s", ids)
	}
	if d, ok := err.(*DeclinedError); ok {
		q.store.metrics.declines.WithLabelValues(d.kind).Inc()
		q.store.log.Info("snapshot declined", "replica", base.ReplicaName(m.Shard, m.To), "from", m.FromStore,
			"index", m.Applied.Index, "reason", d.Reason, "wait", d.Wait)
	}
	return err
}

func decline(m *engine.SnapshotMeta, kind string, wait time.Duration, format string, args ...any) error {
	return &DeclinedError{
		Shard: m.Shard, Replica: m.To, Reason: fmt.Sprintf(format, args...), Wait: wait, kind: kind,
	}
}

// checkSnapshotLocked checks a snapshot against everything on this store except the id records. It returns the replica that
// the snapshot is for, or nil if there is none, and the older replicas of other shards in its range, which are removed
// with the install (I3).
func (q *installs) checkSnapshotLocked(m *engine.SnapshotMeta) (own *replica, inside []*replica, err error) {
	s := q.store
	if s.replicas.stopped {
		return nil, nil, ErrStopping
	}
	d := m.Desc
	if rep, ok := d.Replica(m.To); !ok || d.Shard != m.Shard || rep.Store != m.ToStore || m.ToStore != s.cfg.Store {
		return nil, nil, decline(m, "address", 0, "%s does not list replica %d on %s", d, m.To, s.cfg.Store)
	}
	if !lists(&m.Applied.Conf, m.To) || m.RaftTerm < m.Applied.Term {
		return nil, nil, decline(m, "address", 0, "the Raft snapshot's configuration at index %d, term %d (leader's term %d) is "+
			"inconsistent",
			m.Applied.Index, m.Applied.Term, m.RaftTerm)
	}
	if s.space.Level() != engine.SpaceOK && !q.mayCatchUp(d, m.To) {
		return nil, nil, decline(m, "space", waitSpace, "the disk of the receiver is short of space")
	}
	own = s.replicas.byShard[m.Shard]
	if own != nil {
		if err := checkSnapshot(own, m); err != nil {
			return nil, nil, err
		}
	}
	for _, r := range s.replicas.byShard {
		old := r.desc.Load()
		switch {
		case old == nil || r.shard == m.Shard || !old.Overlaps(d):
		case old.Epoch.Version < d.Epoch.Version && string(d.Start) <= string(old.Start):
			// A shard never changes its start, so a newer shard that owns this start has merged the old one away. It may have
			// been split since, and the snapshot may lack a part of the old range. That part is removed too.
			inside = append(inside, r)
		case old.Epoch.Version < d.Epoch.Version && string(old.Start) < string(d.Start) &&
			(own == nil || s.clock.Boot()-own.born <= splitPending):
			// The shard was split off the older one. This store gets it from that one's log, without a snapshot (I4).
			return nil, nil, decline(m, "split-pending", waitSplit, "split pending: %s has not applied the split on this "+
				"store yet", old)
		default:
			return nil, nil, decline(m, "overlap", waitRemoval, "%s overlaps %s on this store", d, old)
		}
	}
	for _, r := range inside {
		f := r.frozen.Load()
		if f == nil || f.Into == m.Shard || !s.lifecycle.awaitsMergeLocked(f) ||
			slices.ContainsFunc(inside, func(r *replica) bool { return r.shard == f.Into }) {
			continue
		}
		// The left neighbour's log or its snapshot will take this replica in, and the log needs it for that.
		return nil, nil, decline(m, "merge-pending", waitSplit, "merge pending: %s has not applied merge %d of %s on this store yet",
			f.Into, f.ID, r.shard)
	}
	for id, o := range s.lifecycle.steps {
		if id == m.Shard || o.desc != nil && o.desc.Overlaps(d) ||
			slices.ContainsFunc(inside, func(r *replica) bool { return r.shard == id }) {
			return nil, nil, decline(m, "busy", waitBusy, "%s is being created, replaced or removed", id)
		}
	}
	return own, inside, nil
}

// checkSnapshot checks a snapshot against the replica of its shard.
func checkSnapshot(r *replica, m *engine.SnapshotMeta) error {
	why, bad := r.faultReason()
	switch {
	case r.id < m.To:
		r.newer.Store(true)
		r.store.suspects.add(r)
		return decline(m, "other-replica", waitRemoval, "replica %d has to be removed from this store first", r.id)
	case r.id > m.To:
		return decline(m, "other-replica", 0, "this store's replica %d is newer than the Raft snapshot's target", r.id)
	case bad:
		return decline(m, "faulted", waitSpace, "the replica is faulted and has to be removed: %s", why)
	case m.RaftTerm < r.lead.Load().term:
		return decline(m, "term", 0, "the Raft snapshot is from term %d, but the replica is in term %d", m.RaftTerm, r.lead.Load().term)
	}
	if d := r.desc.Load(); d != nil &&
		(m.Desc.Epoch.Version < d.Epoch.Version || m.Desc.Epoch.ConfVer < d.Epoch.ConfVer) {
		return decline(m, "epoch", 0, "the Raft snapshot's epoch %s is older than the replica's epoch %s", m.Desc.Epoch, d.Epoch)
	}
	return nil
}

func lists(c *raftpb.ConfState, id base.ReplicaID) bool {
	return slices.Contains(c.Voters, uint64(id)) || slices.Contains(c.Learners, uint64(id)) ||
		slices.Contains(c.VotersOutgoing, uint64(id))
}

// InstallSnapshot makes a staged snapshot the state of its replica, and answers the leader. If there is no replica and
// there may be one, it creates it. The staging is used up in any case. InstallSnapshot returns nil once the snapshot is
// installed and durable, or if raft has no use for it. Errors: *DeclinedError, ErrStopping, the engine's (the old
// replica goes on), or ctx's, after which nothing was or will be installed. Once the ingest has begun, ctx is ignored.
func (s *Store) InstallSnapshot(ctx context.Context, m *engine.SnapshotMeta, st *engine.Staging) error {
	ch := make(chan error, 1)
	op := s.installs.installSnapshot(m, st, func(err error) { ch <- err })
	select {
	case err := <-ch:
		return err
	case <-ctx.Done():
	}
	s.lifecycle.cancelBoundary(op, fmt.Errorf("install snapshot for %s: %w", base.ReplicaName(m.Shard, m.To), ctx.Err()))
	return <-ch
}

// install is a snapshot that is being installed.
type install struct {
	op      *boundary
	meta    *engine.SnapshotMeta
	staging *engine.Staging
	own     *replica // nil: there is none yet
	inside  []*replica
	started time.Duration
}

// installSnapshot is InstallSnapshot for callers that do not wait. done is called once, from any goroutine.
func (q *installs) installSnapshot(m *engine.SnapshotMeta, st *engine.Staging, done func(error)) *boundary {
	s := q.store
	in := &install{meta: m, staging: st, started: s.clock.Boot()}
	in.op = newBoundary(func(err error) {
		if rerr := st.Remove(); rerr != nil {
			s.log.Warn("cannot delete the staged files of a Raft snapshot; they remain until the next start",
				"replica", base.ReplicaName(m.Shard, m.To),
				"error", rerr)
		}
		done(q.declined(m, err))
	}, m.Desc, m.Shard)

	s.replicas.Lock()
	own, inside, err := q.checkSnapshotLocked(m)
	if err == nil {
		in.own, in.inside = own, inside
		for _, r := range inside {
			in.op.shards = append(in.op.shards, r.shard)
		}
		s.lifecycle.reserveLocked(in.op)
	}
	s.replicas.Unlock()
	if err == nil {
		err = s.lifecycle.checkIDRecord(m.Shard, m.To, own != nil)
	}
	if err != nil {
		s.lifecycle.endBoundary(in.op, err)
		return in.op
	}
	still := slices.Clone(inside)
	if own != nil {
		still = append(still, own)
	}
	slices.SortFunc(still, func(a, b *replica) int { return cmp.Compare(a.shard, b.shard) })
	s.lifecycle.whenParked(in.op, still, q.post, decline(m, "busy", waitBusy, "the replica is being removed"), func() {
		q.ingest(in)
	})
	return in.op
}

// ingest goes on with an install once all replicas that it touches are parked.
func (q *installs) ingest(in *install) {
	s := q.store
	m, own := in.meta, in.own
	hard := raftpb.HardState{Term: m.RaftTerm, Commit: m.Applied.Index}
	if own != nil {
		// Checked again: before it was parked, the replica may have moved on or faulted.
		if err := checkSnapshot(own, m); err != nil {
			s.lifecycle.endBoundary(in.op, err)
			return
		}
		have := own.worker.rn.BasicStatus().HardState
		ignored, err := wouldIgnore(own, m)
		if err != nil {
			s.lifecycle.endBoundary(in.op, fmt.Errorf("install snapshot for %s: %w", own, err))
			return
		}
		if ignored {
			s.metrics.ignored.Inc()
			s.log.Info("snapshot not needed", "replica", own.String(), "index", m.Applied.Index, "commit", have.Commit)
			own.in.pushFirst(m)
			s.lifecycle.endBoundary(in.op, nil)
			return
		}
		if have.Term == m.RaftTerm {
			hard.Vote = have.Vote
		}
	}
	for _, r := range in.inside {
		if d := r.desc.Load(); d.Epoch.Version >= m.Desc.Epoch.Version {
			s.lifecycle.endBoundary(in.op, decline(m, "overlap", waitRemoval, "%s overlaps %s on this store", m.Desc, d))
			return
		}
	}
	if in.own != nil {
		s.feeds.depart(in.own)
	}
	in.setDataGoing(true)
	state, err := s.engine.Install(engine.Install{
		Staging: in.staging, Hard: hard, Subsume: subsumed(in.inside),
		IDs: engine.IDRecord{ReplicaID: m.To, NextReplicaID: m.Desc.NextReplicaID},
	})
	if err != nil {
		in.setDataGoing(false)
		s.lifecycle.endBoundary(in.op, fmt.Errorf("install snapshot for %s: %w", base.ReplicaName(m.Shard, m.To), err))
		return
	}
	s.lifecycle.endBoundary(in.op, q.publishInstalled(in, state))
}

// setDataGoing tells reads that the data of the old replicas is being replaced.
func (in *install) setDataGoing(yes bool) {
	if in.own != nil {
		in.own.dataGoing.Store(yes)
	}
	for _, r := range in.inside {
		r.dataGoing.Store(yes)
	}
}

// subsumed lists the replicas that the ingest removes. Shards that were merged away never come back.
func subsumed(inside []*replica) (out []engine.Removal) {
	for _, r := range inside {
		ids := engine.IDRecord{NextReplicaID: mergedAway}
		out = append(out, engine.Removal{Shard: r.shard, IDs: ids, Desc: r.desc.Load()})
	}
	return out
}

// mergedAway as NextReplicaID means that no replica of the shard may ever be created again.
const mergedAway = engine.MergedAway

// wouldIgnore reports whether raft would ignore the snapshot (restore and Step in raft.go of 3.5). It does so if the
// snapshot's term is old or one in which this replica leads, if its index is committed here, or if the log has its
// position. The replica is parked.
func wouldIgnore(r *replica, m *engine.SnapshotMeta) (bool, error) {
	st := r.worker.rn.BasicStatus()
	if m.RaftTerm < st.Term || m.Applied.Index <= st.Commit || st.RaftState == raft.StateLeader && m.RaftTerm == st.Term {
		return true, nil
	}
	if _, last := r.worker.log.Bounds(); m.Applied.Index > last {
		return false, nil
	}
	term, err := r.worker.log.Term(m.Applied.Index)
	return term == m.Applied.Term, err
}

// publishInstalled puts a replica over the installed state in the place of the old one. If the new state cannot be
// opened, the old replica is faulted, since its state is gone.
func (q *installs) publishInstalled(in *install, state engine.ReplicaState) error {
	s := q.store
	m := in.meta
	for _, old := range in.inside {
		s.lifecycle.unpublish(old, engine.IDRecord{NextReplicaID: mergedAway}, "merged into "+m.Shard.String())
	}
	r, err := s.lifecycle.newReplica(state)
	if err != nil {
		if in.own != nil {
			s.faults.fault(in.own, "open the installed snapshot: "+err.Error(), nil)
		}
		return err
	}
	r.learnPeer(m.From, m.FromStore)
	r.worker.predecessor = in.own
	r.in.pushFirst(m)
	s.lifecycle.publish(r, in.own, "a snapshot was installed")
	s.merges.waiters.notify(r.shard) // it may bring a freeze
	took := s.clock.Boot() - in.started
	s.metrics.installed.Inc()
	s.metrics.installSeconds.Observe(took.Seconds())
	s.log.Info("snapshot installed", "replica", r.String(), "from", m.FromStore, "index", m.Applied.Index,
		"term", m.Applied.Term, "range", m.Desc.String(), "bytes", in.staging.Bytes(), "took", took)
	return nil
}

// installs is the queue of the goroutine that installs Raft snapshots one at a time. It is separate from the life-cycle goroutine
// because an ingest waits for a memtable flush, which must not delay splits, merges, creations and removals of other shards. An
// install's reservation excludes all other steps on its shard, on the shards that it subsumes, and on shards that would overlap its
// range.
//
// An install touches replicas only while they are parked, and publishes under Store.replicas, like the life-cycle goroutine.
// When the store stops, the running install ends first, and the others find their reservations ended.
type installs struct {
	store *Store
	wake  chan struct{} // capacity 1
	mu    struct {
		sync.Mutex
		jobs []func()
	}
}

func (q *installs) post(f func()) {
	q.mu.Lock()
	q.mu.jobs = append(q.mu.jobs, f)
	q.mu.Unlock()
	ctxutil.Poke(q.wake)
}

// poll runs the next install and reports whether there was one.
func (q *installs) poll() (worked bool) {
	q.mu.Lock()
	var f func()
	if len(q.mu.jobs) > 0 {
		f = q.mu.jobs[0]
		q.mu.jobs[0] = nil
		q.mu.jobs = q.mu.jobs[1:]
	}
	q.mu.Unlock()
	if f != nil {
		f()
	}
	return f != nil
}

// mayCatchUp reports whether a snapshot is taken although space is low. That is so for a voter: it cannot be placed
// elsewhere, and without it its shard is short of a replica. The snapshotter checks how much room there is.
func (q *installs) mayCatchUp(d *base.Descriptor, to base.ReplicaID) bool {
	rep, ok := d.Replica(to)
	return ok && rep.Role != base.RoleLearner && q.store.space.Level() != engine.SpaceCritical
}
