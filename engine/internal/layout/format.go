package layout

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// A store records the cluster version twice. The STORE marker has the highest version whose formats the directory may hold, and
// the ident has the version that the cluster was last known to have. Every store raises its marker before any store writes a new
// format. So an older binary can use the directory until then, and afterwards refuses it instead of reporting corruption.

// FormatOf returns the number in marker and ident of a store whose cluster is at v.
func FormatOf(v clusterversion.Version) uint32 { return FormatVersion + uint32(v-clusterversion.V1) }

// VersionOf is the reverse of formatOf. Formats below FormatVersion are from before the first release.
func VersionOf(format uint32) clusterversion.Version {
	return clusterversion.V1 + clusterversion.Version(max(format, FormatVersion)-FormatVersion)
}

// NewestFormat is the highest format that this binary opens.
const NewestFormat = FormatVersion + uint32(clusterversion.Latest-clusterversion.V1)

// PebbleFormats lists the format of Pebble's files for each cluster version from clusterversion.Oldest to Latest. Until the
// cluster reaches the version of a newer Pebble, stores and Raft snapshots keep the format that all nodes can read.
var PebbleFormats = []pebble.FormatMajorVersion{
	pebble.FormatValueSeparation, // V8
	pebble.FormatValueSeparation, // V9
}

// PebbleFormat is the format of a store whose cluster is at v. It counts from the last row, so that tests can add an earlier version.
func PebbleFormat(v clusterversion.Version) pebble.FormatMajorVersion {
	return PebbleFormats[len(PebbleFormats)-1-int(clusterversion.Latest-v)]
}

// CheckTableFormat rejects a table in a Raft snapshot if no supported cluster version writes its format.
func CheckTableFormat(f sstable.TableFormat) error {
	switch least, greatest := PebbleFormats[0].MaxTableFormat(), FormatMajor.MaxTableFormat(); {
	case f > greatest:
		return fmt.Errorf("table of format %s, this binary reads %s to %s: %w", f, least, greatest, base.ErrNewer)
	case f < least:
		return fmt.Errorf("table of format %s, this binary reads %s to %s: %w", f, least, greatest, storeerr.ErrCorrupt)
	}
	return nil
}

// FormatVersion is the format number of the first release, as stored in the ident and in the STORE marker. Each later cluster
// version adds one. A directory with an unknown number is refused with ExitNewerFormat.
//
//	2  TruncatedState has the configuration
//	3  AppliedState has the freeze of a merge and the merges decided; fences and recoveries in the store span
const FormatVersion = 3

// FormatMajor is the format of Pebble's files that this version writes: the newest of Pebble v2.1. It has sync offsets
// in the log (damage in the middle of a log is told from a torn end), checksummed table footers, value separation, and
// excises that need no flush (FormatFlushableIngestExcises, the least that snapshots will need).
const FormatMajor = pebble.FormatValueSeparation

// The STORE file marks a directory as a shardd store.
//
// The first open refuses a directory that holds anything else, takes the lock, syncs the marker in the state "creating", lets
// Pebble create its files, and syncs the marker in the state "ready". A crash before the first sync leaves at most LOCK and
// STORE.tmp, which counts as empty. In the state "creating", Pebble may create missing files. In the state "ready", a missing
// database is corruption, because it may have held acknowledged data.
//
// Layout: "shardd store\n" | u8 version | u32 format | u8 state | u32 crc. The version is 2 while the directory may hold encrypted
// files.
const (
	MarkerName  = "STORE"
	MarkerTemp  = "STORE.tmp"
	MarkerMagic = "shardd store\n"
	markerLen   = len(MarkerMagic) + 1 + 4 + 1 + CRCLen

	MarkerCreating byte = 1
	MarkerReady    byte = 2
)

// Marker is the content of the STORE file.
type Marker struct {
	Format    uint32
	State     byte
	Encrypted bool
}

func EncodeMarker(m Marker) []byte {
	version := byte(V1)
	if m.Encrypted {
		version = V2
	}
	b := append([]byte(MarkerMagic), version)
	b = binary.BigEndian.AppendUint32(b, m.Format)
	b = append(b, m.State)
	return SealCRC(b)
}

// DecodeMarker decodes the STORE file. It fails with ErrCorrupt or base.ErrNewer.
func DecodeMarker(b []byte) (Marker, error) {
	const what = "STORE marker"
	if !bytes.HasPrefix(b, []byte(MarkerMagic)) {
		return Marker{}, fmt.Errorf("%s: the file was not written by shardd: %w", what, storeerr.ErrCorrupt)
	}
	body, err := OpenCRC(what, b)
	if err != nil {
		return Marker{}, err
	}
	rest, version := body[min(len(MarkerMagic), len(body)):], byte(V1)
	if len(rest) > 0 && rest[0] > V1 {
		version = V2
	}
	if err := checkVersion(what, rest, version, markerLen-len(MarkerMagic)-CRCLen, true); err != nil {
		return Marker{}, err
	}
	m := Marker{Format: binary.BigEndian.Uint32(rest[1:]), State: rest[5], Encrypted: version == V2}
	if m.Format > NewestFormat {
		return Marker{}, fmt.Errorf("%s: format %d, this binary supports up to %d: %w", what, m.Format, NewestFormat, base.ErrNewer)
	}
	if m.Format == 0 || (m.State != MarkerCreating && m.State != MarkerReady) {
		return Marker{}, fmt.Errorf("%s: invalid format %d or state %d: %w", what, m.Format, m.State, storeerr.ErrCorrupt)
	}
	return m, nil
}
