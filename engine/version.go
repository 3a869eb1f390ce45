package engine

import (
	"fmt"
	"sync"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// versions is what the STORE marker says.
type versions struct {
	*core
	ident       *identRecord
	checkpoints *checkpoints
	mu          sync.Mutex
	marked      clusterversion.Version
}

// AcceptedVersion returns the version of the cluster up to which this store may hold formats: older binaries refuse it.
func (s *versions) AcceptedVersion() clusterversion.Version {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.marked
}

// AcceptVersion makes the store ready to hold formats of v, and returns when that is durable. From then on binaries that
// do not speak v refuse the directory. It does not raise the gate.
func (s *versions) AcceptVersion(v clusterversion.Version) error {
	if v > clusterversion.Latest {
		return fmt.Errorf("cluster version %s, this binary speaks up to %s: %w", v, clusterversion.Latest, base.ErrNewer)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if v <= s.marked {
		return nil
	}
	if s.state.Stopped() {
		return s.state.StopErr()
	}
	beginsWAL := s.marked < clusterversion.V3 && v >= clusterversion.V3
	if beginsWAL { // before the marker, which says that there is one
		if err := s.checkpoints.begin(); err != nil {
			return fmt.Errorf("begin the write-ahead log of cluster version %s: %w", v, err)
		}
	}
	if err := writeMarker(s.fs, s.opts.Dir, layout.FormatOf(v), layout.MarkerReady); err != nil {
		return fmt.Errorf("mark the store for cluster version %s: %w", v, err)
	}
	s.checkpoints.witness.markerWritten(layout.FormatOf(v), layout.MarkerReady)
	if s.state.Stopped() { // the guard has made a success of it
		return s.state.StopErr()
	}
	s.marked = v
	if beginsWAL {
		return s.checkpoints.switchOver()
	}
	return nil
}

// RaiseVersion lifts the gate to v, which the cluster has agreed on, once marker and ident say so durably.
func (s *versions) RaiseVersion(v clusterversion.Version) error {
	if s.opts.Gate.Allows(v) {
		return nil
	}
	if err := s.AcceptVersion(v); err != nil {
		return err
	}
	format := layout.PebbleFormat(v)
	if s.db.FormatMajorVersion() < format {
		if err := s.db.RatchetFormatMajorVersion(format); err != nil {
			return fmt.Errorf("raise the format of the database for cluster version %s: %w", v, err)
		}
	}
	err := s.ident.change(func(id *Ident, b *Batch) (bool, error) {
		if !s.ident.mu.have || id.Format >= layout.FormatOf(v) {
			return false, nil
		}
		id.Format, id.FormatMajor = layout.FormatOf(v), uint32(format)
		batch.Raw(b).SetRecord(layout.IdentKey(), layout.AppendIdent(nil, id))
		return true, nil
	})
	if err != nil {
		return fmt.Errorf("record cluster version %s: %w", v, err)
	}
	s.opts.Gate.Raise(v)
	return nil
}
