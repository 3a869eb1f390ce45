package layout

import (
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// The store's side of the cluster's version. The STORE marker says which version the directory may hold anything of, the
// ident which one the cluster had reached when the store last heard of it. The marker rises first, on every store, before
// any store writes what is new: so an older binary refuses the directory, instead of taking for damage what it does not
// know, and until then it can take the directory back.

// FormatOf returns the number in marker and ident of a store whose cluster is at v.
func FormatOf(v clusterversion.Version) uint32 { return FormatVersion + uint32(v-clusterversion.V1) }

// VersionOf is the reverse of formatOf. Formats below FormatVersion are from before the first release.
func VersionOf(format uint32) clusterversion.Version {
	return clusterversion.V1 + clusterversion.Version(max(format, FormatVersion)-FormatVersion)
}

// NewestFormat is the highest format that this binary opens.
const NewestFormat = FormatVersion + uint32(clusterversion.Latest-clusterversion.V1)

// PebbleFormats are the formats of Pebble's files by cluster version, the first one that of V1. A release with a newer Pebble
// adds a line for its version: until the cluster is there, the store stays in the format that the older members' Pebble
// opens, and snapshots carry tables that they read.
var PebbleFormats = [...]pebble.FormatMajorVersion{
	pebble.FormatValueSeparation, // V1
	pebble.FormatValueSeparation, // V2
	pebble.FormatValueSeparation, // V3
}

// PebbleFormat is the format of a store whose cluster is at v.
func PebbleFormat(v clusterversion.Version) pebble.FormatMajorVersion {
	return PebbleFormats[v-clusterversion.V1]
}

// CheckTableFormat refuses a table of a snapshot whose format no member of a cluster that this binary can belong to writes.
func CheckTableFormat(f sstable.TableFormat) error {
	switch least, greatest := PebbleFormat(clusterversion.Oldest).MaxTableFormat(), FormatMajor.MaxTableFormat(); {
	case f > greatest:
		return fmt.Errorf("table of format %s, this binary reads %s to %s: %w", f, least, greatest, base.ErrNewer)
	case f < least:
		return fmt.Errorf("table of format %s, this binary reads %s to %s: %w", f, least, greatest, storeerr.ErrCorrupt)
	}
	return nil
}

// FormatVersion is the version of the key map and layouts of the first release, kept in the ident and in the STORE marker.
// Each later version of the cluster adds one to it there, see version.go. A directory with a number that this binary does
// not know is refused with ExitNewerFormat.
//
//	2  TruncatedState has the configuration
//	3  AppliedState has the freeze of a merge and the merges decided; fences and recoveries in the store span
const FormatVersion = 3

// FormatMajor is the format of Pebble's files that this version writes: the newest of Pebble v2.1. It has sync offsets
// in the log (damage in the middle of a log is told from a torn end), checksummed table footers, value separation, and
// excises that need no flush (FormatFlushableIngestExcises, the least that snapshots will need).
const FormatMajor = pebble.FormatValueSeparation
