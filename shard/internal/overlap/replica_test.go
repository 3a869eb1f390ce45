package overlap

import (
	"slices"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"
)

const (
	electionTicks = 10
	maxWrites     = 3 // in flight
)

// stored is a log and a hard state. The log is never shortened at the front, so that the oracle sees all of it.
type stored struct {
	hard raftpb.HardState
	log  []raftpb.Entry // by index
}

func (s *stored) has(index, term uint64) bool {
	return index < uint64(len(s.log)) && s.log[index].Term == term
}

// write is what one Ready stores.
type write struct {
	hard raftpb.HardState
	ents []raftpb.Entry
	last uint64
}

func (s *stored) take(w write) {
	if !raft.IsEmptyHardState(w.hard) {
		s.hard = w.hard
	}
	if len(w.ents) > 0 {
		s.log = append(s.log[:w.ents[0].Index], w.ents...)
	}
}

// machine is the applied state. It is stored without a sync, and not in order with the log.
type machine struct {
	index uint64
	conf  raftpb.ConfState
}

// replica drives a RawNode as the worker of package shard does.
type replica struct {
	w                *world
	id               uint64
	overlaps         bool
	cutOff, slowDisk bool

	stored  stored  // durable
	applied machine // a crash may keep it
	flushed machine // a crash keeps it; the log is truncated up to here

	incarnation
}

