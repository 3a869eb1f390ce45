// Package replicas reads the stored state of replicas (id records, descriptors, applied and Raft state, sessions) and checks that the
// records are consistent. It never writes, and never reads a Raft log or a row.
package replicas

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// ReplicaIDs reads the id record of a shard. ok is false if the shard never had a replica on this store.
func ReplicaIDs(db *pebble.DB, shard base.ShardID) (m layout.IDRecord, ok bool, err error) {
	v, ok, err := layout.GetRecord(db, layout.ShardKey(layout.SpanIDRecord, shard))
	if err == nil && ok {
		m, err = layout.DecodeIDRecord(v)
	}
	if err != nil {
		return layout.IDRecord{}, false, fmt.Errorf("load mark of %s: %w", shard, err)
	}
	return m, ok, nil
}

// State reads the state of one replica. ok is false if the shard has no replica on this store.
func State(db *pebble.DB, shard base.ShardID) (st layout.ReplicaState, ok bool, err error) {
	fail := func(err error) (layout.ReplicaState, bool, error) {
		return layout.ReplicaState{}, false, fmt.Errorf("load replica of %s: %w", shard, err)
	}
	ids, ok, err := ReplicaIDs(db, shard)
	if err != nil {
		return fail(err)
	}
	if !ok || ids.ReplicaID == 0 {
		return layout.ReplicaState{}, false, nil
	}
	st = layout.ReplicaState{Shard: shard, IDs: ids}
	desc, haveDesc, err := layout.GetRecord(db, layout.ShardKey(layout.SpanDesc, shard))
	if err == nil && haveDesc {
		st.Desc, err = layout.DecodeDescriptor(shard, desc)
	}
	if err != nil {
		return fail(err)
	}
	applied, haveApplied, err := layout.GetRecord(db, layout.ShardKey(layout.SpanApplied, shard))
	if err == nil && haveApplied {
		st.Applied, err = layout.DecodeApplied(applied)
	}
	if err == nil {
		err = loadRaftState(db, &st, haveApplied)
	}
	if err != nil {
		return fail(err)
	}
	return st, true, nil
}

// Session reads one session record of a shard.
func Session(db *pebble.DB, shard base.ShardID, id uint64) (s layout.Session, ok bool, err error) {
	key := make([]byte, layout.SessionKeyLen)
	layout.PutSessionKey(key, shard, id)
	value, ok, err := layout.GetRecord(db, key)
	if ok && err == nil {
		s, err = layout.DecodeSession(key, value)
	}
	if err != nil {
		return layout.Session{}, false, fmt.Errorf("session of %s: %w", shard, err)
	}
	return s, ok, nil
}

// Participants reads the participant records of a shard, by name.
func Participants(db *pebble.DB, shard base.ShardID) (out [][]byte, err error) {
	lo, hi := layout.ParticipantSpan(shard)
	err = eachRecord(db, shard, lo, hi, func(_, value []byte) error {
		out = append(out, bytes.Clone(value))
		return nil
	})
	return out, err
}

