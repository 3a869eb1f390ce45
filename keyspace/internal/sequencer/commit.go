package sequencer

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// A group that has been evaluated takes these steps:
//
//	Propose: The sequencer adds the purge, sends the batch, and goes on as if that had succeeded.
//	Land:    It takes the outcomes in the order of the groups. Only then do clients, watches and the timers of leases see a group.
//
// Each batch is conditional on the head that the previous one writes (K1). So if one fails, all later ones fail too. The sequencer then
// goes back to the stored head, and evaluates their requests again.

const (
	// maxFlights bounds the groups in flight.
	maxFlights = 4
	// Each group costs messages and syncs on all replicas. So a group follows one that is still in flight only if it has overlapBytes, which
	// outweigh that cost, or after overlapAfter if commits are waiting for a disk or the network. That is assumed once slowCommits small
	// groups in a row have each taken longer.
	overlapBytes = groupBytes / 4
	overlapAfter = 5 * time.Millisecond
	slowCommits  = 3
)

// flight is the state of a group from its proposal on.
type flight struct {
	after       int64         // the revision before the group
	sent        time.Duration // on the boot clock
	sentRunning time.Duration // in running time
	batch       *rows.Batch   // nil if the group writes nothing
	tail        *tail.Tail    // with the group's record
	offsets     []int64       // of the rows of that record
	// open says that another group may follow. That takes a record in the log, and no effect that the sequencer learns only by landing.
	open bool

	done chan struct{} // closed once err is set; until then the group's head belongs to the goroutine that commits it
	err  error
}

// nextOverlap returns when a group may follow those in flight.
func (s *sequencer) nextOverlap() time.Duration {
	last := s.flights[len(s.flights)-1]
	s.mu.Lock()
	queued := s.mu.bytes
	s.mu.Unlock()
	switch {
	case !last.open || len(s.flights) == maxFlights || !s.wantsLog():
		return rows.Never
	case queued >= overlapBytes:
		return 0
	case s.slow >= slowCommits:
		return last.sent + overlapAfter
	}
	return rows.Never
}

// awaitFlight waits until the first group in flight has an outcome, or another may follow.
func (s *sequencer) awaitFlight() {
	// Outside this wait, every new request wakes the sequencer.
	defer s.setWakeAt(0)

	// Until another group may follow, the sequencer can do nothing with a new request, so no length of the queue wakes it. A queue that
	// reaches overlapBytes still does. This call discards a pending wake-up, so it must come before nextOverlap looks at the queue.
	s.setWakeAt(math.MaxInt)
	wait := s.nextOverlap() - s.now()
	if wait <= 0 {
		// Another group may follow now, and needs only one request. Return if there is one, or else let the first one end the wait.
		if isEmpty := s.setWakeAt(1); !isEmpty {
			return
		}
		wait = commitTimeout
	}
	timer := time.NewTimer(min(wait, commitTimeout))
	defer timer.Stop()
	select {
	case <-s.flights[0].done:
	case <-s.wake:
	case <-timer.C:
	}
}

// newBatch begins a batch that is conditional on s.head.
func (s *sequencer) newBatch() *rows.Batch {
	if len(s.flights) > 0 {
		return s.host.Rows.From(nil).NewBatchAfter(&s.head)
	}
	return s.host.Rows.From(nil).NewBatch(&s.head)
}

// propose sends a group on its way. If no other group is likely to follow it, it also lands the group, which saves a goroutine.
func (s *sequencer) propose(g *group) error {
	var previous *group
	if len(s.flights) > 0 {
		previous = s.flights[len(s.flights)-1]
	}
	if g.large && previous != nil {
		previous.open = false
		g.requeue()
		return nil
	}
	g.flight = flight{after: s.head.Revision, sent: s.now(), sentRunning: s.leases.now(), done: make(chan struct{})}
	if g.large {
		g.err = g.commitLarge(s.host.Open)
	} else {
		g.prepare()
	}
	if errors.Is(g.err, tail.ErrStalled) { // the log is still open, so the request will be set aside
		g.requeue()
		return nil
	}
	g.advance()
	s.flights = append(s.flights, g)
	send := func() {
		defer close(g.done)
		if !g.large {
			g.err = g.send(previous)
		}
	}
	if g.open && (s.slow >= slowCommits || g.bytes >= overlapBytes) && s.host.Go(send) {
		return nil
	}
	g.open = false
	if previous != nil && s.host.Go(send) { // the groups before it must not wait for it
		return nil
	}
	send()
	return s.land()
}

