package wire

import (
	"encoding/binary"
	"fmt"
	"math"
	"time"
)

// PastMode says what a Get or Scan does with Op.At. Such operations need cluster version 6, and never enter a Raft log
// (docs/design/atomic.md#reading-the-past).
//
// In the encoding, the operation's code has pastBit, so that older nodes reject it. Its value section begins with u8 mode | u64 At | u32 Era.
type PastMode uint8

// The modes. Only a Scan may probe or renew, and then reads no rows.
const (
	Present PastMode = 0
	// PastRead returns the rows as the writes with versions up to At have left them. The result is ConditionFailed if the node no
	// longer has these rows.
	PastRead PastMode = 1
	// PastProbe has the leader keep the history of the range for ProbeKeeps. Arg of the response is the node, and its payload a Probe.
	// There is no payload if the node lacks the memory.
	PastProbe PastMode = 2
	// PastRenew has a node keep what Era has of the range for RenewalKeeps.
	PastRenew PastMode = 3
	// Recheck reads the present for a transaction that holds locks. Instead of waiting for other locks, it has the result ConditionFailed.
	// A Get returns no value.
	Recheck PastMode = 4
)

// IsPresent reports whether the mode reads the present rows.
func (m PastMode) IsPresent() bool { return m == Present || m == Recheck }

// How long a node keeps history after a request, if it has the memory.
const (
	ProbeKeeps   = 3 * time.Second
	RenewalKeeps = 10 * time.Second
)

// ProbeBarsIntents is for how long after a probe a shard's transactions use two-phase commit, whose versions follow their serial order.
const ProbeBarsIntents = 250 * time.Millisecond

// FirstRenewal is the time after which a reader first renews. It comes early, because a busy node may lack the memory for all of
// ProbeKeeps. The later pauses double at most.
const FirstRenewal = ProbeKeeps / 12

const (
	pastBit  = 0x80
	pastSize = 13
)

// codeOf returns the code of the encoded operation at the front of b.
func codeOf(b []byte) OpCode {
	if c := OpCode(b[4] &^ pastBit); c == OpGet || c == OpScan {
		return c
	}
	return OpCode(b[4])
}

// decodePast finishes the decoding of an operation whose code has pastBit.
func (o *Op) decodePast(raw []byte) error {
	if o.Code == codeOf(raw) {
		return nil // Validate rejects the code
	}
	o.Code = codeOf(raw)
	if len(o.Value) < pastSize || o.Value[0] == byte(Present) || o.Flags&flagsAnyReplica != 0 {
		return fmt.Errorf("%s: a read of the past needs a mode and a timestamp, and cannot be a follower read: %w", o.Code, ErrInvalid)
	}
	o.Past = PastMode(o.Value[0])
	o.At = binary.BigEndian.Uint64(o.Value[1:])
	o.Era = binary.BigEndian.Uint32(o.Value[9:])
	o.Value = o.Value[pastSize:]
	return nil
}

func (o *Op) validatePast() error {
	known := o.Past == PastRead || (o.Code == OpScan && o.Past <= PastRenew)
	if !known || o.Flags&FlagStamps != 0 {
		return fmt.Errorf("%s: mode %d with flags %#x: %w", o.Code, o.Past, o.Flags, ErrUnknown)
	}
	return nil
}

// ReadsPage reports whether the operation is a Scan that reads rows.
func (o *Op) ReadsPage() bool { return o.Code == OpScan && (o.Past.IsPresent() || o.Past == PastRead) }

// Probe says how far the writes of a range have come. A batch over several shards has happened once all its participants are
// prepared.
type Probe struct {
	// Settled is a version up to which all writes have been applied. No later write gets such a version.
	Settled uint64
	// High is at least the version of each write that had happened when the request arrived. The node has the history from High on.
	High uint64
	// Next is at most the lowest version above Op.At among those writes and the settled ones. It is NoChange if there is none.
	Next uint64
	// Era names the part of the node's history that has the versions up to Settled.
	Era uint32
}

const probeSize = 28

// NoChange is above all versions.
const NoChange = math.MaxUint64

// Encode returns the payload.
func (p Probe) Encode() []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, probeSize), p.Settled)
	b = binary.BigEndian.AppendUint64(b, p.High)
	b = binary.BigEndian.AppendUint64(b, p.Next)
	return binary.BigEndian.AppendUint32(b, p.Era)
}

// ProbeOf decodes a payload. ok is false if it is too short.
func ProbeOf(b []byte) (_ Probe, ok bool) {
	if len(b) < probeSize {
		return Probe{}, false
	}
	return Probe{binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:]), binary.BigEndian.Uint64(b[16:]), binary.BigEndian.Uint32(b[24:])}, true
}

// Lag comes with the result of a read with FlagStamps, and gives the shard's watermark: every write of the shard with a version up to
// the watermark has already happened. It is 0 below cluster version 6. Otherwise it is 1 plus the distance of the watermark from
// Stamps.Before in milliseconds, rounded up. So it fits two bytes of the header that older clients ignore.
type Lag uint16

const stampMilli = StampSecond / 1000

// LagOf returns the Lag of a watermark that is at most before.
func LagOf(before, watermark uint64) Lag {
	return Lag(min(1+(before-watermark+stampMilli-1)/stampMilli, math.MaxUint16))
}

// Watermark returns at most the watermark that the response to a read with FlagStamps stands for.
func (a Answer) Watermark() uint64 {
	if a.Lag == 0 || a.Lag == math.MaxUint16 {
		return 0
	}
	before := a.CutStamps().Before
	return before - min(before, uint64(a.Lag-1)*stampMilli)
}
