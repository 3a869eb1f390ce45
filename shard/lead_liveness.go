package shard

import (
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/shard/liveness"
)

// Events about whole stores, on their way from the Monitor of store liveness to the workers. Each worker looks through
// its replicas and queues those that an event concerns (lead_election.go).

// liveEvent is a liveness event about another store, which may affect many groups.
type liveEvent struct {
	kind    liveEventKind
	store   base.StoreID
	epoch   uint64
	groups  []liveness.Group // released: those of this worker
	replica *replica         // leaderWanted
}

type liveEventKind uint8

const (
	storeLapsed   liveEventKind = iota // this store no longer supports it
	storeSupports                      // it begins to support this store
	storeLost                          // it no longer supports this store
	groupsReleased
	leaderWanted // a request waits for the election of one group
	wakeAll      // all quiesced replicas have to check whether there is something to do
)

// Liveness hands a message of another store's Monitor to this store's. The transport calls it.
func (s *Store) Liveness(from base.StoreID, incarnation uint64, payload []byte) {
	if s.live == nil {
		return
	}
	s.live.Receive(from, incarnation, payload)
	if s.live.WantedCeiling() > s.recordedCeiling() {
		ctxutil.Poke(s.ceiling.wake)
	}
}

// PeerStores returns the other stores that have a replica of a shard of this store, ascending. This store exchanges
// heartbeats with them. It looks through the descriptors only if one has changed since the last call.
func (s *Store) PeerStores() []base.StoreID { return s.peerStores.list() }

func (p *peerStores) list() []base.StoreID {
	s := p.store
	p.mu.Lock()
	defer p.mu.Unlock()
	changes := p.changes.Load() // before the look
	if p.known && p.seen == changes {
		return p.stores
	}
	found := map[base.StoreID]bool{}
	s.replicas.RLock()
	for _, r := range s.replicas.byShard {
		d := r.desc.Load()
		if d == nil {
			continue // an uninitialised replica; its leader's store lists this one and sends heartbeats
		}
		for i := range d.Replicas {
			found[d.Replicas[i].Store] = true
		}
	}
	s.replicas.RUnlock()
	delete(found, s.cfg.Store)
	p.stores, p.seen, p.known = slices.Sorted(maps.Keys(found)), changes, true
	return p.stores
}

// peerStores tracks the stores that share a shard with this store. It caches the result of PeerStores, and passes events from the
// Monitor to the workers.
type peerStores struct {
	store   *Store
	changes atomic.Uint64 // of descriptors, and of the replicas that are here

	mu     sync.Mutex
	stores []base.StoreID // never changed
	seen   uint64         // changes, when they were looked for
	known  bool

	supporters struct { // the stores that have ever supported this one, and whether they did at the last tick
		sync.Mutex
		held map[base.StoreID]bool
	}
}

// changed is called after a descriptor or a replica was published or removed.
func (p *peerStores) changed() { p.changes.Add(1) }

// hooks returns what the Monitor needs of the store.
func (s *Store) hooks() liveness.Hooks {
	return liveness.Hooks{
		Disk: func() uint8 { return uint8(s.space.Level()) }, OnDisk: s.OnDisk,
		WriteRate: s.admissions.ownRate.Load, OnWriteRate: s.admissions.onWriteRate,
		OnLapse: s.onLapse, OnSupport: s.onSupport, OnReleased: s.onReleased, Leads: s.leads, Follows: s.follows,
	}
}

// onLapse is liveness.Hooks.OnLapse.
func (s *Store) onLapse(store base.StoreID, epoch uint64) {
	s.peerStores.tellWorkers(liveEvent{kind: storeLapsed, store: store, epoch: epoch})
}

// onSupport is liveness.Hooks.OnSupport.
func (s *Store) onSupport(store base.StoreID, _ uint64, _ bool) {
	s.peerStores.supporters.Lock()
	s.peerStores.supporters.held[store] = true
	s.peerStores.supporters.Unlock()
	s.peerStores.tellWorkers(liveEvent{kind: storeSupports, store: store})
	if s.cfg.Agreed != nil {
		s.cfg.Agreed.Survey() // the peer is new, or one of the two machines has been down or paused
	}
}

// onReleased is liveness.Hooks.OnReleased.
func (s *Store) onReleased(from base.StoreID, items []liveness.Group) {
	parts := make([][]liveness.Group, len(s.workers))
	for _, g := range items {
		i := s.pool.Worker(uint64(g.Shard))
		parts[i] = append(parts[i], g)
	}
	for i, part := range parts {
		if len(part) > 0 {
			s.workers[i].tell(liveEvent{kind: groupsReleased, store: from, groups: part})
		}
	}
}

