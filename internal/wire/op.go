// Package wire is the byte format that clients, nodes and the raft log share: operations, responses and log entries.
//
// A frame is a concatenation of operations (towards a node) or responses (towards a client), each with a fixed header.
// The bytes of a write on the wire are its bytes in the log entry, so a node never decodes and encodes a value on the
// write path. All integers are big-endian. Every length is checked before anything is sliced; decoded keys and values
// point into the frame.
package wire

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/shardd/shardd/internal/base"
)

// Flags of an operation.
const (
	// FlagIfVersion makes a Put or Delete conditional: the key must have version Arg, where 0 means absent.
	FlagIfVersion uint8 = 1 << 0
	// FlagReverse makes a Scan run downwards from its end.
	FlagReverse uint8 = 1 << 1
	// FlagExpiry has a Get or Scan return expiries. It shares its bit with FlagIfVersion.
	FlagExpiry uint8 = 1 << 0
	// FlagReturnValue has the Failure of a step carry the row's value. It shares its bit with FlagReverse.
	FlagReturnValue uint8 = 1 << 1
	// FlagKeysOnly makes a Scan return no values.
	FlagKeysOnly uint8 = 1 << 2
	// FlagSharedVersion lets a Transact commit together with others that add to its counter. It shares its bit with FlagKeysOnly.
	FlagSharedVersion uint8 = 1 << 2
	// FlagAnchored lets a Transact commit without logging in the shards that it only reads; see Op.Anchor. Its conditions must have been
	// true before it was sent, and its result does not say which of them has failed. The flag shares its bit with FlagIfVersion.
	FlagAnchored uint8 = 1 << 0
	// FlagFixedVersion gives a Batch the version Arg instead of the shard's next one. Only a leader's own intent may have it. It shares its
	// bit with FlagIfVersion.
	FlagFixedVersion uint8 = 1 << 0
	// FlagFollower lets any replica serve a Get or Scan. It stays linearizable.
	FlagFollower uint8 = 1 << 3
	// FlagStale lets any replica serve a Get or Scan, from a state that is at most MaxAge old.
	FlagStale uint8 = 1 << 4
	// FlagSession gives a write a Session, so that it may be sent again.
	FlagSession uint8 = 1 << 5
	// FlagResent on a Transact says that an earlier copy of it may have arrived.
	FlagResent uint8 = 1 << 6
	// FlagNoWait has a Prepare or Claim refused that would have to wait for a lock. It shares its bit with FlagResent.
	FlagNoWait uint8 = 1 << 6
	// FlagTimestamps has the response of a Get or Scan end with Timestamps.
	FlagTimestamps uint8 = 1 << 7
)

// flagsAnyReplica are those of reads that need not go to the leader.
const flagsAnyReplica = FlagFollower | FlagStale

// HeaderSize is the fixed part of an operation, in bytes:
//
//	0 u32 length of the whole operation | 4 u8 op | 5 u8 flags | 6 u16 key length | 8 u64 request id | 16 u64 shard
//	24 u64 epoch version | 32 u64 arg | 40 u32 value length | 44 u32 time-out in ms (0: none) | 48 key | value
//
// With FlagStale the value section begins with u32 max age in ms, and with FlagSession with the Session. Its length
// counts them.
const HeaderSize = 48

