package router

import (
	"context"
	"errors"
	"math"
	"math/bits"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// sessions gives out the slots of a Router, one for each write in flight (docs/design/atomic.md#sessions).
type sessions struct {
	pools [256]slotPool // by shard
}

// slotPool holds slots. Any slot would do for any shard. But a shard pays for each record that it writes, and neighbouring
// slots share one. So a shard always gets the same slots, and the lowest one that is free.
type slotPool struct {
	mu          sync.Mutex
	first       uint64   // id of the first slot; the others follow
	sequences   []uint64 // the last of each slot
	taken       []uint64 // a bit for each slot
	quarantined []uint64 // taken slots of writes with an unknown outcome, the oldest first
}

func (p *slotPool) take() wire.Session {
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.first == 0 {
		p.first = rand.Uint64() &^ (wire.SlotsPerRecord - 1)
	}
	word := slices.IndexFunc(p.taken, func(w uint64) bool { return w != math.MaxUint64 })
	if word < 0 {
		word, p.taken, p.sequences = len(p.taken), append(p.taken, 0), append(p.sequences, make([]uint64, 64)...)
	}
	n := 64*word + bits.TrailingZeros64(^p.taken[word])
	p.taken[word] |= 1 << (n % 64)
	p.sequences[n]++
	return wire.Session{Slot: p.first + uint64(n), Sequence: p.sequences[n]}
}

func (p *slotPool) giveBack(used wire.Session) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.freeLocked(used.Slot)
}

func (p *slotPool) freeLocked(slot uint64) {
	n := slot - p.first
	p.taken[n/64] &^= 1 << (n % 64)
}

// maxQuarantined bounds the quarantined slots of a pool, and with them the extra session records of a shard.
const maxQuarantined = 1024

// quarantine keeps the slot of a write with an unknown outcome from later writes, whose results would replace the one that Resolve
// asks for.
func (p *slotPool) quarantine(used wire.Session) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.quarantined = append(p.quarantined, used.Slot); len(p.quarantined) > maxQuarantined {
		p.freeLocked(p.quarantined[0])
		p.quarantined = p.quarantined[1:]
	}
}

// openSession gives a write of user keys a session, before its first attempt.
func (r *Router) openSession(req *request, now time.Time) {
	op := &req.call.op
	if !op.Code.GetsSession() || op.HasSession() || op.Key[0] != base.SpaceUser {
		return
	}
	req.slots = &r.sessions.pools[uint64(op.Shard)%uint64(len(r.sessions.pools))]
	op.Flags, op.Session = op.Flags|wire.FlagSession, req.slots.take()
	op.Session.Born = max(1, wire.TimestampAt(now)+req.entry.skew.Load())
}

// repeatable reports whether the operation may be sent again when its outcome is not known.
func (req *request) repeatable() bool {
	op := &req.call.op
	return !op.Code.IsWrite() || op.HasSession() || op.Code.EndsLocks() || op.Code == wire.OpClaim
}

func isHeld(resp *wire.Response) bool { return resp.Code == wire.Busy && resp.Flags&wire.FlagHeld != 0 }

// handleSession acts on the responses that concern sessions and parts, and reports whether a was one.
func (r *Router) handleSession(ctx context.Context, req *request, resp *wire.Response) bool {
	op := &req.call.op
	switch {
	case req.barrier:
		return req.handleBarrier(resp)
	case isHeld(resp) && req.unsure == nil:
		req.fail(ErrUnavailable, ErrHeld)
	case isHeld(resp): // it has to find out what its earlier copy has done, so it keeps its session while it waits for its turn
		if awaitTurn, ok := ctx.Value(awaitTurnKey{}).(func() error); ok {
			req.leaveWindow()
			_ = awaitTurn() // the next attempt decides
		}
		return false
	case op.Code.BetweenNodes() && (resp.Code == wire.Expired || resp.Code == wire.Sealed || resp.Flags&wire.FlagRecorded != 0),
		op.Code == wire.OpPrepare && resp.Flags&wire.FlagLocked != 0 && op.Flags&wire.FlagNoWait != 0:
		req.over, req.response = true, *resp // the coordinator decides
	case resp.Code == wire.Expired && req.slots != nil:
		req.entry.skew.Store(resp.Arg - wire.TimestampAt(time.Now()))
		if req.unsure != nil { // with another timestamp it might happen twice (A3)
			req.fail(ErrAmbiguous, errors.New("the shard no longer has the session record of this write"))
			break
		}
		r.metrics.retries.WithLabelValues(resp.Code.String()).Inc()
		op.Session.Born, req.delay = resp.Arg, req.pacer.next(repair, resp, &r.cfg)
	default:
		return false
	}
	return true
}
