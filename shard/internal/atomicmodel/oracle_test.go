package atomicmodel

import "slices"

// oracle knows what the store holds at every moment. It does not look at which rule is left out.
type oracle struct {
	w         *world
	history   []rows // after each write that has happened
	happened  []*write
	sightings []sighting
	versions  [maxKeys]int // the last of each key, even if that is deleted
	stopped   map[*leader]int

	// The order of versions. The numbers are the highest of each key.
	byVersion    history
	readUpTo     [maxKeys]int
	watermarks   [maxKeys]int
	acknowledged [maxKeys]int

	// The order of writes.
	promises        []*promise
	clients         [maxClients]int // the highest version that each was told
	logAcknowledged int             // the last stamped key that a writer was told
	logRead         int             // the last one that a reader has seen

	expiredAt map[row]int // when a reader first saw it expire
}

// write is what the oracle knows of one call of a client, with all its copies.
type write struct {
	id     int
	reads  []read
	steps  steps
	began  int    // a moment
	calm   bool   // it began after the faults
	torn   bool   // a range condition was cut, so it may fail without a change
	result result // the first one, or the definite error that its client was told
	slot   int    // of its client
	after  past

	intent  *intent  // under which it has committed, or nil
	members []*write // if it stands for a group
}

// sighting is reads that must have been true together between two moments.
type sighting struct {
	what         string
	began, ended int
	reads        []read
}

// attemptFacts has the timestamp at which each participant of an attempt was prepared, or 0.
type attemptFacts struct{ timestamps []int }

func (o *oracle) moment() int  { return len(o.history) - 1 }
func (o *oracle) truth() *rows { return &o.history[o.moment()] }

func allTrue(reads []read, truth *rows) bool {
	return !slices.ContainsFunc(reads, func(r read) bool { return !r.rows.equal(truth, r.keys) })
}

func (o *oracle) prepared(prepare *op, timestamp int) {
	timestamps := prepare.attempt.timestamps
	if timestamps[prepare.number] != 0 {
		return // whatever harm this does shows in the rows
	}
	if timestamps[prepare.number] = timestamp; !slices.Contains(timestamps, 0) {
		o.w.seen["coordinated batch"]++
		o.decided(prepare.write, result{status: ok, version: slices.Max(timestamps)})
	}
}

// decided notes that a write happens now, or that a shard has recorded its conflict.
func (o *oracle) decided(wr *write, res result) {
	w := o.w
	if wr.members != nil {
		for _, m := range wr.members {
			o.decided(m, res)
		}
		return
	}
	if wr.result.status != "" && wr.result != res || wr.result.status == ok {
		w.breaks("second outcome: write %d comes to %v after %v", wr.id, res, wr.result)
	}
	if wr.result = res; res.status != ok {
		return
	}
	w.logf("write %d happens with version %d", wr.id, res.version)
	if wr.intent != nil {
		w.seen["commit with an intent"]++
		o.happenAt(wr.intent.instant, wr)
	} else {
		o.happenAt(o.reserve(), wr)
	}
	if slices.ContainsFunc(wr.steps, func(s step) bool { return s.newest >= res.version }) {
		w.breaks("falling version: write %d gets %d, and has read a later row", wr.id, res.version)
	}
	for k := range wr.steps.writes().all() {
		if res.version <= o.versions[k] {
			w.breaks("falling version: key %d gets %d after %d", k, res.version, o.versions[k])
		}
		o.versions[k] = res.version
	}
	if w.profile.versions {
		o.order(wr)
	}
	if w.profile.storeFloors {
		o.follows(wr)
	}
}

// order wants the order of versions to be a serial order.
func (o *oracle) order(wr *write) {
	version := wr.result.version
	for k := range wr.steps.writes().all() {
		if version <= o.readUpTo[k] {
			o.w.breaks("write below a read: key %d gets %d, and was read at %d", k, version, o.readUpTo[k])
		}
	}
	o.checkAt("wrong order", version, wr.reads)
	o.byVersion.add(wr.steps, version, o.w.now)
}

// checkAt wants reads to show exactly the writes up to a version. For the writes that are still to come, order checks that.
func (o *oracle) checkAt(breach string, version int, reads []read) {
	for _, r := range reads {
		for k := range r.keys.all() {
			if want := o.byVersion.at(k, version).row; r.rows[k] != want {
				o.w.breaks("%s: key %d was read as %v, and is %v at version %d", breach, k, r.rows[k], want, version)
			}
			o.readUpTo[k] = max(o.readUpTo[k], version)
		}
	}
}

// checkRun checks a run at both ends of the interval from which it may take its version.
func (o *oracle) checkRun(reads []read) {
	o.w.seen["run"]++
	from, upTo := interval(reads)
	o.checkAt("wrong run", from, reads)
	o.checkAt("wrong run", upTo, reads)
}

func (o *oracle) checkBegin(version int, acknowledged []int) {
	if newest := slices.Max(acknowledged); version < newest {
		o.w.breaks("stale Begin: it reads at %d, and %d was acknowledged before", version, newest)
	}
}

// written checks a write that a shard applies against the watermarks that its keys have had.
func (o *oracle) written(keys keySet, version int) {
	for k := range keys.all() {
		if version <= o.watermarks[k] {
			o.w.breaks("passed watermark: key %d gets %d after the watermark %d", k, version, o.watermarks[k])
		}
	}
}