// Op is one operation. Key and Value are routing keys and raw user bytes:
//
//	Get          Key
//	Scan         Key = start, Value = end (exclusive), Arg = ScanArg(max rows, max bytes), FlagReverse, FlagKeysOnly
//	Put          Key, Value; FlagIfVersion with Arg
//	Delete       Key; FlagIfVersion with Arg
//	DeleteRange  Key = start, Value = end (exclusive)
//	Batch        Key = first key written or checked (for routing), Value = concatenated sub-operations (see Sub),
//	             Arg = owner of the claim that it uses up, or 0
//	Transact     as Batch; with FlagAnchored, Arg is the transaction's read version, or 0
//	Claim        Key = any key of the shard, Arg = owner, Value = u32 ms for which it holds | steps whose keys it claims;
//	             an empty Value gives the claim up. With FlagLock, see Lock
//	ReadIndex    Key = start of the shard, Arg = the node that is meant, Value = 16 bytes of its cluster's id
type Op struct {
	Code    OpCode
	Flags   uint8
	Past    PastMode // of a Get or Scan
	Summary OpCode   // OpCount or OpEstimate for a Scan whose page summarizes the rows, otherwise 0; see summary.go
	Issuer  uint32   // the node that At comes from, or 0; it can confirm a version that seems to lie in the future
	Req     uint64
	Shard   base.ShardID
	Version uint64 // Epoch.Version that the sender believes; conf changes do not disturb data operations
	Arg     uint64
	Timeout uint32  // ms
	MaxAge  uint32  // ms; with FlagStale on a Get or Scan, nowhere else
	Session Session // with FlagSession on a write, nowhere else
	Key     []byte
	Value   []byte
	At      uint64 // the version that goes with Past; of a write, it is no part of the encoding
	Due     uint64 // a count leaves out the rows that have expired by then
	// SharesVersion has a router set FlagSharedVersion if the batch becomes a Transact. It needs a step that adds to a counter,
	// and is no part of the encoding.
	SharesVersion bool
	// Anchored does the same for FlagAnchored.
	Anchored bool
	// Trace is the span that sends the operation, if that is sampled. It is no part of the encoding; see OpTraceContext.
	Trace *TraceContext
	// Readable has the keys that the sender of a Renewal with ListsLeaders may read, or is nil for all. It is no part of the encoding.
	Readable *Spans
	// After is the version above which a write must commit. It is no part of the encoding; see Seen.
	After Seen
	// Began is the timestamp at which a read first had to wait at this node, or 0. It is no part of the encoding either.
	Began uint64
	// Owner says whose share of the CPU a scan uses, and is 0 for the cluster's own scans. Append does not encode it; see AppendScanTag.
	Owner uint32
	// Low says that the write or scan has low priority. Append does not encode it; see FlagLowPriority and AppendScanTag.
	Low bool
	// Restoring lets a scan read the keys of an unfinished restore. Append does not encode it; see AppendScanTag.
	Restoring bool
	// Opens asks the leader for the Opening of a scan of the present. Append does not encode it; see AppendScanTag.
	Opens bool
	// Capped keeps a page within its size even if that leaves no room for the first row. The page is then empty, and has FlagMore. Append
	// does not encode it; see AppendScanTag.
	Capped bool
	// Named says that the range which the caller has asked for names a keyspace; see Span.NamesKeyspace. The operation cannot show
	// that by its keys, because it may be one shard's part of a wider range. Append does not encode it; see MarkNamed.
	Named bool
}

// stale reports whether the encoding holds MaxAge.
func (o *Op) stale() bool { return o.Flags&FlagStale != 0 && o.Code.IsRead() }

// HasSession reports whether the encoding holds Session.
func (o *Op) HasSession() bool { return o.Flags&FlagSession != 0 && o.Code.IsWrite() }

// AnyReplica reports whether the operation is a read that need not go to the leader.
func (o *Op) AnyReplica() bool { return o.Flags&flagsAnyReplica != 0 && o.Code.IsRead() }

const clusterSize = len(base.ClusterID{})

// ErrTruncated marks a frame that ends inside an operation or response.
var ErrTruncated = errors.New("frame ends inside an operation")

// ErrInvalid marks an operation that no retry can make valid; the wrapping error names the field and the limit.
var ErrInvalid = errors.New("invalid operation")

// ErrUnknown marks an operation, step or flag that this binary does not know. It wraps ErrInvalid: at the edge such a
// request is refused like any other invalid one. In the log it faults the replica, since a newer binary might apply it.
var ErrUnknown = fmt.Errorf("unknown to this binary: %w", ErrInvalid)

// maxValueLen is the most that an operation's value section may hold: a Batch with its sub-headers.
const maxValueLen = base.MaxTxnSize

// beyondMaxValue is how many bytes more an operation may hold, for what comes before its steps.
func beyondMaxValue(code OpCode, flags uint8) uint32 {
	switch {
	case code == OpPrepare:
		return 2 * MaxSpanBytes
	case flags&FlagSession != 0:
		return SessionSize
	}
	return 0
}

