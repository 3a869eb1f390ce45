package keyspace

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/node/internal/keyspace/budget"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
	"github.com/shardd/shardd/node/internal/keyspace/shares"
	"github.com/shardd/shardd/node/internal/keyspace/users"
	"github.com/shardd/shardd/router"
)

const (
	// maxQueue bounds the requests that wait for one sequencer. Renewals may take as many places again.
	maxQueue = 10_000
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

// request is one request to a sequencer.
type request struct {
	kind    kind // unspecified for the sequencer's own requests
	message proto.Message
	caller  *pb.KeyspaceCaller // nil if the users of the keyspace do not apply
	owner   string             // whose shares the request uses; see budget.OwnerOf
	size    int
	timeout time.Duration // how long the caller waits; 0 means no limit
	expiry  bool          // the sequencer itself revokes a lease that has expired
	// done is called once, from any goroutine. It must not block, and it must release memory sooner or later.
	done   func(*request)
	memory budget.Reservation

	deadline  time.Duration // on the boot clock; 0 means none
	permitted bool          // the renewal has passed permitLater
	user      *users.User   // nil unless permissions restrict the caller
	response  proto.Message
	err       error
}

func (r *request) finish(response proto.Message, err error) {
	r.response, r.err = response, err
	r.done(r)
}

// sequencer orders the writes of one keyspace during one term. A term ends when the node stops leading, when another sequencer
// writes the head, or when the outcome of a batch is unknown. Nothing that the sequencer has cached outlives its term.
type sequencer struct {
	k      *Keyspace
	serial uint64 // tells its entries in the node's cache of current rows from those of other terms
	wake   chan struct{}
	done   chan struct{} // closed once the term has ended and all its requests are finished
	leases leaseTable
	holds  holds
	// authenticates is head.Users.Enabled, for the renewals that bypass the queue.
	authenticates atomic.Bool

	mu struct {
		sync.Mutex
		first  []*request // those that a group has put back; they precede the queue
		queue  shares.Queue[*request]
		wakeAt int        // the length of the queue from which a request wakes the sequencer; see gather
		held   []*request // renewals that wait until the leases are loaded
		loaded bool
		ended  bool
	}

	// The fields below belong to the goroutine of run. Times are on the boot clock.
	head        rows.Head     // as it is stored
	handover    *handover     // nil until the sequencer has tried to write the head
	began       time.Duration // when the leases were loaded
	clockOffset time.Duration // the lease clock minus the running time
	confirmed   time.Duration // when the head was last read or written
	written     time.Duration // when the head was last written
	pausedUntil time.Duration // the sequencer starts no work of its own before then
	expiryAfter time.Duration // no lease is revoked for its expiry before then
	warned      time.Duration // when a failed expiry was last logged
	deferred    bool          // the first request in the queue needs a group of its own
	sweeper     sweeper
	history     history
	shortage    shortage
	tenants     tenants
}

func (s *sequencer) now() time.Duration { return s.k.service.cfg.Clock.Boot() }

// localSequencer returns the sequencer that this node runs, and starts one if the node leads. It returns nil otherwise.
func (k *Keyspace) localSequencer() *sequencer {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.mu.sequencer == nil && k.ctx.Err() == nil && k.leads() {
		s := &sequencer{k: k, serial: k.service.serials.Add(1), wake: make(chan struct{}, 1), done: make(chan struct{})}
		s.leases.clock = runningClock{source: k.service.cfg.Clock, due: rows.Never}
		if k.service.tasks.start(s.run) {
			k.mu.sequencer = s
		}
	}
	return k.mu.sequencer
}

// leaderMayHaveChanged makes the sequencer and the feed check who leads.
func (k *Keyspace) leaderMayHaveChanged() {
	k.mu.Lock()
	if s := k.mu.sequencer; s != nil {
		ctxutil.Poke(s.wake)
	}
	k.mu.Unlock()
	k.feed.LeaderMayHaveChanged()
}

// AwaitDeposed waits until the sequencers whose leadership has moved away have finished their batches, or until ctx ends. A node
// calls it before it stops, because the end of Run cancels those batches, which leaves the outcome of their writes unknown.
func (s *Service) AwaitDeposed(ctx context.Context) {
	for _, k := range s.openKeyspaces() {
		k.mu.Lock()
		running := k.mu.sequencer
		k.mu.Unlock()
		if running == nil || k.leads() {
			continue
		}
		select {
		case <-running.done:
		case <-ctx.Done():
			return
		}
	}
}

// submit hands a request to the local sequencer, or finishes it with an error. It does not block.
func (k *Keyspace) submit(r *request) {
	if m, ok := r.message.(*pb.LeaseSilencesRequest); ok { // it is for a sequencer that has been deposed
		if !k.service.tasks.start(func() { r.finish(k.awaitSilences(m.Term), nil) }) {
			r.finish(nil, errNotSequencer)
		}
		return
	}
	s := k.localSequencer()
	if s == nil {
		r.finish(nil, errNotSequencer)
		return
	}
	if r.timeout > 0 {
		r.deadline = s.now() + r.timeout
	}
	switch m := r.message.(type) {
	case *pb.FollowRequest:
		if !k.service.tasks.start(func() { r.finish(k.feed.Await(m.After), nil) }) {
			r.finish(nil, errNotSequencer)
		}
	case *etcdpb.LeaseKeepAliveRequest:
		s.submitRenewal(r)
	case *pb.HistoryHold:
		r.finish(m, s.setHold(m, r.owner, r.timeout))
	default:
		s.enqueue(r)
	}
}

// withinShare reports whether an owner that holds some slots may take one of the free ones. Callers without a name may take all.
func withinShare(owner string, held, free int) bool {
	return free > 0 && (owner == "" || quota.WithinShare(held, free))
}

// enqueue adds a request to the queue, or finishes it with an error.
func (s *sequencer) enqueue(r *request) {
	limit := maxQueue
	if isRenewal(r.kind) { // a refusal would end the client's stream, which carries the renewals of its other leases too
		limit *= 2
	}
	var err error
	s.mu.Lock()
	switch {
	case s.mu.ended:
		err = errNotSequencer
	case !withinShare(r.owner, s.mu.queue.Held(r.owner), limit-s.queueLengthLocked()):
		err = errTooManyRequests
	default:
		s.mu.queue.Push(r.owner, r)
		if s.queueLengthLocked() >= s.mu.wakeAt {
			ctxutil.Poke(s.wake)
		}
	}
	s.mu.Unlock()
	if err != nil {
		r.finish(nil, err)
	}
}

// dequeue takes about as many requests as one group can hold. Their owners take turns.
func (s *sequencer) dequeue() []*request {
	s.mu.Lock()
	defer s.mu.Unlock()
	taken, size := s.mu.first, 0
	s.mu.first = nil
	for _, r := range taken {
		size += r.size + changeOverhead
	}
	for size < groupBytes && s.mu.queue.Len() > 0 {
		r, _ := s.mu.queue.Pop()
		taken, size = append(taken, r), size+r.size+changeOverhead
	}
	return taken
}

// requeue puts requests back at the front of the queue.
func (s *sequencer) requeue(requests []*request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.first = slices.Insert(s.mu.first, 0, requests...)
}

func (s *sequencer) run() {
	k := s.k
	began := k.service.leadershipOf(k.rows)
	err := s.takeOver()
	ended := s.startHandover()
	for err == nil && k.ctx.Err() == nil {
		// If this node was elected again, clients could not renew their leases in between. A new term gives that time back.
		if now := k.service.leadershipOf(k.rows); now.Leader != k.service.cfg.Node || now.Shard != began.Shard || now.Term != began.Term {
			break
		}
		var worked bool
		if worked, err = s.poll(); !worked && err == nil {
			ctxutil.SleepOrWake(k.ctx, s.nextDuty()-s.now(), s.wake)
		}
	}
	if err != nil && k.ctx.Err() == nil {
		k.service.cfg.Logger.Debug("the sequencer of a keyspace has ended", "keyspace", k.name, "err", err)
	}
	k.mu.Lock()
	k.mu.sequencer = nil
	k.mu.Unlock()
	s.leases.end()
	ended()
	s.mu.Lock()
	waiting := slices.Concat(s.mu.held, s.mu.first, s.mu.queue.Drain())
	s.mu.held, s.mu.first, s.mu.ended = nil, nil, true
	s.mu.Unlock()
	for _, r := range waiting {
		r.finish(nil, whyNotServed(err))
	}
	close(s.done)
	// Leases have to expire even if no request starts the next term.
	if k.leads() && ctxutil.Sleep(k.ctx, failurePause) {
		k.localSequencer()
	}
}

// whyNotServed returns the error for the requests that were still waiting when a term ended. They are sent again, unless the
// next sequencer would fail in the same way.
func whyNotServed(cause error) error {
	if rows.IsDamage(cause) || errors.Is(cause, router.ErrDiskFull) {
		return cause
	}
	return errNotSequencer
}

// takeOver begins a term. Writing the head deposes the previous sequencer, and rules out any batch of it that is still in flight.
func (s *sequencer) takeOver() error {
	k := s.k
	h, err := k.head(k.ctx)
	if err != nil {
		return err
	}
	s.handover = k.newHandover(h)
	s.head = *h
	s.authenticates.Store(h.Users.Enabled)
	s.head.Term++
	s.head.Sequencer = uint64(k.service.cfg.Node)
	if err := k.rows.NewBatch(&s.head).Commit(k.ctx, &s.head); err != nil {
		return err
	}
	if err := k.rows.SettleLargeChange(k.ctx, &s.head); err != nil {
		return err
	}
	if err := s.resumeHistory(); err != nil {
		return err
	}
	k.figures.show(&s.head)
	k.figures.terms.Add(1)
	if err := s.loadLeases(); err != nil {
		return err
	}
	s.began = s.now()
	s.confirmed, s.written = s.began, s.began
	k.feed.CatchUp(k.ctx, &s.head)
	s.releaseHeld()
	return nil
}

// nextDuty returns when the sequencer next has work of its own.
func (s *sequencer) nextDuty() time.Duration {
	next := min(s.nextConfirmation(), max(s.leases.nextExpiry(), s.expiryAfter), s.nextSweep())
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

// poll commits one group, if there is anything to do. An error ends the term.
func (s *sequencer) poll() (worked bool, err error) {
	requests := s.dequeue()
	if len(requests) == 0 && s.now() < s.nextDuty() {
		return false, nil
	}
	if err := s.stopAfterRecovery(); err != nil {
		s.requeue(requests)
		return true, err
	}
	if s.now() >= max(s.pausedUntil, s.expiryAfter) && !s.deferred {
		requests = slices.Concat(s.expiries(), requests)
	}
	s.deferred = false
	g := s.newGroup()
	served, rest := g.evaluate(s.k.ctx, requests)
	s.requeue(slices.DeleteFunc(rest, func(r *request) bool { return r.expiry }))

	before := s.leases.now()
	err = s.commit(g)
	took, waiting := s.leases.now()-before, s.queueLength()
	served = g.retryOnFullDisk(err, served)
	outcome := err
	switch {
	case err == nil:
		s.leases.markAvailable(before)
	case g.decided || errors.Is(err, router.ErrAmbiguous):
		outcome = etcdpb.ErrTimeout
	case errors.Is(err, router.ErrOverloaded), errors.Is(err, router.ErrDiskFull), errors.Is(err, router.ErrUnavailable):
		// Nothing was written, so the term can go on. A new term would give every lease its full TTL again.
		if s.pausedUntil = s.now() + failurePause; !g.large {
			err = nil
		}
	default:
		outcome = whyNotServed(err)
	}
	for _, r := range served {
		if outcome != nil {
			r.finish(nil, outcome)
		} else {
			r.done(r)
		}
	}
	if outcome == nil && len(rest) == 0 && g.bytes < groupBytes/2 {
		s.gather(waiting, len(served), took)
	}
	return true, err
}

// commit makes a group durable and visible. If the group changes nothing, commit only confirms that the state on which it was
// evaluated is still the present one.
func (s *sequencer) commit(g *group) error {
	ctx, cancel := context.WithTimeout(s.k.ctx, commitTimeout)
	defer cancel()
	began := s.now()
	b := s.k.rows.NewBatch(&s.head)
	if !g.large && began >= s.pausedUntil {
		if err := g.sweep(ctx, b); err != nil {
			s.pausedUntil = began + failurePause
			s.k.service.cfg.Logger.Debug("cannot sweep a keyspace; will retry", "keyspace", s.k.name, "err", err)
		}
	}
	tick := s.leases.hasLong() && began-s.written >= leaseClockInterval
	if g.head == s.head && len(g.leases) == 0 && !tick {
		err := s.confirm(ctx, s.head.Term)
		if err == nil {
			s.confirmed = began
			g.publish()
		}
		return err
	}
	g.head.LeaseClock = s.leases.now() + s.clockOffset
	if g.users != nil && g.head.Users.Enabled { // the batch may take effect before this node learns of it
		s.authenticates.Store(true)
	}
	var err error
	if g.large {
		err = g.commitLarge(s.k.ctx)
	} else {
		g.write(b)
		err = b.Commit(ctx, &g.head)
	}
	if errors.Is(err, rows.ErrRowExists) { // of two failed conditions, either may be reported
		if err = s.confirm(ctx, s.head.Term); err == nil {
			err = rows.Damage("revision %d has a change although the head is older", s.head.Revision+1)
		}
	}
	if err == nil {
		g.publish()
		s.head, s.confirmed, s.written = g.head, began, began
		s.k.figures.show(&s.head)
		s.k.figures.groups.Add(1)
	}
	return err
}

// confirm returns nil if a term was still the latest at some moment during the call.
func (s *sequencer) confirm(ctx context.Context, term uint64) error {
	h, err := s.k.head(ctx)
	if err == nil && h.Term != term {
		return rows.ErrHeadChanged
	}
	return err
}

// stopAfterRecovery ends the term if quorums were recovered. A busy sequencer does not read the head, and would not notice.
func (s *sequencer) stopAfterRecovery() error {
	if s.k.service.catalog.NoRecoverySince(&s.head) {
		return nil
	}
	return s.confirm(s.k.ctx, s.head.Term)
}
