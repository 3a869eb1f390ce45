package liveness

import (
	"context"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Heartbeats. Tick reports what has lapsed and sends what is due. Run calls it by a timer, and tests call it in virtual
// time.

// Run sends heartbeats until ctx ends. After that Receive may still take bodies.
func (m *Monitor) Run(ctx context.Context) error {
	m.mu.Lock()
	m.mu.slack = m.cfg.Interval / slackShare
	m.mu.Unlock()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-timer.C:
		case <-m.wake:
		}
		timer.Reset(m.inStep(m.Tick(m.cfg.Clock.Boot())))
	}
}

// inStep aligns the next heartbeat with the process's other ticks, if one of those comes a little earlier.
func (m *Monitor) inStep(next time.Duration) time.Duration {
	if at := clock.UntilAligned(m.cfg.Interval); at <= next && next-at < m.cfg.Interval/slackShare {
		return at
	}
	return next
}

// slackShare is the part of Interval by which a heartbeat may leave early, to be aligned.
const slackShare = 4

// Tick does what is due at boot time now, and returns after how long it wants to be called again, at most Interval.
func (m *Monitor) Tick(now time.Duration) (next time.Duration) {
	healthy, disk := m.cfg.Healthy(), min(m.cfg.Disk(), maxDisk)
	m.mu.Lock()
	defer m.unlock()
	news := disk != m.mu.disk
	m.mu.disk = disk
	end := now + m.cfg.Interval
	supporting, supported := 0, 0
	for _, p := range *m.peers.Load() {
		p.urgent = p.urgent || news // leaders must learn soon that there is no room for their entries
		m.lookLocked(p, now)
		m.checkLocked(p, now)
		if m.wantedLocked(p, now) {
			if due := p.due(m.cfg.Interval); due <= now || !p.urgent && due <= now+m.mu.slack {
				m.sendLocked(p, now, healthy)
			}
			end = min(end, p.due(m.cfg.Interval))
		}
		if pr := p.promise.Load(); pr.binds(now) {
			supporting++
			end = min(end, pr.until)
		}
		if p.counted {
			supported++
			end = min(end, p.held.Load().Until)
		}
	}
	m.metrics.supporting.Set(float64(supporting))
	m.metrics.supported.Set(float64(supported))
	return max(end-now, time.Millisecond)
}

// due returns when the next body to a peer may leave.
func (p *peer) due(interval time.Duration) time.Duration {
	switch {
	case !p.beaten:
		return 0
	case p.urgent:
		return p.lastSent + interval/urgentShare
	}
	return p.lastSent + interval
}

// urgentShare bounds how many bodies leave between two heartbeats, however urgent they are.
const urgentShare = 10

// lookLocked reports promises and support that have ended by time.
func (m *Monitor) lookLocked(p *peer, now time.Duration) {
	p.relaxLocked(now)
	if pr := p.settle(now); pr != nil && pr.ended {
		m.lapsedLocked(p, pr.epoch, p.whyEnded())
	}
	if h := p.held.Load(); p.counted && h.Until <= now {
		p.counted = false
		m.eventLocked(event{kind: supportLost, store: p.store, epoch: h.Epoch, why: p.whyEnded()})
	}
}

// The reasons for which support ends, as logs and metrics name them.
const (
	endLapsed   = "lapsed"
	endRestart  = "restart"
	endUnneeded = "unneeded" // the stores no longer share a group, so nothing is wrong
)

// whyEnded returns the reason for which support between this store and the peer was not renewed in time.
func (p *peer) whyEnded() string {
	if p.listed {
		return endLapsed
	}
	return endUnneeded
}

// lapsedLocked reports once that an epoch of this store's support has ended.
func (m *Monitor) lapsedLocked(p *peer, epoch uint64, why string) {
	if p.announced == epoch {
		return
	}
	p.announced = epoch
	m.eventLocked(event{kind: lapse, store: p.store, epoch: epoch, why: why})
}

// wantedLocked reports whether a peer gets heartbeats: it shares a group with this store, or believes so and has asked for
// support lately. The state towards other stores is kept too, since the numbers of bodies must not start again within an
// incarnation.
func (m *Monitor) wantedLocked(p *peer, now time.Duration) bool {
	return m.cfg.Promise > 0 && (p.listed || p.asks && now-p.heardAt <= 2*m.cfg.Promise)
}

