package atomicmodel

import "slices"

// The cut of a snapshot. The leaders describe their shards before the pause, and are confirmed after it.

const (
	reservationLimit = 4 * holdLimit
	surveyRounds     = 3
)

// reservation is what a leader knows of one cut.
type reservation struct {
	number    int
	described *state // the end of the log when the leader last described it
	again     bool   // it was surveyed twice, and the coordinator may have either response
	held      bool
}

// survey reserves the shard, and answers with its state.
func (l *leader) survey(id int) response {
	w := l.w
	if l.state().frozen && w.has(c2Frozen) {
		return responseOf(refused)
	}
	if res := l.reserved[id]; res == nil {
		l.reserved[id] = &reservation{number: w.newID(), described: l.state()}
		limit := reservationLimit
		if w.fault(w.profile.death) {
			limit = w.upTo(10)
		}
		w.after(limit, func() { delete(l.reserved, id) })
	} else {
		res.again = true
	}
	return response{result: result{status: ok, version: l.reserved[id].number}, view: l.state(), from: l}
}

// holdReserved stops the log. Its response has a state only if the log has grown since the survey.
func (l *leader) holdReserved(id int) response {
	res := l.reserved[id]
	if res == nil {
		return responseOf(refused)
	}
	l.w.oracle.keptItsKeys(res.described, l.state())
	a := l.hold(id)
	if a.status != ok {
		return a
	}
	if res.described == a.view && !res.again || !l.w.has(c3Written) {
		l.w.seen["shard that a hold does not report"]++
		a.view = nil
	}
	res.described, res.held, a.version = l.state(), true, res.number
	return a
}

// releaseReserved ends the hold first, and checks the lease when the writes have gone on.
func (l *leader) releaseReserved(r *request) {
	w, res := l.w, l.reserved[r.hold]
	if res == nil || !res.held {
		l.endReservation(r.hold)
		delete(l.reserved, r.hold)
		r.reply(responseOf(refused))
		return
	}
	grown := l.state() != res.described
	if slices.Contains(l.holds.ids, r.hold) {
		w.oracle.releasedInTime(l, res.described)
	}
	l.endReservation(r.hold)
	w.after(w.upTo(10), func() {
		delete(l.reserved, r.hold)
		if grown && w.has(c3Grown) || !l.hasLease() && w.has(c3Term) {
			r.reply(responseOf(refused))
		} else {
			r.reply(responseOf(ok))
		}
	})
}

// cut surveys, holds and releases the shards, and reports whether that has given a consistent snapshot of the keys.
func (s *snapshot) cut() bool {
	w, id, began := s.w, s.w.newID(), s.w.oracle.moment()
	var leaders []*leader
	surveyed, numbers := map[*leader]*state{}, map[*leader]int{}
	missing := s.keys
	for round := 0; round < surveyRounds && missing != 0; round++ {
		var asks []op
		for _, l := range leaders { // in the product one reservation has all shards of a node, and each round asks all nodes
			asks = append(asks, op{code: opSurvey, key: surveyed[l].keys.first(), to: l, hold: id})
		}
		for rest := missing; rest != 0; rest &^= s.node.locate(w, rest.first()).keys {
			asks = append(asks, op{code: opSurvey, key: rest.first(), hold: id})
		}
		for i, a := range s.exchange(asks...) {
			if a.status == ok && surveyed[a.from] == nil {
				leaders, numbers[a.from] = append(leaders, a.from), a.version
			}
			if a.status == ok && a.version == numbers[a.from] {
				surveyed[a.from] = a.view
				missing &^= a.view.keys
			}
			s.node.lookUp(w, asks[i].key)
		}
		s.stumble()
	}
	toAll := func(code opCode) (ops []op) {
		for _, l := range leaders {
			ops = append(ops, op{code: code, key: surveyed[l].keys.first(), to: l, hold: id})
		}
		return ops
	}
	good := missing == 0 || !w.has(c2Cover)
	if good {
		var covered, twice keySet
		for i, a := range s.exchange(toAll(opHoldReserved)...) {
			view := surveyed[leaders[i]]
			if a.view != nil {
				view = a.view
			}
			covered, twice = covered|view.keys, twice|covered&view.keys
			s.views, good = append(s.views, view), good && a.status == ok && (a.version == numbers[leaders[i]] || !w.has(c3Same))
		}
		good = good && (covered.covers(s.keys) && twice == 0 || !w.has(c2Cover))
	}
	if w.has(sealWhileHeld) {
		good = good && s.readViews()
	}
	s.stumble()
	for _, a := range s.exchange(toAll(opReleaseReserved)...) {
		good = good && a.status == ok
	}
	if !w.has(sealWhileHeld) {
		good = good && s.readViews()
	}
	if good {
		w.seen["cut"]++
		w.oracle.checkReads("snapshot", began, read{keys: s.keys, rows: s.rows})
	}
	return good
}
