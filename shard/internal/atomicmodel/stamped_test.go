package atomicmodel

import "slices"

// Stamped keys (T21, T22). The last key of the world is also the placeholder of a log. The rows of that log lie between the last two
// keys, in the order of their versions, so a shard that begins at the last key begins somewhere in the log. A stamped put locks the
// placeholder as a condition would: it keeps writers out, but no other stamped put.

func (w *world) placeholder() int { return w.profile.keys - 1 }

func (c *client) stampedPut() step { return step{kind: putStamped, keys: only(c.w.placeholder())} }

func (c *client) appendAlone()   { c.write(nil, steps{c.stampedPut()}) }
func (c *client) appendWithRow() { c.write(nil, steps{c.anyPut(), c.stampedPut()}) }

// scanLog reads up to the end of the log, in one step. The next scan would begin there.
func (c *client) scanLog() {
	w := c.w
	st := w.shardOf(w.placeholder()).state
	if slices.ContainsFunc(st.participants, func(p participant) bool { return p.steps.hasStampedPut() }) && w.has(t21Lock) {
		return
	}
	w.seen["scan of the log"]++
	w.oracle.logRead = max(w.oracle.logRead, st.logEnd)
}

// cutLogAt returns the version at which a split at a key cuts the log, or 0. It reports whether the split may take place.
func (st *state) cutLogAt(w *world, key int) (version int, allowed bool) {
	if !w.profile.storeFloors || key != w.placeholder() {
		return 0, true
	}
	version = st.timestamp - 30 + w.upTo(60)
	isCut := func(p participant) bool { return p.steps.hasStampedPut() && p.version < version }
	return version, !slices.ContainsFunc(st.participants, isCut) || !w.has(t21Split)
}

// afterRaising returns a function that passes the response to a batch on, once the log's shard gives later writes higher versions.
func afterRaising(w *world, n *node, reply func(response)) func(response) {
	return func(a response) {
		if a.status != ok {
			reply(a)
			return
		}
		w.spawn(n, func(p *process) {
			p.setDeadline(resolveTime)
			raise := func(rt route, r *read) bool { return p.raiseFloor(rt, r.keys, a.version, false) }
			if p.readPieces(only(w.placeholder()), false, raise) == nil {
				a = responseOf(ambiguous)
			}
			reply(a)
		})
	}
}

// stamped checks the row that a shard writes for a stamped put.
func (o *oracle) stamped(st *state, version int) {
	o.w.seen["stamped put"]++
	if version < st.logFrom {
		o.w.breaks("row outside its shard: %v begins at the stamped key %d, and writes %d", st.keys, st.logFrom, version)
	}
	if version < o.logRead {
		o.w.breaks("row behind a reader: the stamped key %d appears after a scan has returned %d", version, o.logRead)
	}
}
