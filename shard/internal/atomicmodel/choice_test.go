package atomicmodel

import (
	"math"
	"slices"
)

// How scans, MultiGet, tokens and Go's Begin get their version (T12, T23, T24).

// choice is a version that is being chosen. Its promise is for the oracle.
type choice struct {
	promise
	*client
	floor   int     // all later writes of the keys get higher versions
	visible int     // the lowest that the nodes have reported, if all have responded
	due     int     // the lowest clock
	clocks  []*node // whose clocks those are

	shareable bool // the version follows the clocks
}

func (c *client) newChoice(keys keySet) *choice {
	return &choice{promise: promise{keys: keys, version: 1}, client: c, floor: math.MaxInt, due: math.MaxInt}
}

// nodeTimes sums up the responses of the nodes.
type nodeTimes struct {
	logged                int // the highest
	floor, visible, clock int // the lowest; floor and visible are 0 if a node is missing
	missing               int
	leaders               []*node // as the nodes have listed them
}

// askNodes has each node raise its floor to a version, or to its own timestamp if that is 0. With durable, it also raises its ceiling.
func (c *choice) askNodes(version int, durable bool) nodeTimes {
	w := c.w
	t := nodeTimes{floor: math.MaxInt, visible: math.MaxInt, clock: math.MaxInt}
	c.nodes = map[*node]int{}
	for _, i := range w.rng.Perm(len(w.nodes)) {
		c.sleep(w.upTo(w.oneOf(2, 2, 15)))
		if w.fault(8) {
			t.floor, t.visible = 0, 0
			t.missing++
			continue
		}
		n, floor := &w.nodes[i], version
		if version == 0 {
			floor = n.timestamp
		}
		if version != 0 || w.has(t24Own) {
			n.floor = max(n.floor, floor)
		}
		if durable {
			n.ceiling = max(n.ceiling, version)
		}
		if w.has(t24Restart) {
			t.floor = min(t.floor, n.ceiling)
		}
		for _, s := range w.shards {
			t.leaders = append(t.leaders, s.leader.node)
		}
		t.logged, t.clock = max(t.logged, n.timestamp), min(t.clock, n.clock(w))
		t.floor, t.visible = min(t.floor, max(floor, n.clock(w)-1)), min(t.visible, n.visible(w))
		c.nodes[n] = n.incarnation
	}
	return t
}

// visible returns a version up to which no later read misses a write of the node.
func (n *node) visible(w *world) int {
	version := max(n.clock(w)-1, min(n.floor, n.ceiling))
	if w.has(t23Floor) {
		n.floor = max(n.floor, version)
	}
	for _, s := range w.shards {
		for _, e := range s.leader.log {
			if s.leader.node == n && w.has(t23Flight) {
				version = min(version, e.lowest()-1)
			}
		}
	}
	return version
}

func (c *choice) take(t nodeTimes) {
	c.version, c.floor, c.visible, c.due = max(c.version, t.logged), t.floor, t.visible, t.clock
}

// fromNodes reports whether enough nodes have responded.
func (c *choice) fromNodes() bool {
	t := c.askNodes(0, false)
	if t.missing > 1 {
		return false
	}
	c.w.seen["version from the nodes"]++
	c.take(t)
	for i := range c.w.nodes {
		if _, responded := c.nodes[&c.w.nodes[i]]; responded {
			c.clocks = append(c.clocks, &c.w.nodes[i])
		}
	}
	return true
}

// fromProbes reports whether all leaders have responded. With wholeNodes, the version covers their other shards too.
func (c *choice) fromProbes(wholeNodes bool) bool {
	w := c.w
	c.nodes = nil
	for rest := c.keys; rest != 0; {
		piece := rest & w.shardOf(rest.first()).state.keys
		timestamp := c.probe(piece, false)
		if timestamp == 0 {
			return false
		}
		l := w.shardOf(piece.first()).leader
		floor := timestamp
		if c.shareable {
			floor = max(floor, l.clockFloor())
		}
		if wholeNodes {
			timestamp = max(timestamp, l.node.timestamp)
		}
		c.version, c.floor, c.due = max(c.version, timestamp), min(c.floor, floor), min(c.due, l.node.clock(w))
		c.clocks = append(c.clocks, l.node)
		rest &^= piece
	}
	w.seen["version from probes"]++
	return true
}

// clockFloor returns a version just behind the clock, above which this leader and all later ones write. It is 0 without a ceiling.
func (l *leader) clockFloor() int {
	w := l.w
	now := l.node.clock(w)
	l.node.askForCeilings(w, now)
	if !l.outlasts(now) && w.has(t24Ceiling) {
		return 0
	}
	if w.has(t24Clock) {
		l.floor = max(l.floor, now-1)
	}
	return now - 1
}

// find takes the version from the leader of one shard, from the nodes, or else from probes. It reports whether that has succeeded.
func (c *choice) find() bool {
	if c.node.locate(c.w, c.keys.first()).keys.covers(c.keys) {
		return c.fromProbes(false)
	}
	return c.fromNodes() || c.fromProbes(true)
}

// finish leaves no floor below the version, and reports whether that has succeeded. The reader responds next.
func (c *choice) finish() bool {
	w := c.w
	if c.version <= c.floor || !w.has(t24Round) {
		w.seen["no further round"]++
	} else if !c.raiseFloors() {
		return false
	}
	w.oracle.responded(promise{keys: c.keys, version: c.version})
	return true
}

