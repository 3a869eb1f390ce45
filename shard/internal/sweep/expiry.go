// Package sweep decides when a store removes expired rows and old request records, and how many at a time. It takes times and what
// the store has found, and returns what to do. It reads no disk and no clock, and starts no goroutine.
//
// Expired rows are found in the store's index of expiries, by two passes. The first goes over each entry once, when it is due. The
// second goes over the entries that stay behind, until they are gone. Times in the index are timestamps of package wire.
package sweep

import (
	"bytes"
	"slices"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/wire"
)

const (
	ExpireBytes      = 64 << 10 // about the most of one Expire
	expireStepBytes  = 16       // about what it takes for a row beside the key
	ExpireValueBytes = 4 << 20  // of its rows, which apply has to read
	// RoundBytes of the index are swept together. Each round waits in line with the writers; with little in it, rows would expire
	// faster than a busy node removes them.
	RoundBytes = 1 << 20

	// While the sweeper yields, an Expire holds YieldingBytes and is followed by a pause. That ends for rows that are
	// YieldUntilLate overdue, so that the sweeper keeps up with any rate of expiries that it could keep up with at full speed.
	YieldingBytes  = ExpireBytes / 16
	YieldUntilLate = time.Second

	// MaxPasses run at once, enough to outlast one that waits for its timeout. If each waited for the one before, a stall of the
	// disk would count twice for the rows that fall due during it, and a shard without a quorum would delay all others.
	MaxPasses = int(Timeout/Interval) + 1

	Interval     = 100 * time.Millisecond // at least from pass to pass, so that many rows share an entry
	Timeout      = 500 * time.Millisecond // for which a pass waits for one Expire
	Horizon      = time.Minute            // how far a pass looks ahead, and how late a step of the clock is noticed
	recheckAfter = time.Second            // by then the leader has removed a row, and its entry here with it
)

func timestamps(d time.Duration) uint64 {
	return uint64(d.Milliseconds()) * (wire.TimestampSecond / 1000)
}

// Range holds the expiries of [From, To).
type Range struct{ From, To uint64 }

// Cursor is the position of the first pass. The zero value starts at the beginning of the index.
type Cursor struct{ next uint64 }

// Take returns the range that is due, and moves past it. If nothing is due, it returns how long to wait instead. entered is the
// earliest expiry that has entered the index since the last call.
func (c *Cursor) Take(entered, now uint64) (due Range, wait time.Duration, ok bool) {
	c.next = min(c.next, entered)
	if c.next > now {
		return Range{}, min(wire.TimeOf(c.next).Sub(wire.TimeOf(now)), Horizon), false
	}
	due, c.next = Range{c.next, now + 1}, now+1
	return due, 0, true
}

// Ahead returns the range in which to look for the next entry after a pass.
func Ahead(now uint64) Range { return Range{now + 1, now + timestamps(Horizon)} }

// Skip moves to the first of the entries that were found ahead, or to the end of that range.
func (c *Cursor) Skip(ahead Range, found []engine.Expiring) {
	c.next = ahead.To
	if len(found) > 0 {
		c.next = found[0].Expiry
	}
}

// Recheck returns the range of a second pass. left is the lowest expiry that has stayed behind, and the first pass has seen all
// entries below swept. If more is true, the entries from rest on are too young, and need a later pass.
func Recheck(left, swept, now uint64) (r Range, rest uint64, more bool) {
	to := min(swept, now-timestamps(recheckAfter))
	return Range{left, to}, max(left, to), to < swept || left >= to
}

// RecheckPause returns the pause before a second pass, if the one before took so long.
func RecheckPause(took time.Duration) time.Duration {
	return recheckAfter/2 + min(4*took, 10*recheckAfter)
}

// Portion returns how many of the entries go into the next Expire, and whether a pause follows it. contended says that foreground
// requests are delayed. entries is in the order of the index, and not empty.
func Portion(entries []engine.Expiring, contended bool, now time.Time) (n int, yields bool) {
	limit := ExpireBytes
	yields = contended && now.Sub(wire.TimeOf(entries[0].Expiry)) < YieldUntilLate
	if yields {
		limit = YieldingBytes
	}
	for size := 0; n < len(entries) && size < limit; n++ {
		size += len(entries[n].Key) + expireStepBytes
	}
	return n, yields
}

// AppendStep adds a row to the steps of an Expire.
func AppendStep(steps, key []byte) []byte {
	return (&wire.Sub{Code: wire.OpDelete, Key: key}).Append(steps)
}

// Steps returns the steps of an Expire for some rows. It sorts the rows by key, because neighbours share their blocks.
func Steps(rows []engine.Expiring) (steps []byte) {
	slices.SortFunc(rows, func(a, b engine.Expiring) int { return bytes.Compare(a.Key, b.Key) })
	for _, row := range rows {
		steps = AppendStep(steps, row.Key)
	}
	return steps
}
