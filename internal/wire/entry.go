package wire

import (
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/base"
)

// EntryKind says what a log entry holds. A kind that a binary does not know faults the replica; it is never skipped.
type EntryKind uint8

// Kinds of entries. Except for EntryData, the body of an entry is the type that its kind names. When a shard R is merged into its
// left neighbour L, Freeze and Thaw go into R's Raft log. CommitMerge and AbortMerge go into L's, which decides the outcome.
const (
	EntryData        EntryKind = 1 // a concatenation of client writes
	EntryVerify      EntryKind = 2 // every replica computes a checksum of its state at this index
	EntrySplit       EntryKind = 3
	EntryFreeze      EntryKind = 4
	EntryThaw        EntryKind = 5
	EntryCommitMerge EntryKind = 6
	EntryAbortMerge  EntryKind = 7
	EntryIngest      EntryKind = 8
)

const (
	unknownEntry uint8 = iota
	localEntry
	boundaryEntry
)

// entryKinds has a row for every kind of entry that this binary knows.
var entryKinds = [256]uint8{
	EntryData: localEntry, EntryVerify: localEntry,
	EntrySplit: boundaryEntry, EntryIngest: boundaryEntry,
	EntryFreeze: boundaryEntry, EntryThaw: boundaryEntry, EntryCommitMerge: boundaryEntry, EntryAbortMerge: boundaryEntry,
}

// Boundary reports whether an entry of this kind changes more than its own shard's state machine: apply halts at it and
// leaves it to the store (rule I2).
func (k EntryKind) Boundary() bool { return entryKinds[k] == boundaryEntry }

// KindOf returns the kind of a normal entry's data, 0 if it has none or is not in a layout of this binary's. DecodeEntry
// looks closer.
func KindOf(data []byte) EntryKind {
	if len(data) < EntryHeaderSize || data[0] != entryVersion {
		return 0
	}
	return EntryKind(data[1])
}

const entryVersion = 1

// EntryHeaderSize is the fixed part of a log entry's data, in bytes:
//
//	0 u8 layout version | 1 u8 kind | 2 u8 hint | 3 u8 reserved | 4 u32 operations | 8 u64 proposal id | 16 u64 timestamp
//	24 operations, each exactly as it came on the wire
//
// An empty entry (no data at all) is raft's own: a new leader's first, or a refused conf change.
const EntryHeaderSize = 24

// EntryHeader describes one log entry. Proposal is unique among the proposals of one store incarnation; waiters are
// found by (term, index) as well as by it. Timestamp is the leader's wall clock, by which rows expire. For versions apply raises
// it above the shard's last timestamp, and each operation takes the next one.
type EntryHeader struct {
	Kind      EntryKind
	Hint      EntryHint
	Count     uint32
	Proposal  uint64
	Timestamp uint64
}

// Append encodes the header at the end of buf.
func (h *EntryHeader) Append(buf []byte) []byte {
	buf = append(buf, entryVersion, byte(h.Kind), byte(h.Hint), 0)
	buf = binary.BigEndian.AppendUint32(buf, h.Count)
	buf = binary.BigEndian.AppendUint64(buf, h.Proposal)
	return binary.BigEndian.AppendUint64(buf, h.Timestamp)
}

// DecodeEntry splits an entry's data into header and body: the operations of EntryData, the Verify of EntryVerify, the
// command of a boundary entry. Errors wrap base.ErrCorrupt: the replica is faulted.
func DecodeEntry(data []byte) (EntryHeader, []byte, error) {
	if len(data) < EntryHeaderSize {
		return EntryHeader{}, nil, fmt.Errorf("the Raft entry has %d bytes, want at least %d: %w",
			len(data), EntryHeaderSize, base.ErrCorrupt)
	}
	if data[0] != entryVersion || entryKinds[data[1]] == unknownEntry {
		err := base.ErrCorrupt
		if data[0] >= entryVersion && data[1] > 0 {
			err = base.ErrNewer
		}
		return EntryHeader{}, nil, fmt.Errorf("a Raft entry with layout version %d and kind %d is not known to this binary: %w", data[0], data[1], err)
	}
	if !HintOf(data).known() || data[3] != 0 {
		return EntryHeader{}, nil, fmt.Errorf("the hint and the reserved byte of a Raft entry are %x, want a known hint and zero: %w",
			data[2:4], base.ErrCorrupt)
	}
	return EntryHeader{
		Kind: EntryKind(data[1]), Hint: HintOf(data), Count: binary.BigEndian.Uint32(data[4:]),
		Proposal: binary.BigEndian.Uint64(data[8:]), Timestamp: binary.BigEndian.Uint64(data[16:]),
	}, data[EntryHeaderSize:], nil
}

