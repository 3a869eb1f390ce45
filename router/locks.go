package router

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

var (
	// ErrHeld marks the ErrUnavailable of a request that must not wait for a transaction's lock; see wire.FlagHeld.
	ErrHeld = errors.New("a transaction has locked the keys")
	// ErrLockTimeout marks the ErrUnavailable of a wait for a lock that has reached its deadline.
	ErrLockTimeout = errors.New("other transactions have held the keys until the deadline; see `shardctl locks`")
	// ErrLockLost says that another transaction has keys that this one had locked.
	ErrLockLost = errors.New("the transaction has lost a lock")
)

// Locks has the keys that one transaction has locked (docs/design/atomic.md#locks). Other writers of these keys wait for it. Leaders
// keep locks in memory, so a lock may be lost at any time, and only progress depends on it.
//
// The exported fields are all of its state, so a token can carry it to another node. Each request names all keys of its shard. It can
// therefore be repeated, and restores a lock that an election or a split has ended. Locks is not safe for concurrent use.
type Locks struct {
	Owner uint64 // Arg of the Batch that commits the transaction
	Born  uint64 // its age, which the first leader gives it; a later run of the transaction keeps it
	Steps []byte // on the keys, without values; those on ranges that are only read come first
	// Exclusive, Client and Hold are as in wire.Lock. The owner must call Renew before Hold has passed.
	Exclusive bool
	Client    string
	Hold      time.Duration
	// Deadline lets a leader refuse a wait that would not end in time, with ErrOverloaded. It may be zero.
	Deadline time.Time

	r     *Router
	known map[string]bool // the encoded Steps; nil until it is needed
}

// NewLocks returns Locks without keys.
func (r *Router) NewLocks() *Locks {
	return &Locks{r: r, Owner: rand.Uint64() | 1, Hold: wire.MaxClaim}
}

// LockSteps returns steps that lock routing keys as a write does.
func LockSteps(keys ...[]byte) (steps []byte) {
	for _, key := range keys {
		steps = (&wire.Sub{Code: wire.OpDelete, Key: key}).Append(steps)
	}
	return steps
}

// WithoutSharedWrites returns valid steps without the additions and stamped puts. Many transactions make those at once, and a lock on
// their keys would stop that.
func WithoutSharedWrites(steps []byte) (rest []byte) {
	for _, s := range wire.Steps(steps) {
		if !s.Adds() && !s.IsStamped() {
			rest = s.Append(rest)
		}
	}
	return rest
}

// bare returns the smallest step with the same footprint. It needs no disk space, and no right that s does not need.
func bare(s wire.Sub) wire.Sub {
	switch {
	case s.Code == wire.OpCheckRange:
		return wire.CheckRange(s.Key, s.End(), 0, 0)
	case s.Code == wire.OpDeleteRange:
		return s
	case s.IsStamped():
		return wire.Sub{Code: wire.OpStampUntil, Key: s.Key}
	case s.IsWrite():
		return wire.Sub{Code: wire.OpDelete, Key: s.Key}
	}
	return wire.Sub{Code: wire.OpCheckVersion, Key: s.Key}
}

// has reports whether a bare step, or a write of its key, is among the Steps.
func (l *Locks) has(s wire.Sub) bool {
	if l.known == nil {
		l.known = make(map[string]bool)
		for _, s := range wire.Steps(l.Steps) {
			l.known[string(s.Append(nil))] = true
		}
	}
	return l.known[string(s.Append(nil))] || s.Code == wire.OpCheckVersion && l.known[string(LockSteps(s.Key))]
}

// Covers reports whether the keys of some valid steps have all been locked.
func (l *Locks) Covers(steps []byte) bool {
	for _, s := range wire.Steps(steps) {
		if !l.has(bare(s)) {
			return false
		}
	}
	return true
}

// add puts the keys of valid steps among the Steps, and returns the previous ones.
func (l *Locks) add(steps []byte) (before []byte) {
	var ranges, others []byte
	for _, s := range wire.Steps(steps) {
		if s.Code.BetweenNodes() {
			continue
		}
		if s = bare(s); l.has(s) {
			continue
		}
		l.known[string(s.Append(nil))] = true
		if s.Code == wire.OpCheckRange {
			ranges = s.Append(ranges)
		} else {
			others = s.Append(others)
		}
	}
	before, l.Steps = l.Steps, slices.Concat(ranges, l.Steps, others)
	return before
}

