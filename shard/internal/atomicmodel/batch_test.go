package atomicmodel

import "slices"

const (
	basePatience = 60
	maxPatience  = 16 * basePatience
	resolveTime  = 150
)

// coordinator runs one copy of a batch.
type coordinator struct {
	*process
	batch    *request
	id       tryID // of the last try
	patience int
	ordered  bool // a try has met a lock
	unsure   bool // a Seal has said "not prepared", which it also says of a try that is long over
}

// outcome is what a try has come to. Of the outcomes of its parts the highest counts.
type outcome int

const (
	tryCommitted outcome = iota
	tryLocked
	tryRecut
	trySealed
	tryFailed
	tryConflict
	tryAnswered // by the head, for the session
	tryUndecided
)

type try struct {
	id      tryID
	spans   []keySet // of all parts
	locked  []keySet // spans of the parts that may be prepared
	unknown []int    // parts whose Prepare has no answer
	version int
	outcome outcome
	answer  answer
}

func (t *try) end(o outcome, a answer) {
	if o > t.outcome {
		t.outcome, t.answer = o, a
	}
}

func newCoordinator(p *process, batch *request) *coordinator {
	p.mortal = true
	p.setDeadline(p.w.oneOf(60, 400))
	return &coordinator{process: p, batch: batch, patience: basePatience}
}

func coordinate(p *process, l *leader, batch *request) {
	if batch.steps.stamps() && p.w.has(t22) {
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
	t := c.attempts()
	c.batch.reply(c.answer(t))
	c.setDeadline(resolveTime)
	c.release(t)
}

// attempts returns the last try.
func (c *coordinator) attempts() *try {
	t := c.try()
	for t.outcome > tryCommitted && t.outcome < tryFailed && !c.timedOut() &&
		(!c.unsure || c.batch.session.sequence != 0 || !c.w.has(a5NoSession)) {
		c.release(t)
		c.ordered = c.ordered || t.outcome == tryLocked
		if t.outcome == trySealed {
			c.patience = min(2*c.patience, maxPatience)
		}
		t = c.try()
	}
	return t
}

// answer returns what the client is told after the last try.
func (c *coordinator) answer(t *try) answer {
	w, b := c.w, c.batch
	if t.outcome == tryConflict && b.session.sequence != 0 {
		if !(b.resent && w.has(a5Resent) || c.unsure && w.has(a5Sealed)) {
			return t.answer
		}
		c.release(t)
		a := c.do(op{code: opSettle, key: b.anchor(), session: b.session, result: t.answer.result, write: b.write})[0]
		if !a.decided() {
			return answerOf(ambiguous)
		}
		return a
	}
	if c.unsure && t.answer.status != ok && !t.answer.recorded && w.has(a5Ambiguous) {
		return answerOf(ambiguous)
	}
	return t.answer
}

func (c *coordinator) release(t *try) {
	if t.outcome == tryUndecided || len(t.locked) == 0 {
		return
	}
	if t.outcome != tryCommitted {
		t.version = 0
	}
	if c.resolve(t.id, t.locked, t.version) {
		if t.outcome == tryCommitted {
			c.forget(t.id, t.locked)
		} else {
			c.abortUnknown(t)
		}
		t.locked = nil
	}
}

// abortUnknown ends the parts whose Prepare the aborting Resolve may have overtaken.
func (c *coordinator) abortUnknown(t *try) {
	for _, n := range t.unknown {
		if c.do(sealOp(t.id, t.spans, n))[0].status == ok {
			c.resolve(t.id, t.spans[n:n+1], 0)
		}
	}
}

func (c *coordinator) try() *try {
	w := c.w
	if c.id.born == 0 || w.has(t2Name) || c.patience > basePatience { // a sealed name is of no use even without the rule
		c.node.born = max(c.node.born, c.node.clock(w)) + 1
		c.id = tryID{c.node.born, w.newID()}
	}
	t := &try{id: c.id}
	spans := c.cut()
	if i := c.torn(spans); i >= 0 && w.has(freshCut) { // the routes may be older than a merge
		c.node.lookUp(w, c.batch.steps[i].keys.first())
		spans = c.cut()
	}
	if i := c.torn(spans); i >= 0 {
		c.batch.write.torn = true
		t.end(tryConflict, answer{result: result{status: conflict, step: i}})
		return t
	}
	t.spans = spans
	c.prepare(t, spans)
	if t.outcome == tryCommitted && len(t.unknown) > 0 {
		version, known := 0, true
		if w.has(t3Seal) {
			version, known = c.seal(t.id, spans, t.unknown)
		}
		if !known {
			t.end(tryUndecided, answerOf(ambiguous))
		} else if version == 0 {
			c.unsure = true
			t.end(trySealed, answerOf(refused))
		}
		t.version = max(t.version, version)
	}
	if t.outcome == tryCommitted {
		t.answer.result = result{status: ok, version: t.version}
	}
	return t
}

// cut returns the spans of the parts, by the routes that the node has.
func (c *coordinator) cut() (spans []keySet) {
	for rest := c.batch.steps.keys(); rest != 0; {
		keys := rest & c.node.locate(c.w, rest.first()).keys
		spans, rest = append(spans, span(keys.first(), keys.end())), rest&^keys
	}
	return spans
}

// torn returns the index of a range condition that no part can check, or -1.
func (c *coordinator) torn(spans []keySet) int {
	return slices.IndexFunc(c.batch.steps, func(s step) bool {
		return s.kind == checkRange && !slices.ContainsFunc(spans, func(keys keySet) bool { return keys.covers(s.keys) })
	})
}

// prepare sends the parts all at once, or one by one.
func (c *coordinator) prepare(t *try, spans []keySet) {
	b, ops, facts := c.batch, make([]op, len(spans)), &tryFacts{stamps: make([]int, len(spans))}
	for i, keys := range spans {
		ops[i] = op{
			code: opPrepare, key: keys.first(), id: t.id, number: i, spans: []keySet{spans[0], keys}, steps: b.steps.within(keys),
			noWait: !c.ordered && i < len(spans)-1 && c.w.has(t6NoWait), patience: c.patience, write: b.write, try: facts,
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
			c.take(t, round[i].number, spans[round[i].number], a)
		}
		if t.outcome != tryCommitted {
			return
		}
	}
}

// take notes the answer to a Prepare.
func (c *coordinator) take(t *try, number int, keys keySet, a answer) {
	switch {
	case a.recorded, a.status == expired:
		t.end(tryAnswered, a)
	case a.status == ok:
		t.locked, t.version = append(t.locked, keys), max(t.version, a.version)
	case a.status == ambiguous:
		t.locked, t.unknown = append(t.locked, keys), append(t.unknown, number)
	case a.status == conflict:
		t.end(tryConflict, a)
	case a.status == locked:
		t.end(tryLocked, a)
	case a.status == staleCut:
		t.end(tryRecut, answerOf(refused))
	case a.status == sealed:
		c.node.born = max(c.node.born, a.version)
		t.end(trySealed, answerOf(refused))
	default:
		t.end(tryFailed, a)
	}
}

func sealOp(id tryID, spans []keySet, number int) op {
	return op{code: opSeal, key: spans[number].first(), id: id, number: number}
}

// seal returns the highest version of some parts, or 0 if one of them is not prepared.
func (p *process) seal(id tryID, spans []keySet, numbers []int) (version int, known bool) {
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
		case a.part.state == committed:
			return a.part.version, true
		default:
			version = max(version, a.part.version)
		}
	}
	if missing {
		return 0, true
	}
	return version, known
}