// checkLocked asks a store now and then about the groups that follow a leader there (V8).
func (m *Monitor) checkLocked(p *peer, now time.Duration) {
	if m.cfg.Follows == nil || m.cfg.CheckInterval < 0 || !p.promise.Load().binds(now) {
		p.nextCheck, p.round = 0, nil
		return
	}
	if p.nextCheck != 0 && now < p.nextCheck {
		return
	}
	// The first check comes half a period to a period and a half after the start of support, like each later one.
	if first := p.nextCheck == 0; !first && len(p.queries.items) == 0 {
		m.eventLocked(event{kind: check, store: p.store})
	}
	p.nextCheck = now + m.cfg.CheckInterval/2 + time.Duration(m.mu.rng.Int64N(int64(m.cfg.CheckInterval)))
}

const (
	// checkPart is about how many groups a check asks about. Tens of thousands in each check would be a good part of
	// what an idle store costs.
	checkPart = maxItems / 2
	// checkParts is the number of checks after which all groups have been asked about, however many there are.
	checkParts = 6
)

// check asks a store about the next part of the groups that follow a leader there. After the last part a new round
// begins. Changes since the round began do no harm: the response to an outdated query concerns an old term, and new
// groups are asked about in the next round.
func (m *Monitor) check(store base.StoreID) {
	m.mu.Lock()
	p := m.peer(store)
	begins := len(p.round) == 0
	m.unlock()
	var all []Group
	if begins {
		all = m.cfg.Follows(store)
	}
	m.mu.Lock()
	defer m.unlock()
	if begins {
		p.round, p.part = all, max(checkPart, (len(all)+checkParts-1)/checkParts)
	}
	n := min(len(p.round), p.part)
	if n == 0 {
		return
	}
	m.enqueueLocked(p, &p.queries, p.round[:n])
	if p.round = p.round[n:]; len(p.round) == 0 {
		p.round = nil // its array
	}
}

// sendLocked sends the state towards a peer. now was read before, and the peer's support counts from it.
func (m *Monitor) sendLocked(p *peer, now time.Duration, healthy bool) {
	p.sent++
	p.sentAt[p.sent%sentRing] = sentBody{p.sent, now}
	p.lastSent, p.beaten, p.urgent, p.responded = now, true, false, false
	b := body{
		disk: m.mu.disk, margin: m.margin, from: m.cfg.Incarnation, to: p.incarnation, seq: p.sent, heard: p.seq,
		releasesTaken: p.releasesTaken, queriesTaken: p.queriesTaken,
		firstRelease: p.releases.first, firstQuery: p.queries.first,
		releases: p.releases.head(), queries: p.queries.head(),
	}
	b.rate = encodeRate(m.cfg.WriteRate())
	b.unreached = m.cfg.Unreached(p.store, p.incarnation)
	if b.asks = p.listed && healthy; b.asks {
		b.promise = m.cfg.Promise
	}
	if pr := p.promise.Load(); pr.binds(now) {
		b.granted, b.epoch, b.grantedFor = p.granted, pr.epoch, p.grantedFor
	}
	if m.mu.wanted != 0 || p.wantsCeiling {
		b.ceiling, b.wanted = m.mu.ceiling, m.mu.wanted
		b.queries = b.queries[:min(len(b.queries), maxItems-1)] // stay within MaxBody
	}
	m.metrics.sent.Inc()
	m.cfg.Send(p.store, b.append(make([]byte, 0, bodyFixed+ceilingSize+groupSize*(len(b.releases)+len(b.queries)))))
}

// Receive takes a body from the transport, which knows the incarnation of its sender (0: not known). It is cheap, never
// blocks and keeps nothing of the payload. It drops and counts bodies that are malformed, old or of an earlier
// incarnation.
func (m *Monitor) Receive(from base.StoreID, incarnation uint64, payload []byte) {
	if m.cfg.Promise == 0 {
		return
	}
	// Read before the lock: a promise may count from any time after its request was sent.
	now, healthy := m.cfg.Clock.Boot(), m.cfg.Healthy()
	b, err := parseBody(payload)
	if err != nil || from == 0 || from == m.cfg.Store {
		m.metrics.dropped[dropMalformed].Inc()
		return
	}
	m.mu.Lock()
	defer m.unlock()
	if reason := m.takeLocked(from, incarnation, &b, now, healthy); reason != taken {
		m.metrics.dropped[reason].Inc()
		return
	}
	m.metrics.received.Inc()
}