// Acquire locks the keys of valid steps, and waits for them until the deadline. Errors are *Error, and add no key.
func (l *Locks) Acquire(ctx context.Context, steps []byte) error {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, l.r.cfg.OpTimeout)
		defer cancel()
	}
	deadline, _ := ctx.Deadline()
	before := l.add(steps)
	for waited := false; ; waited = true {
		granted, err := l.request(ctx, true)
		if granted {
			return nil
		}
		if e, failed := errors.AsType[*Error](err); failed {
			if waited && e.Kind == ErrUnavailable && time.Until(deadline) < finalLook {
				e.Reason = fmt.Errorf("%w: %w", context.DeadlineExceeded, ErrLockTimeout)
			}
			l.Revert(ctx, before)
			return e
		}
	}
}

// Poll is one round of Acquire, which waits for about a second at most. Until it reports true, the caller repeats it at once, or calls
// Release. Without steps, it waits for the keys that it has asked for before.
func (l *Locks) Poll(ctx context.Context, steps []byte) (granted bool, err error) {
	before := l.add(steps)
	if granted, err = l.request(ctx, true); err != nil {
		l.Revert(ctx, before)
	}
	return granted, err
}

// Try locks the keys of valid steps if all of them are free, and otherwise none. Errors are *Error.
func (l *Locks) Try(ctx context.Context, steps []byte) (granted bool, err error) {
	before := l.add(steps)
	if granted, err = l.request(ctx, false); !granted {
		l.Revert(ctx, before)
	}
	return granted, err
}

// Renew keeps the locks for another Hold, and restores the lost ones that are free.
func (l *Locks) Renew(ctx context.Context) { _, _ = l.request(ctx, false) }

// Release gives all keys up, even if ctx has ended.
func (l *Locks) Release(ctx context.Context) { l.Revert(ctx, nil) }

// request asks for all Steps, and may wait in one shard.
func (l *Locks) request(ctx context.Context, wait bool) (granted bool, err error) {
	for err = ErrCrossShard; errors.Is(err, ErrCrossShard); {
		var pieces []Piece
		if pieces, err = l.r.Divide(ctx, l.Steps); err == nil {
			granted, err = l.requestPieces(ctx, pieces, wait)
		}
	}
	return granted, err
}

func (l *Locks) requestPieces(ctx context.Context, pieces []Piece, wait bool) (granted bool, err error) {
	if wait && len(pieces) == 1 {
		return l.await(ctx, &pieces[0])
	}
	taken, err := l.try(ctx, pieces, false)
	if err != nil || taken < 0 || !wait {
		return err == nil && taken < 0, err
	}
	if _, err := l.try(ctx, slices.Delete(slices.Clone(pieces), taken, taken+1), true); err != nil { // T28
		return false, err
	}
	if granted, err := l.await(ctx, &pieces[taken]); !granted {
		return false, err
	}
	taken, err = l.try(ctx, pieces, false)
	return err == nil && taken < 0, err
}

func (l *Locks) op(key []byte, flags uint8, asked wire.Lock) wire.Op {
	asked.Hold, asked.Born, asked.Exclusive, asked.Client = l.Hold, l.Born, l.Exclusive, l.Client
	if !l.Deadline.IsZero() {
		asked.Timeout = max(time.Until(l.Deadline), time.Millisecond)
	}
	return wire.Op{Code: wire.OpClaim, Flags: wire.FlagLock | flags, Key: key, Arg: l.Owner, Value: asked.Encode()}
}

// note takes the outcome of a request, and returns its error. A lock writes nothing, so no such error is ambiguous.
func (l *Locks) note(resp wire.Response, err error) (granted bool, _ error) {
	if e, failed := errors.AsType[*Error](err); failed {
		if e.Kind == ErrAmbiguous {
			e.Kind = ErrUnavailable
		} else if e.Kind == ErrInvalid && e.Attempts > 0 {
			e.Reason = fmt.Errorf("%w (if the cluster is being upgraded, locks work once all nodes have this release)", e.Reason)
		}
		return false, e
	}
	l.Born = cmp.Or(l.Born, resp.Arg)
	return resp.Code == wire.OK, nil
}

