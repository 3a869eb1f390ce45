package atomicmodel

import "slices"

const (
	holdLimit = 60
	// coolDownFactor is far lower than in the product, so that a walk has time for many snapshots.
	coolDownFactor = 2
)

// holds is what a leader knows of the snapshots that stop its log.
type holds struct {
	ids           []int
	stopped       bool
	stops         int // so far
	since         int
	coolDownUntil int
}

func (h *holds) keepBack(w *world, code opCode) bool {
	if code.endsLocks() {
		return h.stopped && w.has(c1Resolve)
	}
	return h.stopped && w.has(c1Writes)
}

// hold stops the log and answers with the state at its end. A hold that joins others ends with their time.
func (l *leader) hold(id int) response {
	w, h := l.w, &l.holds
	if l.state().frozen && w.has(c2Frozen) || w.now < h.coolDownUntil && w.has(c4CoolDown) {
		return responseOf(refused)
	}
	l.flush()
	if h.ids = append(h.ids, id); h.stopped {
		w.seen["overlapping holds"]++
	} else {
		stop := h.stops + 1
		h.stopped, h.stops, h.since = true, stop, w.now
		w.after(holdLimit, func() {
			if h.stops == stop && w.has(c1Limit) {
				h.ids = nil
				l.resumeLog()
			}
		})
	}
	w.logf("%v is held for %d", l.state().keys, id)
	return response{result: result{status: ok}, view: l.state(), from: l}
}

func (l *leader) endReservation(id int) {
	if l.w.has(t16Hold) {
		l.spoilIntents(nil)
	}
	h := &l.holds
	h.ids = slices.DeleteFunc(h.ids, func(other int) bool { return other == id })
	if len(h.ids) == 0 || !l.w.has(c4Overlap) {
		l.resumeLog()
	}
}

func (l *leader) resumeLog() {
	if w, h := l.w, &l.holds; h.stopped {
		w.logf("%v goes on", l.state().keys)
		h.stopped, h.coolDownUntil = false, w.now+coolDownFactor*(w.now-h.since)
		w.oracle.stoodStill(l, w.now-h.since)
		l.commit()
	}
}

// snapshot takes one in a process of its own, which may die.
func (c *client) snapshot() {
	w, keys := c.w, c.w.allKeys()
	if w.chance(60) {
		keys = w.anySpan() | only(w.anyKey())
	}
	w.spawn(c.node, func(p *process) {
		defer w.after(0, c.resume)
		p.mortal, p.deadline = true, c.deadline
		for pause := 20; !p.timedOut() && !(&snapshot{process: p, keys: keys}).cut(); pause = min(2*pause, 10*holdLimit) {
			p.sleep(w.upTo(pause))
		}
	})
	c.suspend()
}

// snapshot is one attempt to get a consistent snapshot of some keys.
type snapshot struct {
	*process
	keys  keySet
	views []*state
	rows  rows
}

// readViews takes the rows of the views, with the writes of the open batches that have happened.
func (s *snapshot) readViews() bool {
	for _, view := range s.views {
		s.rows.copyFrom(&view.rows, view.keys)
		for _, p := range view.participants {
			if p.steps.writes()&s.keys == 0 {
				continue
			}
			version, known := s.versionOf(p)
			if !known {
				return false
			}
			if version != 0 && s.w.has(c1Prepared) {
				s.w.seen["open batch in a snapshot"]++
				s.rows.write(p.steps, version)
			}
		}
	}
	return true
}

// versionOf returns the version of a record's attempt, or 0 if that has not happened.
func (s *snapshot) versionOf(record participant) (version int, known bool) {
	spans := record.spans
	for n := 0; n < len(spans); n++ {
		a := s.ask(sealOp(record.id, spans, n))
		switch {
		case a.status == notPrepared && !s.w.has(c1AllParticipants):
			return record.version, true
		case a.status != ok:
			return 0, a.status == notPrepared
		case a.participant.state == committed:
			return a.participant.version, true
		case n == 0:
			spans = a.participant.spans
		}
		version = max(version, a.participant.version)
	}
	return version, true
}

// ask answers a Seal from the view that has its anchor. If none has, it sends the Seal.
func (s *snapshot) ask(seal op) response {
	for _, view := range s.views {
		if !view.keys.has(seal.key) {
			continue
		}
		p := view.find(seal.id, seal.number)
		if p == nil || p.state == piece || p.state == committed && !s.w.has(c1Committed) {
			return responseOf(notPrepared)
		}
		return response{result: result{status: ok}, participant: *p}
	}
	if !s.w.has(sealOutside) {
		return responseOf(notPrepared)
	}
	s.w.seen["Seal by a snapshot"]++
	return s.do(seal)[0]
}
