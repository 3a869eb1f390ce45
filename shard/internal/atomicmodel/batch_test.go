package atomicmodel

import "slices"

const (
	baseRecoveryTimeout = 60
	maxRecoveryTimeout  = 16 * baseRecoveryTimeout
	resolveTime         = 150
)

// coordinator runs one copy of a batch.
type coordinator struct {
	*process
	batch           *request
	id              attemptID // of the last attempt
	recoveryTimeout int
	ordered         bool // an attempt has met a lock
	unsure          bool // a Seal has said "not prepared", which it also says of an attempt that is long over
}

// outcome is what an attempt has come to. Of the outcomes of its participants the highest counts.
type outcome int

const (
	attemptCommitted outcome = iota
	attemptLocked
	attemptRecut
	attemptSealed
	attemptFailed
	attemptConflict
	attemptAnswered // by the primary, for the session
	attemptUndecided
)

type attempt struct {
	id       attemptID
	spans    []keySet // of all participants
	locked   []keySet // spans of the participants that may be prepared
	unknown  []int    // participants whose Prepare has no response
	version  int
	outcome  outcome
	response response
}

func (at *attempt) end(o outcome, a response) {
	if o > at.outcome {
		at.outcome, at.response = o, a
	}
}

func newCoordinator(p *process, batch *request) *coordinator {
	p.mortal = true
	p.setDeadline(p.w.oneOf(60, 400))
	return &coordinator{process: p, batch: batch, recoveryTimeout: baseRecoveryTimeout}
}

func coordinate(p *process, l *leader, batch *request) {
	if batch.steps.hasStampedPut() && p.w.has(t22) {
		batch.reply = afterRaising(p.w, p.node, batch.reply)
	}
	if batch.shared && !batch.resent {
		joinGroup(p, batch)
		return
	}
	c := newCoordinator(p, batch)
	if !batch.anchored || !c.commitWithIntent(l) {
		c.run()
	}
}

// run uses two-phase commit.
func (c *coordinator) run() {
	a := c.attempts()
	c.batch.reply(c.response(a))
	c.setDeadline(resolveTime)
	c.release(a)
}

// attempts returns the last attempt.
func (c *coordinator) attempts() *attempt {
	a := c.attempt()
	for a.outcome > attemptCommitted && a.outcome < attemptFailed && !c.timedOut() &&
		(!c.unsure || c.batch.session.sequence != 0 || !c.w.has(a5NoSession)) {
		c.release(a)
		c.ordered = c.ordered || a.outcome == attemptLocked
		if a.outcome == attemptSealed {
			c.recoveryTimeout = min(2*c.recoveryTimeout, maxRecoveryTimeout)
		}
		a = c.attempt()
	}
	return a
}

// response returns what the client is told after the last attempt.
func (c *coordinator) response(at *attempt) response {
	w, b := c.w, c.batch
	if at.outcome == attemptConflict && b.session.sequence != 0 {
		if !(b.resent && w.has(a5Resent) || c.unsure && w.has(a5Sealed)) {
			return at.response
		}
		c.release(at)
		a := c.do(op{code: opSettle, key: b.anchor(), session: b.session, result: at.response.result, write: b.write})[0]
		if !a.decided() {
			return responseOf(ambiguous)
		}
		return a
	}
	if c.unsure && at.response.status != ok && !at.response.recorded && w.has(a5Ambiguous) {
		return responseOf(ambiguous)
	}
	return at.response
}

func (c *coordinator) release(a *attempt) {
	if a.outcome == attemptUndecided || len(a.locked) == 0 {
		return
	}
	if a.outcome != attemptCommitted {
		a.version = 0
	}
	if c.resolve(a.id, a.locked, a.version) {
		if a.outcome == attemptCommitted {
			c.forget(a.id, a.locked)
		} else {
			c.abortUnknown(a)
		}
		a.locked = nil
	}
}

