package atomicmodel

import "slices"

// shard is a raft group.
type shard struct {
	w      *world
	state  *state // after the last committed entry
	leader *leader
}

func newShard(w *world, st *state) *shard {
	s := &shard{w: w, state: st}
	s.elect()
	return s
}

// nextState adds an entry to the log, and returns the state that the entry is to change.
func (s *shard) nextState() *state {
	st := *s.state
	st.participants, st.previous = slices.Clone(st.participants), s.state
	s.state.next, s.state = &st, &st
	return &st
}

func (s *shard) writable() bool { return !s.state.frozen && !s.leader.holds.stopped }

// mayReshape reports whether the shard may begin a split or a merge. The product postpones them instead.
func (s *shard) mayReshape() bool {
	return s.writable() && (len(s.leader.reserved) == 0 || !s.w.has(c5))
}

// elect begins a term. The old leader commits nothing more, but only a lease check tells that to its readers and holds.
func (s *shard) elect() {
	old := s.leader
	if old != nil {
		old.cutLog()
	}
	s.leader = &leader{
		w: s.w, shard: s, node: s.w.anyNode(), reserved: map[int]*reservation{}, recovering: map[attemptID]bool{}, resolving: map[attemptID]int{},
	}
	if old != nil {
		s.w.logf("%v has a new leader", s.state.keys)
		old.last = s.state
		old.advance()
		if s.w.profile.versions {
			s.leader.inheritFloor()
		}
	}
	if s.w.profile.storeFloors && s.w.has(t24Votes) {
		s.leader.floor = max(s.leader.floor, s.w.peerOf(s.leader.node).floor)
	}
}

// leader is what a shard's leader keeps in memory for one term.
type leader struct {
	w     *world
	shard *shard
	node  *node
	last  *state // that it has seen, once it is deposed

	queue      []*request // for locks
	inbox      []*request // on their way to the log
	log        []*entry   // in flight
	floor      int        // later entries and intents get higher versions
	intents    []*intent  // also those that have ended
	holds      holds
	reserved   map[int]*reservation
	recovering map[attemptID]bool
	resolving  map[attemptID]int // the versions of the Resolves in the inbox or in flight; 0 aborts
}

func (l *leader) hasLease() bool { return l.last == nil }

func (l *leader) state() *state {
	if l.last != nil {
		return l.last
	}
	return l.shard.state
}

func (l *leader) serves(r *request) bool {
	return l.hasLease() && r.epoch == l.state().epoch && !l.state().frozen
}

func (l *leader) receive(r *request) {
	w := l.w
	if !l.node.verify(w, r) {
		r.reply(responseOf(refused))
		return
	}
	l.node.observe(w, r.after)
	switch {
	case r.code == opSurvey:
		r.reply(l.survey(r.hold))
	case r.code == opHoldReserved:
		r.reply(l.holdReserved(r.hold))
	case r.code == opReleaseReserved:
		l.releaseReserved(r)
	case r.code == opTransact && r.epoch == l.state().epoch: // even if it is deposed or frozen
		w.spawn(l.node, func(p *process) { coordinate(p, l, r) })
	case !l.serves(r), len(l.queue) >= w.profile.queueLimit && !(r.code.endsLocks() && w.has(t8)):
		r.reply(responseOf(refused))
	case r.code == opResolve:
		// It shares the entry of the next write, unless that takes too long.
		l.inbox, l.resolving[r.id] = append(l.inbox, r), r.version
		w.after(w.upTo(20), l.commit)
		l.advance()
	case r.code != opBatch && r.code != opPrepare:
		l.propose(r)
	case r.code == opBatch && w.fault(10): // the queue decides only the order: a new leader may not know all locks yet
		l.propose(r)
	case r.noWait && l.blocked(r):
		r.reply(responseOf(locked))
	default:
		l.queue = append(l.queue, r)
		if l.advance(); !r.granted {
			w.seen["wait for a lock"]++
			w.oracle.checkDeadlock(l, r)
		}
	}
}

// ahead returns the requests in the queue that r has to wait for.
func (l *leader) ahead(r *request) (out []*request) {
	// After a merge an attempt may have two participants here, and those who wait may be waiting for the first.
	passes := l.w.has(t6Pass) && slices.ContainsFunc(l.state().participants, func(p participant) bool { return p.id == r.id })
	earlier := true
	for _, o := range l.queue {
		if o == r {
			earlier = false
		} else if (earlier && !passes || o.granted) && o.steps.blocks(l.w, r.steps) {
			out = append(out, o)
		}
	}
	return out
}

func (l *leader) blocked(r *request) bool {
	return len(l.ahead(r)) > 0 || len(l.holders(r)) > 0
}

// holders returns the participants whose locks r has to wait for. It need not wait for a participant whose Resolve is ahead of it (T10).
func (l *leader) holders(r *request) (out []participant) {
	for _, p := range l.state().participants {
		if _, resolving := l.resolving[p.id]; !resolving && p.steps.blocks(l.w, r.steps) {
			out = append(out, p)
		}
	}
	return out
}

// advance proposes the requests whose turn has come. A Prepare keeps its place until it is applied.
func (l *leader) advance() {
	for _, r := range slices.Clone(l.queue) {
		if r.granted || l.serves(r) && l.blocked(r) {
			continue
		}
		if l.state().blocks(l.w, r.steps) {
			l.w.seen["write behind a Resolve"]++
		}
		if r.granted = true; r.code != opPrepare {
			l.leave(r)
		}
		l.propose(r)
	}
}

func (l *leader) leave(r *request) {
	l.queue = slices.DeleteFunc(l.queue, func(o *request) bool { return o == r })
}

func (l *leader) propose(r *request) {
	l.inbox = append(l.inbox, r)
	l.w.after(l.w.upTo(3), l.commit)
}
