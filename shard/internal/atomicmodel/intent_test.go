package atomicmodel

import "slices"

// Commits that log nothing in the shards that they only read (T15 to T17, T20).

// commitSeeds is the first seed of the walks that have such commits, and group commits.
const commitSeeds = 2_000_000

// forCommits adapts the profile of such a walk. Half of them have few faults, because their cases need many writes in a short time.
func (p *profile) forCommits(seed int) {
	if seed%8 >= 4 {
		*p = profile{keys: 3, clients: maxClients, queueLimit: 100, skew: sessionAhead, jump: 5, pause: 20, slowReads: 30}
	}
	p.cheapCommits = true
	p.habits = [][]habit{
		{(*client).updateOne, (*client).put, (*client).scan, (*client).snapshot},
		{(*client).updateOne, (*client).put, (*client).removeOne, (*client).removeOne},
		{(*client).putTwo, (*client).update},
		append(readerHabits(), (*client).updateOne, (*client).removeOne),
	}[seed%4]
	if seed%16 == 13 { // a row comes and goes during the rechecks, in a shard whose clock is behind the intent's version
		p.jump, p.pause, p.slowReads = 3, 20, 0
		p.habits = []habit{(*client).blink, (*client).blink, (*client).updateLast}
	}
	if seed%4 == 2 { // so that members do not conflict
		p.keys = maxKeys
	}
}

func (c *client) removeOne() { c.write(nil, steps{{kind: remove, keys: only(c.w.anyKey())}}) }
func (c *client) updateOne() { c.write(c.anyReads(c.w.upTo(3)), steps{c.anyPut()}) }

// blink puts a row into one of the first two keys, and removes it again.
func (c *client) blink() {
	key := only(c.w.rng.IntN(2))
	c.write(nil, steps{{kind: put, keys: key, value: c.w.newID()}})
	c.write(nil, steps{{kind: remove, keys: key}})
}

// updateLast reads the keys that blink writes, and writes the third.
func (c *client) updateLast() {
	c.write(c.read(span(0, 2), true), steps{{kind: put, keys: only(2), value: c.w.newID()}})
}

// intent is a lock in the memory of a leader.
type intent struct {
	steps   steps
	version int
	spoiled bool
	ended   bool

	// For the oracle.
	instant int    // the moment at which it happens, if it does
	checked keySet // in other shards
}

// intended reports whether an intent writes one of some keys, and is open or has at least the place from.
func (l *leader) intended(keys keySet, from int) bool {
	for i, in := range l.intents {
		if in.steps.writes()&keys != 0 && (!in.ended || i >= from) {
			return true
		}
	}
	return false
}

// spoilIntents ends the intents that conflict with a request that enters the log, or all if that is nil.
func (l *leader) spoilIntents(r *request) {
	for _, in := range l.intents {
		if r == nil || (r.intent != in && r.steps.blocks(l.w, in.steps)) {
			in.spoiled = true
		}
	}
}

// lowestOpen returns the lowest version of the open intents but one, or 0.
func (l *leader) lowestOpen(except *intent) (lowest int) {
	for _, in := range l.intents {
		if !in.ended && in != except && (lowest == 0 || in.version < lowest) {
			lowest = in.version
		}
	}
	return lowest
}

// intentVersion returns the version of a batch that takes its locks now.
func (l *leader) intentVersion(batch steps) int {
	w := l.w
	below := max(l.node.timestamp, l.highest())
	if w.has(t20Floor) {
		below = max(below, l.floor)
	}
	if w.has(t25Intent) {
		below = max(below, l.node.floor)
	}
	for _, version := range l.resolving { // it passes their locks (T10), and they may not be in the log yet
		if w.has(t20Resolve) {
			below = max(below, version)
		}
	}
	for _, s := range batch {
		if w.has(t16Floor) {
			below = max(below, s.newest)
		}
	}
	return max(below+1, l.node.clock(w))
}