// abortUnknown ends the participants whose Prepare the aborting Resolve may have overtaken.
func (c *coordinator) abortUnknown(a *attempt) {
	for _, n := range a.unknown {
		if c.do(sealOp(a.id, a.spans, n))[0].status == ok {
			c.resolve(a.id, a.spans[n:n+1], 0)
		}
	}
}

func (c *coordinator) attempt() *attempt {
	w := c.w
	if c.id.born == 0 || w.has(t2Name) || c.recoveryTimeout > baseRecoveryTimeout { // a sealed name is of no use even without the rule
		c.node.born = max(c.node.born, c.node.clock(w)) + 1
		c.id = attemptID{c.node.born, w.newID()}
	}
	a := &attempt{id: c.id}
	spans := c.divide()
	if i := c.torn(spans); i >= 0 && w.has(freshDivision) { // the routes may be older than a merge
		c.node.lookUp(w, c.batch.steps[i].keys.first())
		spans = c.divide()
	}
	if i := c.torn(spans); i >= 0 {
		c.batch.write.torn = true
		a.end(attemptConflict, response{result: result{status: conflict, step: i}})
		return a
	}
	a.spans = spans
	c.prepare(a, spans)
	if a.outcome == attemptCommitted && len(a.unknown) > 0 {
		version, known := 0, true
		if w.has(t3Seal) {
			version, known = c.seal(a.id, spans, a.unknown)
		}
		if !known {
			a.end(attemptUndecided, responseOf(ambiguous))
		} else if version == 0 {
			c.unsure = true
			a.end(attemptSealed, responseOf(refused))
		}
		a.version = max(a.version, version)
	}
	if a.outcome == attemptCommitted {
		a.response.result = result{status: ok, version: a.version}
	}
	return a
}

// divide returns the spans of the participants, by the routes that the node has.
func (c *coordinator) divide() (spans []keySet) {
	for rest := c.batch.steps.keys(); rest != 0; {
		keys := rest & c.node.locate(c.w, rest.first()).keys
		spans, rest = append(spans, span(keys.first(), keys.end())), rest&^keys
	}
	return spans
}

// torn returns the index of a range condition that no participant can check, or -1.
func (c *coordinator) torn(spans []keySet) int {
	return slices.IndexFunc(c.batch.steps, func(s step) bool {
		return s.kind == checkRange && !slices.ContainsFunc(spans, func(keys keySet) bool { return keys.covers(s.keys) })
	})
}

// prepare sends the participants all at once, or one by one.
func (c *coordinator) prepare(at *attempt, spans []keySet) {
	b, ops, facts := c.batch, make([]op, len(spans)), &attemptFacts{timestamps: make([]int, len(spans))}
	for i, keys := range spans {
		ops[i] = op{
			code: opPrepare, key: keys.first(), id: at.id, number: i, spans: []keySet{spans[0], keys}, steps: b.steps.within(keys),
			noWait: !c.ordered && i < len(spans)-1 && c.w.has(t6NoWait), recoveryTimeout: c.recoveryTimeout, write: b.write, attempt: facts,
		}
	}
	ops[0].spans, ops[0].session = spans, b.session
	if b.anchored && b.session.sequence != 0 && c.w.has(t17Anchor) {
		i := slices.IndexFunc(spans, func(keys keySet) bool { return keys.has(b.anchor()) })
		ops[i].steps = append(ops[i].steps, sessionStep(b.anchor(), b.session))
		ops[0].session = session{}
	}
	together := len(ops)
	if c.ordered {
		together = 1
		if !c.w.has(t6Order) {
			slices.Reverse(ops)
		}
	}
	for round := range slices.Chunk(ops, together) {
		for i, a := range c.do(round...) {
			c.take(at, round[i].number, spans[round[i].number], a)
		}
		if at.outcome != attemptCommitted {
			return
		}
	}
}

