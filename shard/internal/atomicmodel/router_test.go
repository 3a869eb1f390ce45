package atomicmodel

import (
	"fmt"
	"slices"
)

// node is a server or the machine of a client. It has a clock and a cache of routes.
type node struct {
	skew   int // of its clock
	born   int // of its last attempt, or the highest seal floor that it has met
	routes [maxKeys]route
	line   []*request // that wait for a group commit

	timestamp   int // no write in its logs has a higher version
	ceiling     int // that it has recorded on disk
	peerCeiling int // the highest that a peer has confirmed to it, which makes a quorum

	floor       int // in memory: all shards that it leads give later writes higher versions
	seen        int // the highest version that its router has got or was given
	incarnation int // the number of its restarts

	isClient bool
}

type route struct {
	leader *leader
	keys   keySet
	epoch  int
}

// clock returns the node's time as a timestamp, which is positive whatever the skew.
func (n *node) clock(w *world) int { return 10*sessionAge + w.now + n.skew }

func (n *node) cover(version int) { n.timestamp = max(n.timestamp, version) }

func (n *node) jump(w *world) { n.skew = w.oneOf(-1, 1) * w.upTo(w.profile.skew) }

// setBack makes the clock slow for a moment. Unlike a jump, that leaves no version ahead of the other clocks.
func (n *node) setBack(w *world) {
	const ticks = 50
	n.skew -= ticks
	w.after(w.upTo(20), func() { n.skew += ticks })
}

func (n *node) locate(w *world, key int) route {
	if n.routes[key].leader == nil {
		n.lookUp(w, key)
	}
	return n.routes[key]
}

// lookUp puts the present route to a key in the place of all that it overlaps.
func (n *node) lookUp(w *world, key int) {
	s := w.shardOf(key)
	for k, old := range n.routes {
		if s.state.keys.has(k) {
			n.routes[k] = route{s.leader, s.state.keys, s.state.epoch}
		} else if old.keys&s.state.keys != 0 {
			n.routes[k] = route{}
		}
	}
}

type opCode string

const (
	opBatch    opCode = "batch"
	opTransact opCode = "transact"
	opPrepare  opCode = "prepare"
	opSeal     opCode = "seal"
	opResolve  opCode = "resolve"
	opForget   opCode = "forget"
	opSettle   opCode = "settle"
	opRaise    opCode = "raise"

	opSurvey          opCode = "survey"
	opHoldReserved    opCode = "hold reserved"
	opReleaseReserved opCode = "release reserved"
)

func (c opCode) endsLocks() bool { return c == opSeal || c == opResolve || c == opForget }

// op is an operation for the shard of its key.
type op struct {
	code            opCode
	key             int
	to              *leader // if the route is not to decide
	session         session
	steps           steps
	resent          bool      // Transact
	anchored        bool      // Transact: its session is at its lowest written key
	shared          bool      // Transact: it may join a group
	intent          *intent   // Batch
	noWait          bool      // Prepare
	id              attemptID // operations on participants
	number          int       // Prepare, Seal
	spans           []keySet  // Prepare
	version         int       // Resolve, where 0 aborts; Batch with an intent
	result          result    // Settle
	hold            int       // Hold, Release
	recoveryTimeout int       // Prepare

	// For the oracle. The protocol decides nothing by them.
	write   *write
	attempt *attemptFacts
}

func (o op) String() string {
	return fmt.Sprintf("%s at %d (session %v, part %v/%d, version %d, steps %v)", o.code, o.key, o.session, o.id, o.number, o.version, o.steps)
}

type status string

const (
	ok            status = "ok"
	conflict      status = "conflict"
	ambiguous     status = "ambiguous"
	refused       status = "refused" // an old route, a freeze, a limit or a deadline
	locked        status = "locked"
	expired       status = "expired"
	sealed        status = "sealed"
	notPrepared   status = "not prepared"
	staleDivision status = "stale cut"
)

// result is what a session records of a response.
type result struct {
	status  status
	version int // or the timestamp that goes with expired and sealed
	step    int // of a conflict
}

func (r result) decided() bool { return r.status == ok || r.status == conflict }

type response struct {
	result
	recorded    bool        // it comes from a session record
	participant participant // Seal
	reach       int         // Resolve: where the shard ends
	view        *state      // Hold
	from        *leader     // Hold
}

func responseOf(s status) response { return response{result: result{status: s}} }

// request is an operation that was sent once.
type request struct {
	op
	epoch      int
	after      int // a version that the write must exceed
	fromClient bool
	reply      func(response)
	awaited    bool // by its sender
	granted    bool // by the lock queue
}

// carry delivers a message at most once.
func (w *world) carry(deliver func()) {
	switch {
	case w.fault(w.profile.loss):
	case w.fault(w.profile.late):
		w.after(w.upTo(w.oneOf(40, 150, 600)), deliver)
	default:
		w.after(w.upTo(4), deliver)
	}
}

// exchange sends operations at the same time and waits for their responses. One that does not come in time is ambiguous.
func (p *process) exchange(ops ...op) []response {
	w, responses, open := p.w, make([]response, len(ops)), len(ops)
	for i, o := range ops {
		rt := p.node.locate(w, o.key)
		if o.to != nil {
			rt.leader = o.to
		}
		r := &request{op: o, epoch: rt.epoch, after: p.node.seen, fromClient: p.node.isClient, awaited: true}
		take := func(a response) {
			if !r.awaited {
				return
			}
			if a.status == refused || a.status == ambiguous {
				p.node.lookUp(w, r.key)
			}
			if w.profile.storeFloors && a.status == ok && (r.code == opBatch || r.code == opTransact) {
				p.node.seen = max(p.node.seen, a.version)
			}
			r.awaited, responses[i] = false, a
			if open--; open == 0 {
				p.resume()
			}
		}
		r.reply = func(a response) { w.carry(func() { take(a) }) }
		if !w.calm {
			w.after(w.oneOf(20, 20, 80, 80, 400), func() { take(responseOf(ambiguous)) })
		}
		if o.code == opPrepare && !rt.keys.covers(o.steps.keys()) {
			w.after(0, func() { take(responseOf(staleDivision)) })
		} else {
			w.carry(func() { rt.leader.receive(r) })
		}
	}
	if open > 0 {
		p.suspend()
	}
	return responses
}

// do runs operations between nodes. It repeats in rounds what may be repeated, until the deadline.
func (p *process) do(ops ...op) []response {
	responses, open := make([]response, len(ops)), make([]int, len(ops))
	for i := range ops {
		responses[i], open[i] = responseOf(refused), i
	}
	for p.stumble(); len(open) > 0 && !p.timedOut(); p.stumble() {
		round := make([]op, len(open))
		for n, i := range open {
			round[n] = ops[i]
		}
		for n, a := range p.exchange(round...) {
			responses[open[n]] = a
		}
		open = slices.DeleteFunc(open, func(i int) bool { return !p.repeats(&ops[i], &responses[i]) })
	}
	return responses
}

func (p *process) repeats(o *op, a *response) bool {
	switch {
	case a.recorded:
		return false
	case a.status == ambiguous:
		return o.code != opPrepare || !p.w.has(t2Once)
	}
	return a.status == refused || a.status == locked && !o.noWait
}