func (m *Monitor) takeLocked(from base.StoreID, incarnation uint64, b *body, now time.Duration, healthy bool) int {
	p := m.peerLocked(from)
	switch {
	case incarnation != 0 && b.from != incarnation, b.from < p.incarnation:
		return dropIncarnation
	case b.from > p.incarnation:
		m.newIncarnationLocked(p, b.from)
	case b.seq <= p.seq:
		return dropOld
	}
	if p.seq != 0 && b.seq > p.seq+1 {
		p.urgent = true // a body was lost, so its support is about to end
	}
	p.seq, p.heardAt, p.asks = b.seq, now, b.asks
	p.asked.Store(0)
	if b.asks {
		p.asked.Store(int64(now))
	}
	p.unreached = b.unreached
	p.wantsCeiling = b.wanted != 0
	m.peersWant.Store(max(m.peersWant.Load(), b.wanted))
	if b.rate != 0 || p.limits {
		p.limits = b.rate != 0
		m.eventLocked(event{kind: writeRate, store: from, rate: b.rate})
	}
	if b.disk != p.disk {
		p.disk = b.disk
		m.eventLocked(event{kind: diskLevel, store: from, disk: b.disk})
	}
	if b.to == m.cfg.Incarnation { // otherwise it answers bodies of an earlier incarnation of this store
		m.heardLocked(p, b, now)
	}
	var items []Group
	if items, p.releasesTaken = fresh(b.releases, b.firstRelease, p.releasesTaken); len(items) > 0 {
		m.eventLocked(event{kind: released, store: from, items: items})
	}
	if items, p.queriesTaken = fresh(b.queries, b.firstQuery, p.queriesTaken); len(items) > 0 {
		m.eventLocked(event{kind: asked, store: from, items: items})
	}
	if b.asks {
		m.grantLocked(p, b, now)
	} else {
		p.stretch.abstained = true
	}
	if p.urgent {
		if p.due(m.cfg.Interval) <= now {
			m.sendLocked(p, now, healthy)
		} else {
			ctxutil.Poke(m.wake)
		}
	} else if b.asks {
		m.respondIfSlowLocked(p, now, healthy)
	}
	return taken
}

// respondIfSlowLocked answers a request at once if it shows that bodies are slow. A response that waited for the next heartbeat might come
// after the last support has ended. There is at most one such response between two heartbeats, and it does not move the next heartbeat:
// stores that send heartbeats in step bear longer delays.
func (m *Monitor) respondIfSlowLocked(p *peer, now time.Duration, healthy bool) {
	if p.responded || now-p.heardUs <= m.cfg.Interval+m.cfg.Interval/slackShare {
		return
	}
	heartbeat := p.lastSent
	m.sendLocked(p, now, healthy)
	p.lastSent, p.responded = heartbeat, true
}

// newIncarnationLocked forgets what was between us and an earlier incarnation of a store: it holds no leases any more, and its
// promises are kept by its silence, not under epochs.
func (m *Monitor) newIncarnationLocked(p *peer, incarnation uint64) {
	for pr := p.promise.Load(); pr != nil; pr = p.promise.Load() {
		if pr.ended || p.promise.CompareAndSwap(pr, &promise{epoch: pr.epoch, until: pr.until, ended: true}) {
			m.lapsedLocked(p, pr.epoch, endRestart)
			break
		}
	}
	if h := p.held.Swap(nil); h != nil && p.counted {
		m.eventLocked(event{kind: supportLost, store: p.store, epoch: h.Epoch, why: endRestart})
	}
	if p.incarnation != 0 { // what waits is for that incarnation
		p.releases.clear()
		p.queries.clear()
	}
	p.incarnation, p.seq, p.counted, p.hasHeard, p.granted = incarnation, 0, false, false, 0
	p.releasesTaken, p.queriesTaken = 0, 0
	p.urgent = true
}