// incarnation is what a crash loses.
type incarnation struct {
	rn      *raft.RawNode
	storage *raft.MemoryStorage
	log     []raftpb.Entry // all of storage, by index
	disk    Disk
	writes  []write // in flight

	term, vote uint64
	leads      bool
	conf       raftpb.ConfState
	commit     uint64 // published
	confEntry  uint64 // highest index at which a conf change may stand

	inbox     []raftpb.Message
	ticks     int
	proposals int
	calls     []func()

	ready   *raft.Ready // not advanced
	synced  bool        // ready waits for no sync
	held    []raftpb.Message
	toApply []raftpb.Entry
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

// booted is the storage of a start. Like the engine's, it has the configuration of the applied state, and offers
// a snapshot of that.
type booted struct {
	*raft.MemoryStorage
	r *replica
}

func (b booted) InitialState() (raftpb.HardState, raftpb.ConfState, error) {
	hard := b.r.stored.hard
	hard.Commit = b.r.commit
	return hard, b.r.applied.conf, nil
}

func (b booted) Snapshot() (raftpb.Snapshot, error) {
	a := b.r.applied
	return raftpb.Snapshot{Metadata: raftpb.SnapshotMetadata{Index: a.index, Term: b.r.log[a.index].Term, ConfState: a.conf}}, nil
}

func (r *replica) start() {
	if r.flushed.index == 0 {
		r.flushed = r.applied
	}
	hard, first := r.stored.hard, r.flushed.index
	r.incarnation = incarnation{
		storage: raft.NewMemoryStorage(), log: slices.Clone(r.stored.log), term: hard.Term, vote: hard.Vote, conf: r.applied.conf,
		commit: max(hard.Commit, r.applied.index), confEntry: uint64(len(r.stored.log) - 1),
	}
	must(r.storage.ApplySnapshot(raftpb.Snapshot{Metadata: raftpb.SnapshotMetadata{Index: first, Term: r.log[first].Term}}))
	must(r.storage.Append(r.log[first+1:]))
	var err error
	r.rn, err = raft.NewRawNode(&raft.Config{
		ID: r.id, ElectionTick: electionTicks, HeartbeatTick: 2, Storage: booted{r.storage, r}, Applied: r.applied.index,
		MaxSizePerMsg: 64, MaxInflightMsgs: 8, CheckQuorum: true, PreVote: true, DisableProposalForwarding: true, Logger: quiet{},
	})
	must(err)
}

// crash keeps some of the oldest writes that are in flight, and the applied state or an older one.
func (r *replica) crash() {
	kept := r.w.rand.IntN(len(r.writes) + 1)
	for _, w := range r.writes[:kept] {
		r.stored.take(w)
	}
	if commit := r.stored.hard.Commit; commit >= uint64(len(r.w.committed)) {
		r.w.commits(r, commit, "has stored")
	}
	r.w.counts["lost writes"] += len(r.writes) - kept
	if r.w.oneIn(2) {
		r.applied = r.flushed
	}
	r.start()
}

// visit is the group's part of a pass. A pass that gathers waits for a sync of other groups, and writes nothing.
func (r *replica) visit(gathering bool) {
	switch {
	case r.ready != nil:
	case gathering || r.disk.Syncing():
		if r.overlaps {
			r.stepDuringSync(!gathering && len(r.writes) < maxWrites)
			r.takeReady()
		}
	default:
		r.step()
		r.takeReady()
	}
}

func (r *replica) step() {
	for i, m := range r.inbox {
		if m.Type != raftpb.MsgSnap {
			_ = r.rn.Step(m)
		} else if i > 0 || r.rn.HasReady() || len(r.toApply) > 0 {
			r.inbox = r.inbox[i:] // it is installed only at rest
			return
		} else {
			r.install(m)
			return
		}
	}
	r.inbox = nil
	for ; r.ticks > 0; r.ticks-- {
		r.rn.Tick()
	}
	for _, f := range r.calls {
		f()
	}
	r.calls = nil
	if len(r.conf.VotersOutgoing) > 0 && r.confEntry <= r.applied.index {
		_ = r.rn.ProposeConfChange(raftpb.ConfChangeV2{})
	}
	r.propose()
}

func (r *replica) stepDuringSync(mayWrite bool) {
	mayWrite = mayWrite && r.ticks+len(r.calls) == 0
	for ; len(r.inbox) > 0; r.inbox = r.inbox[1:] {
		m := r.inbox[0]
		if !r.mayStep(m) || len(m.Entries) > 0 && !mayWrite {
			return
		}
		_ = r.rn.Step(m)
	}
	if mayWrite {
		r.propose()
	}
}

func (r *replica) mayStep(m raftpb.Message) bool {
	switch r.w.without {
	case leaderCounts:
		m.Index = 0
	case termsExclusive:
		m.Term = r.term
	}
	return r.disk.MayStep(&m, r.term)
}

func (r *replica) propose() {
	for ; r.proposals > 0; r.proposals-- {
		_ = r.rn.Propose([]byte("a write"))
	}
}

func (r *replica) takeReady() {
	if !r.rn.HasReady() {
		return
	}
	w, rd, during := r.w, r.rn.Ready(), r.disk.Syncing()
	hard := !raft.IsEmptyHardState(rd.HardState)
	termOrVote := hard && (rd.Term != r.term || rd.Vote != r.vote)
	if termOrVote || len(rd.Entries) > 0 {
		r.write(&rd, termOrVote)
	}
	exclusive := r.disk.Syncing() && (!r.overlaps || r.exclusive(rd, termOrVote))
	if rd.SoftState != nil {
		r.leads = rd.RaftState == raft.StateLeader
	}
	if hard {
		if during && r.leads && rd.Commit > r.commit {
			w.counts["commits during a sync"]++
		}
		if exclusive && r.leads && !r.disk.has(rd.Commit) {
			w.counts["commits of an only voter"]++
		}
		r.publish(r.disk.Commit(rd.Commit, r.commit, exclusive && w.without != publishWaits))
	}
	r.ready = &rd
	r.synced = !exclusive
	for _, m := range rd.Messages {
		if !r.disk.Syncing() || r.leavesEarly(m, termOrVote) {
			r.send(m)
		} else {
			r.held = append(r.held, m)
		}
	}
	if r.synced {
		r.finish()
	} else if during {
		w.counts["exclusive Readies during a sync"]++
	}
}

func (r *replica) write(rd *raft.Ready, termOrVote bool) {
	if r.disk.Syncing() {
		r.w.counts["writes during a sync"]++
	}
	w := write{ents: slices.Clone(rd.Entries), last: r.disk.Write(rd.Entries)}
	if termOrVote {
		r.term, r.vote = rd.Term, rd.Vote
	}
	for _, e := range rd.Entries {
		if e.Type != raftpb.EntryNormal {
			r.confEntry = max(r.confEntry, e.Index)
		}
	}
	if termOrVote || r.confEntry > r.applied.index { // R2
		w.hard = raftpb.HardState{Term: r.term, Vote: r.vote, Commit: max(rd.Commit, r.commit)}
	}
	r.writes = append(r.writes, w)
	if len(rd.Entries) == 0 {
		return
	}
	if first, last := rd.Entries[0].Index, uint64(len(r.log)-1); first <= last {
		r.w.counts["replaced entries"]++
		if r.w.without == replacedCounts {
			r.disk.durable = last
		}
	}
	r.log = append(r.log[:rd.Entries[0].Index], rd.Entries...)
	must(r.storage.Append(rd.Entries))
}

func (r *replica) exclusive(rd raft.Ready, termOrVote bool) bool {
	switch r.w.without {
	case termsExclusive:
		if len(rd.Entries) > 0 && r.rn.BasicStatus().RaftState == raft.StateFollower {
			termOrVote, rd.SoftState = false, nil
		}
	case voterExclusive:
		rd.Commit = 0
	case confsExclusive:
		rd.CommittedEntries = nil
	}
	return r.disk.Exclusive(&rd, termOrVote, r.leads)
}

func (r *replica) leavesEarly(m raftpb.Message, termOrVote bool) bool {
	switch r.w.without {
	case votesWait:
		return m.Type == raftpb.MsgVoteResp || r.disk.LeavesEarly(&m, termOrVote)
	case acksWait:
		return m.Type == raftpb.MsgAppResp && !termOrVote || r.disk.LeavesEarly(&m, termOrVote)
	case commitWaits:
		m.Commit = 0
	}
	return r.disk.LeavesEarly(&m, termOrVote)
}

func (r *replica) publish(commit uint64) {
	if commit < r.commit {
		breaks("%d lowers its commit index from %d to %d", r.id, r.commit, commit)
	}
	r.commit = commit
	r.w.commits(r, commit, "publishes")
}

func (r *replica) send(m raftpb.Message) {
	if r.w.send(r, m); m.Commit > r.commit {
		breaks("%d sends commit index %d before readers know it (V5)", r.id, m.Commit)
	}
	if m.Type == raftpb.MsgSnap {
		r.calls = append(r.calls, func() { r.rn.ReportSnapshot(m.To, raft.SnapshotFinish) })
	}
}

func (r *replica) sendReleased() {
	n := r.disk.Released(r.held)
	for _, m := range r.held[:n] {
		r.send(m)
	}
	r.held = r.held[n:]
}

// sync ends the oldest write.
func (r *replica) sync() {
	if len(r.writes) == 0 {
		return
	}
	w := r.writes[0]
	r.writes = r.writes[1:]
	r.stored.take(w)
	switch r.disk.Synced(w.last); {
	case r.ready == nil:
		r.sendReleased()
	case !r.disk.Syncing() && !r.synced:
		r.synced = true
		r.finish()
	}
}

func (r *replica) finish() {
	rd := r.ready
	if rd.Commit > r.commit {
		r.publish(rd.Commit)
	}
	r.sendReleased()
	if r.w.without != applyWaits {
		rd.CommittedEntries = r.disk.Durable(rd.CommittedEntries)
	}
	if len(r.toApply) > 8 { // apply is full
		rd.CommittedEntries = nil
	}
	r.toApply = append(r.toApply, rd.CommittedEntries...)
	if !slices.ContainsFunc(rd.CommittedEntries, isConf) {
		r.advance()
	}
}

func isConf(e raftpb.Entry) bool { return e.Type != raftpb.EntryNormal }

func (r *replica) advance() {
	r.rn.Advance(*r.ready)
	r.ready = nil
}

// apply applies all that was handed over. A Ready with a conf change has waited for that (R2).
func (r *replica) apply() {
	for _, e := range r.toApply {
		if r.w.commits(r, e.Index, "applies"); !r.stored.has(e.Index, e.Term) {
			breaks("%d applies entry %d, which is not on its disk", r.id, e.Index)
		}
		r.applied.index = e.Index
		if isConf(e) {
			var cc raftpb.ConfChangeV2
			must(cc.Unmarshal(e.Data))
			if cc.LeaveJoint() == (len(r.conf.VotersOutgoing) > 0) { // R8
				r.conf = *r.rn.ApplyConfChange(cc)
				r.applied.conf = r.conf
				r.w.counts["changes of members"]++
			}
		}
	}
	if slices.ContainsFunc(r.toApply, isConf) {
		r.advance()
	}
	r.toApply = nil
	// Whatever else looks at the group takes raft's commit index for true, unless a Ready is in flight.
	if st := r.rn.BasicStatus(); r.ready == nil && st.RaftState == raft.StateLeader {
		r.w.commits(r, st.Commit, "has")
	}
}

// heartbeatNow makes heartbeats outside of any Ready, as the worker does for a store that comes back.
func (r *replica) heartbeatNow() {
	st := r.rn.BasicStatus()
	if st.RaftState != raft.StateLeader || st.Term != r.stored.hard.Term {
		return
	}
	r.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if id != r.id {
			r.w.send(r, raftpb.Message{Type: raftpb.MsgHeartbeat, From: r.id, To: id, Term: st.Term, Commit: min(pr.Match, st.Commit)})
		}
	})
}