// leads is liveness.Hooks.Leads: it reports whether this store still leads a group in a term. The
// response for a removed follower is no. That follower may not know of its removal, and would wait in silence for as long
// as the term lasts. A follower that the lease may still count must not get that answer, so leads goes by the
// configuration of the lease, which may be behind the applied one.
func (s *Store) leads(g liveness.Group) bool {
	r := s.replicas.lookup(g.Shard)
	if r == nil {
		return false
	}
	// The asking store has stepped a message of this term, which left after the leadership was published.
	l := r.lead.Load()
	d := r.leaseDesc.Load()
	return l.term == g.Term && l.leader == r.id && (g.Follower == 0 || d == nil || !removed(d, g.Follower))
}

// follows is liveness.Hooks.Follows.
func (s *Store) follows(store base.StoreID) (out []liveness.Group) {
	s.replicas.RLock()
	defer s.replicas.RUnlock()
	for id, r := range s.replicas.byShard {
		if g := r.grant.Load(); g != nil && g.store == store {
			out = append(out, liveness.Group{Shard: id, Term: g.term, Follower: r.id})
		}
	}
	return out
}

// release tells the stores of all other replicas that this replica no longer leads in a term.
func (p *peerStores) release(r *replica, term uint64) {
	s := p.store
	if s.live == nil {
		return
	}
	var to []base.StoreID
	for _, o := range r.worker.peers {
		if o.store != s.cfg.Store && !slices.Contains(to, o.store) {
			to = append(to, o.store)
		}
	}
	s.live.Release(to, liveness.Group{Shard: r.shard, Term: term})
}

func (p *peerStores) tellWorkers(e liveEvent) {
	for _, w := range p.store.workers {
		w.tell(e)
	}
}

// wakeQuiesced wakes all quiesced replicas, a bounded number at a time, since something has changed that replicas check
// on their ticks.
func (p *peerStores) wakeQuiesced() {
	if p.store.live != nil {
		p.tellWorkers(liveEvent{kind: wakeAll})
	}
}

// findLostSupport finds the stores whose support for this one has run out since the last tick.
func (p *peerStores) findLostSupport() {
	s := p.store
	if s.live == nil {
		return
	}
	now := s.clock.Boot()
	var lost []base.StoreID
	p.supporters.Lock()
	for store, held := range p.supporters.held {
		if sup := s.live.Held(store); held && (sup == nil || sup.Until <= now) {
			p.supporters.held[store] = false
			lost = append(lost, store)
		}
	}
	p.supporters.Unlock()
	for _, store := range lost {
		p.tellWorkers(liveEvent{kind: storeLost, store: store})
	}
}

// takeEvents queues the replicas that the events concern.
func (q *wakeQueue) takeEvents(events []liveEvent) {
	for i := range events {
		e := &events[i]
		switch e.kind {
		case groupsReleased:
			for _, g := range e.groups {
				if r := q.w.byShard[uint64(g.Shard)]; r != nil {
					q.takeLeaderRelease(r, e.store, &g)
				}
			}
		case leaderWanted:
			q.takeWanted(e.replica)
		case storeLapsed:
			for _, r := range q.matching(func(r *replica) bool {
				p := r.grant.Load()
				return p != nil && p.store == e.store && p.epoch == e.epoch
			}) {
				q.addElection(r, e.store)
			}
		default:
			for _, r := range q.matching(func(r *replica) bool { return e.kind == wakeAll || r.worker.leads && r.livesOn(e.store) }) {
				if e.kind == storeSupports && r.worker.awake() {
					q.w.heartbeatNow(r, e.store)
				} else {
					q.addWake(r, e.store)
				}
			}
		}
	}
	if len(events)+len(q.inFlight) > 0 {
		q.wakeDue()
	}
}

// matching returns the replicas that match and have neither ended nor are uninitialised: first those that are not quiesced, each
// part in random order.
func (q *wakeQueue) matching(match func(*replica) bool) []*replica {
	var awake, quiesced []*replica
	for _, r := range q.w.replicas {
		switch {
		case r.worker.disposed() || r.uninitialised() || !match(r):
		case !r.quiesced.Load():
			awake = append(awake, r)
		default:
			quiesced = append(quiesced, r)
		}
	}
	for _, part := range [][]*replica{awake, quiesced} {
		rand.Shuffle(len(part), func(i, j int) { part[i], part[j] = part[j], part[i] })
	}
	return append(awake, quiesced...)
}