// heardLocked takes what a body says about ours: which it has heard, and which has support.
func (m *Monitor) heardLocked(p *peer, b *body, now time.Duration) {
	p.releases.taken(b.releasesTaken)
	p.queries.taken(b.queriesTaken)
	if at, ok := p.when(b.heard); ok {
		p.heardUs, p.hasHeard = at, true
	}
	at, ok := p.when(b.granted)
	if !ok {
		return
	}
	// V2, V13: from when we sent it, less the greater margin of both stores' settings. It says itself for how long its promise
	// is: at most what we have asked for, unless it has stretched it.
	d := b.grantedFor
	until := at + d - time.Duration(float64(d)*float64(max(b.margin, m.margin))/million) - 1
	old := p.held.Load()
	if old != nil && (b.epoch < old.Epoch || b.epoch == old.Epoch && until <= old.Until && b.ceiling <= old.Ceiling) || until <= now {
		return
	}
	isFresh := old == nil || old.Epoch != b.epoch
	if !isFresh {
		until = max(until, old.Until)
	}
	p.held.Store(&Support{Epoch: b.epoch, Until: until, Ceiling: b.ceiling})
	if isFresh || !p.counted || old.Until <= now {
		p.counted = true
		m.eventLocked(event{kind: supportGained, store: p.store, epoch: b.epoch, fresh: isFresh})
	}
}

// when returns the time at which the body with that number left, if it is remembered.
func (p *peer) when(seq uint64) (time.Duration, bool) {
	s := p.sentAt[seq%sentRing]
	return s.at, seq != 0 && s.seq == seq
}

// grantLocked promises support to a store that asks for it and shows that it receives this store's bodies.
func (m *Monitor) grantLocked(p *peer, b *body, now time.Duration) {
	// V13. Three quarters of D, so that one body may be lost: in a one-way cut our promise ends at most that much later than
	// what the store can count on.
	d := min(p.stretched(min(b.promise, m.cfg.Promise)), m.longestAllowed())
	if !p.hasHeard || now-p.heardUs > max(d, m.cfg.Promise)*3/4 {
		p.urgent = true // it needs a body of ours to show
		m.lateLocked(p, now)
		return
	}
	again := p.granted != 0 // it had support in this incarnation
	p.granted, p.grantedFor = b.seq, d
	for {
		pr := p.settle(now)
		if pr.binds(now) {
			if p.promise.CompareAndSwap(pr, &promise{epoch: pr.epoch, until: max(pr.until, now+d)}) {
				p.stretch.abstained = false
				return
			}
			continue
		}
		if pr != nil {
			m.lapsedLocked(p, pr.epoch, p.whyEnded())
		}
		if again {
			m.strainLocked(p, now)
		}
		p.stretch.abstained = false
		m.mu.counter++
		epoch := m.cfg.Incarnation<<epochBits | m.mu.counter
		p.promise.Store(&promise{epoch: epoch, until: now + d}) // nobody else replaces one that has ended
		p.urgent = true
		m.eventLocked(event{kind: begin, store: p.store, epoch: epoch})
		return
	}
}

// Longer promises. Where processes wait for CPU time, heartbeats come late and support lapses although both stores
// live. Each lapse makes all groups of a store elect a new leader, which takes even more CPU time. So if support
// lapses soon after it was restored, the promise gets twice as long, up to Config.MaxPromise. After each calm time
// without a lapse it gets half as long again. The supporting store decides and tells the length with each promise, so
// the stores need not agree on it.
//
// A longer promise must be on disk before it is given, since a restarted store gives no votes for as long as the
// longest one (V7). The owner of the Monitor calls KeepRecord now and then for that.

const (
	// calmTime is for how long support has to hold before promises get shorter, and before another lapse counts as a
	// first one.
	calmTime = time.Minute
	// maxStretch bounds how much longer promises get, whatever MaxPromise allows.
	maxStretch = 8
)

