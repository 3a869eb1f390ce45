package layout

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// The STORE file marks a directory as a shardd store.
//
// The first open refuses a directory that holds anything else, takes the lock, syncs the marker in the state "creating", lets
// Pebble create its files, and syncs the marker in the state "ready". A crash before the first sync leaves at most LOCK and
// STORE.tmp, which counts as empty. In the state "creating", Pebble may create missing files. In the state "ready", a missing
// database is corruption, because it may have held acknowledged data.
//
// Layout: "shardd store\n" | u8 version | u32 format | u8 state | u32 crc.
const (
	MarkerName  = "STORE"
	MarkerTemp  = "STORE.tmp"
	MarkerMagic = "shardd store\n"
	markerLen   = len(MarkerMagic) + 1 + 4 + 1 + CRCLen

	MarkerCreating byte = 1
	MarkerReady    byte = 2
)

func AppendMarker(b []byte, format uint32, state byte) []byte {
	start := len(b)
	b = append(b, MarkerMagic...)
	b = append(b, V1)
	b = binary.BigEndian.AppendUint32(b, format)
	b = append(b, state)
	return append(b[:start], SealCRC(b[start:])...)
}

// DecodeMarker decodes the STORE file. It fails with ErrCorrupt or base.ErrNewer.
func DecodeMarker(b []byte) (format uint32, state byte, err error) {
	const what = "STORE marker"
	if !bytes.HasPrefix(b, []byte(MarkerMagic)) {
		return 0, 0, fmt.Errorf("%s: the file was not written by shardd: %w", what, storeerr.ErrCorrupt)
	}
	body, err := OpenCRC(what, b)
	if err != nil {
		return 0, 0, err
	}
	rest := body[len(MarkerMagic):]
	if len(rest) > 0 && rest[0] > V1 {
		return 0, 0, fmt.Errorf("%s: layout version %d: %w", what, rest[0], base.ErrNewer)
	}
	if err := Check(what, rest, markerLen-len(MarkerMagic)-CRCLen, true); err != nil {
		return 0, 0, err
	}
	format, state = binary.BigEndian.Uint32(rest[1:]), rest[5]
	if format > NewestFormat {
		return 0, 0, fmt.Errorf("%s: format %d, this binary supports up to %d: %w", what, format, NewestFormat, base.ErrNewer)
	}
	if format == 0 || (state != MarkerCreating && state != MarkerReady) {
		return 0, 0, fmt.Errorf("%s: format %d, state %d: %w", what, format, state, storeerr.ErrCorrupt)
	}
	return format, state, nil
}
