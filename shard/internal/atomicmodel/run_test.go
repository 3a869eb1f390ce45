package atomicmodel

import (
	"math"
	"slices"
)

// Transactions that read at a version: Update and View (T11), Begin and Read (T12).

// readerSeeds is the first seed of the walks that have such transactions.
const readerSeeds = 1_000_000

func readerHabits() []habit {
	return []habit{(*client).put, (*client).putTwo, (*client).move, (*client).updateOne, (*client).transact, (*client).begin}
}

// forReaders adapts the profile of such a walk. In half of them only the clocks, the leaders and the boundaries change, so that
// many writes meet many reads.
func (p *profile) forReaders(seed int) {
	p.habits = readerHabits()
	if seed%4 >= 2 {
		*p = profile{
			keys: 3, clients: maxClients, queueLimit: 100, skew: sessionAhead, late: 10, pause: 10, jump: 20,
			election: p.election, reshape: p.reshape,
			habits: [][]habit{
				{(*client).put, (*client).putTwo, (*client).transact, (*client).begin, (*client).viewOneShard},
				{(*client).put, (*client).updateOne, (*client).transact, (*client).begin, (*client).viewOneShard},
			}[seed%2],
		}
	}
	p.cheapCommits = seed%2 == 1
}

// run is one execution of a transaction's function.
type run struct {
	*client
	keys   keySet // that it may read
	reads  []read
	pinned int // the version at which it reads, or 0 while it reads the present

	began, start int // a moment of the oracle, and the time
}

func (c *client) newRun() *run {
	keys := c.w.allKeys()
	if c.w.chance(40) {
		keys = c.w.anySpan()
	}
	return &run{client: c, keys: keys, began: c.w.oracle.moment(), start: c.w.now}
}

// interval returns the versions at which all reads hold. It is empty if from is above upTo.
func interval(reads []read) (from, upTo int) {
	upTo = math.MaxInt
	for _, r := range reads {
		from, upTo = max(from, r.from), min(upTo, r.upTo)
	}
	return from, upTo
}

// readSome reports whether the function has finished before the deadline. The oracle sees all its reads after each of them.
func (r *run) readSome() bool {
	w := r.w
	for range w.oneOf(2, 2, 4) {
		keys, page := only(r.keys.first()+w.rng.IntN(r.keys.end()-r.keys.first())), false
		if wider := w.anySpan(); wider&keys != 0 && w.chance(50) {
			keys, page = wider&r.keys, true
		}
		if !r.get(keys, page) {
			return false
		}
		w.oracle.checkRun(r.reads)
	}
	return true
}

func (r *run) get(keys keySet, page bool) bool {
	if r.pinned == 0 {
		from, _ := interval(r.reads)
		fresh := r.readPresent(keys, page, max(from, 1))
		if fresh == nil {
			return false
		}
		all := slices.Concat(r.reads, fresh)
		from, upTo := interval(all)
		if from <= upTo || !r.w.has(t11Interval) {
			r.reads = all
			return true
		}
		if r.extend(all, from) {
			r.w.seen["run that advances"]++
			r.reads = all
			return true
		}
		r.w.seen["run that falls back"]++
		r.pinned = upTo
	}
	old := r.readAt(keys, page, r.pinned)
	r.reads = append(r.reads, old...)
	return old != nil
}

// extend reads a second time. If nothing has changed, the reads now hold at least up to at.
func (r *run) extend(reads []read, at int) bool {
	for _, i := range r.w.rng.Perm(len(reads)) {
		first := &reads[i]
		again := r.readPresent(first.keys, first.page, at)
		from, upTo := interval(again)
		if again == nil || from > first.upTo {
			return false
		}
		first.upTo = max(first.upTo, upTo)
	}
	return true
}

// readPresent returns the newest rows, which hold at least up to at.
func (p *process) readPresent(keys keySet, page bool, at int) []read {
	w := p.w
	return p.readPieces(keys, page, func(rt route, r *read) bool {
		if w.chance(30) {
			at = max(at, rt.leader.node.clock(w))
		}
		if !p.raiseFloor(rt, r.keys, at, false) || !p.serveRead(rt, r) {
			return false
		}
		count, newest := r.rows.summary(r.keys)
		r.from, r.upTo = newest, max(at, r.before)
		if (r.page || count == 0) && w.has(t11Removed) {
			r.from = max(r.from, r.removed)
		}
		at = max(at, r.from) // for another attempt, if a write has come between the steps of this one
		return r.from <= r.upTo
	})
}

// readAt returns the rows of a version from the history.
func (p *process) readAt(keys keySet, page bool, at int) []read {
	return p.readPieces(keys, page, func(rt route, r *read) bool {
		if !p.raiseFloor(rt, r.keys, at, true) {
			return false
		}
		l := rt.leader
		r.from, r.upTo, r.route, r.exact = at, at, rt, l.exact(r.keys, at)
		for k := range r.keys.all() {
			old := l.state().history.at(k, at)
			r.rows[k], r.changed = old.row, max(r.changed, old.time)
			r.version = max(r.version, old.version)
		}
		return true
	})
}

