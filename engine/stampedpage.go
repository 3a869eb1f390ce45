package engine

import (
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// NewStampedPage is a forward Engine.NewPage within a shard. It also returns the shard's version stamp in the same view (W2).
func (s *views) NewStampedPage(shard base.ShardID, lo, hi []byte, w Work) (_ *Iter, stamp uint64, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("page of %s: %w", shard, storeerr.FromPebble(err))
		}
	}()
	state, err := s.e.db.NewIter(&pebble.IterOptions{LowerBound: layout.ShardKey(layout.SpanApplied, shard), UpperBound: layout.ShardKey(layout.SpanApplied, shard+1)})
	if err != nil {
		return nil, 0, err
	}
	defer state.Close()
	if !state.First() {
		return nil, 0, errors.Join(state.Error(), ErrViewLost)
	}
	st, err := layout.DecodeApplied(state.Value())
	if err != nil {
		return nil, 0, err
	}
	i := s.e.iters.Get().(*Iter)
	it, err := state.Clone(pebble.CloneOptions{IterOptions: &pebble.IterOptions{LowerBound: lo, UpperBound: hi, SkipPoint: i.seen}})
	if err != nil {
		return nil, 0, err
	}
	i.it, i.reverse, i.err, i.paged = it, false, nil, true
	i.allow(w)
	i.at(it.SeekGEWithLimit(lo, i.work.limit[:]))
	return i, st.Stamp, nil
}
