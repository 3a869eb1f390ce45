package sequencer

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/internal/shares"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

const (
	// commitTimeout bounds one batch.
	commitTimeout = 7 * time.Second
	// confirmInterval is how often an idle sequencer checks that it has not been deposed. A node that wrongly believed that it
	// leads may have taken over for a moment, and granted leases that this sequencer does not know.
	confirmInterval = 5 * time.Second
	// firstConfirmInterval is how often it checks at the start of a term, if there are leases. See nextConfirmation.
	firstConfirmInterval = 250 * time.Millisecond
	// expiryRetry is how long expiries wait after one of them could not be evaluated.
	expiryRetry = time.Second
	// failurePause is how long the sequencer's own work waits after a failure.
	failurePause = 250 * time.Millisecond
)

// sequencer orders the writes of one keyspace during one term. A term ends when the node stops leading, when another sequencer
// writes the head, or when the outcome of a batch is unknown. Nothing that the sequencer has cached outlives its term.
type sequencer struct {
	host   *Host
	keys   reads.Keys // with the groups in flight
	serial uint64     // tells its entries in the node's cache of current rows from those of other terms
	wake   chan struct{}
	done   chan struct{} // closed once the term has ended and all its requests are finished
	leases leaseTable
	holds  holds
	// authenticates is head.Users.Enabled, for the renewals that bypass the queue.
	authenticates atomic.Bool

	mu struct {
		sync.Mutex
		first   []*Request // those that a group has put back; they precede the queue
		queue   shares.Queue[*Request]
		waiters [tail.Effects]waiters
		bytes   int        // of the requests in queue and waiters
		wakeAt  int        // the length of the queue from which a request wakes the sequencer; see gather
		held    []*Request // renewals that wait until the leases are loaded
		loaded  bool
		ended   bool
	}

	// The fields below belong to the goroutine of run. Times are on the boot clock.
	head        rows.Head   // as the groups in flight will leave it
	stored      rows.Head   // as the last committed group has left it
	flights     []*group    // the groups in flight, in order
	slow        int         // counts the small groups in a row whose commits were slow
	spare       *rows.Batch // whose buffers the next group may use; nil if there is none
	log         logState
	aside       stalledRequests
	handover    *handover     // nil until the sequencer has tried to write the head
	began       time.Duration // when the leases were loaded
	clockOffset time.Duration // the lease clock minus the running time
	confirmed   time.Duration // when the head was last read or written
	written     time.Duration // when the head was last written
	pausedUntil time.Duration // the sequencer starts no work of its own before then
	expiryAfter time.Duration // no lease is revoked for its expiry before then
	warned      time.Duration // when a failed expiry was last logged
	deferred    bool          // the first request in the queue needs a group of its own
	purger      purger
	history     history
	shortage    shortage
	tenants     tenants
}

func (s *sequencer) now() time.Duration { return s.host.Clock.Boot() }

func (s *sequencer) run() {
	k := s.host
	began := k.leadership()
	endProbes := s.openKeys()
	err := s.takeOver()
	ended := s.startHandover()
	for err == nil && k.Open.Err() == nil {
		// If this node was elected again, clients could not renew their leases in between. A new term gives that time back.
		if now := k.leadership(); now.Leader != k.ID || now.Shard != began.Shard || now.Term != began.Term {
			break
		}
		var worked bool
		if worked, err = s.poll(); !worked && err == nil {
			s.sleep()
		}
	}
	for len(s.flights) > 0 {
		err = cmp.Or(err, s.land())
	}
	s.stopIndexer()
	endProbes()
	if err != nil && k.Open.Err() == nil {
		k.Logger.Debug("the sequencer of a keyspace has ended", "keyspace", k.Name, "err", err)
	}
	k.mu.Lock()
	k.mu.sequencer = nil
	k.mu.Unlock()
	s.leases.end()
	ended()
	s.mu.Lock()
	waiting := slices.Concat(s.mu.held, s.aside.requests, s.mu.first, s.mu.queue.Drain())
	for e := range tail.Effects {
		waiting = append(waiting, s.mu.waiters[e].queue.Drain()...)
	}
	s.mu.held, s.mu.first, s.mu.ended = nil, nil, true
	s.mu.Unlock()
	for _, r := range waiting {
		r.Finish(nil, whyNotServed(err))
	}
	close(s.done)
	// Leases have to expire even if no request starts the next term.
	if k.Leads() && ctxutil.Sleep(k.Open, failurePause) {
		k.localSequencer()
	}
}