// stretch records recent lapses of the support for a peer, which lengthen later support periods.
type stretch struct {
	factor    int           // 0 and 1: none
	lapsed    bool          // at lapsedAt
	lapsedAt  time.Duration // or when factor changed last
	proof     time.Duration // when the latest body left that it has named too late
	abstained bool          // it has asked for none since its last grant: its disk was sick, and the lapse is wanted
}

// strainLocked records that the support of a live store has lapsed, since the store asks for it again.
func (m *Monitor) strainLocked(p *peer, now time.Duration) {
	s := &p.stretch
	if s.abstained || s.lapsed && now-s.lapsedAt < m.cfg.Promise {
		return
	}
	if s.lapsed && now-s.lapsedAt < calmTime && s.factor < maxStretch {
		s.factor = max(s.factor, 1) * 2
	}
	s.lapsed, s.lapsedAt = true, now
}

// lateLocked records that a store asks for support and names a body that left too long ago. If it names a later one
// each time, it does receive the bodies, but its responses take longer than support lasts. It needs a longer promise to
// get any support.
func (m *Monitor) lateLocked(p *peer, now time.Duration) {
	s := &p.stretch
	if !p.hasHeard || p.heardUs <= s.proof {
		return
	}
	if s.proof != 0 {
		m.strainLocked(p, now)
	}
	s.proof = p.heardUs
}

// relaxLocked makes promises shorter again after support has held for long.
func (p *peer) relaxLocked(now time.Duration) {
	s := &p.stretch
	if !s.lapsed || now-s.lapsedAt < calmTime {
		return
	}
	if s.factor /= 2; s.factor <= 1 {
		*s = stretch{abstained: s.abstained, proof: s.proof}
		return
	}
	s.lapsedAt = now
}

// stretched returns the length of a promise to the peer whose usual length is d.
func (p *peer) stretched(d time.Duration) time.Duration {
	return d * time.Duration(max(p.stretch.factor, 1))
}

// longestAllowed returns the longest promise that may be given now.
func (m *Monitor) longestAllowed() time.Duration { return time.Duration(m.allowed.Load()) }

// longestWanted returns the longest promise that some peer needs, at least Promise and at most MaxPromise.
func (m *Monitor) longestWanted() time.Duration {
	m.mu.Lock()
	defer m.unlock()
	want := m.cfg.Promise
	for _, p := range *m.peers.Load() {
		want = max(want, p.stretched(m.cfg.Promise))
	}
	return min(want, m.cfg.MaxPromise)
}

// allow sets the longest promise that may be given from now on. It must be recorded in the store's ident before, and
// stay there until the promises of that length are over (V7).
func (m *Monitor) allow(d time.Duration) {
	m.mu.Lock()
	defer m.unlock()
	m.allowed.Store(int64(min(max(d, m.cfg.Promise), m.cfg.MaxPromise)))
	m.metrics.longest.Set(m.longestAllowed().Seconds())
}

// PromiseRecord stores on disk the longest support period that a store has granted. Both calls return once it is durable.
type PromiseRecord interface {
	RaisePromise(d time.Duration) (before time.Duration, err error)
	LowerPromise(d time.Duration) error
}

// recordKeeper keeps the PromiseRecord up to date. Only the goroutine that calls KeepRecord uses it.
type recordKeeper struct {
	settled bool          // the record is no longer than what may be given now
	lowerAt time.Duration // when nothing of a longer promise binds any more
}

// KeepRecord keeps the longest promise on disk. If peers need longer promises, it raises the record and then allows
// them. If they need shorter ones, it allows less, and lowers the record once no longer promise binds, including those
// of earlier incarnations. Otherwise every later start would delay elections. Call it now and then from one goroutine.
func (m *Monitor) KeepRecord(rec PromiseRecord) error {
	k := &m.keeper
	want, allowed := m.longestWanted(), m.longestAllowed()
	switch {
	case want > allowed:
		if _, err := rec.RaisePromise(want); err != nil {
			return err
		}
		m.allow(want)
	case want < allowed:
		m.allow(want)
		k.settled, k.lowerAt = false, max(k.lowerAt, m.cfg.Clock.Boot()+allowed)
	}
	if k.settled || m.cfg.Clock.Boot() < max(k.lowerAt, m.quiet) {
		return nil
	}
	k.settled = true
	return rec.LowerPromise(m.longestAllowed())
}