// Size returns the encoded size in bytes.
func (o *Op) Size() int {
	n := HeaderSize + len(o.Key) + len(o.Value)
	if o.stale() {
		n += ageSize
	} else if o.HasSession() {
		n += SessionSize
	} else if o.Past != Present {
		n += pastSize
	}
	if o.Summary != 0 {
		n += dueSize
	}
	return n
}

// ageSize is the part of MaxAge in the encoding, in bytes.
const ageSize = 4

// Append encodes the operation at the end of buf. The caller has validated it.
func (o *Op) Append(buf []byte) []byte {
	buf = binary.BigEndian.AppendUint32(buf, uint32(o.Size()))
	code := byte(cmp.Or(o.Summary, o.Code))
	if o.Past != Present {
		code |= pastBit
	}
	buf = append(buf, code, o.Flags)
	buf = binary.BigEndian.AppendUint16(buf, uint16(len(o.Key)))
	buf = binary.BigEndian.AppendUint64(buf, o.Req)
	buf = binary.BigEndian.AppendUint64(buf, uint64(o.Shard))
	buf = binary.BigEndian.AppendUint64(buf, o.Version)
	buf = binary.BigEndian.AppendUint64(buf, o.Arg)
	buf = binary.BigEndian.AppendUint32(buf, uint32(o.Size()-HeaderSize-len(o.Key)))
	buf = binary.BigEndian.AppendUint32(buf, o.Timeout)
	buf = append(buf, o.Key...)
	if o.stale() {
		buf = binary.BigEndian.AppendUint32(buf, o.MaxAge)
	} else if o.HasSession() {
		buf = o.Session.append(buf)
	} else if o.Past != Present {
		buf = binary.BigEndian.AppendUint64(append(buf, byte(o.Past)), o.At)
		buf = binary.BigEndian.AppendUint32(buf, o.Issuer)
	}
	if o.Summary != 0 {
		buf = binary.BigEndian.AppendUint64(buf, o.Due)
	}
	return append(buf, o.Value...)
}

// DecodeOp reads the operation at the front of b into o; raw is its exact bytes (what enters the log) and rest what
// follows. Key, Value and raw point into b. It checks structure only; see Validate for limits. Errors wrap ErrTruncated
// or ErrInvalid.
func DecodeOp(b []byte, o *Op) (raw, rest []byte, err error) {
	if len(b) < HeaderSize {
		return nil, nil, fmt.Errorf("only %d bytes are left, but an operation needs at least %d: %w", len(b), HeaderSize, ErrTruncated)
	}
	total := binary.BigEndian.Uint32(b)
	klen, vlen := int(binary.BigEndian.Uint16(b[6:])), binary.BigEndian.Uint32(b[40:])
	if vlen > maxValueLen && vlen > maxValueLen+beyondMaxValue(OpCode(b[4]), b[5]) {
		return nil, nil, fmt.Errorf("the operation's value section has %d bytes, but the limit is %d: %w", vlen, maxValueLen, ErrInvalid)
	}
	if uint64(total) != uint64(HeaderSize)+uint64(klen)+uint64(vlen) {
		return nil, nil, fmt.Errorf("total length %d does not match key length %d and value length %d: %w", total, klen, vlen, ErrInvalid)
	}
	if uint64(len(b)) < uint64(total) {
		return nil, nil, fmt.Errorf("the operation has %d bytes, but only %d are left: %w", total, len(b), ErrTruncated)
	}
	raw = b[:total:total]
	*o = Op{
		Code: OpCode(raw[4]), Flags: raw[5],
		Req:     binary.BigEndian.Uint64(raw[8:]),
		Shard:   base.ShardID(binary.BigEndian.Uint64(raw[16:])),
		Version: binary.BigEndian.Uint64(raw[24:]),
		Arg:     binary.BigEndian.Uint64(raw[32:]),
		Timeout: binary.BigEndian.Uint32(raw[44:]),
		Key:     raw[HeaderSize : HeaderSize+klen : HeaderSize+klen],
		Value:   raw[HeaderSize+klen : total : total],
	}
	if o.Summary = summaryOf(raw); o.Summary != 0 {
		o.Code = OpScan | o.Code&pastBit
	}
	if o.stale() {
		if vlen < ageSize {
			return nil, nil, fmt.Errorf("%s: the %d-byte value section is too short for a stale read's max age: %w", o.Code, vlen, ErrInvalid)
		}
		o.MaxAge = binary.BigEndian.Uint32(o.Value)
		o.Value = o.Value[ageSize:]
	} else if o.HasSession() {
		if vlen < SessionSize {
			return nil, nil, fmt.Errorf("%s: the %d-byte value section is too short to hold a session: %w", o.Code, vlen, ErrInvalid)
		}
		o.Session, o.Value = decodeSession(o.Value), o.Value[SessionSize:]
	} else if o.Code&pastBit != 0 {
		if err := o.decodePast(raw); err != nil {
			return nil, nil, err
		}
	}
	if o.Summary != 0 {
		if err := o.decodeDue(); err != nil {
			return nil, nil, err
		}
	}
	return raw, b[total:], nil
}