func (r *replica) changeMembers() {
	next := r.w.someVoters(len(r.w.replicas))
	cc := raftpb.ConfChangeV2{Transition: raftpb.ConfChangeTransitionJointExplicit}
	for _, id := range next.Voters {
		cc.Changes = append(cc.Changes, raftpb.ConfChangeSingle{Type: raftpb.ConfChangeAddNode, NodeID: id})
	}
	for _, id := range next.Learners {
		cc.Changes = append(cc.Changes, raftpb.ConfChangeSingle{Type: raftpb.ConfChangeAddLearnerNode, NodeID: id})
	}
	if slices.Contains(next.Voters, r.id) { // a leader hands over before it is demoted
		_ = r.rn.ProposeConfChange(cc)
	}
}

func (r *replica) truncate() {
	if r.applied.index > r.flushed.index {
		r.flushed = r.applied
		must(r.storage.Compact(r.flushed.index))
	}
}

// install puts a snapshot on disk in one step and replaces the raft group, which then only answers the message.
func (r *replica) install(m raftpb.Message) {
	r.inbox = r.inbox[1:]
	at := m.Snapshot.Metadata
	if m.Term >= r.term && at.Index > r.commit && !r.stored.has(at.Index, at.Term) {
		r.w.counts["snapshots"]++
		if m.Term > r.term {
			r.term, r.vote = m.Term, 0
		}
		r.stored = stored{hard: raftpb.HardState{Term: r.term, Vote: r.vote, Commit: at.Index}}
		for i, term := range r.w.committed[:at.Index+1] {
			r.stored.log = append(r.stored.log, raftpb.Entry{Index: uint64(i), Term: term})
		}
		r.applied = machine{at.Index, at.ConfState}
		r.flushed = r.applied
		r.start()
	}
	_ = r.rn.Step(m)
}