// exact reports whether the rows of a version were the present ones just before the shard's timestamp passed it. A write that held a
// lock then may have taken effect on the other side of that instant than its version says.
func (l *leader) exact(keys keySet, at int) bool {
	w := l.w
	unlockedLater := slices.Max(l.state().unlocked[keys.first():keys.end()]) > at
	inFlight := slices.ContainsFunc(l.log, func(e *entry) bool { return e.lowest() <= at })
	return !inFlight && !(unlockedLater && w.has(t12Unlocked)) && !(l.intended(keys, len(l.intents)) && w.has(t12Intended))
}

// transact is an Update or a View.
func (c *client) transact() {
	w, r := c.w, c.newRun()
	if !r.readSome() {
		return
	}
	if w.chance(40) {
		c.write(r.reads, c.anyWrites(w.oneOf(1, 1, 2)))
		return
	}
	young := slices.ContainsFunc(r.reads, func(o read) bool { return o.changed >= r.start })
	switch {
	case !young && (r.pinned == 0 || !w.has(t11Old)):
		w.oracle.checkReads("View by age", r.began, r.reads...)
	case !w.has(t11End) || r.extend(r.reads, 0):
		w.oracle.checkReads("View", r.began, r.reads...)
	default:
		r.repeatExactly()
	}
}

// viewOneShard goes straight to the second run, which transact seldom reaches in one shard.
func (c *client) viewOneShard() {
	r := c.newRun()
	r.keys = c.node.locate(c.w, c.w.anyKey()).keys
	r.repeatExactly()
}

// repeatExactly runs a View again, on a state that was current at one instant.
func (r *run) repeatExactly() {
	if !r.node.locate(r.w, r.keys.first()).keys.covers(r.keys) {
		r.snapshot()
		return
	}
	r.reads, r.pinned = nil, r.probe(r.keys, true)
	if r.pinned != 0 && r.readSome() {
		r.w.oracle.checkReads("View after a probe", r.began, r.reads...)
	}
}

// probe returns the timestamp of the shard that has some keys, or 0. It waits for the locks that it finds. If it is to be exact, it
// waits until there are none.
func (c *client) probe(keys keySet, exact bool) int {
	w := c.w
	c.sleep(w.upTo(8))
	l := w.shardOf(keys.first()).leader
	for arrived := l.state().timestamp; ; c.sleep(w.upTo(8)) {
		st := l.state()
		if c.timedOut() || !l.hasLease() || st.frozen || !st.keys.covers(keys) {
			return 0
		}
		awaited := func(p participant) bool {
			return p.steps.writes()&keys != 0 && (p.version <= arrived && w.has(t12Wait) || exact && w.has(t11Exact))
		}
		intended := exact && l.intended(keys, len(l.intents)) && w.has(t15Probe)
		if !intended && !slices.ContainsFunc(st.participants, awaited) {
			return max(st.timestamp, 1)
		}
	}
}

// begin is a Begin with its Commit. Up to the Commit it is also a Read.
func (c *client) begin() {
	w, r := c.w, c.newRun()
	acknowledged := w.oracle.acknowledged
	if w.chance(80) {
		r.pinned = c.askNodes()
	} else {
		r.pinned = c.askLeaders(r.keys)
	}
	if r.pinned == 0 {
		return
	}
	w.oracle.checkBegin(r.pinned, acknowledged[r.keys.first():r.keys.end()])
	if !r.readSome() {
		return
	}
	first := r.reads[0].route
	inexact := func(o read) bool { return !o.exact || o.route.keys != first.keys || o.route.epoch != first.epoch }
	switch {
	case w.chance(30):
		c.write(r.reads, c.anyWrites(1))
	case !slices.ContainsFunc(r.reads, inexact):
		w.oracle.checkReads("reader of one shard", r.began, r.reads...)
	case r.extend(r.reads, 0):
		w.oracle.checkReads("read-only Commit", r.began, r.reads...)
	}
}

// askNodes returns the highest timestamp of the nodes, of which one may be missing.
func (c *client) askNodes() int {
	w, highest := c.w, 1
	for _, i := range w.rng.Perm(len(w.nodes))[:w.oneOf(2, 2, 3)] {
		c.sleep(w.upTo(4))
		highest = max(highest, w.nodes[i].timestamp)
	}
	return highest
}

// askLeaders stands in for askNodes when more nodes are missing. It returns 0 if a probe fails.
func (c *client) askLeaders(keys keySet) (highest int) {
	for keys != 0 {
		piece := keys & c.w.shardOf(keys.first()).state.keys
		timestamp := c.probe(piece, false)
		if timestamp == 0 {
			return 0
		}
		highest, keys = max(highest, timestamp), keys&^piece
	}
	return highest
}