// Sessions reads the session records of a shard, by id.
func Sessions(db *pebble.DB, shard base.ShardID) (out []layout.Session, err error) {
	err = EachSession(db, shard, func(key, value []byte) error {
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

// Load reads the state of every replica, ordered by shard. It fails with ErrCorrupt if the records are inconsistent.
func Load(db *pebble.DB) ([]layout.ReplicaState, error) {
	var states []layout.ReplicaState
	at := make(map[base.ShardID]int)
	dead := make(map[base.ShardID]bool)
	err := ScanSpan(db, layout.SpanIDRecord, func(shard base.ShardID, v []byte) error {
		m, err := layout.DecodeIDRecord(v)
		switch {
		case err != nil:
			return err
		case m.ReplicaID == 0:
			dead[shard] = true
			return nil
		}
		at[shard] = len(states)
		states = append(states, layout.ReplicaState{Shard: shard, IDs: m})
		return nil
	})
	if err != nil {
		return nil, err
	}
	// live finds the replica that a record is about.
	live := func(shard base.ShardID) (*layout.ReplicaState, error) {
		if i, ok := at[shard]; ok {
			return &states[i], nil
		}
		if dead[shard] {
			return nil, fmt.Errorf("the replica is marked as removed: %w", storeerr.ErrCorrupt)
		}
		return nil, fmt.Errorf("the replica has no mark (the record of its replica id): %w", storeerr.ErrCorrupt)
	}
	err = ScanSpan(db, layout.SpanDesc, func(shard base.ShardID, v []byte) error {
		st, err := live(shard)
		if err != nil {
			return err
		}
		st.Desc, err = layout.DecodeDescriptor(shard, v)
		return err
	})
	if err != nil {
		return nil, err
	}
	applied := make(map[base.ShardID]bool, len(states))
	err = ScanSpan(db, layout.SpanApplied, func(shard base.ShardID, v []byte) error {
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
			return nil, fmt.Errorf("replica %s: %w", base.ReplicaName(st.Shard, st.IDs.ReplicaID), err)
		}
	}
	if err := checkOverlaps(states); err != nil {
		return nil, err
	}
	return states, nil
}

// loadRaftState reads the two records in the raft span and checks the whole.
func loadRaftState(db *pebble.DB, st *layout.ReplicaState, applied bool) error {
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
		return fmt.Errorf("the replica's records are incomplete: has descriptor %t, applied %t, truncated %t, hard %t: %w",
			initialised, applied, haveTrunc, haveHard, storeerr.ErrCorrupt)
	case st.Truncated.Index > st.Applied.Index:
		return fmt.Errorf("the Raft log truncated at index %d, but applied only to index %d: %w",
			st.Truncated.Index, st.Applied.Index, storeerr.ErrCorrupt)
	}
	return nil
}

// checkOverlaps enforces rule I3: live replicas on one store never overlap.
func checkOverlaps(states []layout.ReplicaState) error {
	var descs []*base.Descriptor
	for i := range states {
		if states[i].Desc != nil {
			descs = append(descs, states[i].Desc)
		}
	}
	slices.SortFunc(descs, func(a, b *base.Descriptor) int { return bytes.Compare(a.Start, b.Start) })
	for i := 1; i < len(descs); i++ {
		if descs[i-1].Overlaps(descs[i]) {
			return fmt.Errorf("replicas overlap: %s and %s: %w", descs[i-1], descs[i], storeerr.ErrCorrupt)
		}
	}
	return nil
}

// ScanSpan calls f for every record of a span that is keyed by shard. f must not keep v.
func ScanSpan(db pebble.Reader, span byte, f func(shard base.ShardID, v []byte) error) error {
	lo, hi := layout.SpanBounds(span)
	return layout.Each(db, lo, hi, func(key, value []byte) error {
		if len(key) != layout.ShardKeyLen {
			return fmt.Errorf("key %x: %w", key, storeerr.ErrCorrupt)
		}
		shard := base.ShardID(layout.U64At(key, 2))
		if err := f(shard, value); err != nil {
			return fmt.Errorf("shard %s, span %q: %w", shard, span, err)
		}
		return nil
	})
}

// EachSession calls f for every session record of a shard; f must not keep its arguments.
func EachSession(db *pebble.DB, shard base.ShardID, f func(key, value []byte) error) error {
	lo, hi := layout.ShardSpan(layout.SpanSession, shard)
	participantsLo, participantsHi := layout.ParticipantSpan(shard) // skipped, because every cross-shard batch leaves a tombstone there
	if err := eachRecord(db, shard, lo, participantsLo, f); err != nil {
		return err
	}
	return eachRecord(db, shard, participantsHi, hi, f)
}

func eachRecord(db *pebble.DB, shard base.ShardID, lo, hi []byte, f func(key, value []byte) error) error {
	if err := layout.Each(db, lo, hi, f); err != nil {
		return fmt.Errorf("sessions of %s: %w", shard, err)
	}
	return nil
}
