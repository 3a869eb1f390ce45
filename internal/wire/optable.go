package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// OpCode identifies an operation. The numbers are part of the Raft log format, and their order means nothing.
//
// A new operation needs a constant here and a row in opTable. If it computes a key's new value from the old value, as Add does,
// the row is all that a node needs: validation, authorization, the gRPC API and apply read the table.
type OpCode uint8

// Operations. The comment of Op gives the fields of requests, and participant.go gives those of two-phase commit.
const (
	OpGet          OpCode = 1
	OpScan         OpCode = 2
	OpPut          OpCode = 3
	OpDelete       OpCode = 4
	OpDeleteRange  OpCode = 5
	OpBatch        OpCode = 6
	OpReadIndex    OpCode = 7  // a follower asks its leader for a read index
	OpTraceContext OpCode = 8  // not a request; see TraceContext
	OpTransact     OpCode = 9  // a Batch over several shards; the node that receives it coordinates two-phase commit
	OpClaim        OpCode = 10 // makes other writers wait for a transaction that is retrying; changes no state
	OpPrepare      OpCode = 11
	OpSeal         OpCode = 12
	OpResolve      OpCode = 13
	OpForget       OpCode = 14
	OpSettle       OpCode = 15
	OpCheckAbsent  OpCode = 16
	OpCheckPresent OpCode = 17
	OpCheckVersion OpCode = 18 // Arg is the version that the key must have
	OpCheckValue   OpCode = 19 // Value is the value that the key must have
	OpCheckRange   OpCode = 20 // see CheckRange
	OpPutUntil     OpCode = 21 // Arg is the expiry timestamp; 0 means no expiry
	OpPutFor       OpCode = 22 // Arg is the TTL; 0 keeps the expiry
	OpTouch        OpCode = 23 // Arg is the new TTL of a row that must exist
	OpAdd          OpCode = 24
	OpMax          OpCode = 25
	OpMin          OpCode = 26
	OpAppend       OpCode = 27
	OpPutIfGreater OpCode = 28 // compares bytes
	OpExpire       OpCode = 29 // the leader removes expired rows: Key is any key of the shard, Value has a Delete step per row
	OpRotate       OpCode = 30 // the leader removes old request records: Key is any key of the shard, Arg its number of rotations
	OpReplay       OpCode = 31 // writes changes from an archive; see Replay
	OpFenced       OpCode = 32 // puts and deletes under a fencing token; see fenced.go
	OpAddBinary    OpCode = 33 // the row and Value are little-endian numbers of eight bytes; the sum wraps around
	OpSession      OpCode = 34 // see SessionStep
	OpRaise        OpCode = 35 // raises the shard's timestamp; see raise.go
	OpStampUntil   OpCode = 36 // OpPutUntil with a key that gets the version of the commit; see stamped.go
	OpStampFor     OpCode = 37 // the same for OpPutFor
	OpSeen         OpCode = 38 // not a request; see Seen
	OpCount        OpCode = 39 // only in the encoding of a Scan; see Op.Summary
	OpEstimate     OpCode = 40 // the same
	OpOwner        OpCode = 42 // see OwnerStep
	OpIndexUntil   OpCode = 43 // OpPutUntil whose Value is a placeholder, and becomes the key of that stamped put
	OpIndexFor     OpCode = 44 // the same for OpPutFor
)

// opInfo is one row of opTable.
type opInfo struct {
	name    string // in errors, metrics and traces
	is      traits
	operand operand
	flags   uint8  // the flags that a request may have
	field   string // the field of ModifyStep in kv.proto that selects the step

	// A modify step calls one of these functions if its key exists. Otherwise the step stores its operand. Every replica
	// calls them, so they must be deterministic, and must never change once they are released.
	onNumber func(stored, operand int64) (_ int64, why Cause, ok bool)
	onBytes  func(stored, operand []byte) (_ []byte, why Cause, ok bool)
}

// traits says where an operation may appear and how nodes treat it.
type traits uint16

const (
	request    traits = 1 << iota // may appear in a frame
	reads                         // is served from a shard's rows
	writes                        // goes through a Raft log
	nodesOnly                     // clients may not send it
	plain                         // writes keys of one shard at once, without two-phase commit
	queues                        // waits in the lock queue if its keys are locked
	usesClaim                     // Arg is the owner of a claim, or 0
	endsLocks                     // finishes a two-phase commit
	hasSession                    // the router gives it a session, so that a retry is idempotent
	throttled                     // admission control may delay it
	checkStep                     // is a condition in a batch
	writeStep                     // is a write in a batch
	modifies                      // the shard turns the step into a put; see Sub.Modifies
	reveals                       // the step's outcome depends on the row, so the caller needs the right to read
	copiesRow                     // the step writes the stored value again
	stamped                       // the step's Key is a placeholder

	read       = request | reads
	write      = request | writes
	plainWrite = write | plain | queues | hasSession | throttled
	condition  = checkStep | reveals
	timedPut   = writeStep | modifies
	update     = writeStep | modifies | reveals
)

