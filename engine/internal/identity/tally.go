package identity

import (
	"errors"
	"fmt"
	"slices"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/clusterversion"
)

// RaiseTally adds one to the store's own tally, in a life with this id, and returns it once durable: only then may others
// be told. It stays as it is while the cluster has members that do not know the record.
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

// RecordTally keeps the tally that another store has told, if it is higher than the one on record. It does not wait for a
// sync, nor cause one: the next one, which a log that works or is probed has within a second, makes it durable.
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
		return fmt.Errorf("record tally of %s: not that of another store", t.Store)
	case t.Count <= id.TallyOf(t.Store).Count:
		return nil
	}
	setTally(id, batch.Raw(b), t)
	return r.cfg.CommitUnsynced(b)
}

// setTally puts a tally into the batch and into memory. The list is replaced, never changed: Ident hands it out.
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
