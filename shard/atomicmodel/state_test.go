package atomicmodel

import (
	"math"
	"slices"
)

// Transactions that read one state in every run (T11), and reads of the past (T12).

// readerSeeds is the first seed of the walks that have such readers.
const readerSeeds = 1_000_000

func readerHabits() []habit {
	return []habit{(*client).put, (*client).putTwo, (*client).move, (*client).update, (*client).track, (*client).readPast}
}

// watermark returns the highest version below the parts that write some keys.
func (st *state) watermark(keys keySet, decided map[tryID]int) int {
	mark := st.stamp
	for _, p := range st.parts {
		if _, ok := decided[p.id]; !ok && p.steps.writes()&keys != 0 {
			mark = min(mark, p.version-1)
		}
	}
	return mark
}

// track is one run. The oracle sees all its reads after each of them.
func (c *client) track() {
	w, began := c.w, c.w.oracle.moment()
	var reads []read
	known := c.node.watermarks
	for range w.oneOf(2, 4) {
		sent := c.node.watermarks
		fresh := c.anyReads(w.upTo(2))
		if !w.has(t11Before) {
			known = c.node.watermarks
		}
		old := slices.DeleteFunc(slices.Clone(fresh), func(r read) bool { return r.young(w, &known) })
		var again []read
		switch len(fresh) - len(old) {
		case 0:
			w.seen["read below a watermark"]++
		case 1:
			again, known = slices.Concat(reads, old), sent
		default:
			again, known = slices.Concat(reads, fresh), c.node.watermarks
		}
		if fresh == nil || slices.ContainsFunc(again, c.changed) {
			return
		}
		reads = append(reads, fresh...)
		w.oracle.checkReads("run", began, reads...)
	}
}

func (r *read) young(w *world, known *[maxKeys]int) bool {
	count, changed := r.rows.summary(r.keys)
	if (r.page || count == 0) && w.has(t11Removed) {
		changed = max(changed, r.removed)
	}
	return slices.Min(known[r.keys.first():r.keys.end()]) < changed
}

type pastPiece struct {
	keys keySet
	at   int
}

// probe returns the fields of a wire.Probe.
func (c *client) probe(p pastPiece) (settled, high, next int, ok bool) {
	w := c.w
	c.sleep(w.upTo(8))
	c.stumble()
	l := w.shardOf(p.keys.first()).leader
	for arrived := l.state().stamp; ; c.sleep(2) {
		st := l.state()
		if c.timedOut() || !l.hasLease() || st.frozen || !st.keys.covers(p.keys) {
			return 0, 0, 0, false
		}
		if settled = st.watermark(p.keys, nil); settled < arrived && w.has(t12Wait) {
			continue
		}
		if l.intended(p.keys, len(l.intents)) && w.has(t15Probe) {
			continue
		}
		next = math.MaxInt
		for k := range p.keys.all() {
			if i, _ := slices.BinarySearch(st.changes[k], p.at+1); i < len(st.changes[k]) {
				next = min(next, st.changes[k][i])
			}
		}
		return settled, st.stamp, next, true
	}
}

func (c *client) readPast() {
	w, keys, began, exact := c.w, c.w.anySpan(), c.w.oracle.moment(), c.w.chance(30)
	var pieces []pastPiece
	for _, s := range w.shards {
		if s.state.keys&keys != 0 {
			pieces = append(pieces, pastPiece{keys: s.state.keys & keys})
		}
	}
	target := 0
	for round := range 6 {
		lowest := math.MaxInt
		for _, i := range w.rng.Perm(len(pieces)) {
			p := &pieces[i]
			if round > 0 && !exact && p.at == target {
				continue
			}
			settled, high, next, ok := c.probe(*p)
			if !ok {
				return
			}
			if round == 0 || exact {
				target = max(target, high)
			}
			p.at = min(target, max(p.at, settled))
			lowest = min(lowest, next)
		}
		behind := slices.ContainsFunc(pieces, func(p pastPiece) bool { return p.at < target })
		found := !behind || (round > 0 && (lowest > target || !w.has(t12Quiet)))
		if exact {
			found = (len(pieces) == 1 && !behind) || (round > 0 && lowest == math.MaxInt)
		}
		if found {
			c.sleep(w.upTo(100))
			w.oracle.checkPast(pieces, began, exact)
			return
		}
	}
}

// checkPast wants the writes that a reader sees to include those from before its call, to be whole, and to include all that they
// depend on. A write depends on the earlier readers of its keys only if those have logged their reads.
func (o *oracle) checkPast(pieces []pastPiece, began int, exact bool) {
	o.w.seen["read of the past"]++
	var seen read
	var missedWrites, missedKeys keySet // of the writes that must come after the reader
	for moment, wr := range o.happened {
		var shown, hidden keySet
		for _, p := range pieces {
			seen.keys |= p.keys
			if wr.result.version <= p.at {
				shown |= wr.steps.writes() & p.keys
			} else {
				hidden |= wr.steps.writes() & p.keys
			}
		}
		later := hidden != 0 || wr.steps.keys()&missedWrites != 0 || wr.steps.writes()&missedKeys != 0
		if later && (shown != 0 || moment < began) {
			o.w.breaks("wrong past: write %d comes both before and after a reader at %v", wr.id, pieces)
		}
		if later {
			missedWrites |= wr.steps.writes()
			missedKeys |= wr.loggedKeys()
		}
		seen.rows.write(wr.steps.within(shown), wr.result.version)
	}
	if exact {
		o.checkReads("exact past", began, seen)
	}
}

func (wr *write) loggedKeys() keySet {
	if wr.intent != nil {
		return wr.intent.steps.keys()
	}
	return wr.steps.keys()
}
