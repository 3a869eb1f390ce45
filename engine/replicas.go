package engine

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// LoadReplicas returns the state of every replica that exists on the store, by shard id. It reads the small spans and
// two records per replica, never a log. What contradicts itself is refused with ExitCorrupt: a replica without its
// mark, half a state, a log truncated above what is applied, or live descriptors that overlap.
func (e *Engine) LoadReplicas() ([]ReplicaState, error) {
	states, err := loadReplicas(e.db)
	if err != nil {
		return nil, storeerr.Classify(e.opts.Dir, fmt.Errorf("load replicas: %w", err))
	}
	return states, nil
}

// Mark reads the mark of one shard, also where no replica exists (any more); ok is false if the shard never had one
// here.
func (e *Engine) Mark(shard base.ShardID) (m ReplicaMark, ok bool, err error) {
	v, ok, err := layout.GetRecord(e.db, layout.ShardKey(layout.SpanMark, shard))
	if err == nil && ok {
		m, err = layout.DecodeMark(v)
	}
	if err != nil {
		return ReplicaMark{}, false, fmt.Errorf("load mark of %s: %w", shard, err)
	}
	return m, ok, nil
}

// ReplicaState reads the state of one replica; ok is false if the shard has none here. The caller sees to it that
// nobody writes it meanwhile. It fails with ErrCorrupt for what LoadReplicas would refuse.
func (e *Engine) ReplicaState(shard base.ShardID) (st ReplicaState, ok bool, err error) {
	fail := func(err error) (ReplicaState, bool, error) {
		return ReplicaState{}, false, fmt.Errorf("load replica of %s: %w", shard, err)
	}
	mark, ok, err := e.Mark(shard)
	if err != nil {
		return fail(err)
	}
	if !ok || mark.ReplicaID == 0 {
		return ReplicaState{}, false, nil
	}
	st = ReplicaState{Shard: shard, Mark: mark}
	desc, haveDesc, err := layout.GetRecord(e.db, layout.ShardKey(layout.SpanDesc, shard))
	if err == nil && haveDesc {
		st.Desc, err = layout.DecodeDescriptor(shard, desc)
	}
	if err != nil {
		return fail(err)
	}
	applied, haveApplied, err := layout.GetRecord(e.db, layout.ShardKey(layout.SpanApplied, shard))
	if err == nil && haveApplied {
		st.Applied, err = layout.DecodeApplied(applied)
	}
	if err == nil {
		err = loadRaftState(e.db, &st, haveApplied)
	}
	if err != nil {
		return fail(err)
	}
	return st, true, nil
}

// Session reads one session record of a shard.
func (e *Engine) Session(shard base.ShardID, id uint64) (s Session, ok bool, err error) {
	key := make([]byte, layout.SessionKeyLen)
	layout.PutSessionKey(key, shard, id)
	value, ok, err := layout.GetRecord(e.db, key)
	if ok && err == nil {
		s, err = layout.DecodeSession(key, value)
	}
	if err != nil {
		return Session{}, false, fmt.Errorf("session of %s: %w", shard, err)
	}
	return s, ok, nil
}

// Parts reads the part records of a shard, by name.
func (e *Engine) Parts(shard base.ShardID) (out [][]byte, err error) {
	lo, hi := layout.PartSpan(shard)
	err = eachRecord(e.db, shard, lo, hi, func(_, value []byte) error {
		out = append(out, bytes.Clone(value))
		return nil
	})
	return out, err
}

// Sessions reads the session records of a shard, by id.
func (e *Engine) Sessions(shard base.ShardID) (out []Session, err error) {
	err = eachSession(e.db, shard, func(key, value []byte) error {
		s, err := layout.DecodeSession(key, value)
		if err != nil {
			return err
		}
		s.Data = bytes.Clone(s.Data)
		out = append(out, s)
		return nil
	})
	return out, err
}