// Blind reports whether the data of a well-formed entry is empty or holds nothing but Puts and Deletes of one key
// without a condition or a request id: applying it reads no rows and no request records. False for everything else, and for what
// cannot be decoded.
func Blind(data []byte) bool {
	if len(data) == 0 {
		return true
	}
	if KindOf(data) != EntryData {
		return false
	}
	for b := withoutRaise(data[EntryHeaderSize:]); len(b) > 0; {
		if len(b) < HeaderSize {
			return false
		}
		n := uint64(binary.BigEndian.Uint32(b))
		if c := OpCode(b[4]); c != OpPut && c != OpDelete || b[5]&^FlagSession != 0 || n < HeaderSize || n > uint64(len(b)) {
			return false
		}
		session := HeaderSize + uint64(binary.BigEndian.Uint16(b[6:]))
		if b[5] == FlagSession && (session+SessionSize > n || decodeSession(b[session:]).IsRequest()) {
			return false
		}
		b = b[n:]
	}
	return true
}

// VerifySize is the body of an EntryVerify, in bytes: u64 id | u64 bytes per second.
const VerifySize = 16

// Verify asks every replica of a shard for a checksum of its state at the entry's index. It changes nothing.
type Verify struct {
	ID             uint64 // of the verification: tells runs at one index apart after a replay
	BytesPerSecond uint64 // limit for reading, 0: as the replica likes
}

// Append encodes the body at the end of buf.
func (v *Verify) Append(buf []byte) []byte {
	buf = binary.BigEndian.AppendUint64(buf, v.ID)
	return binary.BigEndian.AppendUint64(buf, v.BytesPerSecond)
}

// DecodeVerify reads the whole body of an EntryVerify. Errors wrap base.ErrCorrupt: the replica is faulted.
func DecodeVerify(body []byte) (Verify, error) {
	if len(body) != VerifySize {
		return Verify{}, fmt.Errorf("the body of a verify entry has %d bytes, want %d: %w",
			len(body), VerifySize, base.ErrCorrupt)
	}
	return Verify{ID: binary.BigEndian.Uint64(body), BytesPerSecond: binary.BigEndian.Uint64(body[8:])}, nil
}

const (
	ingestVersion = 1
	ingestFixed   = 1 + 5*8 + 4
)

// Ingest fills an empty span with rows that each replica has staged as tables. Without rows it only raises the shard's timestamp.
type Ingest struct {
	ID          uint64 // of the staged tables
	Version     uint64 // of all rows
	Now         uint64 // the time of the proposal, as a timestamp; the shard's timestamp rises to it too
	Rows, Bytes uint64 // Bytes of keys and values
	Span        Span
}

// Append encodes the body at the end of buf: u8 layout version | the five numbers as u64 | u32 length of start | start | end.
func (c *Ingest) Append(buf []byte) []byte {
	buf = append(buf, ingestVersion)
	for _, n := range [...]uint64{c.ID, c.Version, c.Now, c.Rows, c.Bytes} {
		buf = binary.BigEndian.AppendUint64(buf, n)
	}
	buf = binary.BigEndian.AppendUint32(buf, uint32(len(c.Span.Start)))
	return append(append(buf, c.Span.Start...), c.Span.End...)
}

// DecodeIngest reads the whole body of an EntryIngest. The result points into it. Errors wrap base.ErrCorrupt or base.ErrNewer.
func DecodeIngest(body []byte) (c Ingest, _ error) {
	if len(body) > 0 && body[0] > ingestVersion {
		return c, fmt.Errorf("the ingest entry has the unknown layout version %d: %w", body[0], base.ErrNewer)
	}
	if len(body) < ingestFixed || body[0] != ingestVersion {
		return c, fmt.Errorf("the ingest entry of %d bytes has no valid header: %w", len(body), base.ErrCorrupt)
	}
	for i, n := range [...]*uint64{&c.ID, &c.Version, &c.Now, &c.Rows, &c.Bytes} {
		*n = binary.BigEndian.Uint64(body[1+8*i:])
	}
	n, keys := uint64(binary.BigEndian.Uint32(body[ingestFixed-4:])), body[ingestFixed:]
	if n > uint64(len(keys)) || c.Rows > 0 && string(keys[:n]) >= string(keys[n:]) {
		return c, fmt.Errorf("the ingest entry has no valid key range: %w", base.ErrCorrupt)
	}
	c.Span = Span{keys[:n:n], keys[n:]}
	return c, nil
}