// checkResult checks what the caller of a write is told.
func (o *oracle) checkResult(wr *write, res result) {
	w := o.w
	w.logf("write %d returns %v", wr.id, res)
	changed := func(truth rows) bool { return !allTrue(wr.reads[res.step:res.step+1], &truth) }
	switch {
	case wr.calm && !res.decided():
		w.breaks("no progress: write %d is %s without a fault", wr.id, res.status)
	case res.status == ambiguous:
	case res != wr.result && (res.status == ok || wr.result.status != ""):
		w.breaks("wrong answer: write %d returns %v, but has come to %v", wr.id, res, wr.result)
	case res.status == conflict && !wr.torn && !slices.ContainsFunc(o.history[wr.began:], changed):
		w.breaks("wrong answer: condition %d of write %d was true all the time", res.step, wr.id)
	default:
		wr.result = res
	}
	if res.status == ok {
		for k := range wr.steps.writes().all() {
			o.acknowledged[k] = max(o.acknowledged[k], res.version)
		}
		o.clients[wr.slot] = res.version
		if wr.steps.hasStampedPut() {
			o.logAcknowledged = max(o.logAcknowledged, res.version)
		}
	}
}

// checkReads wants one moment since the call began at which all reads were true.
func (o *oracle) checkReads(what string, began int, reads ...read) {
	o.w.seen[what]++
	s := sighting{what, began, o.moment(), slices.Clone(reads)}
	o.sightings = append(o.sightings, s)
	o.checkSighting(s)
}

func (o *oracle) checkSighting(s sighting) {
	during := o.history[s.began : s.ended+1]
	if !slices.ContainsFunc(during, func(truth rows) bool { return allTrue(s.reads, &truth) }) {
		o.w.breaks("wrong %s: %v was true at no moment of %v", s.what, s.reads, during)
	}
}

// applied checks the state and the response after an entry.
func (o *oracle) applied(st *state, a response) {
	if a.status == locked && len(st.participants) == 0 {
		o.w.breaks("wrong answer: %v says locked, and has no locks", st.keys)
	}
	if o.w.profile.versions {
		mark := st.watermark(o.w)
		for k := range st.keys.all() {
			o.watermarks[k] = max(o.watermarks[k], mark)
		}
	}
	o.checkRows()
}

// checkRows wants the true row under every key that no lock hides. That makes batches all or nothing.
func (o *oracle) checkRows() {
	for _, s := range o.w.shards {
		if open := s.state.keys &^ s.state.writeLocks(); !s.state.rows.equal(o.truth(), open) {
			o.w.breaks("torn batch: keys %v of %v are not locked, and the truth is %v", open, s.state.rows, *o.truth())
		}
	}
}

// checkDeadlock looks for a circle of waits through a request. Recovery would break it, so a lack of progress would not
// show it.
func (o *oracle) checkDeadlock(at *leader, start *request) {
	visited := map[*request]bool{}
	var follow func(*leader, *request)
	follow = func(l *leader, r *request) {
		if r == start && visited[r] {
			o.w.breaks("deadlock: %v waits for itself", r.op)
		}
		if visited[r] || r.granted {
			return
		}
		visited[r] = true
		for _, other := range l.ahead(r) {
			follow(l, other)
		}
		for _, holder := range l.holders(r) {
			for _, s := range o.w.shards {
				for _, other := range s.leader.queue {
					if other.id == holder.id && other.awaited {
						follow(s.leader, other)
					}
				}
			}
		}
	}
	follow(at, start)
}

// releasedInTime wants a snapshot that is quick enough to succeed, however busy its shards are.
func (o *oracle) releasedInTime(l *leader, view *state) {
	if l.state() != view && !view.frozen {
		o.w.breaks("spoiled snapshot: the log of %v has grown during a hold", view.keys)
	}
}

// keptItsKeys wants no split or freeze to spoil a cut between its survey and its hold.
func (o *oracle) keptItsKeys(surveyed, now *state) {
	if !now.keys.covers(surveyed.keys) || now.frozen && !surveyed.frozen {
		o.w.breaks("spoiled snapshot: %v has split or frozen while it was reserved", surveyed.keys)
	}
}

// stoodStill wants snapshots to leave the writers of a shard their share of the time.
func (o *oracle) stoodStill(l *leader, ticks int) {
	if o.stopped[l] += ticks; o.stopped[l] > holdLimit+o.w.now/(1+coolDownFactor) {
		o.w.breaks("starved writers: %v was held for %d of %d ticks", l.state().keys, o.stopped[l], o.w.now)
	}
}

// checkEnd looks at a world that is at rest. Its session records must go once they are old.
func (o *oracle) checkEnd() {
	o.checkRows()
	for _, s := range o.w.shards {
		if l := s.leader; len(l.queue)+len(l.inbox)+len(l.log) > 0 || !s.writable() {
			o.w.breaks("no progress: %v is held or frozen, or has requests that wait", s.state.keys)
		}
		later := *s.state
		if later.expire(later.timestamp + sessionAge); later.sessions != [maxClients]sessionRecord{} {
			o.w.breaks("lasting record: %v keeps %v long after stamp %d", later.keys, later.sessions, later.timestamp)
		}
	}
}