func (l *Locks) await(ctx context.Context, p *Piece) (granted bool, err error) {
	return l.note(l.r.Do(ctx, l.op(p.Span.Start, 0, wire.Lock{Steps: p.Steps})))
}

// try asks for pieces without waiting, and returns the index of the first that is taken, or -1.
func (l *Locks) try(ctx context.Context, pieces []Piece, yields bool) (taken int, err error) {
	ops := make([]wire.Op, len(pieces))
	for i, p := range pieces {
		ops[i] = l.op(p.Span.Start, wire.FlagNoWait, wire.Lock{Steps: p.Steps, Yields: yields})
	}
	responses, errs := l.r.DoMany(ctx, ops)
	taken = -1
	for i := range slices.Backward(ops) {
		granted, failure := l.note(responses[i], errs[i])
		if err = cmp.Or(failure, err); !granted {
			taken = i
		}
	}
	return taken, err
}

// Revert gives up all keys but those of earlier Steps, even if ctx has ended. A lock that it cannot reach ends by itself.
func (l *Locks) Revert(ctx context.Context, to []byte) {
	all := l.Steps
	if len(all) == len(to) {
		return
	}
	l.Steps, l.known = to, nil
	ctx, cancel := contextToUnclaim(ctx)
	defer cancel()
	pieces, _ := l.r.Divide(ctx, all)
	ops := make([]wire.Op, len(pieces))
	for i, p := range pieces {
		ops[i] = wire.Op{Code: wire.OpClaim, Flags: wire.FlagLock, Key: p.Span.Start, Arg: l.Owner}
		if kept := stepsWithin(to, p.Span); kept != nil {
			ops[i] = l.op(p.Span.Start, wire.FlagNoWait, wire.Lock{Steps: kept})
		}
	}
	l.r.DoMany(ctx, ops)
}

func stepsWithin(steps []byte, span wire.Span) (in []byte) {
	for _, s := range wire.Steps(steps) {
		if s, ok := s.Within(span.Start, span.End); ok {
			in = s.Append(in)
		}
	}
	return in
}

// firstChoices is the number of rows that First looks at before it knows that many are taken.
const firstChoices = 32

// First locks the first row of a span that nobody has locked, not even l, and returns its key, or nil. It waits for no lock. The row may
// be deleted just before it is locked, so First calls exists to read it, and otherwise goes on. Other errors are ErrLockLost or *Error.
func (l *Locks) First(ctx context.Context, span wire.Span, exists func(key []byte) (bool, error)) ([]byte, error) {
	for limit := firstChoices; span.Contains(span.Start); {
		var choices [][]byte
		rows, rest := 0, span
		for row, err := range l.r.Scan(ctx, span.Start, span.End, ScanOptions{KeysOnly: true, Limit: limit}) {
			if err != nil {
				return nil, err
			}
			if len(l.Steps) == 0 || !l.has(wire.Sub{Code: wire.OpDelete, Key: row.Key}) {
				choices = append(choices, bytes.Clone(row.Key))
			}
			rows++
			if rows == limit {
				rest.Start = successor(row.Key)
			}
		}
		before := l.Steps
		key, err := l.choose(ctx, choices)
		if err != nil || key == nil && rows < limit {
			return nil, err
		}
		if key == nil {
			span, limit = rest, min(2*limit, wire.MaxChoices)
			continue
		}
		if found, err := exists(key); found || err != nil {
			return key, err
		}
		l.Revert(ctx, before)
		span.Start = successor(key)
	}
	return nil, nil
}

