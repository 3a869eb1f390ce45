package engine

import (
	"fmt"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// The store's side of the cluster's version. The STORE marker says which version the directory may hold anything of, the
// ident which one the cluster had reached when the store last heard of it. The marker rises first, on every store, before
// any store writes what is new: so an older binary refuses the directory, instead of taking for damage what it does not
// know, and until then it can take the directory back.

// formatOf returns the number in marker and ident of a store whose cluster is at v.
func formatOf(v clusterversion.Version) uint32 { return FormatVersion + uint32(v-clusterversion.V1) }

// versionOf is the reverse of formatOf. Formats below FormatVersion are from before the first release.
func versionOf(format uint32) clusterversion.Version {
	return clusterversion.V1 + clusterversion.Version(max(format, FormatVersion)-FormatVersion)
}

// newestFormat is the highest format that this binary opens.
const newestFormat = FormatVersion + uint32(clusterversion.Latest-clusterversion.V1)

// pebbleFormats are the formats of Pebble's files by cluster version, the first one that of V1. A release with a newer Pebble
// adds a line for its version: until the cluster is there, the store stays in the format that the older members' Pebble
// opens, and snapshots carry tables that they read.
var pebbleFormats = [...]pebble.FormatMajorVersion{
	pebble.FormatValueSeparation, // V1
	pebble.FormatValueSeparation, // V2
	pebble.FormatValueSeparation, // V3
}

// pebbleFormat is the format of a store whose cluster is at v.
func pebbleFormat(v clusterversion.Version) pebble.FormatMajorVersion {
	return pebbleFormats[v-clusterversion.V1]
}

// checkTableFormat refuses a table of a snapshot whose format no member of a cluster that this binary can belong to writes.
func checkTableFormat(f sstable.TableFormat) error {
	switch least, greatest := pebbleFormat(clusterversion.Oldest).MaxTableFormat(), FormatMajor.MaxTableFormat(); {
	case f > greatest:
		return fmt.Errorf("table of format %s, this binary reads %s to %s: %w", f, least, greatest, base.ErrNewer)
	case f < least:
		return fmt.Errorf("table of format %s, this binary reads %s to %s: %w", f, least, greatest, ErrCorrupt)
	}
	return nil
}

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
		return fmt.Errorf("cluster version %s, this binary speaks up to %s: %w", v, clusterversion.Latest, errNewerLayout)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if v <= s.marked {
		return nil
	}
	if s.fatal.stopped.Load() {
		return s.stopErr()
	}
	beginsWAL := s.marked < clusterversion.V3 && v >= clusterversion.V3
	if beginsWAL { // before the marker, which says that there is one
		if err := s.checkpoints.begin(); err != nil {
			return fmt.Errorf("begin the write-ahead log of cluster version %s: %w", v, err)
		}
	}
	if err := writeMarker(s.fs, s.opts.Dir, formatOf(v), markerReady); err != nil {
		return fmt.Errorf("mark the store for cluster version %s: %w", v, err)
	}
	s.checkpoints.witness.markerWritten(formatOf(v), markerReady)
	if s.fatal.stopped.Load() { // the guard has made a success of it
		return s.stopErr()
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
	format := pebbleFormat(v)
	if s.db.FormatMajorVersion() < format {
		if err := s.db.RatchetFormatMajorVersion(format); err != nil {
			return fmt.Errorf("raise the format of the database for cluster version %s: %w", v, err)
		}
	}
	err := s.ident.change(func(id *Ident, b *Batch) (bool, error) {
		if !s.ident.mu.have || id.Format >= formatOf(v) {
			return false, nil
		}
		id.Format, id.FormatMajor = formatOf(v), uint32(format)
		setRecord(b, identKey(), appendIdent(nil, id))
		return true, nil
	})
	if err != nil {
		return fmt.Errorf("record cluster version %s: %w", v, err)
	}
	s.opts.Gate.Raise(v)
	return nil
}
