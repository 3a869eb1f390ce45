package apply

import (
	"bytes"

	"github.com/google/btree"
)

// current is the row that a condition sees; version 0 means that the key is absent. value is valid until the next lookup.
type current struct {
	version uint64
	expiry  uint64
	value   []byte
}

// lookup returns what key holds after all writes so far. Those before firstWrite are certain; those from firstWrite on belong to
// the Batch at hand and may yet be taken back.
func (r *run) lookup(key []byte, firstWrite int) (current, error) {
	if cur, ok := r.written(key, firstWrite); ok {
		return cur, nil
	}
	get := r.m.engine.GetOnce
	if r.many {
		get = r.lookups.Get
	}
	h, value, ok, err := get(key, r.readBuf[:0])
	if err != nil {
		return current{}, err
	}
	if !ok {
		return current{}, nil
	}
	r.readBuf = value
	return current{version: h.Version, expiry: h.Expiry, value: value}, nil
}

// written is lookup without the engine; ok is false if no write of this call has touched key.
func (r *run) written(key []byte, firstWrite int) (cur current, ok bool) {
	r.own.index(r.writes, firstWrite, len(r.writes))
	if cur, ok := r.own.find(r.writes, key); ok {
		return cur, true
	}
	r.seen.index(r.writes, 0, firstWrite)
	return r.seen.find(r.writes, key)
}

// overlay indexes a section of the list of writes by key. Only conditions pay for it, because the index is updated when a condition
// needs it. Both index and find are logarithmic at worst, since a client chooses the number of steps.
type overlay struct {
	started bool
	next    int            // first write not yet indexed
	points  map[string]int // key -> its last put or delete
	spans   *btree.BTreeG[span]
}

// span is a deleted range [lo, hi) and the write that deleted it last. The spans of an overlay are disjoint.
type span struct {
	lo, hi []byte
	at     int
}

// index takes in writes[from:to], or what it does not know of it yet.
func (o *overlay) index(writes []write, from, to int) {
	if !o.started {
		if from == to {
			return
		}
		o.started, o.next = true, from
		if o.points == nil {
			o.points = make(map[string]int)
		}
	}
	for ; o.next < to; o.next++ {
		w := &writes[o.next]
		if w.kind == writeRange {
			o.cover(span{lo: w.key, hi: w.value, at: o.next})
		} else {
			o.points[string(w.key)] = o.next
		}
	}
}

// cover puts n over whatever the tree has there. The parts of older spans that stick out stay.
func (o *overlay) cover(n span) {
	if o.spans == nil {
		o.spans = btree.NewG(16, func(a, b span) bool { return bytes.Compare(a.lo, b.lo) < 0 })
	}
	var hit []span
	o.spans.DescendLessOrEqual(span{lo: n.lo}, func(s span) bool {
		if bytes.Compare(s.hi, n.lo) > 0 {
			hit = append(hit, s)
		}
		return false
	})
	o.spans.AscendRange(span{lo: n.lo}, span{lo: n.hi}, func(s span) bool {
		if len(hit) == 0 || !bytes.Equal(hit[0].lo, s.lo) {
			hit = append(hit, s)
		}
		return true
	})
	for _, s := range hit {
		o.spans.Delete(s)
		if bytes.Compare(s.lo, n.lo) < 0 {
			o.spans.ReplaceOrInsert(span{lo: s.lo, hi: n.lo, at: s.at})
		}
		if bytes.Compare(s.hi, n.hi) > 0 {
			o.spans.ReplaceOrInsert(span{lo: n.hi, hi: s.hi, at: s.at})
		}
	}
	o.spans.ReplaceOrInsert(n)
}

// find returns what the indexed writes left under key; ok is false if none of them touched it.
func (o *overlay) find(writes []write, key []byte) (cur current, ok bool) {
	if !o.started {
		return current{}, false
	}
	at, ok := o.points[string(key)]
	if o.spans != nil {
		o.spans.DescendLessOrEqual(span{lo: key}, func(s span) bool {
			if bytes.Compare(key, s.hi) < 0 && (!ok || s.at > at) {
				at, ok = s.at, true
			}
			return false
		})
	}
	if !ok || writes[at].kind != writePut {
		return current{}, ok
	}
	return current{version: writes[at].timestamp, expiry: writes[at].expiry, value: writes[at].value}, true
}

// deletedUntil returns the end of the deleted range that key lies in, or nil.
func (o *overlay) deletedUntil(key []byte) (end []byte) {
	if o.spans != nil {
		o.spans.DescendLessOrEqual(span{lo: key}, func(s span) bool {
			if bytes.Compare(key, s.hi) < 0 {
				end = s.hi
			}
			return false
		})
	}
	return end
}

// reset forgets everything. It keeps a map that held at most keep keys: clearing costs what the map once held.
func (o *overlay) reset(keep int) {
	if !o.started {
		return
	}
	if len(o.points) > keep {
		o.points = nil
	} else {
		clear(o.points)
	}
	*o = overlay{points: o.points}
}