// commitWithIntent returns false if the batch has to use two-phase commit.
func (c *coordinator) commitWithIntent(l *leader) bool {
	w, b, st := c.w, c.batch, l.state()
	in := &intent{steps: b.steps.within(st.keys), checked: b.steps.keys() &^ st.keys, version: l.intentVersion(b.steps)}
	r := &request{op: b.op, epoch: st.epoch, granted: true}
	r.code, r.steps, r.intent, r.version = opBatch, in.steps, in, in.version
	torn := c.torn([]keySet{st.keys, ^st.keys}) >= 0
	if (b.resent && w.has(t17Resent)) || torn || !st.keys.covers(b.steps.writes()) || l.blocked(r) {
		return false
	}
	if slices.ContainsFunc(l.log, func(e *entry) bool { return e.steps.blocks(w, in.steps) }) && w.has(t16Flight) {
		return false
	}
	l.intents = append(l.intents, in)
	l.queue = append(l.queue, r)
	proposed := false
	defer func() { // the coordinator and the leader are one process
		if !proposed {
			in.ended = true
			l.leave(r)
			l.advance()
		}
	}()
	a := c.recheck(in, b.steps.within(in.checked))
	if a.status == ok {
		proposed = true
		r.reply = func(result response) {
			a, in.ended = result, true
			w.after(0, c.resume)
		}
		l.propose(r)
		c.suspend()
	}
	if !a.decided() {
		return false
	}
	b.reply(a)
	return true
}

// recheck shows that conditions in other shards were all true at the start of its last round, and at the intent's version.
func (c *coordinator) recheck(in *intent, conditions steps) response {
	w := c.w
	before := make([]int, len(conditions))
	for _, last := range []bool{false, true} {
		if last {
			in.instant = w.oracle.reserve()
		}
		for _, i := range w.rng.Perm(len(conditions)) {
			s := conditions[i]
			r := read{keys: s.keys, page: s.kind == checkRange}
			mayComeAndGo := r.page || s.count == 0
			if !last && !mayComeAndGo {
				continue
			}
			c.sleep(w.upTo(8))
			c.stumble()
			rt := c.node.locate(w, s.keys.first())
			switch {
			case !rt.keys.covers(s.keys):
				return responseOf(refused)
			case last && w.has(t20Raise) && !c.raiseFloor(rt, s.keys, in.version, false), !c.serveRead(rt, &r):
				return responseOf(refused)
			case !s.holds(w, &r.rows):
				return response{result: result{status: conflict, step: s.index}}
			case last && mayComeAndGo && r.removed > before[i] && w.has(t15Twice):
				return responseOf(refused)
			case mayComeAndGo && r.removed >= in.version && w.has(t20Removed):
				return responseOf(refused)
			}
			before[i] = r.before
		}
	}
	return responseOf(ok)
}

// reserve adds a moment for a write of which nobody knows yet whether it will commit.
func (o *oracle) reserve() int {
	o.history = append(o.history, *o.truth())
	o.happened = append(o.happened, &write{})
	return o.moment()
}

// happenAt puts a write into a reserved moment. Nobody must have seen since then that it was missing.
func (o *oracle) happenAt(moment int, wr *write) {
	if !allTrue(wr.reads, &o.history[moment]) {
		o.w.breaks("not serializable: write %d happens, but what it has read has changed", wr.id)
	}
	for _, later := range o.happened[moment:] {
		if later.steps.keys()&wr.steps.writes() != 0 {
			o.w.breaks("not serializable: write %d has overtaken write %d", later.id, wr.id)
		}
	}
	o.happened[moment-1] = wr
	for i := moment; i < len(o.history); i++ {
		o.history[i].write(wr.steps, wr.result.version)
	}
	for _, seen := range slices.Backward(o.sightings) {
		if seen.ended < moment {
			break
		}
		o.checkSighting(seen)
	}
}
