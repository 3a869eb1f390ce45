package identity

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

// FenceChange is one atomic change of the fences and of the recovery record.
type FenceChange struct {
	Add  []layout.Fence
	Lift []base.StoreID
	// Recovery, if not nil, replaces the recovery record. The change is rejected if the record has a higher ID.
	Recovery *layout.Recovery
}

// StaleRecoveryError rejects a request of a recovery that a later recovery has replaced.
type StaleRecoveryError struct{ Have, Asked uint64 }

func (e *StaleRecoveryError) Error() string {
	return fmt.Sprintf("recovery %d has been taken over by recovery %d", e.Asked, e.Have)
}

// ChangeFences applies c. It fails with a *StaleRecoveryError if a later recovery is on record.
func (r *Records) ChangeFences(c FenceChange) error {
	if c.Recovery != nil {
		if err := layout.CheckRecovery(c.Recovery); err != nil {
			return fmt.Errorf("record recovery: %w", err)
		}
	}
	return r.change(func(id *layout.Ident, b *batch.Writes) (changed bool, err error) {
		if !r.mu.have {
			return false, errors.New("fence stores: the store has no ident yet")
		}
		if c.Recovery != nil && id.Recovery != nil && c.Recovery.ID < id.Recovery.ID {
			return false, &StaleRecoveryError{Have: id.Recovery.ID, Asked: c.Recovery.ID}
		}
		fences := slices.Clone(id.Fences)
		for _, f := range c.Add {
			if f.Store == 0 || f.Store == id.Store {
				return false, fmt.Errorf("fence stores: %s cannot be fenced by %s", f.Store, id.Store)
			}
			i, found := findFence(fences, f.Store)
			if found {
				continue // the first fence of a store stays
			}
			fences, changed = slices.Insert(fences, i, f), true
			b.SetRecord(layout.FenceKey(f.Store), layout.AppendFence(nil, f))
		}
		for _, s := range c.Lift {
			if i, found := findFence(fences, s); found {
				fences, changed = slices.Delete(fences, i, i+1), true
				b.DeleteLocal(layout.FenceKey(s))
			}
		}
		if c.Recovery != nil {
			r := cloneRecovery(c.Recovery)
			next := layout.AppendRecovery(nil, r)
			if id.Recovery == nil || string(next) != string(layout.AppendRecovery(nil, id.Recovery)) {
				b.SetRecord(layout.RecoveryKey(), next)
				id.Recovery, changed = r, true
			}
		}
		id.Fences = fences
		return changed, nil
	})
}

func findFence(fences []layout.Fence, s base.StoreID) (int, bool) {
	return slices.BinarySearchFunc(fences, s, func(f layout.Fence, s base.StoreID) int {
		return cmp.Compare(f.Store, s)
	})
}

func cloneRecovery(r *layout.Recovery) *layout.Recovery {
	c := *r
	c.Failed, c.Survivors = slices.Clone(r.Failed), slices.Clone(r.Survivors)
	return &c
}