// take notes the response to a Prepare.
func (c *coordinator) take(at *attempt, number int, keys keySet, a response) {
	switch {
	case a.recorded, a.status == expired:
		at.end(attemptAnswered, a)
	case a.status == ok:
		at.locked, at.version = append(at.locked, keys), max(at.version, a.version)
	case a.status == ambiguous:
		at.locked, at.unknown = append(at.locked, keys), append(at.unknown, number)
	case a.status == conflict:
		at.end(attemptConflict, a)
	case a.status == locked:
		at.end(attemptLocked, a)
	case a.status == staleDivision:
		at.end(attemptRecut, responseOf(refused))
	case a.status == sealed:
		c.node.born = max(c.node.born, a.version)
		at.end(attemptSealed, responseOf(refused))
	default:
		at.end(attemptFailed, a)
	}
}

func sealOp(id attemptID, spans []keySet, number int) op {
	return op{code: opSeal, key: spans[number].first(), id: id, number: number}
}

// seal returns the highest version of some participants, or 0 if one of them is not prepared.
func (p *process) seal(id attemptID, spans []keySet, numbers []int) (version int, known bool) {
	var ops []op
	for _, n := range numbers {
		ops = append(ops, sealOp(id, spans, n))
	}
	missing, known := false, true
	for _, a := range p.do(ops...) {
		switch {
		case a.status == notPrepared:
			missing = true
		case a.status != ok:
			known = false
		case a.participant.state == committed:
			return a.participant.version, true
		default:
			version = max(version, a.participant.version)
		}
	}
	if missing {
		return 0, true
	}
	return version, known
}

// resolve ends an attempt in all shards that have keys of spans, and reports whether all have confirmed that.
func (p *process) resolve(id attemptID, spans []keySet, version int) bool {
	confirmed := true
	for len(spans) > 0 {
		var ops []op
		for _, keys := range spans {
			ops = append(ops, op{code: opResolve, key: keys.first(), id: id, version: version})
		}
		var rest []keySet
		for i, a := range p.do(ops...) {
			if a.status != ok {
				confirmed = false
			} else if a.reach < spans[i].end() && p.w.has(t5) {
				p.w.seen["Resolve beyond a split"]++
				rest = append(rest, span(a.reach, spans[i].end()))
			}
		}
		spans = rest
	}
	return confirmed || !p.w.has(t4Confirm)
}

func (p *process) forget(id attemptID, spans []keySet) {
	var ops []op
	for _, keys := range spans {
		ops = append(ops, op{code: opForget, key: keys.first(), id: id})
	}
	p.setDeadline(resolveTime)
	p.do(ops...)
}

// recoverOverdue has each leader look after its old records. No result may depend on time, so some do not wait.
func recoverOverdue(w *world) {
	for _, s := range w.shards {
		l := s.leader
		for _, record := range s.state.participants {
			if l.recovering[record.id] || w.now < record.due && !w.fault(w.profile.impatience) || !w.has(recovery) {
				continue
			}
			l.recovering[record.id] = true
			w.spawn(l.node, func(p *process) {
				defer delete(l.recovering, record.id)
				p.mortal = true
				p.recoverAttempt(record)
			})
		}
	}
}

func (p *process) recoverAttempt(record participant) {
	p.setDeadline(resolveTime)
	spans, version, known := p.decide(record)
	if p.setDeadline(resolveTime); !known || !p.resolve(record.id, spans, version) {
		return
	}
	if version == 0 {
		p.w.seen["abort by recovery"]++
	} else {
		p.w.seen["commit by recovery"]++
	}
	p.forget(record.id, spans)
}

// decide returns the version of an attempt, or 0 if it is aborted or over, and the spans of its participants as far as they are known.
func (p *process) decide(record participant) (spans []keySet, version int, known bool) {
	a := p.do(sealOp(record.id, record.spans, 0))[0]
	primary := a.participant
	switch {
	case a.status != ok:
		return []keySet{record.span()}, 0, a.status == notPrepared
	case primary.state == committed || len(primary.spans) == 1:
		return primary.spans, primary.version, true
	}
	var others []int
	for n := 1; n < len(primary.spans); n++ {
		others = append(others, n)
	}
	if version, known = p.seal(record.id, primary.spans, others); version != 0 {
		version = max(version, primary.version)
	}
	return primary.spans, version, known
}