// operand says what the Value of an operation holds.
type operand uint8

const (
	noValue          operand = iota
	userValue                // up to base.MaxValueSize bytes
	number                   // see Number; the row holds decimal digits
	binaryNumber             // eight bytes, as in the row
	rangeEnd                 // the exclusive end of the range that starts at Key
	checkedRange             // see CheckRange
	stepList                 // encoded steps; see Sub
	clusterID                // 16 bytes
	sessionValue             // see SessionStep
	claimValue               // see ClaimValue
	participantValue         // see participant.go
	replayValue              // see Replay
	fencedSteps              // see fenced.go
	raiseValue               // see raise.go
	placeholderValue         // the Key of a stamped put
)

const (
	readFlags  = flagsAnyReplica | FlagTimestamps | FlagExpiry
	pointFlags = FlagSession | FlagIfVersion
	batchFlags = FlagSession | FlagReturnValue

	transactFlags = batchFlags | FlagResent | FlagSharedVersion | FlagAnchored
)

// opTable describes every operation. It has an element for every byte, so that a lookup needs no bounds check.
var opTable = [256]opInfo{
	OpGet:          {name: "get", is: read, flags: readFlags},
	OpScan:         {name: "scan", is: read, operand: rangeEnd, flags: readFlags | FlagReverse | FlagKeysOnly},
	OpReadIndex:    {name: "read-index", is: request | nodesOnly, operand: clusterID},
	OpTraceContext: {name: "trace-context"},
	OpSeen:         {name: "seen"},
	OpCount:        {name: "count"},
	OpEstimate:     {name: "estimate"},

	OpPut:         {name: "put", is: plainWrite | writeStep, operand: userValue, flags: pointFlags},
	OpDelete:      {name: "delete", is: plainWrite | writeStep, flags: pointFlags},
	OpDeleteRange: {name: "delete-range", is: plainWrite | writeStep, operand: rangeEnd, flags: FlagSession},
	OpBatch:       {name: "batch", is: plainWrite | usesClaim, operand: stepList, flags: batchFlags | FlagFixedVersion},
	OpTransact:    {name: "transact", is: write | hasSession | usesClaim, operand: stepList, flags: transactFlags},
	OpClaim:       {name: "claim", is: write | queues | usesClaim, operand: claimValue, flags: FlagLock | FlagNoWait | FlagHolding},
	OpExpire:      {name: "expire", is: write | nodesOnly, operand: stepList},
	OpRotate:      {name: "rotate", is: write | nodesOnly},
	OpRaise:       {name: "raise", is: write | nodesOnly, operand: raiseValue},
	OpReplay:      {name: "replay", is: write | nodesOnly | throttled, operand: replayValue},
	OpFenced:      {name: "fenced", is: write | nodesOnly | plain | queues | throttled, operand: fencedSteps, flags: FlagOwed},

	OpPrepare: {name: "prepare", is: write | nodesOnly | queues | usesClaim | throttled, operand: participantValue,
		flags: FlagNoWait | FlagReturnValue},
	OpSeal:    {name: "seal", is: write | nodesOnly | endsLocks, operand: participantValue},
	OpResolve: {name: "resolve", is: write | nodesOnly | endsLocks, operand: participantValue},
	OpForget:  {name: "forget", is: write | nodesOnly | endsLocks, operand: participantValue},
	OpSettle:  {name: "settle", is: write | nodesOnly, operand: participantValue, flags: FlagSession},

	OpCheckAbsent:  {name: "check-absent", is: condition},
	OpCheckPresent: {name: "check-present", is: condition},
	OpCheckVersion: {name: "check-version", is: condition},
	OpCheckValue:   {name: "check-value", is: condition, operand: userValue},
	OpCheckRange:   {name: "check-range", is: condition, operand: checkedRange},

	OpPutUntil: {name: "put-until", is: timedPut, operand: userValue},
	OpPutFor:   {name: "put-for", is: timedPut, operand: userValue, field: "put"},
	OpTouch:    {name: "touch", is: update | copiesRow, field: "touch", onBytes: concat},
	OpAdd:      {name: "add", is: update, operand: number, field: "add", onNumber: sum},
	OpMax:      {name: "max", is: update, operand: number, field: "max", onNumber: larger},
	OpMin:      {name: "min", is: update, operand: number, field: "min", onNumber: smaller},
	OpAppend:   {name: "append", is: update | copiesRow, operand: userValue, field: "append", onBytes: concat},

	OpPutIfGreater: {name: "put-if-greater", is: update, operand: userValue, field: "put_if_greater", onBytes: ifGreater},
	OpAddBinary:    {name: "add-binary", is: update, operand: binaryNumber, field: "add_binary", onBytes: binarySum},
	OpStampUntil:   {name: "put-stamped", is: timedPut | stamped, operand: userValue},
	OpStampFor:     {name: "put-stamped-for", is: timedPut | stamped, operand: userValue},
	OpSession:      {name: "session", is: checkStep | nodesOnly, operand: sessionValue},
	OpOwner:        {name: "owner", is: checkStep | nodesOnly},
	OpIndexUntil:   {name: "index-stamped", is: timedPut, operand: placeholderValue},
	OpIndexFor:     {name: "index-stamped-for", is: timedPut, operand: placeholderValue},
}

