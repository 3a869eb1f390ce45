package wire

import (
	"encoding/binary"
	"fmt"
	"math"
	"time"
)

// A lock is a claim with FlagLock (docs/design/atomic.md#locks). It never enters a log, so its format needs no cluster version.
//
//	request   Key = any key of the shard, Arg = owner, Value = Lock. An empty Value releases the owner's keys in the shard
//	response  OK if the keys are granted, and otherwise ConditionFailed. Arg = Lock.Born, Payload = see Choice

const (
	// FlagLock makes a Claim the lock of a transaction. It shares its bit with FlagKeysOnly.
	FlagLock uint8 = 1 << 2
	// FlagHolding has a plain Claim refused that would wait for a lock, because its sender may have locks itself. It shares its bit with
	// FlagReverse.
	FlagHolding uint8 = 1 << 1

	// FlagHeld comes with FlagLocked if the request must not wait for the lock that is in its way. Its sender has to lock the keys
	// first. The flag shares its bit with FlagMore.
	FlagHeld uint8 = 1 << 0
)

// Lock asks for all keys that its owner wants in one shard. Once it is granted, it replaces the owner's previous one.
//
//	0 u32 hold in ms | 4 u32 timeout in ms | 8 u64 born | 16 u16 choices | 18 u8 mode | 19 u8 client length | client | steps
type Lock struct {
	Hold    time.Duration // how long it lasts unless it is sent again; at most MaxClaim
	Timeout time.Duration // the leader refuses it early if its turn would come later; 0: never
	// Born orders transactions by age. If it is 0, the leader chooses it, and the owner repeats it from then on.
	Born uint64
	// Choices is the number of steps, at the end, of which only the first free one is wanted. It needs FlagNoWait.
	Choices int
	// Yields says that the owner is waiting in another shard, so older transactions may take these keys.
	Yields bool
	// Exclusive keeps other such locks away even from the keys that both only read.
	Exclusive bool
	Client    string // who holds it, for people
	Steps     []byte
}

const (
	lockFixedSize = 20

	lockYields    = 1 << 0
	lockExclusive = 1 << 1
)

// Encode returns the Value of the request.
func (l *Lock) Encode() []byte {
	var mode byte
	if l.Yields {
		mode |= lockYields
	}
	if l.Exclusive {
		mode |= lockExclusive
	}
	client := l.Client[:min(len(l.Client), MaxClientLen)]
	buf := make([]byte, 0, lockFixedSize+len(client)+len(l.Steps))
	buf = binary.BigEndian.AppendUint32(buf, uint32(min(l.Hold, MaxClaim).Milliseconds()))
	buf = binary.BigEndian.AppendUint32(buf, uint32(min(l.Timeout.Milliseconds(), math.MaxUint32)))
	buf = binary.BigEndian.AppendUint64(buf, l.Born)
	buf = binary.BigEndian.AppendUint16(buf, uint16(l.Choices))
	buf = append(append(buf, mode, byte(len(client))), client...)
	return append(buf, l.Steps...)
}

// IsLock reports whether the operation asks for a lock, or releases one.
func (o *Op) IsLock() bool { return o.Code == OpClaim && o.Flags&FlagLock != 0 }

// LockOf decodes a valid request for a lock. The steps point into it.
func LockOf(o *Op) Lock {
	b := o.Value
	return Lock{
		Hold: o.ClaimTime(), Timeout: time.Duration(binary.BigEndian.Uint32(b[4:])) * time.Millisecond,
		Born: binary.BigEndian.Uint64(b[8:]), Choices: int(binary.BigEndian.Uint16(b[16:])),
		Yields: b[18]&lockYields != 0, Exclusive: b[18]&lockExclusive != 0,
		Client: string(b[lockFixedSize : lockFixedSize+int(b[19])]), Steps: stepsOfLock(b),
	}
}

func stepsOfLock(b []byte) []byte {
	if len(b) < lockFixedSize {
		return nil
	}
	return b[min(len(b), lockFixedSize+int(b[19])):]
}

// validateLock checks what precedes the valid steps of a lock.
func validateLock(o *Op) error {
	l, steps := LockOf(o), 0
	for range Steps(l.Steps) {
		steps++
	}
	switch {
	case o.Value[18]&^(lockYields|lockExclusive) != 0:
		return fmt.Errorf("lock: mode %#x: %w", o.Value[18], ErrUnknown)
	case l.Born > math.MaxInt64:
		return fmt.Errorf("lock: %d is not a timestamp: %w", l.Born, ErrInvalid)
	case l.Choices > min(steps, MaxChoices), l.Choices > 0 && o.Flags&FlagNoWait == 0:
		return fmt.Errorf("lock: %d choices among %d steps, or a choice that may wait: %w", l.Choices, steps, ErrInvalid)
	}
	return nil
}

// MaxChoices bounds Lock.Choices.
const MaxChoices = 256

// Choice returns the payload that names the first free one of a lock's choices. If none is free, the payload is empty.
func Choice(i int) []byte { return binary.BigEndian.AppendUint16(nil, uint16(i)) }

// ChoiceOf is the reverse of Choice.
func ChoiceOf(payload []byte) (i int, ok bool) {
	if len(payload) != 2 {
		return 0, false
	}
	return int(binary.BigEndian.Uint16(payload)), true
}

// OwnerStep returns the step by which a group commit uses a member's claim in the shard of a key, as if Op.Arg were the owner.
func OwnerStep(key []byte, owner uint64) Sub { return Sub{Code: OpOwner, Key: key, Arg: owner} }

// OwnersOf returns the owners that the OwnerSteps among valid steps name.
func OwnersOf(steps []byte) (owners []uint64) {
	for _, s := range Steps(steps) {
		if n := len(owners); s.Code == OpOwner && (n == 0 || owners[n-1] != s.Arg) {
			owners = append(owners, s.Arg)
		}
	}
	return owners
}