// Validate checks the operation against the limits of package base. The error wraps ErrInvalid and names the limit; it
// wraps ErrUnknown too if the operation, a flag or a step of a Batch is not known. It is deterministic, so apply uses
// it too. What is not known is found first: the limits of a newer binary's operation cannot be judged.
func (o *Op) Validate() error {
	flags := opTable[o.Code].flags
	if !o.Code.is(request) {
		return fmt.Errorf("operation code %d: %w", uint8(o.Code), ErrUnknown)
	}
	if o.Flags&^flags != 0 { // a sender that sets a flag expects an effect, so an unknown flag is never ignored
		return fmt.Errorf("%s: flags %#x: %w", o.Code, o.Flags&^flags, ErrUnknown)
	}
	if len(o.Key) == 0 || len(o.Key) > base.MaxKeySize+1 {
		return keyError(o.Code, len(o.Key))
	}
	if o.Past != Present {
		if err := o.validatePast(); err != nil {
			return err
		}
	}
	if o.Summary != 0 {
		if err := o.validateSummary(); err != nil {
			return err
		}
	}
	if o.stale() && o.MaxAge == 0 {
		return fmt.Errorf("%s: the max age of a stale read must not be 0: %w", o.Code, ErrInvalid)
	}
	if o.Flags&FlagSession != 0 && !o.Session.valid() {
		return fmt.Errorf("%s: a session's slot, sequence number and timestamp must not be 0: %w", o.Code, ErrInvalid)
	}
	switch opTable[o.Code].operand {
	case stepList:
		return validateSteps(o.Code, o.Value)
	case claimValue:
		return validateClaim(o)
	case participantValue:
		return validateParticipantOp(o)
	case replayValue:
		return validateReplay(o)
	case raiseValue:
		return validateRaise(o.Value)
	case fencedSteps:
		return validateFenced(o.Value)
	}
	return validateOperand(o.Code, o.Key, o.Value)
}

// validateOperand checks the value of a request or step, unless that value holds steps itself.
func validateOperand(c OpCode, key, value []byte) error {
	size := 0
	switch opTable[c].operand {
	case userValue:
		if len(value) > base.MaxValueSize {
			return fmt.Errorf("%s: value of %d bytes, at most %d: %w", c, len(value), base.MaxValueSize, ErrInvalid)
		}
		return nil
	case rangeEnd:
		return checkRange(c, key, value)
	case checkedRange:
		return checkRange(c, key, value[min(len(value), 4):])
	case number, binaryNumber:
		size = 8
	case sessionValue:
		if len(value) == SessionSize && !decodeSession(value).valid() {
			return fmt.Errorf("%s: the step names no session: %w", c, ErrInvalid)
		}
		size = SessionSize
	case placeholderValue:
		if len(value) > base.MaxKeySize+1 || !isPlaceholder(value) {
			return fmt.Errorf("%s: no stamped put comes before it, so there is no key to store: %w", c, ErrInvalid)
		}
		return nil
	case clusterID:
		size = clusterSize
	}
	if len(value) != size {
		return fmt.Errorf("%s: unexpected value of %d bytes: %w", c, len(value), ErrInvalid)
	}
	return nil
}

