package atomicmodel

import "slices"

// Rows with a TTL, in reads at a version (E1, T26).

// forExpiry makes the profile of a walk in which all rows expire. Its clocks differ, but never jump.
func (p *profile) forExpiry() {
	*p = profile{
		keys: 3, clients: maxClients, queueLimit: 100, skew: 40, late: p.late, election: p.election, reshape: p.reshape, steadyClocks: true,
		habits: []habit{(*client).putWithTTL, (*client).scanUnexpired, (*client).shareUnexpired},
	}
}

func (c *client) putWithTTL() {
	s := c.anyPut()
	c.w.expiries[s.value] = c.node.clock(c.w) + c.w.upTo(100)
	c.write(nil, steps{s})
}

func (w *world) hasExpired(r row, by int) bool { return r.version != 0 && w.expiries[r.value] <= by }

// The lowest bits of a shared version say by how many steps its time of expiry is behind it. Their highest value hides no row.
const dueBits, dueStep = 15, 8

func withDue(version, due int) int {
	version = max(version, due-dueBits)
	behind := min((version+dueBits-due)/dueStep+1, dueBits)
	return version + (behind-version)&dueBits
}

func dueOf(version int) int {
	if version&dueBits == dueBits {
		return 0
	}
	return version - (version&dueBits)*dueStep
}

// readUnexpired reads the keys at the version, and hides the rows that have expired by due. ok is false at the deadline.
func (c *choice) readUnexpired() (shown rows, ok bool) {
	w := c.w
	for k := range c.keys.all() {
		c.sleep(w.upTo(20))
		reads := c.readAt(only(k), false, c.version)
		if reads == nil {
			return shown, false
		}
		w.oracle.checkAt("wrong run", c.version, reads)
		l, stored := reads[0].route.leader, reads[0].rows[k]
		if present := l.state().rows[k]; w.hasExpired(present, l.node.clock(w)) && w.has(e1Remove) {
			c.commitAtLeader(0, step{kind: checkVersion, keys: only(k), newest: present.version}, step{kind: remove, keys: only(k)})
		}
		if !w.hasExpired(stored, c.due) || !w.has(t26Hide) {
			shown[k] = stored
		} else if slices.Contains(c.clocks, l.node) { // another node's clock may be behind due
			w.oracle.sawExpire(stored)
		}
	}
	return shown, true
}

// scanUnexpired is a scan of one state, whose time of expiry is the lowest clock that its choice has met.
func (c *client) scanUnexpired() {
	w := c.w
	began, choice := w.now, c.newChoice(c.newRun().keys)
	allClocks := min(w.nodes[0].clock(w), w.nodes[1].clock(w), w.nodes[2].clock(w))
	if !choice.find() {
		return
	}
	if !w.has(t26Lowest) {
		choice.due = choice.clocks[0].clock(w)
	}
	choice.finish()
	shown, _ := choice.readUnexpired()
	w.oracle.checkNotRevived(&shown, began)
	if slices.ContainsFunc(shown[:], func(r row) bool { return w.hasExpired(r, allClocks) }) {
		w.breaks("expired row: a scan has %v, although all clocks had passed %d when it began", shown, allClocks)
	}
}

// shareUnexpired is a Begin, and a later one at its version.
func (c *client) shareUnexpired() {
	w := c.w
	began, first := w.now, c.newChoice(c.newRun().keys)
	first.shareable = true
	if !first.find() {
		return
	}
	first.version = withDue(first.version, first.due)
	first.finish()
	if w.has(t26Own) {
		first.due = min(first.due, dueOf(first.version))
	}
	shown, firstIsWhole := first.readUnexpired()
	w.oracle.checkNotRevived(&shown, began)

	second := c.newChoice(first.keys)
	if !firstIsWhole || !second.find() || second.due < dueOf(first.version) { // a slow clock makes it hide fewer rows
		return
	}
	second.version = first.version
	if w.has(t26Shared) {
		second.due = dueOf(second.version)
	}
	if again, isWhole := second.readUnexpired(); isWhole {
		w.seen["shared version"]++
		if again != shown {
			w.breaks("two states at one version: %v and %v at %d", shown, again, first.version)
		}
	}
}

func (o *oracle) sawExpire(r row) {
	o.w.seen["hidden row"]++
	if _, known := o.expiredAt[r]; !known {
		o.expiredAt[r] = o.w.now
	}
}

// checkNotRevived wants a reader to have no row that another one had seen expire before it began.
func (o *oracle) checkNotRevived(shown *rows, began int) {
	for _, r := range shown {
		if at, known := o.expiredAt[r]; known && at < began {
			o.w.breaks("revived row: %v was hidden at %d, and a reader that began at %d has it", r, at, began)
		}
	}
}
