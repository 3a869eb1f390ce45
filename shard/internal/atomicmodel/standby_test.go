package atomicmodel

// Reads on a standby (T27). Its last key is the row that marks the steps, and has the value 0 between two. Each step stands for a
// transaction of the source, which gives all other keys one value.

func (p *profile) forStandby() {
	*p = profile{
		keys: 3, clients: maxClients, queueLimit: 100, skew: sessionAhead, jump: 20, election: p.election, reshape: p.reshape,
		habits: []habit{(*client).useStandby},
	}
}

func (w *world) stepKey() keySet      { return only(w.profile.keys - 1) }
func (w *world) replayedKeys() keySet { return w.allKeys() &^ w.stepKey() }

func (c *client) useStandby() {
	if c.slot == 0 {
		c.replayStep()
	} else {
		c.readStandby()
	}
}

// replayStep writes each key on its own, between two writes of the step's row.
func (c *client) replayStep() {
	w := c.w
	c.setDeadline(faultyTime) // never, since some node finishes a step
	value, floor, highest := w.newID(), 0, 0
	begun := c.commitAtLeader(0, step{kind: put, keys: w.stepKey(), value: value})
	if w.has(t27Begin) {
		floor = begun.version
	}
	for k := range w.replayedKeys().all() {
		c.sleep(w.upTo(20))
		highest = max(highest, c.commitAtLeader(floor, step{kind: put, keys: only(k), value: value}).version)
	}
	if w.has(t27End) {
		c.readPresent(w.stepKey(), false, highest)
	}
	c.commitAtLeader(0, step{kind: put, keys: w.stepKey()})
}

func (c *client) readStandby() {
	w := c.w
	choice := c.newChoice(w.replayedKeys())
	if !choice.find() || !choice.avoidStep() {
		return
	}
	choice.finish()
	c.sleep(w.upTo(w.oneOf(10, 200)))
	reads := c.readAt(choice.keys, true, choice.version)
	if reads == nil {
		return
	}
	w.oracle.checkAt("wrong run", choice.version, reads)
	var state rows
	for _, r := range reads {
		state.copyFrom(&r.rows, r.keys)
	}
	for k := range choice.keys.all() {
		if state[k].value != state[0].value {
			w.breaks("torn step: a standby has %v at %d", state, choice.version)
		}
	}
}

// avoidStep raises the version until it lies between two steps. It returns false at the deadline.
func (c *choice) avoidStep() bool {
	w := c.w
	for ; ; c.sleep(w.upTo(w.oneOf(10, 100))) {
		at := 0
		if w.has(t27Floor) {
			at = c.version
		}
		reads := c.readPresent(w.stepKey(), false, at)
		if reads == nil {
			return false
		}
		mark := reads[0].rows[w.stepKey().first()]
		hasEnded := mark.value == 0
		switch {
		case mark.version > c.version && w.has(t27Raise):
			c.version = mark.version
			if !hasEnded {
				w.seen["version before the next step"]++
				c.version--
			}
			return true
		case mark.version > c.version, hasEnded, !w.has(t27Wait):
			return true
		}
		w.seen["wait for a step"]++
	}
}