func keyError(c OpCode, n int) error {
	if n == 0 {
		return fmt.Errorf("%s: empty routing key: %w", c, ErrInvalid)
	}
	return fmt.Errorf("%s: key of %d bytes, at most %d: %w", c, n-1, base.MaxKeySize, ErrInvalid)
}

func checkRange(c OpCode, lo, hi []byte) error {
	if len(hi) == 0 || len(hi) > base.MaxKeySize+1 {
		return keyError(c, len(hi))
	}
	if string(lo) >= string(hi) {
		return fmt.Errorf("%s: start %.64q is not below end %.64q: %w", c, lo, hi, ErrInvalid)
	}
	return nil
}

// ScanArg packs the bounds of one scan page: rows and bytes of keys plus values. 0 means the server's default.
func ScanArg(maxRows, maxBytes uint32) uint64 { return uint64(maxRows)<<32 | uint64(maxBytes) }

// SplitScanArg is the reverse of ScanArg.
func SplitScanArg(a uint64) (maxRows, maxBytes uint32) { return uint32(a >> 32), uint32(a) }

// Code is the outcome of an operation. OK, NotFound and ConditionFailed are results; of the rest only Ambiguous leaves
// open whether a write happened: every other code means that it did not and never will.
type Code uint8

// Codes on the wire.
const (
	OK              Code = 0
	NotFound        Code = 1  // Get: no such key
	ConditionFailed Code = 2  // Arg: current version of the key (0: absent); payload: Failure
	NotLeader       Code = 3  // Arg: store id of the leader, 0 if unknown
	EpochMismatch   Code = 4  // payload: current descriptors, concatenated
	ShardNotFound   Code = 5  // this store has no replica of the shard
	Busy            Code = 6  // Arg: suggested back-off in ms; payload: which limit
	Ambiguous       Code = 7  // payload: why the outcome is unknown
	Invalid         Code = 8  // payload: what is wrong
	Unavailable     Code = 9  // payload: why, e.g. the store shuts down
	TimedOut        Code = 10 // a read that got no quorum in time, or a write that never was proposed
	Failed          Code = 11 // payload: e.g. a checksum mismatch on disk, or a faulted replica
	DiskFull        Code = 12 // a write that adds bytes, for which there is no room; Arg: DiskFullForGood; payload: what still works
	Expired         Code = 13 // the shard does not take the timestamp of the Session; Arg: one that it takes. Says nothing of earlier copies
	Sealed          Code = 14 // a Prepare that is not above the shard's seal floor; Arg: that floor
)

// IsResult reports whether the operation was carried out, whatever it found.
func (c Code) IsResult() bool { return c == OK || c == NotFound || c == ConditionFailed }

// DiskFullForGood as the Arg of DiskFull says that no other leader would have room either: trying again is in vain until
// somebody has made some.
const DiskFullForGood = 1

// String returns the word used in errors and metrics.
func (c Code) String() string {
	names := [...]string{"ok", "not-found", "condition-failed", "not-leader", "epoch-mismatch", "shard-not-found", "busy",
		"ambiguous", "invalid", "unavailable", "timed-out", "failed", "disk-full", "expired", "sealed"}
	if int(c) < len(names) {
		return names[c]
	}
	return fmt.Sprintf("code(%d)", uint8(c))
}

// FlagMore on a scan response says that the page was cut by its bounds: rows may remain in this shard.
const FlagMore uint8 = 1

// FlagNext on a scan response says that its payload ends with Arg bytes of the key at which its work ended; see Response.Page.
const FlagNext uint8 = 1 << 1

// FlagDenied on an Invalid response says that the caller is not allowed to do this. Clients that do not know the flag end the
// operation all the same.
const FlagDenied uint8 = 1 << 2

// FlagMisrouted on an Invalid response says that a key is outside the shard's range, although the epochs agree. It shares its bit
// with FlagOverloaded.
const FlagMisrouted uint8 = 1 << 7

// FlagRecorded on the response of a write says that it comes from the record of its session.
const FlagRecorded uint8 = 1 << 3

