package control

import (
	"context"
	"time"

	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/placement/plan"
)

// The driver keeps the heat map in the meta shard, so that the next meta leader continues it. It reads the stored columns in its first
// round, and observes no load before that, because a new column takes the slot after the last stored one.

// heatColumnsAtOnce keeps a write below 512 KiB.
const heatColumnsAtOnce = 32

// keepHeat reads the stored heat map if this term has not done so, and otherwise stores its new columns.
func (w *leadership) keepHeat() error {
	token, ok := w.heldToken()
	if !ok {
		return nil
	}
	ctx, cancel := context.WithTimeout(w.ctx, metaTimeout)
	defer cancel()
	now := w.cfg.Clock.Boot()
	epoch := w.cfg.Clock.Wall().Round(0).Add(-now)
	if !w.heatRestored {
		return w.restoreHeat(ctx, epoch, now)
	}
	if !w.cfg.Gate.Allows(clusterversion.V9) {
		return nil
	}
	var records []plan.HotRecord
	var saved func()
	w.cfg.View.inTerm(w.term, func(st *driverState) { records, saved = st.heat.Unsaved(epoch, heatColumnsAtOnce) })
	if len(records) == 0 {
		return nil
	}
	if err := w.cfg.Dir.AddHeat(ctx, token, records); err != nil {
		return err
	}
	w.cfg.View.inTerm(w.term, func(*driverState) { saved() })
	return nil
}

func (w *leadership) restoreHeat(ctx context.Context, epoch time.Time, now time.Duration) error {
	values, err := w.cfg.Dir.Heat(ctx)
	if err != nil {
		return err
	}
	var heat plan.HotHistory
	heat.Restore(values, epoch, now)
	w.cfg.View.inTerm(w.term, func(st *driverState) { st.heat = heat })
	w.heatRestored = true
	return nil
}
