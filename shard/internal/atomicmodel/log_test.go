package atomicmodel

// entry is a request in a leader's log.
type entry struct {
	*request
	clock   int // of the leader when it proposed the entry
	raise   int // the floor of the leader or of its node then
	open    int // the lowest version of the other open intents then, or 0
	highest int // no version of the entry is higher
}

// lowest returns a bound for the timestamp that the entry will get.
func (e *entry) lowest() int { return max(e.clock, e.raise+1) }

// commit takes the inbox to the log, unless the shard is held.
func (l *leader) commit() {
	w, inbox := l.w, l.inbox
	l.inbox = nil
	for _, r := range inbox {
		switch {
		case l.holds.keepBack(w, r.code):
			l.inbox = append(l.inbox, r)
		case !l.serves(r), r.intent != nil && r.intent.spoiled:
			l.finish(r, responseOf(refused))
		case w.profile.versions:
			l.appendEntry(r)
			w.after(w.flightTime(), func() { l.applyFirst(min(1, len(l.log))) })
		default:
			l.appendEntry(r)
			l.applyNext()
		}
	}
	l.advance()
}

// flightTime returns how long an entry takes to commit.
func (w *world) flightTime() int {
	if w.profile.slowLog > 0 && w.fault(w.profile.slowLog) {
		return w.upTo(120)
	}
	return w.upTo(w.oneOf(3, 3, 20))
}

func (l *leader) appendEntry(r *request) {
	w := l.w
	if w.has(t16Log) {
		l.spoilIntents(r)
	}
	e := &entry{request: r, clock: l.node.clock(w), raise: max(l.floor, l.node.floor), open: l.lowestOpen(r.intent)}
	e.highest = max(l.highest()+1, e.lowest(), r.version)
	if w.has(t12Appended) {
		l.node.cover(e.highest)
	}
	l.log = append(l.log, e)
}

// highest returns a bound for the shard's timestamp after the entries in flight.
func (l *leader) highest() int {
	if n := len(l.log); n > 0 {
		return l.log[n-1].highest
	}
	return l.state().timestamp
}

// applyNext commits the oldest entry in flight. One follower has appended it, and does not know yet that it is committed.
func (l *leader) applyNext() {
	w, e := l.w, l.log[0]
	l.log = l.log[1:]
	if w.profile.versions {
		known := e.highest
		if !w.has(t12Appended) {
			known = l.state().timestamp
		}
		w.peerOf(l.node).cover(known)
		l.node.cover(e.highest)
	}
	a := l.shard.nextState().apply(w, e)
	if w.trace != nil {
		w.logf("%v applies %v: %v", l.state().keys, e.op, a.result)
	}
	w.oracle.applied(l.state(), a)
	l.finish(e.request, a)
}

func (l *leader) applyFirst(n int) {
	for range n {
		l.applyNext()
	}
	if n > 0 {
		l.advance()
	}
}

func (l *leader) flush() { l.applyFirst(len(l.log)) }

// cutLog ends a term. The next leader commits some of the entries in flight, and overwrites the others.
func (l *leader) cutLog() {
	if len(l.log) > 0 {
		l.applyFirst(l.w.rng.IntN(len(l.log) + 1))
	}
	for _, e := range l.log {
		l.finish(e.request, responseOf(refused))
	}
	l.log = nil
}

func (l *leader) finish(r *request, a response) {
	if r.code == opResolve {
		delete(l.resolving, r.id)
	}
	l.leave(r)
	r.reply(a)
}