// raiseFloors asks the nodes, and then the leaders if one that has not responded may lead.
func (c *choice) raiseFloors() bool {
	w := c.w
	w.seen["round that raises floors"]++
	t := c.askNodes(c.version, w.has(t24Sync))
	followed := slices.ContainsFunc(t.leaders, func(n *node) bool {
		_, responded := c.nodes[n]
		return !responded
	})
	if (!followed || !w.has(t24Followed)) && (t.missing < 2 || !w.has(t24Quorum)) {
		return true
	}
	w.seen["floors raised by leaders"]++
	for rest := c.keys; rest != 0; {
		rt := c.node.locate(w, rest.first())
		if !c.raiseFloor(rt, rest&rt.keys, c.version, false) {
			return false
		}
		rest &^= rt.keys
	}
	return true
}

// findEarlier returns a promise. The writes up to its version, which may be 0, have happened before any that the state lacks (T23).
func (c *choice) findEarlier() promise {
	w := c.w
	earlier := promise{version: c.visible}
	if c.visible != 0 && c.version > c.due+ceilingLead {
		earlier.version = c.askNodes(c.version, false).visible
	}
	earlier.nodes = c.nodes
	earlier.begin(w)
	if earlier.version == 0 || !w.has(t23Round) {
		return earlier
	}
	last := c.askNodes(c.version, false)
	if last.visible == 0 {
		return promise{}
	}
	c.take(last)
	return earlier
}

// checkState wants reads to be the state at a version, which has the writes of some keys that were acknowledged.
func (o *oracle) checkState(version int, keys keySet, acknowledged [maxKeys]int, reads []read) {
	for k := range keys.all() {
		o.checkBegin(version, acknowledged[k:k+1])
	}
	o.checkAt("wrong run", version, reads)
}

// readWithToken is a Begin over gRPC or HTTP, or a Read. The version is raised to the time by which it hides expired rows.
func (c *client) readWithToken() {
	w, r := c.w, c.newRun()
	acknowledged, choice := w.oracle.acknowledged, c.newChoice(r.keys)
	choice.shareable = true
	if !choice.find() {
		return
	}
	choice.version = max(choice.version, choice.due-1)
	if !choice.finish() {
		return
	}
	c.sleep(w.upTo(60))
	r.pinned = choice.version
	r.readSome()
	w.oracle.checkState(r.pinned, r.keys, acknowledged, r.reads)
}

// commitWithoutWrites is Go's Begin with such a Commit.
func (c *client) commitWithoutWrites() {
	w, r := c.w, c.newRun()
	acknowledged, choice := w.oracle.acknowledged, c.newChoice(r.keys)
	choice.shareable = true
	if !choice.fromNodes() && !choice.fromProbes(true) {
		return
	}
	earlier := choice.findEarlier()
	if !choice.finish() {
		return
	}
	reads := c.readAt(r.keys, true, choice.version)
	w.oracle.checkState(choice.version, r.keys, acknowledged, reads)
	isYoung := func(o read) bool { return o.changed >= r.start && o.version > earlier.version }
	switch {
	case reads == nil:
	case slices.ContainsFunc(reads, isYoung) && w.has(t23Young):
		if r.extend(reads, 0) {
			w.oracle.checkReads("read-only Commit", r.began, reads...)
		}
	case !earlier.hasLapsed(w):
		w.oracle.checkReads("Commit without a check", r.began, reads...)
	}
}

// scanOneState reads two pages, of which the first has one key.
func (c *client) scanOneState() {
	w, keys := c.w, c.newRun().keys
	acknowledged, firstKey := w.oracle.acknowledged, only(keys.first())
	first, version := c.opening(keys, firstKey)
	if first == nil {
		choice := c.newChoice(keys)
		if !choice.find() || !choice.finish() {
			return
		}
		version = choice.version
		first = c.readAt(firstKey, true, version)
	}
	c.sleep(w.upTo(w.oneOf(10, 100)))
	if first == nil {
		return
	}
	if rest := c.readAt(keys&^firstKey, true, version); rest != nil {
		w.oracle.checkState(version, keys, acknowledged, append(first, rest...))
	}
}

// opening reads a page of the present in one step. It returns the page and the applied timestamp, if the scan can go on at that version.
func (c *client) opening(keys, page keySet) (_ []read, version int) {
	w := c.w
	rt := c.node.locate(w, keys.first())
	c.sleep(w.upTo(8))
	l, st := rt.leader, rt.leader.state()
	if !rt.keys.covers(keys) || !l.serves(newRaise(rt.epoch)) {
		return nil, 0
	}
	free := keys
	if !w.has(clearOpening) {
		free = page
	}
	if st.writeLocks()&free != 0 || l.intended(free, len(l.intents)) {
		return nil, 0
	}
	w.seen["version from an opening"]++
	w.oracle.responded(promise{keys: keys, version: st.timestamp})
	return []read{{keys: page, page: true, rows: st.rows}}, st.timestamp
}

// multiGet reads the present rows. The last change of any is its version.
func (c *client) multiGet() {
	w := c.w
	acknowledged := w.oracle.acknowledged
	var keys keySet
	for range 3 {
		keys |= only(w.anyKey())
	}
	var gets []read
	for k := range keys.all() {
		get := c.readPresent(only(k), false, 0)
		if get == nil {
			return
		}
		gets = append(gets, get...)
	}
	version, upTo := interval(gets)
	if version <= upTo {
		w.seen["gets that overlap"]++
	}
	for i, get := range gets {
		if get.upTo >= version || !w.has(catchUp) {
			continue
		}
		w.seen["get that catches up"]++
		again := c.readAt(get.keys, false, version)
		if again == nil {
			return
		}
		gets[i] = again[0]
	}
	w.oracle.checkState(version, keys, acknowledged, gets)
}