// prepare adds the purge to a group, and builds its batch unless it changes nothing.
func (g *group) prepare() {
	s := g.s
	b := s.newBatch()
	b.Recycle(s.spare)
	writes := b
	if s.log.proposed != nil {
		writes = b.Rows.NewRecord()
	}
	if g.sent >= s.pausedUntil {
		deletions := writes
		if s.purgesPastLog() {
			deletions = b
		}
		if err := g.purge(s.host.Open, deletions); err != nil {
			s.pausedUntil = g.sent + failurePause
			s.host.Logger.Debug("cannot purge the history of a keyspace; will retry", "keyspace", s.host.Name, "err", err)
		}
	}
	g.tail = s.log.proposed
	tick := s.leases.hasLong() && g.sent-s.written >= leaseClockInterval
	if g.head == s.head && len(g.leases) == 0 && !tick {
		return
	}
	g.batch = b
	s.spare = nil
	g.head.LeaseClock = s.leases.now() + s.clockOffset
	if g.users != nil && g.head.Users.Enabled { // the batch may take effect before this node learns of it
		s.authenticates.Store(true)
	}
	if writes == b {
		g.requireNewRows(b)
		g.write(b)
		return
	}
	g.write(writes)
	g.offsets = b.PutRecord(&g.head, writes.Steps, slices.ContainsFunc(g.evaluated, func(e evaluated) bool { return e.addsData }))
	g.tail, _ = g.tail.Append(writes.Steps) // encoded here
	g.open = len(g.offsets) > 0 && len(g.leases) == 0 && g.users == nil && !s.purgesPastLog()
}

// send commits a group. If the group changes nothing, send only confirms that the state on which it was evaluated is still the present
// one (K2). previous is the group before it if that is in flight, and otherwise nil.
func (g *group) send(previous *group) (err error) {
	s := g.s
	ctx, cancel := context.WithTimeout(s.host.Open, commitTimeout)
	defer cancel()
	if g.batch == nil {
		return s.confirm(ctx, g.head.Term)
	}
	err = g.batch.Commit(ctx, &g.head)
	if previous != nil && errors.Is(err, rows.ErrHeadChanged) { // it may have overtaken that group
		<-previous.done
		if previous.err == nil {
			g.head.RowVersion, err = g.batch.Run(ctx)
		}
	}
	return err
}

// land waits for the first group in flight, and finishes its requests. An error ends the term.
func (s *sequencer) land() error {
	g := s.flights[0]
	<-g.done
	s.flights = slices.Delete(s.flights, 0, 1)
	if g.err != nil {
		return s.fail(g)
	}
	took, waiting := s.leases.now()-g.sentRunning, s.queueLength()
	s.confirmed = g.sent
	if g.batch != nil || g.large {
		s.written = g.sent
		s.spare = g.batch
		s.slow++
		if took < overlapAfter || len(g.changes) >= busyGroup {
			s.slow = 0
		}
		s.setStored(&g.head, g.tail)
		s.host.show(&g.head, 1, 0)
	}
	if len(s.flights) == 0 {
		s.head = s.stored
	}
	g.publish()
	s.leases.markAvailable(g.sentRunning)
	for _, r := range g.served {
		r.Done(r)
	}
	if !g.full && len(s.flights) == 0 {
		s.gather(waiting, len(g.served), took)
	}
	return nil
}

