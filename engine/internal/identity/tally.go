package identity

import (
	"errors"
	"fmt"
	"slices"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/clusterversion"
)

// RaiseTally adds one to the store's own write counter, unless the cluster version is too old for the record.
func (r *Records) RaiseTally(life uint64) (t layout.Tally, err error) {
	err = r.change(func(id *layout.Ident, b *batch.Writes) (bool, error) {
		if !r.mu.have {
			return false, errors.New("raise tally: the store has no ident yet")
		}
		t = id.TallyOf(id.Store)
		if !r.cfg.Gate.Allows(clusterversion.V2) {
			return false, nil
		}
		if n := len(t.Lives); n == 0 || t.Lives[n-1].ID != life {
			t.Lives = append(slices.Clone(t.Lives[max(0, n+1-layout.MaxLives):]), layout.Life{ID: life, From: t.Count})
		}
		t.Count++
		setTally(id, b, t)
		return true, nil
	})
	return t, err
}

// RecordTally records another store's write counter if it is higher than the known one. It does not sync.
func (r *Records) RecordTally(t layout.Tally) error {
	if !r.cfg.Gate.Allows(clusterversion.V2) {
		return nil
	}
	b := r.cfg.Batches.Get()
	defer b.Close()
	r.mu.Lock()
	defer r.mu.Unlock()
	id := &r.mu.v
	switch {
	case !r.mu.have || t.Store == 0 || t.Store == id.Store || len(t.Lives) > layout.MaxLives:
		return fmt.Errorf("record the write counter of %s: the record is invalid, or is this store's own", t.Store)
	case t.Count <= id.TallyOf(t.Store).Count:
		return nil
	}
	setTally(id, batch.Raw(b), t)
	return r.cfg.CommitUnsynced(b)
}

// setTally writes a counter to the batch and to memory. It replaces the list instead of modifying it, because Ident shares it.
func setTally(id *layout.Ident, b *batch.Writes, t layout.Tally) {
	b.SetRecord(layout.TallyKey(t.Store), layout.AppendTally(nil, &t))
	i, found := layout.FindTally(id.Tallies, t.Store)
	all := slices.Clone(id.Tallies)
	if found {
		all[i] = t
	} else {
		all = slices.Insert(all, i, t)
	}
	id.Tallies = all
}