func sum(stored, n int64) (int64, Cause, bool) {
	return stored + n, CauseOverflow, (stored+n > stored) == (n > 0)
}

func larger(stored, n int64) (int64, Cause, bool)  { return max(stored, n), 0, true }
func smaller(stored, n int64) (int64, Cause, bool) { return min(stored, n), 0, true }

func binarySum(stored, n []byte) ([]byte, Cause, bool) {
	if len(stored) != len(n) {
		return nil, CauseNotBinary, false
	}
	return binary.LittleEndian.AppendUint64(nil, binary.LittleEndian.Uint64(stored)+binary.LittleEndian.Uint64(n)), 0, true
}

func concat(stored, suffix []byte) ([]byte, Cause, bool) {
	if len(stored)+len(suffix) > base.MaxValueSize {
		return nil, CauseValueSize, false
	}
	return slices.Concat(stored, suffix), 0, true
}

func ifGreater(stored, value []byte) ([]byte, Cause, bool) {
	return value, CauseCondition, bytes.Compare(value, stored) > 0
}

// ModifyStepOf returns the step that a field of ModifyStep in kv.proto selects, or 0 if there is no such step.
func ModifyStepOf(field string) OpCode {
	for c := range opTable {
		if field != "" && opTable[c].field == field {
			return OpCode(c)
		}
	}
	return 0
}

func (c OpCode) is(t traits) bool { return opTable[c].is&t != 0 }

// String returns the name used in errors and metrics.
func (c OpCode) String() string {
	if name := opTable[c].name; name != "" {
		return name
	}
	return fmt.Sprintf("op(%d)", uint8(c))
}

// CallName returns the name of the unary RPC that does the same as a client's request.
func (c OpCode) CallName() string {
	return map[OpCode]string{
		OpGet: "Get", OpScan: "Scan", OpPut: "Put", OpDelete: "Delete", OpDeleteRange: "DeleteRange",
		OpBatch: "Batch", OpTransact: "Batch", OpClaim: "Claim",
	}[c]
}

// IsRead reports whether the request reads rows of a shard.
func (c OpCode) IsRead() bool { return c.is(reads) }

// IsWrite reports whether the request goes through a Raft log.
func (c OpCode) IsWrite() bool { return c.is(writes) }

// IsPlainWrite reports whether the request writes keys of one shard at once, without two-phase commit.
func (c OpCode) IsPlainWrite() bool { return c.is(plain) }

// OnRange reports whether the operation's Value is the end of a range that starts at its Key.
func (c OpCode) OnRange() bool { return opTable[c].operand == rangeEnd }

// BetweenNodes reports whether only nodes may send the request.
func (c OpCode) BetweenNodes() bool { return c.is(nodesOnly) }

// WaitsForLocks reports whether the write waits in the leader's lock queue while its keys are locked.
func (c OpCode) WaitsForLocks() bool { return c.is(queues) }

// UsesClaim reports whether the request's Arg is the owner of a claim, or 0.
func (c OpCode) UsesClaim() bool { return c.is(usesClaim) }

// EndsLocks reports whether the request finishes a two-phase commit. Such a request bypasses all limits, because the
// requests that use up a limit may be waiting for its locks (T8).
func (c OpCode) EndsLocks() bool { return c.is(endsLocks) }

// GetsSession reports whether the router gives the write a session, which makes its retries idempotent.
func (c OpCode) GetsSession() bool { return c.is(hasSession) }

// Throttled reports whether admission control may delay the write. It never delays a write that adds almost no data and
// that other requests wait for.
func (c OpCode) Throttled() bool { return c.is(throttled) }
