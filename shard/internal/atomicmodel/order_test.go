package atomicmodel

import "slices"

// The order of writes: what a write must follow, whatever the clocks say (T22, T24, T25).

// orderSeeds is the first seed of the walks in which nodes have floors.
const orderSeeds = 3_000_000

// forOrder adapts the profile of such a walk. Most of them lose no messages and no coordinators, so that many writes meet many reads.
func (p *profile) forOrder(seed int) {
	if seed%3 != 0 {
		*p = profile{
			keys: 3, clients: maxClients, queueLimit: 100, skew: sessionAhead, late: p.late, pause: 10, jump: 20,
			election: p.election, reshape: p.reshape,
		}
	}
	p.habits = [][]habit{
		{(*client).put, (*client).putTwo, (*client).updateOne, (*client).scanOneState, (*client).readWithToken, (*client).multiGet},
		{(*client).put, (*client).put, (*client).removeOne, (*client).putTwo, (*client).scanOneState, (*client).scanOneState},
		{(*client).put, (*client).put, (*client).putTwo, (*client).commitWithoutWrites},
		{(*client).appendAlone, (*client).appendWithRow, (*client).put, (*client).scanLog},
	}[seed%4]
	// The oracle puts an intent into real time at its rechecks. T23 relies on another instant, that of its locks.
	p.cheapCommits = seed%8 < 4 && seed%4 != 2

	// Some cases need so many things at once that some walks are made for them.
	switch seed % 16 {
	case 2, 10: // a write overtakes one that stays in flight during both rounds of a Begin, and the clocks mostly agree
		*p = profile{
			keys: 3, clients: maxClients, queueLimit: 100, slowLog: 30, setback: 50,
			habits: []habit{(*client).put, (*client).commitWithoutWrites},
		}
	case 4: // a leader with a slower clock takes over just after a probe
		*p = profile{
			keys: 2, clients: 3, queueLimit: 100, skew: sessionAhead, jump: 40, election: 40,
			habits: []habit{(*client).put, (*client).readWithToken},
		}
	case 5: // all nodes restart between the pages of a scan
		*p = profile{
			keys: 3, clients: 3, queueLimit: 100, skew: sessionAhead, jump: 40, election: 40,
			habits: []habit{(*client).put, (*client).scanOneState},
		}
	}
	p.storeFloors = true
}

// forDistrust makes the profile of a walk in which nodes check the versions of clients.
func (p *profile) forDistrust() {
	*p = profile{
		keys: 3, clients: maxClients, queueLimit: 100, skew: sessionAhead, jump: 20, slowLog: 30, election: p.election, distrust: true,
		habits: []habit{(*client).put, (*client).putTwo},
	}
}

// trusted returns the highest version that the node knows not to be made up.
func (n *node) trusted(w *world) int {
	return max(n.timestamp, n.floor, n.ceiling, n.clock(w)+ceilingLead)
}

// verify lowers the version that has come with a client's request to what the nodes confirm. It returns false if they cannot tell.
func (n *node) verify(w *world, r *request) bool {
	confirmed, allRespond := n.trusted(w), true
	if !w.profile.distrust || !r.fromClient || r.after <= confirmed {
		return true
	}
	w.seen["version that others must confirm"]++
	for i := range w.nodes {
		switch other := &w.nodes[i]; {
		case other == n:
		case w.fault(50):
			allRespond = false
		default:
			confirmed = max(confirmed, other.trusted(w))
		}
	}
	if confirmed < r.after && !allRespond && w.has(t25Refuse) {
		return false
	}
	r.after = min(r.after, confirmed)
	return true
}

// observe takes the version that has come with a request.
func (n *node) observe(w *world, version int) {
	if w.has(t25Floor) {
		n.floor = max(n.floor, version)
	}
	if w.has(t25Pass) {
		n.seen = max(n.seen, version)
	}
}

// promise says that later writes of some keys get versions above one. Only one on which T23 relies has nodes, and can lapse.
type promise struct {
	keys    keySet
	version int

	// nodes has the incarnation in which each has responded. It is nil if the version is logged or below a ceiling.
	nodes map[*node]int

	void bool // a node without the floor was leading when the promise was made
}

// lacks reports whether a node has not responded, or has restarted since.
func (p *promise) lacks(n *node) bool {
	incarnation, responded := p.nodes[n]
	return p.nodes != nil && (!responded || incarnation != n.incarnation)
}

// begin is called once all nodes have responded or were given up.
func (p *promise) begin(w *world) {
	p.void = slices.ContainsFunc(w.shards, func(s *shard) bool { return p.lacks(s.leader.node) })
}

func (p *promise) hasLapsed(w *world) bool {
	lacking := 0
	for i := range w.nodes {
		if p.lacks(&w.nodes[i]) {
			lacking++
		}
	}
	return p.void || lacking > len(w.nodes)/2
}

// responded notes the first response of a reader.
func (o *oracle) responded(p promise) {
	o.w.logf("a reader of %v at %d responds", p.keys, p.version)
	o.promises = append(o.promises, &p)
}

// past is what had been acknowledged when a write was sent.
type past struct {
	own      int // the version of its client's last write
	log      int // the last stamped key
	promises []*promise
}

func (o *oracle) pastOf(slot int) past { return past{o.clients[slot], o.logAcknowledged, o.promises} }

// follows wants the version of a write to be above its past.
func (o *oracle) follows(wr *write) {
	w, version := o.w, wr.result.version
	if version <= wr.after.own {
		w.breaks("writes out of order: write %d gets %d, and its client's last write has got %d", wr.id, version, wr.after.own)
	}
	if wr.steps.hasStampedPut() && version <= wr.after.log {
		w.breaks("falling stamped key: write %d gets %d, and was sent after %d was acknowledged", wr.id, version, wr.after.log)
	}
	if len(wr.after.promises) > 0 {
		w.seen["write after a first response"]++
	}
	for _, p := range wr.after.promises {
		if version <= p.version && p.keys&wr.steps.writes() != 0 {
			w.breaks("late write in a state: write %d gets %d, and was sent after a reader at %d had responded", wr.id, version, p.version)
		}
	}
}
