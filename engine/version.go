package engine

import (
	"fmt"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// AcceptedVersion returns the highest cluster version whose formats this store may hold. Older binaries refuse the store.
func (e *Engine) AcceptedVersion() clusterversion.Version {
	e.version.Lock()
	defer e.version.Unlock()
	return e.version.marked
}

// AcceptVersion durably prepares the store for the formats of v. From then on, binaries that do not support v refuse the
// directory. It does not raise the gate.
func (e *Engine) AcceptVersion(v clusterversion.Version) error {
	if v > clusterversion.Latest {
		return fmt.Errorf("cluster version %s, this binary supports up to %s: %w", v, clusterversion.Latest, base.ErrNewer)
	}
	e.version.Lock()
	defer e.version.Unlock()
	if v <= e.version.marked {
		return nil
	}
	if e.state.Stopped() {
		return e.state.StopErr()
	}
	beginsWAL := e.version.marked < clusterversion.V3 && v >= clusterversion.V3
	if beginsWAL { // before the marker, which says that there is one
		if err := e.checkpoints.Begin(); err != nil {
			return fmt.Errorf("begin the write-ahead log of cluster version %s: %w", v, err)
		}
	}
	if err := precheck.WriteMarker(e.dir.FS, e.opts.Dir, layout.FormatOf(v), layout.MarkerReady); err != nil {
		return fmt.Errorf("mark the store for cluster version %s: %w", v, err)
	}
	e.witness.MarkerWritten(layout.FormatOf(v), layout.MarkerReady)
	if e.state.Stopped() { // the guard hides write errors
		return e.state.StopErr()
	}
	e.version.marked = v
	if beginsWAL {
		return e.checkpoints.SwitchOver()
	}
	return nil
}

// RaiseVersion durably records that the cluster has agreed on version v, and then raises the gate to v.
func (e *Engine) RaiseVersion(v clusterversion.Version) error {
	if e.opts.Gate.Allows(v) {
		return nil
	}
	if err := e.AcceptVersion(v); err != nil {
		return err
	}
	format := layout.PebbleFormat(v)
	if e.db.FormatMajorVersion() < format {
		if err := e.db.RatchetFormatMajorVersion(format); err != nil {
			return fmt.Errorf("raise the format of the database for cluster version %s: %w", v, err)
		}
	}
	if err := e.identity.RaiseFormat(v); err != nil {
		return fmt.Errorf("record cluster version %s: %w", v, err)
	}
	e.opts.Gate.Raise(v)
	return nil
}
