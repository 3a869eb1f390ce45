package feed

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Phase says what a reader needs next of some keys.
type Phase uint8

// Phases. The first two lead to the third.
const (
	NeedsRows Phase = iota
	// NeedsStart begins behind the version in Mark, or at the shard's present if that is lower.
	NeedsStart
	Following
)

// Position is how far a reader has come with some keys. It means the same at every replica, and after splits and merges.
type Position struct {
	Phase     Phase
	Timestamp uint64 // it has the changes that were applied up to this timestamp, and no others
	Mark      uint64 // no change with a version up to this one will follow
	Epoch     uint64 // Epoch.Version of the shard; 0: not known
}

// Cursor is the positions of a reader.
type Cursor struct {
	Cluster base.ClusterID // zero until a node has answered
	// Origin tells clusters with the same id apart: a cluster that is built again keeps the id of its certificates. 0: not known.
	Origin    uint32
	Positions Map[Position]
}

const cursorFormat = 1

// originShift puts the origin into the upper half of each encoded epoch, which no epoch reaches. A stored cursor may have it in only some of them.
const originShift = 32

// MaxCursorText bounds the text of a cursor, in bytes. A shard takes about 40 and its bounds.
const MaxCursorText = 4 << 20

// Encode returns the cursor with a checksum.
func (c Cursor) Encode() []byte {
	b := append([]byte{cursorFormat}, c.Cluster[:]...)
	for _, p := range c.Positions {
		b = appendBytes(appendBytes(b, p.Start), p.End)
		epoch := uint64(c.Origin)<<originShift | p.Value.Epoch
		for _, n := range [...]uint64{uint64(p.Value.Phase), p.Value.Timestamp, p.Value.Timestamp - p.Value.Mark, epoch} {
			b = binary.AppendUvarint(b, n)
		}
	}
	return binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b))
}

// DecodeCursor is the reverse of Encode.
func DecodeCursor(b []byte) (c Cursor, err error) {
	body := len(b) - crc32.Size
	if body <= len(c.Cluster) || crc32.ChecksumIEEE(b[:body]) != binary.BigEndian.Uint32(b[body:]) {
		return c, ErrMalformed
	}
	if b[0] != cursorFormat {
		return c, errors.New("it was created by a newer release")
	}
	d := wire.Reader{Rest: b[1+copy(c.Cluster[:], b[1:]) : body]}
	for last := ""; len(d.Rest) > 0; {
		start, end, phase, timestamp := string(d.Bytes()), string(d.Bytes()), d.Uvarint(), d.Uvarint()
		p := Position{Phase: Phase(phase), Timestamp: timestamp, Mark: timestamp - d.Uvarint(), Epoch: d.Uvarint()}
		if d.Err != nil || start < last || start >= end || phase > uint64(Following) {
			return Cursor{}, ErrMalformed
		}
		c.Origin, p.Epoch = cmp.Or(c.Origin, uint32(p.Epoch>>originShift)), p.Epoch&(1<<originShift-1)
		c.Positions, last = c.Positions.Add(start, end, p), end
	}
	return c, nil
}

// Clone returns a copy that shares no memory.
func (c Cursor) Clone() Cursor {
	c.Positions = slices.Clone(c.Positions)
	return c
}

// String returns the cursor as one word.
func (c Cursor) String() string { return base64.RawURLEncoding.EncodeToString(c.Encode()) }

// ParseCursor is the reverse of String. It ignores space around the word.
func ParseCursor(text string) (Cursor, error) {
	if len(text) > MaxCursorText {
		return Cursor{}, fmt.Errorf("it has %d bytes, but the limit is %d", len(text), MaxCursorText)
	}
	b, err := base64.RawURLEncoding.DecodeString(strings.TrimSpace(text))
	if err != nil {
		return Cursor{}, ErrMalformed
	}
	return DecodeCursor(b)
}