// fail finishes a group that may not be committed, and those behind it. It returns nil if the term can go on.
func (s *sequencer) fail(g *group) error {
	err := g.err
	if errors.Is(err, rows.ErrRowExists) { // of two failed conditions, either may be reported
		if err = s.confirm(s.host.Open, s.stored.Term); err == nil {
			err = errRevisionUsed(&s.stored)
		}
	}
	unknown := g.decided || errors.Is(err, router.ErrAmbiguous)
	transient := !unknown && isTransient(err)
	goesOn := transient && !g.large
	for _, later := range slices.Backward(s.flights) {
		<-later.done
		if unknown {
			finishAll(later.served, etcdpb.ErrTimeout)
		} else {
			later.requeue()
		}
		// Its batch may still arrive, and this term could write the head that it expects.
		goesOn = goesOn && !errors.Is(later.err, router.ErrAmbiguous)
	}
	s.flights = nil
	s.goBack()

	failed := g.retryRelief(err, g.served)
	switch {
	case unknown:
		finishAll(failed, etcdpb.ErrTimeout)
	case transient:
		finishAll(failed, err)
	default:
		finishAll(failed, whyNotServed(err))
	}
	if goesOn {
		s.pausedUntil = s.now() + failurePause
		return nil
	}
	return err
}

// isTransient reports whether an error says that nothing was written, and that a later attempt may succeed. The term then goes on, because
// a new one would give every lease its full TTL again.
func isTransient(err error) bool {
	refused := errors.Is(err, router.ErrOverloaded) || errors.Is(err, router.ErrDiskFull) || errors.Is(err, router.ErrUnavailable)
	return refused && !errors.Is(err, router.ErrAmbiguous)
}

func errRevisionUsed(h *rows.Head) error {
	return rows.Damage("revision %d has a change although the head is older", h.Revision+1)
}

func finishAll(requests []*Request, err error) {
	for _, r := range requests {
		r.Finish(nil, err)
	}
}

// requeue puts the requests of a group that has had no effect back into the queue.
func (g *group) requeue() {
	var again []*Request
	for i, r := range g.served {
		r.Memory.Resize(g.evaluated[i].reserved)
		if !r.expiry { // the lease is still in the table
			again = append(again, r)
		}
	}
	g.s.requeue(again)
}

// cacheFetched keeps the current rows that a group has read and not changed.
func (g *group) cacheFetched() {
	for _, key := range g.fetched {
		if g.byKey[key] == nil {
			g.s.cacheCurrent(key, g.stored[key])
		}
	}
}

// advance lets later groups see a proposed one. goBack undoes it.
func (g *group) advance() {
	s := g.s
	g.cacheFetched()
	s.purger.advance(g)
	for key, changes := range g.byKey {
		s.cacheCurrent(key, changes[len(changes)-1].Meta)
	}
	if sizes := s.tenants.sizes; sizes != nil {
		sizes.Apply(g.changes)
	}
	s.head = g.head
	s.log.proposed = g.tail
}

// goBack forgets everything that the sequencer may have learned from groups that are not committed.
func (s *sequencer) goBack() {
	s.head = s.stored
	s.log.proposed = s.log.committed
	s.serial = s.host.serials.Add(1)
	s.purger.ahead = nil
	s.tenants = tenants{nextWarn: s.tenants.nextWarn}
	s.shortage.tombstonesAt = 0
}

// publish brings the memory of the node up to date once the group is committed.
func (g *group) publish() {
	s := g.s
	if x := s.log.indexer; x != nil {
		x.Add(g.tail, g.offsets)
		if g.purged.ended { // a physical compaction may be waiting
			x.Hurry()
		}
	}
	s.history.committed(g)
	s.leases.apply(g.leases)
	if g.users != nil {
		s.host.KeepUsers(g.users)
		s.authenticates.Store(g.head.Users.Enabled)
	}
	s.host.Feed.Publish(g.after, g.head.Revision, g.head.Term, g.changes)
}
