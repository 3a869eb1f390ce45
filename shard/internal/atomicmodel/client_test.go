package atomicmodel

import "slices"

// client runs one operation at a time.
type client struct {
	*process
	slot, sequence int
	correction     int // of its clock, from the last refusal of a timestamp
}

// habit is a kind of operation.
type habit func(*client)

func anyHabits(w *world) []habit {
	all := []habit{
		(*client).put, (*client).blindBatch, (*client).move, (*client).move, (*client).update, (*client).update,
		(*client).view, (*client).view, (*client).snapshot,
	}
	w.rng.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all[:w.oneOf(1, 2, len(all))]
}

func (c *client) run() {
	w, habits := c.w, c.w.profile.habits
	if habits == nil {
		habits = anyHabits(w)
	}
	for calmOps := 0; calmOps < 3; {
		if w.calm {
			calmOps++
		}
		if w.fault(3 * w.profile.jump) {
			c.node.jump(w)
		}
		c.setDeadline(w.oneOf(50, 500))
		habits[w.rng.IntN(len(habits))](c)
		c.sleep(w.upTo(20))
	}
}

func (c *client) anyPut() step { return step{kind: put, keys: only(c.w.anyKey()), value: c.w.newID()} }

func (c *client) anyWrites(n int) (ss steps) {
	for range n {
		if c.w.chance(25) {
			ss = append(ss, step{kind: remove, keys: c.w.anySpan()})
		} else {
			ss = append(ss, c.anyPut())
		}
	}
	return ss
}

// anyReads returns nil at the deadline.
func (c *client) anyReads(n int) (reads []read) {
	for range n {
		keys, page := only(c.w.anyKey()), c.w.chance(40)
		if page {
			keys = c.w.anySpan()
		}
		more := c.read(keys, page)
		if more == nil {
			return nil
		}
		reads = append(reads, more...)
	}
	return reads
}

func (c *client) put()        { c.write(nil, steps{c.anyPut()}) }
func (c *client) putTwo()     { c.write(nil, steps{c.anyPut(), c.anyPut()}) }
func (c *client) scan()       { c.read(c.w.allKeys(), true) }
func (c *client) blindBatch() { c.write(nil, c.anyWrites(1+c.w.upTo(2))) }

// move leaves exactly one row. Keys come and go, and a reader that finds none or two is wrong.
func (c *client) move() { c.write(nil, steps{{kind: remove, keys: c.w.allKeys()}, c.anyPut()}) }

// update reads the same keys again after each conflict, as the function of an Update would.
func (c *client) update() {
	reads, writes := c.anyReads(c.w.upTo(2)), c.anyWrites(c.w.oneOf(0, 1, 1, 2, 2))
	for reads != nil && c.write(reads, writes) == conflict {
		var again []read
		for _, r := range reads {
			again = append(again, c.read(r.keys, r.page)...)
		}
		reads = again
	}
}

func (c *client) view() {
	for !c.timedOut() {
		began := c.w.oracle.moment()
		reads := c.anyReads(c.w.upTo(3))
		// The second reads are sent together, and are served in any order.
		c.w.rng.Shuffle(len(reads), func(i, j int) { reads[i], reads[j] = reads[j], reads[i] })
		if len(reads) == 1 || reads != nil && !(c.w.has(t9Twice) && slices.ContainsFunc(reads, c.changed)) {
			c.w.oracle.checkReads("View", began, reads...)
			return
		}
	}
}

// changed reads a second time.
func (c *client) changed(first read) bool {
	again := c.read(first.keys, first.page)
	var now rows
	removal := false
	for _, r := range again {
		now.copyFrom(&r.rows, r.keys)
		removal = removal || r.removed > first.before
	}
	condition := first.condition(0)
	switch {
	case again == nil || !condition.holds(c.w, &now):
		return true
	case first.page:
		return removal && c.w.has(t9Range)
	}
	return removal && condition.count == 0 && c.w.has(t9Absent)
}

// write runs a batch on the condition that the reads are still true.
func (c *client) write(reads []read, writes steps) status {
	w := c.w
	var o op
	for i := range reads {
		o.steps = append(o.steps, reads[i].condition(i))
	}
	o.steps = append(o.steps, writes...)
	o.key = o.steps[0].keys.first()
	o.write = &write{id: w.newID(), reads: reads, steps: o.steps, began: w.oracle.moment(), calm: w.calm}
	o.write.slot, o.write.after = c.slot, w.oracle.pastOf(c.slot)
	if w.chance(85) {
		c.sequence++
		o.session = session{c.slot, c.sequence, max(1, c.node.clock(w)+c.correction)}
	}
	if w.profile.cheapCommits && len(writes) > 0 {
		o.anchored = len(reads) > 0 && w.chance(80)
		o.shared = !o.anchored && o.session.sequence != 0
		o.key = o.anchor()
		if o.shared {
			o.key = 0 // it stands for the counter
		}
	}
	w.logf("write %d begins: session %v, steps %v", o.write.id, o.session, o.steps)
	res := c.send(o)
	w.oracle.checkResult(o.write, res)
	return res.status
}

// commitAtLeader stands for a node's own write of one key, which gets a version above floor. It carries no version of earlier writes.
func (c *client) commitAtLeader(floor int, ss ...step) (res result) {
	w, key := c.w, ss[0].keys.first()
	for !res.decided() {
		l, o := w.shardOf(key).leader, op{code: opBatch, key: key, steps: ss, write: &write{id: w.newID(), steps: ss}}
		l.floor, res = max(l.floor, floor), result{}
		l.propose(&request{op: o, epoch: l.state().epoch, reply: func(r response) { res = r.result }})
		for res.status == "" {
			c.sleep(w.upTo(4))
		}
	}
	return res
}

// send sends copies of a write until one has a result. The route of the moment makes each a Batch or a Transact.
func (c *client) send(o op) result {
	w := c.w
	for ; !c.timedOut(); c.stumble() {
		last := o.code
		if o.code = opTransact; c.node.locate(w, o.key).keys.covers(o.steps.keys()) {
			o.code = opBatch
		}
		if o.resent && o.code != last {
			w.seen["plain and coordinated copies"]++
		} else if o.resent && o.code == opTransact {
			w.seen["second coordinator"]++
		}
		switch a := c.exchange(o)[0]; {
		case a.decided(), a.status == ambiguous && o.session.sequence == 0:
			return a.result
		case a.status == ambiguous && w.now > c.deadline+sessionAge: // a Settle that has expired would say so for ever
			return a.result
		case a.status == ambiguous:
			o.resent = true
		case a.status == expired:
			c.correction = a.version - c.node.clock(w)
			if o.resent && w.has(a3SameTimestamp) {
				return result{status: ambiguous}
			}
			o.session.born = a.version
		}
	}
	if o.resent {
		return result{status: ambiguous}
	}
	return result{status: refused}
}