// whyNotServed returns the error for the requests that were still waiting when a term ended. They are sent again, unless the
// next sequencer would fail in the same way.
func whyNotServed(cause error) error {
	if rows.IsDamage(cause) || errors.Is(cause, router.ErrDiskFull) {
		return cause
	}
	return ErrNotSequencer
}

// takeOver begins a term. Writing the head deposes the previous sequencer, and rules out any batch of it that is still in flight.
func (s *sequencer) takeOver() error {
	k := s.host
	h, err := k.Head(k.Open)
	if err != nil {
		return err
	}
	s.handover = k.newHandover(h)
	s.head = *h
	s.authenticates.Store(h.Users.Enabled)
	s.head.Term++
	s.head.Sequencer = uint64(k.ID)
	if s.head.LogEnd != 0 {
		err = s.resumeLog()
	} else {
		err = s.newBatch().Commit(k.Open, &s.head)
	}
	if err != nil {
		return err
	}
	if err := k.Rows.From(nil).SettleLargeChange(k.Open, &s.head); err != nil {
		return err
	}
	s.setStored(&s.head, s.log.proposed)
	if err := s.resumeHistory(); err != nil {
		return err
	}
	k.show(&s.head, 0, 1)
	if err := s.loadLeases(); err != nil {
		return err
	}
	s.began = s.now()
	s.confirmed, s.written = s.began, s.began
	k.Feed.CatchUp(k.Open, &s.head)
	s.log.serving = true
	s.releaseHeld()
	return nil
}

// nextDuty returns when the sequencer next has work of its own.
func (s *sequencer) nextDuty() time.Duration {
	next := min(s.nextConfirmation(), max(s.leases.nextExpiry(), s.expiryAfter), s.nextPurge())
	return max(next, s.pausedUntil)
}

// nextConfirmation returns when an idle sequencer next checks its term. Only the time up to the last check counts as the silence of
// a lease, so checks are frequent at first. Most of a term thus counts, however short it is.
func (s *sequencer) nextConfirmation() time.Duration {
	if s.leases.count() == 0 {
		return s.confirmed + confirmInterval
	}
	return s.confirmed + min(max((s.confirmed-s.began)/4, firstConfirmInterval), confirmInterval)
}

// sleep waits until poll may have something to do.
func (s *sequencer) sleep() {
	until, now := s.nextDuty(), s.now()
	switch {
	case len(s.flights) > 0:
		s.awaitFlight()
		return
	case s.anyWaits():
		until = min(until, now+failurePause)
	case len(s.aside.requests) > 0:
		until = min(until, s.aside.until)
	}
	if until-now > time.Second && now-s.written > time.Second {
		s.spare = nil
	}
	ctxutil.SleepOrWake(s.host.Open, until-now, s.wake)
}

// poll ends one group or begins one, if there is anything to do. An error ends the term.
func (s *sequencer) poll() (worked bool, err error) {
	if len(s.flights) > 0 && ctxutil.IsClosed(s.flights[0].done) {
		return true, s.land()
	}
	s.requeueStalled()
	if err := s.tendLog(); err != nil {
		return false, err
	}
	now := s.now()
	if len(s.flights) > 0 && now < s.nextOverlap() {
		return false, nil
	}
	requests := s.dequeue()
	s.failWaiters()
	if len(requests) == 0 && (len(s.flights) > 0 || now < s.nextDuty()) {
		return false, nil
	}
	if err := s.stopAfterRecovery(); err != nil {
		s.requeue(requests)
		return true, err
	}
	if now >= max(s.pausedUntil, s.expiryAfter) && !s.deferred {
		requests = slices.Concat(s.expiries(), requests)
	}
	s.deferred = false
	g := s.newGroup(len(requests))
	var rest []*Request
	g.served, rest = g.evaluate(s.host.Open, requests)
	g.full = len(rest) > 0 || g.bytes >= groupBytes/2
	s.requeue(slices.DeleteFunc(rest, func(r *Request) bool { return r.expiry }))
	if allWait := len(g.served) == 0 && s.anyWaits(); allWait && (len(s.flights) > 0 || now < s.nextDuty()) {
		g.cacheFetched()
		return true, nil
	}
	return true, s.propose(g)
}

// confirm returns nil if a term was still the latest at some moment during the call.
func (s *sequencer) confirm(ctx context.Context, term uint64) error {
	h, err := s.host.Head(ctx)
	if err == nil && h.Term != term {
		return rows.ErrHeadChanged
	}
	return err
}

// stopAfterRecovery ends the term if quorums were recovered. A busy sequencer does not read the head, and would not notice.
func (s *sequencer) stopAfterRecovery() error {
	if s.host.NoRecoverySince(&s.head) {
		return nil
	}
	return s.confirm(s.host.Open, s.head.Term)
}