// FlagLocked on a Busy response says that a batch over several shards, or a claim, is in the way. On a Sealed response to a Prepare, it
// says that a read snapshot keeps stamped puts out for a moment (C7).
const FlagLocked uint8 = 1 << 4

// FlagDue comes with FlagLocked if a read needs a log entry first, and Arg is its Op.Began from then on. The payload is the Value of an
// Expire if expired rows are in the way. Without one, the shard's timestamp has to rise. Such a response never leaves its node.
const FlagDue uint8 = 1 << 5

// FlagTooLate on a Busy response says that the queue for the request's keys is too long to serve it before its timeout.
const FlagTooLate uint8 = 1 << 6

// FlagContended on the result of a Get with FlagTimestamps says that a writer of the key is waiting, so the row is about to change.
// It shares its bit with FlagTooLate.
const FlagContended uint8 = 1 << 6

// FlagUnordered on the result of a ReadAt says that the shard's versions around At may not be in the order of real time. It shares its
// bit with FlagRecorded.
const FlagUnordered uint8 = 1 << 3

// IsLocked reports whether the response at the front of b, which has a whole header, has FlagLocked.
func IsLocked(b []byte) bool { return b[5]&FlagLocked != 0 }

// ResponseHeaderSize is the fixed part of a response, in bytes:
//
//	0 u32 length of the whole response | 4 u8 code | 5 u8 flags | 6 u16 Lag | 8 u64 request id | 16 u64 arg
//	24 u64 epoch version that served it | 32 payload
const ResponseHeaderSize = 32

// MaxResponseSize bounds one response, in bytes; scan pages are cut well below it.
const MaxResponseSize = 16 << 20

// Response is the outcome of one operation:
//
//	OK of Get      Arg = version, Payload = user value
//	OK of Scan     Payload = rows (see Row), FlagMore; with FlagNext then Arg bytes of a key (see Page)
//	OK of writes   Arg = timestamp given to the write
type Response struct {
	Code    Code
	Flags   uint8
	Lag     Lag
	Node    uint32 // has sent it; a router sets that for a read that may learn a version, and it is no part of the encoding
	Req     uint64
	Arg     uint64
	Version uint64 // Epoch.Version of the descriptor that served the operation
	Payload []byte
}

// Page splits the payload of a scan into its rows and the key at which its work ended, nil without FlagNext. That is set only
// on streams whose sender has said that it understands it, and with FlagMore. Everything up to and with it was looked at or, in
// reverse, everything above it, and it itself if it is the last row. The page may have no rows then.
func (resp *Response) Page() (rows, next []byte) {
	if resp.Flags&FlagNext == 0 {
		return resp.Payload, nil
	}
	n := len(resp.Payload) - int(min(resp.Arg, uint64(len(resp.Payload))))
	return resp.Payload[:n:n], resp.Payload[n:]
}

// Size returns the encoded size in bytes.
func (resp *Response) Size() int { return ResponseHeaderSize + len(resp.Payload) }

// Append encodes the response at the end of buf.
func (resp *Response) Append(buf []byte) []byte {
	buf = resp.AppendHeader(buf, len(resp.Payload))
	return append(buf, resp.Payload...)
}

// AppendHeader encodes only the header for a payload of n bytes that the caller appends itself.
func (resp *Response) AppendHeader(buf []byte, n int) []byte {
	buf = binary.BigEndian.AppendUint32(buf, uint32(ResponseHeaderSize+n))
	buf = append(buf, byte(resp.Code), resp.Flags, byte(resp.Lag>>8), byte(resp.Lag))
	buf = binary.BigEndian.AppendUint64(buf, resp.Req)
	buf = binary.BigEndian.AppendUint64(buf, resp.Arg)
	return binary.BigEndian.AppendUint64(buf, resp.Version)
}

// CodeOf returns the code of the response at the front of b, which has a whole header.
func CodeOf(b []byte) Code { return Code(b[4]) }

