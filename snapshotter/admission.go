package snapshotter

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/freespace"
)

var (
	errTooMany = errors.New("too many snapshots are waiting for a slot")
	errBusy    = errors.New("no slot was free in time")
)

// admission gives out the receiver's slots and staging bytes: recovery first, then who asked first. Only the first in
// line is looked at, so that a big snapshot is not overtaken for ever by small ones.
type admission struct {
	places int
	bytes  uint64

	mu struct {
		sync.Mutex
		slots     int
		usedSlots int
		usedBytes uint64
		waiting   []*ticket
	}
}

// ticket is one request for a slot, and for bytes unless they are held already.
type ticket struct {
	priority Priority
	bytes    uint64
	granted  chan struct{}
}

func newAdmission(slots, places int, bytes uint64) *admission {
	a := &admission{places: places, bytes: bytes}
	a.mu.slots = slots
	return a
}

// setSlots changes the number of slots. Snapshots that have one keep it.
func (a *admission) setSlots(n int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.slots = n
	a.serveLocked()
}

// enter waits for a slot and, beside it, bytes of staging, at most for timeout. It fails with errTooMany, errBusy or
// the context's cause.
func (a *admission) enter(ctx context.Context, p Priority, bytes uint64, timeout time.Duration) error {
	t := &ticket{priority: p, bytes: bytes, granted: make(chan struct{})}
	a.mu.Lock()
	at := len(a.mu.waiting)
	for at > 0 && a.mu.waiting[at-1].priority < p {
		at--
	}
	a.mu.waiting = slices.Insert(a.mu.waiting, at, t)
	a.serveLocked()
	var crowded *ticket
	if n := len(a.mu.waiting); n > a.places { // the last in line goes, which need not be this one
		crowded = a.mu.waiting[n-1]
		a.mu.waiting = a.mu.waiting[:n-1]
	}
	a.mu.Unlock()
	if crowded != nil {
		crowded.priority = crowdedOut
		close(crowded.granted)
	}

	timer := time.NewTimer(timeout)
	defer timer.Stop()
	var cause error
	select {
	case <-t.granted:
		if t.priority == crowdedOut {
			return errTooMany
		}
		return nil
	case <-timer.C:
		cause = errBusy
	case <-ctx.Done():
		cause = context.Cause(ctx)
	}
	a.mu.Lock()
	i := slices.Index(a.mu.waiting, t)
	if i >= 0 {
		a.mu.waiting = slices.Delete(a.mu.waiting, i, i+1)
		a.serveLocked()
	}
	a.mu.Unlock()
	if i >= 0 {
		return cause
	}
	<-t.granted // decided meanwhile
	if t.priority == crowdedOut {
		return errTooMany
	}
	a.leave(bytes)
	return cause
}

// crowdedOut marks a ticket that lost its place; it is set before granted is closed.
const crowdedOut Priority = 0xff

// leave gives a slot back, and bytes.
func (a *admission) leave(bytes uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.usedSlots--
	a.mu.usedBytes -= bytes
	a.serveLocked()
}

// resize changes what one snapshot has reserved, without waiting, once its true size is known; also to give bytes back.
func (a *admission) resize(from, to uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.usedBytes += to - from
	a.serveLocked()
}

func (a *admission) serveLocked() {
	for len(a.mu.waiting) > 0 {
		t := a.mu.waiting[0]
		fits := t.bytes == 0 || a.mu.usedBytes == 0 || a.mu.usedBytes+t.bytes <= a.bytes
		if a.mu.usedSlots >= a.mu.slots || !fits {
			return
		}
		a.mu.waiting = a.mu.waiting[1:]
		a.mu.usedSlots++
		a.mu.usedBytes += t.bytes
		close(t.granted)
	}
}

// state returns slots and bytes in use, and how many wait.
func (a *admission) state() (slots int, bytes uint64, waiting int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.mu.usedSlots, a.mu.usedBytes, len(a.mu.waiting)
}

// Room on the receiver's disk. What all snapshots in flight have announced and not brought yet is taken for used. A new
// replica could be on another store: it must leave the low limit free, below which this one gives its leaderships away and
// its leaders refuse writes. A voter can be nowhere else, and its shard is short of a replica until it has caught up, so
// it may go below that. It stays in the upper half of what is above the critical limit: under that the store follows no
// log any more, and the repair of one shard would cost all others a replica. What was granted is held to the same, should
// the disk fill up by other means meanwhile; what was staged is deleted then.

// reserveSpace promises a snapshot room for total bytes, of which it may have brought some, or says why there is none. Whoever is
// told so has taken nothing, and does no harm to what is in flight.
func (s *Service) reserveSpace(sn *session, m *engine.SnapshotMeta, total uint64) *refusal {
	rank, name := freespace.Deferrable, "disk-low"
	if rep, ok := m.Desc.Replica(m.To); ok && rep.Role != base.RoleLearner {
		rank, name = freespace.Urgent, voterLimitName
	}
	if sn.reservation == nil {
		sn.reservation = s.cfg.Engine.SpaceAccount().Open()
	}
	return s.noRoom(sn.reservation.Reserve(rank, total-min(total, sn.bytes)), name)
}

// checkReservation says why the rest of a snapshot, whose next chunk has the given size, does not fit any more. It returns nil if it does.
func (s *Service) checkReservation(sn *session, chunk uint64) *refusal {
	_, err := sn.reservation.MayWrite(max(sn.reservation.Left(), chunk))
	return s.noRoom(err, voterLimitName)
}

const voterLimitName = "limit for voters that catch up, halfway between disk-low and disk-critical"

// noRoom turns the result of a reservation into a refusal, or into nil.
func (s *Service) noRoom(err error, limitName string) *refusal {
	short, ok := errors.AsType[*freespace.Shortage](err)
	if !ok {
		return nil
	}
	return &refusal{code: declinedSpace, wait: retryFull, noRoom: true, reason: fmt.Sprintf(
		"%s has too little disk space: %d bytes are free, compactions and snapshots in progress will take %d, and %d must stay free (%s)",
		s.cfg.Store, short.Free, short.Need+short.Others, short.MinFree, limitName)}
}

// lacksRoom is an error of the Target that says whether another store would do.
type lacksRoom interface{ LacksRoom() bool }
