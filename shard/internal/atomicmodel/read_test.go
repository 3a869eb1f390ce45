package atomicmodel

import "math"

// read is what a client has seen of one key, or of a page within one shard.
type read struct {
	keys    keySet
	page    bool
	rows    rows
	before  int // it has seen everything up to this timestamp
	removed int // it has seen no removal of its keys above this one
	changed int // the time at which the last of its changes was applied
	version int // of that change, in a read at a version

	from, upTo int   // the versions at which it holds, if a run has read it
	route      route // of a read at a version
	exact      bool  // see leader.exact
}

func (r *read) condition(index int) step {
	s := step{kind: checkVersion, keys: r.keys, index: index}
	if s.count, s.newest = r.rows.summary(r.keys); r.page {
		s.kind = checkRange
	}
	return s
}

// read gets a key, or scans a range page by page. It returns nil at the deadline. A read has no effect, so one that is
// lost and sent again is the same as one that is late.
func (p *process) read(keys keySet, page bool) []read {
	return p.readPieces(keys, page, func(rt route, r *read) bool {
		began := p.w.oracle.moment()
		served := p.serveRead(rt, r)
		if served {
			p.w.oracle.checkReads("read", began, *r)
		}
		return served
	})
}

func (p *process) readPieces(keys keySet, page bool, serve func(route, *read) bool) (out []read) {
	for keys != 0 {
		if p.timedOut() {
			return nil
		}
		rt := p.node.locate(p.w, keys.first())
		r := read{keys: keys & rt.keys, page: page}
		p.sleep(p.w.upTo(8))
		if !serve(rt, &r) {
			p.node.lookUp(p.w, keys.first())
			continue
		}
		out, keys = append(out, r), keys&^r.keys
	}
	return out
}

// serveRead takes the steps of T7 at a replica, which goes on applying between them and may lag behind its leader.
func (p *process) serveRead(rt route, r *read) bool {
	w, applied := p.w, rt.leader.state()
	leased := rt.leader.hasLease()
	if !w.has(t7Applied) && applied.previous != nil {
		applied = applied.previous
	}
	if applied.epoch != rt.epoch {
		return false
	}
	look := func() *state {
		if w.fault(w.profile.slowReads) {
			p.sleep(w.upTo(40))
		}
		for applied != rt.leader.state() && w.chance(90) {
			applied = applied.next
		}
		return applied
	}
	r.before = look().timestamp
	intents := len(rt.leader.intents)
	if rt.leader.intended(r.keys, intents) && w.has(t15Reads) {
		return false
	}
	if intents > 0 { // an intent ends only once its batch is applied
		applied = rt.leader.state()
	}
	locks, view := look(), look()
	if r.page && rt.leader.intended(r.keys, intents) && w.has(t15Page) {
		return false
	}
	r.rows = view.rows
	if !w.has(t7Order) {
		locks = look()
	}
	last := look()
	if last.epoch != rt.epoch && w.has(t7Descriptor) || last.frozen && w.has(t7Freeze) || !leased && w.has(t7Lease) {
		return false
	}
	lockedKeys := locks.writeLocks()
	for r.page && locks != last && w.has(t7Page) {
		locks = locks.next
		lockedKeys |= locks.writeLocks()
	}
	for k := range last.keys.all() {
		if r.keys.has(k) {
			r.removed = max(r.removed, last.removed[k])
		}
	}
	for k := range r.keys.all() {
		r.changed = max(r.changed, last.history.at(k, math.MaxInt).time)
	}
	return lockedKeys&r.keys == 0 || !w.has(t7Locks) || !r.page && rt.leader.readCommitted(locks, r)
}

// readCommitted answers the read of a locked key from the participant that holds the lock, if that is known to commit (T10).
func (l *leader) readCommitted(locks *state, r *read) bool {
	w := l.w
	for _, p := range locks.participants {
		if p.steps.writes()&r.keys == 0 {
			continue
		}
		version := l.resolving[p.id]
		if version == 0 && !w.has(t10Commit) {
			version = p.version
		}
		var after rows
		if after.write(p.steps, version); after[r.keys.first()].version == 0 {
			return false // the batch is not known to commit, or it deletes the key
		}
		if w.seen["read from a part"]++; w.has(t10Value) {
			r.rows.copyFrom(&after, r.keys)
		}
		r.changed = w.now
		return true
	}
	return false
}