// DecodeResponse reads the response at the front of b into resp and returns what follows; Payload points into b.
func DecodeResponse(b []byte, resp *Response) (rest []byte, err error) {
	if len(b) < ResponseHeaderSize {
		return nil, fmt.Errorf("only %d bytes are left, but a response needs at least %d: %w", len(b), ResponseHeaderSize, ErrTruncated)
	}
	total := binary.BigEndian.Uint32(b)
	if total < ResponseHeaderSize || total > MaxResponseSize {
		return nil, fmt.Errorf("the response has %d bytes, want %d to %d: %w", total, ResponseHeaderSize, MaxResponseSize, ErrInvalid)
	}
	if uint64(len(b)) < uint64(total) {
		return nil, fmt.Errorf("the response has %d bytes, but only %d are left: %w", total, len(b), ErrTruncated)
	}
	*resp = Response{
		Code: Code(b[4]), Flags: b[5], Lag: Lag(binary.BigEndian.Uint16(b[6:])),
		Req:     binary.BigEndian.Uint64(b[8:]),
		Arg:     binary.BigEndian.Uint64(b[16:]),
		Version: binary.BigEndian.Uint64(b[24:]),
		Payload: b[ResponseHeaderSize:total:total],
	}
	return b[total:], nil
}

// rowHeaderSize: 0 u16 key length | 2 u8 reserved | 3 u8 length of the expiry, 0 or 8 | 4 u32 value length | 8 u64 version |
// 16 key | value | expiry.
const rowHeaderSize = 16

// Row is one row of a scan page. Key is a routing key.
type Row struct {
	Key     []byte
	Value   []byte
	Version uint64
	Expiry  uint64 // with FlagExpiry; 0: none
}

// Size returns the encoded size in bytes.
func (r *Row) Size() int { return rowHeaderSize + len(r.Key) + len(r.Value) + int(r.expiryLen()) }

func (r *Row) expiryLen() byte { return 8 * byte(min(r.Expiry, 1)) }

// Append encodes the row at the end of buf.
func (r *Row) Append(buf []byte) []byte {
	buf = binary.BigEndian.AppendUint16(buf, uint16(len(r.Key)))
	buf = append(buf, 0, r.expiryLen())
	buf = binary.BigEndian.AppendUint32(buf, uint32(len(r.Value)))
	buf = binary.BigEndian.AppendUint64(buf, r.Version)
	buf = append(buf, r.Key...)
	if buf = append(buf, r.Value...); r.Expiry != 0 {
		buf = binary.BigEndian.AppendUint64(buf, r.Expiry)
	}
	return buf
}

// DecodeRow reads the row at the front of b into r and returns what follows; Key and Value point into b.
func DecodeRow(b []byte, r *Row) (rest []byte, err error) {
	if len(b) < rowHeaderSize {
		return nil, fmt.Errorf("only %d bytes are left, but a row needs at least %d: %w", len(b), rowHeaderSize, ErrTruncated)
	}
	klen, vlen := int(binary.BigEndian.Uint16(b)), binary.BigEndian.Uint32(b[4:])
	if uint64(len(b)) < uint64(rowHeaderSize)+uint64(klen)+uint64(vlen)+uint64(b[3]&8) {
		return nil, fmt.Errorf("a row has a %d-byte key and a %d-byte value, but %d bytes remain: %w", klen, vlen, len(b), ErrTruncated)
	}
	end := rowHeaderSize + klen + int(vlen)
	*r = Row{
		Key:     b[rowHeaderSize : rowHeaderSize+klen : rowHeaderSize+klen],
		Value:   b[rowHeaderSize+klen : end : end],
		Version: binary.BigEndian.Uint64(b[8:]),
	}
	if b[3]&8 != 0 {
		r.Expiry, end = binary.BigEndian.Uint64(b[end:]), end+8
	}
	return b[end:], nil
}

// AppendDescriptors encodes the payload of EpochMismatch.
func AppendDescriptors(buf []byte, ds ...*base.Descriptor) []byte {
	for _, d := range ds {
		buf = d.Append(buf)
	}
	return buf
}

// DecodeDescriptors reads the payload of EpochMismatch.
func DecodeDescriptors(b []byte) ([]*base.Descriptor, error) {
	var out []*base.Descriptor
	for len(b) > 0 {
		d, rest, err := base.DecodeDescriptor(b)
		if err != nil {
			return nil, err
		}
		out, b = append(out, d), rest
	}
	return out, nil
}