// resolve ends a try in all shards that have keys of spans, and reports whether all have confirmed that.
func (p *process) resolve(id tryID, spans []keySet, version int) bool {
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

func (p *process) forget(id tryID, spans []keySet) {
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
		for _, record := range s.state.parts {
			if l.recovering[record.id] || w.now < record.due && !w.fault(w.profile.impatience) || !w.has(recovery) {
				continue
			}
			l.recovering[record.id] = true
			w.spawn(l.node, func(p *process) {
				defer delete(l.recovering, record.id)
				p.mortal = true
				p.recoverTry(record)
			})
		}
	}
}

func (p *process) recoverTry(record part) {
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

// decide returns the version of a try, or 0 if it is aborted or over, and the spans of its parts as far as they are known.
func (p *process) decide(record part) (spans []keySet, version int, known bool) {
	a := p.do(sealOp(record.id, record.spans, 0))[0]
	head := a.part
	switch {
	case a.status != ok:
		return []keySet{record.span()}, 0, a.status == notPrepared
	case head.state == committed || len(head.spans) == 1:
		return head.spans, head.version, true
	}
	var others []int
	for n := 1; n < len(head.spans); n++ {
		others = append(others, n)
	}
	if version, known = p.seal(record.id, head.spans, others); version != 0 {
		version = max(version, head.version)
	}
	return head.spans, version, known
}
