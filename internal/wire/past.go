package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// PastMode says what a Get or Scan does with Op.At. Such operations never enter a Raft log (docs/design/atomic.md#reading-at-a-version).
//
// In the encoding, the operation's code has pastBit. Its value section begins with u8 mode | u64 At | u32 Issuer.
type PastMode uint8

// The modes. Only a Scan may probe, and then reads no rows.
const (
	Present PastMode = 0
	// PastRead returns the rows as the writes with versions up to At have left them, at any replica whose log has passed At. The result is
	// ConditionFailed if the node no longer has these rows, with a Loss as its Arg. Without a shard, it asks a node that has given up
	// its replica of the keys.
	PastRead PastMode = 1
	// PastProbe asks the leader how far the writes of the range have come. Arg of the response is the node, and its payload a Probe.
	PastProbe PastMode = 2
	// Recheck reads the present for a transaction that holds locks, and gives later writes versions above At. Instead of waiting for other
	// locks, it has the result ConditionFailed. A Get returns no value.
	Recheck PastMode = 4
	// ReadAt is PastRead at the leader, which first makes sure that no later write gets a version up to At, and removes expired rows.
	ReadAt PastMode = 5
	// ReadLatest is ReadAt with a version that the leader chooses. That is at least At, and includes every acknowledged write of the keys.
	ReadLatest PastMode = 6
	// Timestamp is a Get without a shard. It asks a node for a NodeTime. If At is 0, the node keeps the present rows for ProbeKeeps.
	// Otherwise it is a Renewal.
	Timestamp PastMode = 7
)

// IsPresent reports whether the mode reads the present rows, and so waits for all locks.
func (m PastMode) IsPresent() bool { return m == Present || m == Recheck || m == ReadLatest }

// IsVersioned reports whether the mode returns the rows at a version. The Timestamps of its result have that version as Before.
func (m PastMode) IsVersioned() bool { return m == PastRead || m == ReadAt || m == ReadLatest }

const (
	pastBit  = 0x80
	pastSize = 13
)

// codeOf returns the code of the encoded operation at the front of b.
func codeOf(b []byte) OpCode {
	if c := OpCode(b[4] &^ pastBit); c == OpGet || c == OpScan {
		return c
	}
	if summaryOf(b) != 0 {
		return OpScan
	}
	return OpCode(b[4])
}

// decodePast finishes the decoding of an operation whose code has pastBit.
func (o *Op) decodePast(raw []byte) error {
	if o.Code == codeOf(raw) {
		return nil // Validate rejects the code
	}
	o.Code = codeOf(raw)
	if len(o.Value) < pastSize || o.Value[0] == byte(Present) {
		return fmt.Errorf("%s: a read of the past needs a mode and a timestamp: %w", o.Code, ErrInvalid)
	}
	o.Past = PastMode(o.Value[0])
	o.At = binary.BigEndian.Uint64(o.Value[1:])
	o.Issuer = binary.BigEndian.Uint32(o.Value[9:])
	o.Value = o.Value[pastSize:]
	return nil
}

func (o *Op) validatePast() error {
	known := o.Past.IsVersioned() || o.Past == Recheck
	if o.Flags&FlagTimestamps == 0 && o.Code == OpGet {
		known = known || o.Past == Timestamp
	} else if o.Flags&FlagTimestamps == 0 {
		known = known || o.Past == PastProbe
	}
	switch {
	case !known:
		return fmt.Errorf("%s: mode %d with flags %#x: %w", o.Code, o.Past, o.Flags, ErrUnknown)
	case o.Flags&FlagStale != 0, o.Flags&FlagFollower != 0 && o.Past != PastRead:
		return fmt.Errorf("%s: mode %d cannot be a follower read: %w", o.Code, o.Past, ErrInvalid)
	}
	return nil
}

// ReadsPage reports whether the operation is a Scan that reads rows.
func (o *Op) ReadsPage() bool { return o.Code == OpScan && o.Past != PastProbe }

// AsksFormerReplica reports whether the operation is a PastRead without a shard.
func (o *Op) AsksFormerReplica() bool { return o.Past == PastRead && o.Shard == 0 }

// NoteWait prepares a read for its next attempt, after a response with FlagLocked.
func (o *Op) NoteWait(resp *Response) {
	if resp.Flags&FlagDue != 0 || o.Past == PastProbe {
		o.Began = resp.Arg
	}
}

// TimestampOp returns the request of the mode Timestamp. Its key only makes it valid, and needs no grant.
func TimestampOp() Op {
	return Op{Code: OpGet, Key: base.UserKey([]byte{0}), Past: Timestamp}
}

// NodeTime is the payload of the response to the mode Timestamp.
type NodeTime struct {
	// Logged is at least the version of every write in the node's Raft logs, applied or not.
	Logged uint64
	// Trusted is the highest version that the node knows not to come from a client's imagination.
	Trusted uint64
	// Wall is the node's clock.
	Wall uint64
	// LastPeer is the highest id of the nodes that share a shard with this one. It shows a client that its list of members is outdated.
	LastPeer base.StoreID
	// Ceiling is a version above which the node writes after a restart.
	Ceiling uint64
	// Visible is a version up to which no later read misses a write that the node proposes, whether before or after the response.
	Visible uint64
}

const nodeTimeSize = 48

// Encode returns the payload.
func (t NodeTime) Encode() []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, nodeTimeSize), t.Logged)
	b = binary.BigEndian.AppendUint64(b, t.Trusted)
	b = binary.BigEndian.AppendUint64(b, t.Wall)
	b = binary.BigEndian.AppendUint64(b, uint64(t.LastPeer))
	b = binary.BigEndian.AppendUint64(b, t.Ceiling)
	return binary.BigEndian.AppendUint64(b, t.Visible)
}

