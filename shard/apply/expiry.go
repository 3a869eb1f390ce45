package apply

import (
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/wire"
)

// Expiry (docs/design/storage.md). A row is due once the time of an entry has reached its expiry. It exists until an
// operation removes it: an Expire, or a write that looks at it (E1). A row that a prepared participant has locked stays (E2).

func (r *run) due(cur current) bool { return cur.expiry != 0 && cur.expiry <= r.now }

// keeps reports whether a prepared participant depends on the row of a key, so that it cannot be removed.
func (t *Participants) keeps(key []byte) bool {
	return len(t.Locked()) > 0 && t.Holder(&wire.Footprint{Writes: wire.Spans{wire.SpanOf(key)}}) != nil
}

// overdue reports whether only a lock keeps a row. No further condition may rest on it, or overlapping ones would keep it for ever.
func (r *run) overdue(key []byte, expiry uint64) bool {
	return r.due(current{expiry: expiry}) && r.m.participants.keeps(key)
}

// lookupLive is lookup between two operations. It first removes the row if that is due.
func (r *run) lookupLive(key []byte) (current, error) {
	cur, err := r.lookup(key, len(r.writes))
	if err != nil || !r.due(cur) || r.m.participants.keeps(key) {
		return cur, err
	}
	r.delete(key, r.m.state.Timestamp)
	w := &r.writes[len(r.writes)-1]
	w.expiry, w.freed = cur.expiry, int32(len(cur.value))
	r.m.state.Timestamp++ // the operation may write the key, and each change has a version of its own
	return current{}, nil
}

// expireKeysOf removes the due rows that steps name.
func (r *run) expireKeysOf(steps []byte) error {
	r.lookups, r.many = r.m.engine.NewLookups(), true
	defer func() {
		r.lookups.Close()
		r.many = false
	}()
	for _, s := range wire.Steps(steps) {
		if s.End() == nil && r.m.desc.Contains(s.Key) {
			if _, err := r.lookupLive(s.Key); err != nil {
				return err
			}
		}
	}
	return nil
}

// emitExpiries takes the rows out of the store's index that have expired or get another expiry. It comes before the puts,
// which enter theirs. Plain writes read nothing and leave their row's entry to the sweeper.
func (r *run) emitExpiries(b *engine.Batch) error {
	var renewed map[string]bool
	rows := r.m.engine.NewLookups()
	defer rows.Close()
	for i := range r.writes {
		switch w := &r.writes[i]; {
		case w.expiry == 0:
		case w.kind == writeDelete:
			b.Expired(r.m.desc.Shard, engine.Expiring{Expiry: w.expiry, Key: w.key}, int(w.freed))
		case !renewed[string(w.key)]:
			if renewed == nil {
				renewed = make(map[string]bool)
			}
			renewed[string(w.key)] = true
			old, value, _, err := rows.Get(w.key, r.readBuf[:0])
			if err != nil {
				return err
			}
			if r.readBuf = value; old.Expiry != 0 && old.Expiry != w.expiry {
				b.Unindex(engine.Expiring{Expiry: old.Expiry, Key: w.key})
			}
		}
	}
	return nil
}
