package reads

import (
	"bytes"
	"context"
	"slices"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
)

const (
	// scanKeyBytes is the memory of the keys that a scanner holds at a time.
	scanKeyBytes = 256 << 10
	// scanValueBytes bounds the values that a scanner holds at a time, unless one value is larger.
	scanValueBytes = 2 << 20
)

// scanner reads ranges of any size from a view, in parts. It keeps the memory of its largest part until it is closed, so that other
// requests cannot make a long scan fail near its end.
type scanner struct {
	v      *RevisionView
	memory budget.Reservation
}

func (s *scanner) close() { s.memory.Release() }

func (s *scanner) reserve(valueBytes int) error {
	s.memory.Owner = s.v.memory.Owner
	if more := scanKeyBytes + valueBytes - int(s.memory.Size()); more > 0 {
		return s.memory.Take(s.v.from.Memory, more)
	}
	return nil
}

// scan calls visit with the keys of a range at a revision, in key order and a part at a time, until visit returns false. The entries
// belong to visit, and may lack their values. If writes is not nil, scan shows the keys as they are after those writes.
//
// scan returns the number of keys in the range. Unless countAll is set, it stops counting when visit returns false.
func (s *scanner) scan(ctx context.Context, keys rows.KeyRange, rev int64, writes *replayedWrites, countAll bool,
	visit func([]*rows.Entry) (goOn bool, err error)) (count int64, err error) {
	s.memory.SetScanning(takesTurns(ctx))
	if err := s.reserve(0); err != nil {
		return 0, err
	}
	var part []*rows.Entry
	var failure error
	size, wanted := 0, true
	flush := func() {
		failure = s.v.from.Versions.Resolve(ctx, part, min(rev, s.v.head.Revision))
		if failure == nil {
			wanted, failure = visit(part)
		}
		part, size = nil, 0
	}
	add := func(e *rows.Entry) {
		count++
		if !wanted || failure != nil {
			return
		}
		own := *e
		own.Key = bytes.Clone(e.Key)
		part, size = append(part, &own), size+len(e.Key)+budget.ItemOverhead
		if size >= scanKeyBytes {
			flush()
		}
	}
	puts := writes.putsIn(keys)
	err = s.v.each(ctx, keys, rev, 0, func(e *rows.Entry) bool {
		for ; len(puts) > 0 && bytes.Compare(puts[0].Key, e.Key) <= 0; puts = puts[1:] {
			add(puts[0])
		}
		if !writes.replace(e.Key) {
			add(e)
		}
		return failure == nil && (wanted || countAll)
	})
	if err != nil {
		return 0, err
	}
	for _, e := range puts {
		add(e)
	}
	if len(part) > 0 {
		flush()
	}
	return count, failure
}

// withValues calls visit with a few of the entries at a time, after it has read their values. It then clears those elements of
// entries, so that the values do not stay in memory.
func (s *scanner) withValues(ctx context.Context, entries []*rows.Entry, visit func([]*rows.Entry) error) error {
	for len(entries) > 0 {
		n, size := 1, int(entries[0].Size)
		for ; n < len(entries) && size+int(entries[n].Size) <= scanValueBytes; n++ {
			size += int(entries[n].Size)
		}
		if err := s.reserve(2 * size); err != nil { // visit may encode the values
			return err
		}
		if err := s.v.from.Versions.LoadValues(ctx, entries[:n]); err != nil {
			return err
		}
		if err := visit(entries[:n]); err != nil {
			return err
		}
		clear(entries[:n])
		entries = entries[n:]
	}
	return nil
}

// replayedWrites holds the writes that a transaction has made up to one of its operations. It does not list the deleted keys, so
// its size depends only on the request. A nil value holds no writes.
type replayedWrites struct {
	puts    map[string]*rows.Entry
	deleted []rows.KeyRange
}

// put adds a put at a revision. prev is the version that it replaces, or nil. It must have its value if the put keeps that.
func (w *replayedWrites) put(p *etcdpb.PutRequest, rev int64, prev *rows.Entry) {
	e := &rows.Entry{Key: p.Key, Value: p.Value, Loaded: true}
	e.Meta = rows.Meta{At: rows.Position{Rev: rev}, Create: rev, Version: 1, Lease: p.Lease}
	if prev != nil {
		e.Create, e.Version = prev.Create, prev.Version+1
		if p.IgnoreValue {
			e.Value = prev.Value
		}
		if p.IgnoreLease {
			e.Lease = prev.Lease
		}
	}
	e.Size = uint32(len(e.Value))
	if w.puts == nil {
		w.puts = map[string]*rows.Entry{}
	}
	w.puts[string(p.Key)] = e
}

func (w *replayedWrites) delete(keys rows.KeyRange) {
	for _, e := range w.putsIn(keys) {
		delete(w.puts, string(e.Key))
	}
	w.deleted = append(w.deleted, keys)
}

// putsIn returns the puts in a range, in key order.
func (w *replayedWrites) putsIn(keys rows.KeyRange) (entries []*rows.Entry) {
	if w == nil {
		return nil
	}
	if e := w.puts[string(keys.Key)]; e != nil && keys.Single() {
		return []*rows.Entry{e}
	} else if keys.Single() {
		return nil
	}
	for _, e := range w.puts {
		if keys.Contains(e.Key) {
			entries = append(entries, e)
		}
	}
	slices.SortFunc(entries, func(a, b *rows.Entry) int { return bytes.Compare(a.Key, b.Key) })
	return entries
}

// replace reports whether the writes have put or deleted a key.
func (w *replayedWrites) replace(key []byte) bool {
	return w != nil && (w.puts[string(key)] != nil || slices.ContainsFunc(w.deleted, func(r rows.KeyRange) bool { return r.Contains(key) }))
}
