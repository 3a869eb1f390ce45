package wire

// FlagLowPriority on a write asks that it yield to other writes. It shares its bit with FlagStale.
//
// The flag exists only on streams to nodes that have announced support for it. The node removes it on arrival, because the bytes of
// an operation enter the Raft log, and Validate rejects it. Op.Low stands for it everywhere else.
const FlagLowPriority uint8 = 1 << 4

// FlagOverloaded on a Busy response says that the shard has more writes than it can serve in time. The sender should keep fewer
// writes in flight to it.
const FlagOverloaded uint8 = 1 << 7

// HasPriority reports whether the request is a write that can have low priority.
func (c OpCode) HasPriority() bool { return c.Throttled() || c == OpTransact }

// Sheddable reports whether the write may be delayed or rejected under overload without keeping other writers waiting: it holds
// neither locks nor a claim.
func (o *Op) Sheddable() bool {
	return (o.Code.IsPlainWrite() || o.Code == OpTransact) && !(o.Code.UsesClaim() && o.Arg != 0)
}

// MarkLow sets FlagLowPriority in the encoded write at the front of b.
func MarkLow(b []byte) { b[5] |= FlagLowPriority }

// UnmarkLow removes FlagLowPriority from the encoded operation at the front of b, and reports whether it was there.
func UnmarkLow(b []byte) bool {
	if !OpCode(b[4]).HasPriority() || b[5]&FlagLowPriority == 0 {
		return false
	}
	b[5] &^= FlagLowPriority
	return true
}

// EntryHint tells the followers of a shard whether their background work should yield to the writes of an entry. It has no effect
// on apply.
type EntryHint uint8

// The hints.
const (
	HintNone       EntryHint = 0
	HintBackground EntryHint = 0x10 // the entry has no foreground write
	HintSlow       EntryHint = 0x20 // it has foreground writes, and those are slow at its leader
)

// HintOf returns the hint of an entry whose data has a whole header.
func HintOf(data []byte) EntryHint { return EntryHint(data[2]) }

func (h EntryHint) known() bool { return h == HintNone || h == HintBackground || h == HintSlow }