// Leaders follows the NodeTime in the response to a Renewal with ListsLeaders.
type Leaders struct {
	// Readable has the user keys that the caller may read. Led is the Spans.Checksum of the part whose leases the node holds.
	Readable Spans
	Led      uint64
	// Followed has the nodes that lead the node's replicas. 0 stands for any node.
	Followed []base.StoreID
}

// Append appends the encoding to that of a NodeTime.
func (l Leaders) Append(b []byte) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, l.Led), uint64(len(l.Readable)))
	for _, s := range l.Readable {
		b = append(binary.AppendUvarint(b, uint64(len(s.Start))), s.Start...)
		b = append(binary.AppendUvarint(b, uint64(len(s.End))), s.End...)
	}
	for _, node := range l.Followed {
		b = binary.AppendUvarint(b, uint64(node))
	}
	return b
}

// Add adds the Leaders in a response with a NodeTime, and reports whether it has any.
func (l *Leaders) Add(resp *Response) bool {
	in := Reader{Rest: bytes.Clone(resp.Payload[nodeTimeSize:])}
	if len(in.Rest) == 0 {
		return false
	}
	l.Led, l.Readable = l.Led+in.Uvarint(), nil
	for n := in.Uvarint(); n > 0 && in.Err == nil; n-- {
		l.Readable = append(l.Readable, Span{in.Bytes(), in.Bytes()})
	}
	for len(in.Rest) > 0 && in.Err == nil {
		l.Followed = append(l.Followed, base.StoreID(in.Uvarint()))
	}
	return true
}

// FloorAfter returns a version above which the node writes once it has responded to op, also after a restart.
func (t NodeTime) FloorAfter(op *Op) uint64 {
	floor := max(t.Wall, 1) - 1
	if op.At == 0 {
		floor = max(floor, t.Logged)
	} else if op.At <= t.Trusted {
		floor = max(floor, op.At)
	}
	return min(floor, t.Ceiling)
}

// NodeTimeOf decodes a response. ok is false if it is a refusal.
func NodeTimeOf(resp *Response) (_ NodeTime, ok bool) {
	in := Reader{Rest: resp.Payload}
	t := NodeTime{Logged: in.Fixed(8), Trusted: in.Fixed(8), Wall: in.Fixed(8), LastPeer: base.StoreID(in.Fixed(8))}
	t.Ceiling, t.Visible = in.Fixed(8), in.Fixed(8)
	return t, resp.Code == OK && in.Err == nil
}

// Probe says how far the writes of a range have come. A batch over several shards has happened once all its participants are
// prepared.
type Probe struct {
	// Settled is a version up to which all writes have been applied. No later write gets such a version.
	Settled uint64
	// High is at least the version of each write that had happened when the request arrived. The node has the history from High on.
	High uint64
	// Logged is at least NodeTime.Logged, and never 0.
	Logged uint64
	// Due is a time up to which the rows of the state at High have expired for good.
	Due uint64
	// Floor is a version above which this leader and all later ones write. It may be 0.
	Floor uint64
	// Slack is ReadSlack, or 0 for a node of 0.7.0.
	Slack uint32
}

// ProbeOp returns a request of the mode PastProbe without its range. With withFloor, it asks for Probe.Floor, which needs a ceiling.
func ProbeOp(withFloor bool) Op {
	op := Op{Code: OpScan, Past: PastProbe}
	if withFloor {
		op.At = 1
	}
	return op
}

// RaisingProbeOp returns a request of the mode PastProbe without its range, which only gives the later writes of the shard versions
// above one. It waits for no lock, and its response has no payload.
func RaisingProbeOp(version uint64, issuer uint32) Op {
	return Op{Code: OpScan, Past: PastProbe, At: max(version, 2), Issuer: issuer}
}

// ReadSlack is by how much a reader may raise a version that a node has given it. Nodes trust such a version too, except those of 0.7.0.
const ReadSlack = 1<<7 - 1

// NoChange is above all versions.
const NoChange = math.MaxUint64

// Encode returns the payload.
func (p Probe) Encode() []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, 44), p.Settled)
	b = binary.BigEndian.AppendUint64(b, p.High)
	b = binary.BigEndian.AppendUint64(b, p.Floor)
	b = binary.BigEndian.AppendUint32(b, p.Slack)
	b = binary.BigEndian.AppendUint64(b, p.Logged)
	return binary.BigEndian.AppendUint64(b, p.Due)
}

// ProbeOf decodes a payload. ok is false if it is too short.
func ProbeOf(b []byte) (p Probe, ok bool) {
	in := Reader{Rest: b}
	p.Settled, p.High, p.Floor = in.Fixed(8), in.Fixed(8), in.Fixed(8)
	p.Slack = uint32(in.Fixed(4))
	p.Logged, p.Due = in.Fixed(8), in.Fixed(8)
	return p, in.Err == nil
}

// Lag comes with the result of a versioned read. It is 1 plus the age of the result: the milliseconds since its keys last changed, or
// fewer. It is 0 if they may have changed since the version.
type Lag uint16

// AgeOf returns the Lag of a versioned read whose keys have not changed for d.
func AgeOf(d time.Duration) Lag { return Lag(min(1+d.Milliseconds(), math.MaxUint16)) }

// Age is the reverse of AgeOf. It is reduced by 5 %, the bound on the drift of two clocks on which leases rest too.
func (l Lag) Age() time.Duration { return time.Duration(max(l, 1)-1) * time.Millisecond * 19 / 20 }
