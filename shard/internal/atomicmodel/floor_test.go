package atomicmodel

import (
	"math"
	"slices"
)

// What a leader does for a read at a version (T18), and how its promise reaches the next leader (T19).

// ceilingLead is how far beyond a read a node asks its peers to record a ceiling.
const ceilingLead = 60

// raiseFloor returns once no entry can give one of some keys a version up to at, other than by the lock of a participant or an intent.
// With locks, it waits for those too. It returns false if the route is stale, and at the deadline.
func (p *process) raiseFloor(rt route, keys keySet, at int, locks bool) bool {
	w, l := p.w, rt.leader
	raise := newRaise(rt.epoch)
	proposed, waitingFor := false, math.MaxInt
	for ; l.serves(raise) && !p.timedOut(); p.sleep(w.upTo(8)) {
		if w.has(t18Floor) {
			l.floor = max(l.floor, at)
			l.node.askForCeilings(w, at)
			if !l.outlasts(at) {
				if !proposed {
					w.seen["logged raise"]++
					l.propose(raise)
				}
				proposed = true
				continue
			}
		}
		n := l.undecided(keys, at, locks)
		if n == 0 {
			return true
		}
		w.seen["wait for an undecided write"]++
		if n > waitingFor {
			w.breaks("starved read: a read of %v at %d waits for a write that came after it", keys, at)
		}
		waitingFor = n
	}
	return false
}

func newRaise(epoch int) *request {
	return &request{op: op{code: opRaise}, epoch: epoch, reply: func(response) {}}
}

// outlasts reports whether every later leader will give its writes versions above at.
func (l *leader) outlasts(at int) bool {
	w, n := l.w, l.node
	if l.state().timestamp >= at || !w.has(t19Logged) {
		return true
	}
	if n.ceiling < at || (n.peerCeiling < at && w.has(t19Quorum)) {
		return false
	}
	w.seen["read below a ceiling"]++
	return true
}

// undecided counts the writes to some keys that may still get a version up to at.
func (l *leader) undecided(keys keySet, at int, locks bool) (n int) {
	w := l.w
	count := func(ss steps, lowest int, r rule) {
		if ss.writes()&keys != 0 && lowest <= at && w.has(r) {
			n++
		}
	}
	for _, e := range l.log {
		if e.intent == nil {
			count(e.steps, e.lowest(), t18Flight)
		}
	}
	if !locks {
		return n
	}
	for _, p := range l.state().participants {
		count(p.steps, p.version, t18Participants)
	}
	for _, in := range l.intents {
		if !in.ended {
			count(in.steps, in.version, t18Intents)
		}
	}
	return n
}

// logFloor comes before a split or a freeze, after which other leaders write the keys. Reads wait while such a command is in
// flight, so the model takes it through the log in one step.
func (l *leader) logFloor(r rule) {
	l.flush()
	if st := l.state(); l.floor > st.timestamp && l.w.has(r) {
		l.w.seen["floor logged at a boundary"]++
		l.appendEntry(newRaise(st.epoch))
		l.flush()
	}
}

// askForCeilings has the nodes record a ceiling, unless the last one is still well above at.
func (n *node) askForCeilings(w *world, at int) {
	if !w.profile.ceilings || n.ceiling >= at+ceilingLead/2 && n.peerCeiling >= at {
		return
	}
	ceiling, peer := at+ceilingLead, w.peerOf(n)
	n.ceiling = max(n.ceiling, ceiling)
	w.carry(func() {
		peer.ceiling = max(peer.ceiling, ceiling)
		w.carry(func() { n.peerCeiling = max(n.peerCeiling, ceiling) })
	})
}

// inheritFloor starts the floor of a new leader from its own vote and one other.
func (l *leader) inheritFloor() {
	l.floor = l.node.ceiling
	if voter := l.w.peerOf(l.node); l.w.has(t19Votes) {
		l.floor = max(l.floor, voter.ceiling)
	}
}

// restart wipes the memory of some nodes at once. Their timestamps come back from their logs.
func (w *world) restart(nodes ...*node) {
	w.logf("%d nodes restart", len(nodes))
	w.seen["restart"]++
	for _, n := range nodes {
		n.peerCeiling, n.floor = 0, 0
		n.incarnation++
		if !w.has(t19Durable) {
			n.ceiling = 0
		}
	}
	for _, s := range w.shards {
		if slices.Contains(nodes, s.leader.node) {
			s.elect()
		}
	}
}