// choose locks the first free one of some ascending keys, and returns it, or nil.
func (l *Locks) choose(ctx context.Context, keys [][]byte) ([]byte, error) {
	for len(keys) > 0 {
		rt, err := l.r.Locate(ctx, keys[0])
		if err != nil {
			return nil, err
		}
		n, _ := slices.BinarySearchFunc(keys, rt.Desc.End, bytes.Compare)
		steps := append(stepsWithin(l.Steps, wire.Span{Start: rt.Desc.Start, End: rt.Desc.End}), LockSteps(keys[:n]...)...)
		resp, err := l.r.Do(ctx, l.op(keys[0], wire.FlagNoWait, wire.Lock{Steps: steps, Choices: n}))
		granted, err := l.note(resp, err)
		switch i, chosen := wire.ChoiceOf(resp.Payload); {
		case errors.Is(err, ErrCrossShard):
		case err != nil:
			l.Revert(ctx, l.add(LockSteps(keys[0]))) // the request may have been granted
			return nil, err
		case !chosen || i >= n:
			keys = keys[n:]
		case !granted: // the choice is free, so an earlier key is not
			return nil, ErrLockLost
		default:
			l.add(LockSteps(keys[i]))
			return keys[i], nil
		}
	}
	return nil, nil
}

// StepOfScan returns the step that locks what a scan of so many rows will read. Rows may be deleted before it is locked, so it reaches to
// the end of the shard of the last one. With 0 rows, it has the whole span. Errors are *Error.
func (r *Router) StepOfScan(ctx context.Context, span wire.Span, rows int, reverse bool) ([]byte, error) {
	if rows == 0 {
		return new(wire.CheckRange(span.Start, span.End, 0, 0)).Append(nil), nil
	}
	n := 0
	for row, err := range r.Scan(ctx, span.Start, span.End, ScanOptions{KeysOnly: true, Reverse: reverse, Limit: rows}) {
		if err != nil {
			return nil, err
		}
		n++
		if n < rows {
			continue
		}
		rt, err := r.Locate(ctx, row.Key)
		if err != nil {
			return nil, err
		}
		if reverse {
			span, _ = span.Within(rt.Desc.Start, span.End)
		} else {
			span, _ = span.Within(span.Start, rt.Desc.End)
		}
	}
	return r.StepOfScan(ctx, span, 0, reverse)
}

// awaitTurnKey is the context key of the function with which Commit locks the keys of its batch.
type awaitTurnKey struct{}

// Commit runs the Batch that commits the transaction. If another lock is in the way of a key that l lacks, it locks the keys of the
// batch, and sends it again. Afterwards, l has only the keys that the commit has not released. Errors are as from Do.
func (l *Locks) Commit(ctx context.Context, op wire.Op) (wire.Response, error) {
	if len(l.Steps) > 0 {
		op.Arg = l.Owner
	}
	l.Hold = wire.MaxClaim
	if op.Arg == 0 {
		return l.r.Do(ctx, op)
	}
	return l.commitAsOwner(ctx, op)
}

func (l *Locks) commitAsOwner(ctx context.Context, op wire.Op) (wire.Response, error) {
	refusals := 0
	awaitTurn := func() error {
		if refusals++; refusals == 1 {
			return l.Acquire(ctx, WithoutSharedWrites(op.Value))
		}
		op.SharesVersion = false // a group would wait for these locks
		return l.Acquire(ctx, op.Value)
	}
	sending := context.WithValue(ctx, awaitTurnKey{}, awaitTurn)
	resp, err := l.r.Do(sending, op)
	for op.Arg != 0 && errors.Is(err, ErrHeld) {
		if err = awaitTurn(); errors.Is(err, ErrInvalid) || errors.Is(err, ErrDenied) { // it can wait as any batch does
			l.Release(ctx)
			op.Arg = 0
		} else if err != nil {
			return resp, err
		}
		resp, err = l.r.Do(sending, op)
	}
	if len(l.Steps) > 0 && err == nil && resp.Code == wire.OK && resp.Flags&wire.FlagRecorded == 0 {
		l.committed(op.Value)
	}
	return resp, err
}

// committed notes that a batch of the owner has committed. That has ended the locks in all its shards, so Release can skip them.
func (l *Locks) committed(steps []byte) {
	var left []byte
	keys := wire.KeysOf(steps)
	for _, s := range wire.Steps(l.Steps) {
		if !keys.Covers(s.Span()) {
			left = s.Append(left)
		}
	}
	l.Steps, l.known = left, nil
}
