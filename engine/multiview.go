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

// MultiView is the state of many shards of a store at one instant. It is a view as View is (W1), but costs the same for any
// number of shards. From the next flush on it keeps all files that the store has then, not only those of its shards.
// Safe for concurrent use; close it before the engine.
type MultiView struct{ v *View }

// OpenMultiView opens a view over the ranges of descriptors, and the records of all shards. It fails with ErrViewLost.
func (s *views) OpenMultiView(shards []*base.Descriptor) (*MultiView, error) {
	v := &View{e: s.e}
	for _, d := range slices.SortedFunc(slices.Values(shards), func(a, b *base.Descriptor) int { return bytes.Compare(a.Start, b.Start) }) {
		if n := len(v.data) - 1; n < 0 || bytes.Compare(v.data[n].End, d.Start) < 0 {
			v.data = append(v.data, pebble.KeyRange{Start: d.Start, End: d.End})
		} else if bytes.Compare(v.data[n].End, d.End) < 0 {
			v.data[n].End = d.End
		}
	}
	records := pebble.KeyRange{Start: layout.ShardKey(layout.SpanApplied, 0), End: layout.ShardKey(layout.SpanSession+1, 0)}
	if err := s.pin(v, []pebble.KeyRange{records}); err != nil {
		return nil, err
	}
	return &MultiView{v}, nil
}

// AppliedIndexes returns the applied indexes of shards in the view (W2), and 0 for a shard without a replica.
func (m *MultiView) AppliedIndexes(shards []*base.Descriptor) (_ []uint64, err error) {
	it, err := m.v.iter(layout.ShardKey(layout.SpanApplied, 0), layout.ShardKey(layout.SpanApplied+1, 0))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, storeerr.FromPebble(it.Close())) }()
	out := make([]uint64, len(shards))
	for i, d := range shards {
		if key := layout.ShardKey(layout.SpanApplied, d.Shard); it.SeekGE(key) && bytes.Equal(it.Key(), key) {
			st, err := layout.DecodeApplied(it.Value())
			if err != nil {
				return nil, fmt.Errorf("applied state of %s: %w", d.Shard, err)
			}
			out[i] = st.Index
		}
	}
	return out, nil
}

// Stamp returns AppliedState.Stamp of a shard in the view.
func (m *MultiView) Stamp(shard base.ShardID) (uint64, error) {
	b, err := m.stored(layout.ShardKey(layout.SpanApplied, shard))
	if err != nil {
		return 0, err
	}
	st, err := layout.DecodeApplied(b)
	return st.Stamp, err
}

// stored returns a copy of the bytes under a key, or nil.
func (m *MultiView) stored(key []byte) (value []byte, err error) {
	it, err := m.v.iter(key, append(key[:len(key):len(key)], 0))
	if err != nil {
		return nil, err
	}
	if it.SeekPrefixGE(key) {
		value, err = it.ValueAndErr()
		value = append([]byte{}, value...)
	}
	return value, m.v.e.damage.ReadError(errors.Join(err, it.Close()))
}

// Part returns a part record of a shard, or nil.
func (m *MultiView) Part(shard base.ShardID, name PartName) ([]byte, error) {
	key := layout.PartKey(shard, name)
	return m.stored(key[:])
}

// Get reads a routing key of one of the shards. The version of an absent key is 0.
func (m *MultiView) Get(key []byte) (ValueHeader, []byte, error) {
	b, err := m.stored(key)
	if err != nil || b == nil {
		return ValueHeader{}, nil, err
	}
	return layout.DecodeValue(b)
}

// NewPage is Engine.NewPage for a range within the shards. It skips no gaps: they tell of the present.
func (m *MultiView) NewPage(lo, hi []byte, reverse bool, w Work) (*Iter, error) {
	i := m.v.e.iters.Get().(*Iter)
	it, err := m.v.iterWith(&pebble.IterOptions{LowerBound: lo, UpperBound: hi, SkipPoint: i.seen})
	if err != nil {
		return nil, fmt.Errorf("page of [%x, %x): %w", lo, hi, err)
	}
	i.it, i.reverse, i.paged = it, reverse, true
	i.allow(w)
	if reverse {
		i.at(it.SeekLTWithLimit(hi, i.work.limit[:]))
	} else {
		i.at(it.SeekGEWithLimit(lo, i.work.limit[:]))
	}
	return i, nil
}

// Close lets go of the view; a second call does nothing. Open pages are not disturbed.
func (m *MultiView) Close() error { return m.v.Close() }

// KeptBytes returns the size of the files that only open views and iterators still need.
func (s *views) KeptBytes() uint64 {
	m := s.e.db.Metrics()
	return m.Table.ZombieSize + m.BlobFiles.ZombieSize
}

// FreeKept has the files deleted that closed views have kept. Pebble does that only after its next flush or compaction, and
// none may come on a store that refuses writes for lack of space.
func (s *views) FreeKept() error {
	_, err := s.e.db.AsyncFlush()
	return err
}