func loadReplicas(db *pebble.DB) ([]ReplicaState, error) {
	var states []ReplicaState
	at := make(map[base.ShardID]int)
	dead := make(map[base.ShardID]bool)
	err := scanSpan(db, layout.SpanMark, func(shard base.ShardID, v []byte) error {
		m, err := layout.DecodeMark(v)
		switch {
		case err != nil:
			return err
		case m.ReplicaID == 0:
			dead[shard] = true
			return nil
		}
		at[shard] = len(states)
		states = append(states, ReplicaState{Shard: shard, Mark: m})
		return nil
	})
	if err != nil {
		return nil, err
	}
	// live finds the replica that a record is about.
	live := func(shard base.ShardID) (*ReplicaState, error) {
		if i, ok := at[shard]; ok {
			return &states[i], nil
		}
		if dead[shard] {
			return nil, fmt.Errorf("the replica is marked as removed: %w", ErrCorrupt)
		}
		return nil, fmt.Errorf("the replica has no mark: %w", ErrCorrupt)
	}
	err = scanSpan(db, layout.SpanDesc, func(shard base.ShardID, v []byte) error {
		st, err := live(shard)
		if err != nil {
			return err
		}
		d, rest, err := base.DecodeDescriptor(v)
		if err != nil {
			return err
		}
		if len(rest) != 0 || d.Shard != shard {
			return fmt.Errorf("descriptor of %s with %d bytes behind it: %w", d.Shard, len(rest), ErrCorrupt)
		}
		st.Desc = d
		return nil
	})
	if err != nil {
		return nil, err
	}
	applied := make(map[base.ShardID]bool, len(states))
	err = scanSpan(db, layout.SpanApplied, func(shard base.ShardID, v []byte) error {
		st, err := live(shard)
		if err != nil {
			return err
		}
		st.Applied, err = layout.DecodeApplied(v)
		applied[shard] = true
		return err
	})
	if err != nil {
		return nil, err
	}
	for i := range states {
		st := &states[i]
		if err := loadRaftState(db, st, applied[st.Shard]); err != nil {
			return nil, fmt.Errorf("replica %s: %w", base.ReplicaName(st.Shard, st.Mark.ReplicaID), err)
		}
	}
	if err := checkOverlaps(states); err != nil {
		return nil, err
	}
	return states, nil
}

// loadRaftState reads the two records in the raft span and checks the whole.
func loadRaftState(db *pebble.DB, st *ReplicaState, applied bool) error {
	hard, haveHard, err := layout.GetRecord(db, layout.StateKey(st.Shard, layout.RaftHard))
	if err == nil && haveHard {
		st.Hard, err = layout.DecodeHard(hard)
	}
	if err != nil {
		return fmt.Errorf("hard state: %w", err)
	}
	trunc, haveTrunc, err := layout.GetRecord(db, layout.StateKey(st.Shard, layout.RaftTruncated))
	if why, damaged := layout.DamageOf(trunc); damaged {
		st.Damage = why
		return nil
	}
	if err == nil && haveTrunc {
		st.Truncated, err = layout.DecodeTruncated(trunc)
	}
	if err != nil {
		return fmt.Errorf("truncated state: %w", err)
	}
	initialised := st.Desc != nil
	switch {
	case initialised != applied || initialised != haveTrunc || (initialised && !haveHard):
		return fmt.Errorf("half a state: descriptor %t, applied %t, truncated %t, hard %t: %w",
			initialised, applied, haveTrunc, haveHard, ErrCorrupt)
	case st.Truncated.Index > st.Applied.Index:
		return fmt.Errorf("log truncated at %d, applied only to %d: %w",
			st.Truncated.Index, st.Applied.Index, ErrCorrupt)
	}
	return nil
}

// checkOverlaps enforces rule I3: live replicas on one store never overlap.
func checkOverlaps(states []ReplicaState) error {
	var descs []*base.Descriptor
	for i := range states {
		if states[i].Desc != nil {
			descs = append(descs, states[i].Desc)
		}
	}
	slices.SortFunc(descs, func(a, b *base.Descriptor) int { return bytes.Compare(a.Start, b.Start) })
	for i := 1; i < len(descs); i++ {
		if descs[i-1].Overlaps(descs[i]) {
			return fmt.Errorf("replicas overlap: %s and %s: %w", descs[i-1], descs[i], ErrCorrupt)
		}
	}
	return nil
}

// scanSpan calls f for every record of a span keyed by shard; f must not keep v.
func scanSpan(db pebble.Reader, span byte, f func(shard base.ShardID, v []byte) error) (err error) {
	lo, hi := layout.SpanBounds(span)
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return storeerr.FromPebble(err)
	}
	defer func() { err = errors.Join(err, storeerr.FromPebble(it.Close())) }()
	for ok := it.First(); ok; ok = it.Next() {
		if len(it.Key()) != layout.ShardKeyLen {
			return fmt.Errorf("key %x: %w", it.Key(), ErrCorrupt)
		}
		shard := base.ShardID(layout.U64At(it.Key(), 2))
		v, err := it.ValueAndErr()
		if err == nil {
			err = f(shard, v)
		}
		if err != nil {
			return fmt.Errorf("shard %s, span %q: %w", shard, span, storeerr.FromPebble(err))
		}
	}
	return storeerr.FromPebble(it.Error())
}
