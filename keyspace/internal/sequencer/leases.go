package sequencer

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/google/btree"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/rows"
)

// The sequencer times leases in memory, in running time (stalls.go). A new sequencer gives a short lease its full TTL, up to a limit
// that it learns from its predecessor (handover.go). A crash loses that knowledge, which would prolong a long lease by too much. The
// grant and each renewal of a long lease therefore store its end on the lease clock. That clock is in the head, and runs only while
// the keyspace has a sequencer, so an outage never uses up a lease.

const (
	// leaseClockInterval is how often an idle sequencer stores the lease clock while there are long leases.
	leaseClockInterval = 10 * time.Second
	// A group ends up to expiriesPerGroup leases, which leaves room for the requests of clients. It ends as many more for each second
	// by which the first of them is late, up to maxExpiriesPerGroup, so that expiries keep up with grants when groups are slow.
	expiriesPerGroup, maxExpiriesPerGroup = 64, 1024
	// TTLNeedsQueue is the TTL in the response to KIND_RENEW_AT_ONCE if the renewal has to wait in the queue.
	TTLNeedsQueue = -1
)

type lease struct {
	id, ttl int64
	expiry  time.Duration // in running time
	heard   time.Duration // when the holder was last heard of, at the latest; in running time
	owner   uint32        // see rows.LeaseRow
	// loaded says that the holder has not been heard of in this term.
	loaded bool
	// ending says that a group has revoked the lease. That group may have been committed, so only the queue may renew the lease.
	ending bool
}

func (l lease) long() bool { return l.ttl > rows.LongLeaseTTL }

func byExpiry(a, b lease) int {
	return cmp.Or(cmp.Compare(a.expiry, b.expiry), cmp.Compare(a.id, b.id))
}

// leaseTable holds the committed leases of a sequencer. It is safe for concurrent use, because renewals bypass the queue.
type leaseTable struct {
	mu      sync.Mutex
	term    uint64 // 0 before the leases are loaded, and after the term
	byID    map[int64]lease
	ordered *btree.BTreeG[lease] // only the id and the expiry of these copies are up to date
	long    int
	owned   map[uint32]int // the number of leases of each owner

	clock     runningClock
	available time.Duration // the last running time at which the term is known to have been the latest

	unconfirmed unconfirmed // has a lock of its own
}

func (t *leaseTable) get(id int64) (lease, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l, ok := t.byID[id]
	return l, ok
}

func (t *leaseTable) setLocked(l lease) {
	t.removeLocked(l.id)
	t.byID[l.id] = l
	t.ordered.ReplaceOrInsert(l)
	t.long += int(rows.Flag(l.long()))
	if l.owner != 0 {
		t.owned[l.owner]++
	}
}

func (t *leaseTable) removeLocked(id int64) {
	if old, ok := t.byID[id]; ok {
		delete(t.byID, id)
		t.ordered.Delete(old)
		t.long -= int(rows.Flag(old.long()))
		if t.owned[old.owner] > 1 {
			t.owned[old.owner]--
		} else {
			delete(t.owned, old.owner)
		}
	}
}

func (t *leaseTable) markEnding(id int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l, ok := t.byID[id]; ok {
		l.ending = true
		t.byID[id] = l
	}
}

// markHeard notes that a client is granting a lease with the id of one that it has just revoked.
func (t *leaseTable) markHeard(id int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l, ok := t.byID[id]; ok {
		l.heard, l.loaded = t.clock.now(), false
		t.setLocked(l)
	}
}

func (t *leaseTable) count() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.byID)
}

// checkRoom returns an error unless an owner may have one more lease.
func (t *leaseTable) checkRoom(owner string, limit int, hasShare bool) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	const remedy = "revoke some, or let keys share a lease"
	switch held, free := t.owned[rows.LeaseOwner(owner)], limit-len(t.byID); {
	case free <= 0:
		return status.Errorf(codes.ResourceExhausted, "the keyspace has %d leases, which is the limit: %s", limit, remedy)
	case hasShare && !withinShare(owner, held, free):
		return status.Errorf(codes.ResourceExhausted, "%s has %d leases, which is its share of the keyspace's %d: %s", owner, held, limit, remedy)
	}
	return nil
}

func (t *leaseTable) hasLong() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.long > 0
}

// nextExpiry returns when the next lease expires, on the boot clock.
func (t *leaseTable) nextExpiry() time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if first, ok := t.ordered.Min(); ok {
		return t.clock.toBoot(first.expiry)
	}
	return rows.Never
}

func (t *leaseTable) end() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.term = 0
	t.watchStallsLocked()
}

// leaseUpdate is the grant, renewal or revocation of a lease in a group.
type leaseUpdate struct {
	id, ttl int64 // ttl is 0 for a revocation
	owner   uint32
	// expired says that the lease has expired, and only some of its keys are deleted so far. It can never be renewed again.
	expired bool
}

// lease returns the lease after the update.
func (u leaseUpdate) lease(now time.Duration) lease {
	if u.expired {
		return lease{id: u.id, ttl: u.ttl, owner: u.owner, expiry: now, heard: now}
	}
	return lease{id: u.id, ttl: u.ttl, owner: u.owner, expiry: rows.After(now, u.ttl), heard: now}
}

// apply takes the updates of a committed group.
func (t *leaseTable) apply(updates []leaseUpdate) {
	if len(updates) == 0 {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	defer t.watchStallsLocked()
	now := t.clock.now()
	for _, u := range updates {
		if u.ttl == 0 {
			t.removeLocked(u.id)
		} else {
			t.setLocked(u.lease(now))
		}
	}
}

// loadLeases starts the timers of all leases, and the lease clock.
func (s *sequencer) loadLeases() error {
	r, stored := s.keys.Rows, map[int64]rows.LeaseRow{}
	for row, err := range r.Scan(s.host.Open, r.Table(rows.TableLeases), 0) {
		if err != nil {
			return err
		}
		if len(r.Suffix(row.Key)) != 8 {
			return rows.Damage("the key of a lease row has the wrong length")
		}
		if stored[int64(binary.BigEndian.Uint64(r.Suffix(row.Key)))], err = rows.DecodeLease(row.Value); err != nil {
			return err
		}
	}
	t := &s.leases
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.clock.now()
	s.clockOffset, t.available = s.head.LeaseClock-now, now
	t.term, t.byID, t.owned = s.head.Term, make(map[int64]lease, len(stored)), map[uint32]int{}
	t.ordered = btree.NewG(16, func(a, b lease) bool { return byExpiry(a, b) < 0 })
	for id, row := range stored {
		l := lease{id: id, ttl: row.TTL, owner: row.Owner, expiry: rows.After(now, row.TTL), heard: now, loaded: true}
		if row.Ends == 0 {
			l.expiry = now
		} else if l.long() {
			l.expiry = now + min(row.Ends-s.head.LeaseClock, l.expiry-now)
		}
		t.setLocked(l)
	}
	t.watchStallsLocked()
	return nil
}

// expiries returns requests that revoke expired leases. The leases stay in the table until their revocation is committed.
func (s *sequencer) expiries() (requests []*Request) {
	t := &s.leases
	t.mu.Lock()
	defer t.mu.Unlock()
	now, limit := t.clock.now(), 0
	t.ordered.Ascend(func(l lease) bool {
		if l.expiry > now {
			return false
		}
		if limit == 0 {
			limit = min(expiriesPerGroup*int(1+(now-l.expiry)/time.Second), maxExpiriesPerGroup)
		}
		requests = append(requests, &Request{
			Message: &etcdpb.LeaseRevokeRequest{ID: l.id}, expiry: true, Done: func(r *Request) { r.Memory.Release() },
		})
		return len(requests) < limit
	})
	return requests
}

// expiryFailed postpones the expiries. The other work of the sequencer goes on.
func (s *sequencer) expiryFailed(err error) {
	if rows.IsDamage(err) && (s.warned == 0 || s.now() >= s.warned+time.Minute) {
		s.warned = s.now()
		s.host.Logger.Warn("cannot revoke an expired lease", "keyspace", s.host.Name, "err", err)
	}
	s.expiryAfter = s.now() + expiryRetry
}

// submitRenewal serves a renewal of either kind. It does not block.
func (s *sequencer) submitRenewal(r *Request) {
	id := r.Message.(*etcdpb.LeaseKeepAliveRequest).ID
	switch {
	case s.deferUntilLoaded(r), s.permitLater(r, id), s.renewAtOnce(r, id):
	case r.Kind == pb.SequencerCall_KIND_RENEW_AT_ONCE:
		r.Finish(&etcdpb.LeaseKeepAliveResponse{Header: s.host.Header(0, 0), ID: id, TTL: TTLNeedsQueue}, nil)
	default:
		s.enqueue(r)
	}
}

// deferUntilLoaded takes a renewal that arrives before the leases are loaded. In the queue, it would wait behind all the writes that
// have piled up during the failover.
func (s *sequencer) deferUntilLoaded(r *Request) (taken bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.loaded || s.mu.ended || len(s.mu.held) >= maxQueue {
		return false
	}
	s.mu.held = append(s.mu.held, r)
	return true
}

// releaseHeld serves the renewals that deferUntilLoaded has taken.
func (s *sequencer) releaseHeld() {
	s.mu.Lock()
	held := s.mu.held
	s.mu.held, s.mu.loaded = nil, true
	s.mu.Unlock()
	for _, r := range held {
		s.submitRenewal(r)
	}
}

// renewAtOnce renews a short lease without the queue, so that a backlog of writes cannot make it expire. It finishes the request
// only after it has confirmed the term: a later sequencer then starts its timers after this renewal. It returns false if the
// request has to go through the queue. Even then it makes sure that the lease does not expire while the request waits.
func (s *sequencer) renewAtOnce(r *Request, id int64) bool {
	revision, _ := s.host.Feed.Position() // no later than the renewal, so that it never covers the lease's end
	t := &s.leases
	t.mu.Lock()
	l, ok := t.byID[id]
	now, term := t.clock.now(), t.term
	alive := ok && term != 0 && now < l.expiry
	if alive {
		l.heard, l.loaded = now, false
		if l.expiry > rows.After(now, rows.LongLeaseTTL) { // a long lease that outlasts the wait; its group will restart the timer
			t.byID[id] = l
		} else {
			l.expiry = rows.After(now, l.ttl)
			t.setLocked(l)
		}
	}
	t.mu.Unlock()
	if term == 0 {
		r.Finish(nil, ErrNotSequencer)
		return true
	}
	return alive && !l.long() && !l.ending &&
		s.finishOnceConfirmed(r, &etcdpb.LeaseKeepAliveResponse{Header: s.host.Header(revision, term), ID: id, TTL: l.ttl}, term)
}

// lease returns a lease as the group has left it.
func (g *group) lease(id int64) (l lease, exists bool) {
	if id == 0 {
		return lease{}, false
	}
	if g.updated[id] {
		for _, u := range slices.Backward(g.leases) {
			if u.id == id {
				return u.lease(g.s.leases.now()), u.ttl > 0
			}
		}
	}
	return g.s.leases.get(id)
}

func (g *group) updateLease(u leaseUpdate) {
	g.leases, g.updated[u.id] = append(g.leases, u), true
	g.bytes += changeOverhead
}

func (g *group) writeLeases(b *rows.Batch) {
	for _, u := range g.leases {
		switch {
		case u.ttl == 0:
			b.Delete(b.Rows.LeaseKey(u.id))
		case u.expired:
			b.Put(b.Rows.LeaseKey(u.id), rows.LeaseRow{TTL: u.ttl}.Encode())
		default:
			b.Put(b.Rows.LeaseKey(u.id), rows.LeaseRow{TTL: u.ttl, Ends: rows.After(g.head.LeaseClock, u.ttl), Owner: u.owner}.Encode())
		}
	}
}

// leaseOwner returns whose share a new lease uses. An unrestricted caller has no share, because it may revoke all other leases anyway.
func (r *Request) leaseOwner() string {
	if r.user.Unrestricted() {
		return ""
	}
	return r.Owner
}

func (g *group) grant(ctx context.Context, r *etcdpb.LeaseGrantRequest, owner string) (*etcdpb.LeaseGrantResponse, error) {
	id, ttl := cmp.Or(r.ID, rand.Int64N(math.MaxInt64)+1), max(r.TTL, rows.MinLeaseTTL)
	switch _, exists := g.lease(id); {
	case g.atQuota(ctx):
		return nil, etcdpb.ErrNoSpace
	case exists:
		return nil, etcdpb.ErrLeaseExist
	}
	if err := g.s.leases.checkRoom(owner, g.s.host.MaxLeases, g.s.host.UserShares); err != nil {
		return nil, err
	}
	g.s.leases.markHeard(id) // the group may be committed although this sequencer never learns of it
	g.updateLease(leaseUpdate{id: id, ttl: ttl, owner: rows.LeaseOwner(owner)})
	return &etcdpb.LeaseGrantResponse{Header: g.header(), ID: id, TTL: ttl}, nil
}

// attached returns the keys of a lease in key order. It leaves some out if they would take more than half of the node's budget.
func (g *group) attached(ctx context.Context, memory *budget.Reservation, id int64) (keys [][]byte, whole bool, err error) {
	r, whole := g.s.keys.Rows, true
	prefix := r.AttachmentKey(id, nil)
	for row, err := range r.Scan(ctx, wire.Span{Start: prefix, End: base.PrefixEnd(prefix)}, 0) {
		if err != nil {
			return nil, false, err
		}
		if whole = len(keys) < reads.MaxDeletions && memory.Size() < g.s.keys.Memory.Limit()/2; !whole {
			break
		}
		if key := row.Key[len(prefix):]; len(g.byKey[string(key)]) == 0 {
			if err := memory.Take(g.s.keys.Memory, len(key)+budget.ItemOverhead); err != nil {
				return nil, false, err
			}
			keys = append(keys, bytes.Clone(key))
		}
	}
	for _, changes := range g.byKey {
		if last := changes[len(changes)-1]; last.Lease == id {
			keys = append(keys, last.Key)
		}
	}
	slices.SortFunc(keys, bytes.Compare)
	return keys, whole, nil
}

// revoke deletes a lease and all its keys in one revision. If the keys are too many for that, it refuses a client. After an
// expiry it deletes a part of them instead, and leaves the lease as expired for the next group.
func (g *group) revoke(ctx context.Context, memory *budget.Reservation, id int64, expiry bool) (*etcdpb.LeaseRevokeResponse, error) {
	l, exists := g.lease(id)
	if !exists {
		return nil, etcdpb.ErrLeaseNotFound
	}
	keys, whole, err := g.attached(ctx, memory, id)
	if err != nil {
		return nil, err
	}
	if !whole && !expiry {
		return nil, status.Error(codes.ResourceExhausted, "the lease has too many keys for one revision: delete some of them "+
			"first, or let the lease expire")
	}
	if err := g.prefetch(ctx, keys); err != nil {
		return nil, err
	}
	for _, key := range keys {
		e, err := g.view(memory).One(ctx, key, g.Revision())
		if err != nil {
			return nil, err
		}
		if !e.Live() || e.Lease != id {
			return nil, rows.Damage("key %.64q is attached to a lease that it does not have", key)
		}
		g.Delete(key, e.Meta)
	}
	g.s.leases.markEnding(id)
	if whole {
		g.updateLease(leaseUpdate{id: id})
	} else {
		g.updateLease(leaseUpdate{id: id, ttl: l.ttl, expired: true})
	}
	return &etcdpb.LeaseRevokeResponse{Header: g.header()}, nil
}

// renew renews a lease in a group. A lease that has expired is revoked first, so a client that learns of its end also finds the
// keys gone.
func (g *group) renew(ctx context.Context, memory *budget.Reservation, id int64) (*etcdpb.LeaseKeepAliveResponse, error) {
	l, exists := g.lease(id)
	switch {
	case !exists:
		l.ttl = 0
	case l.expiry > g.s.leases.now():
		g.updateLease(leaseUpdate{id: id, ttl: l.ttl, owner: l.owner})
	default:
		if _, err := g.revoke(ctx, memory, id, true); err != nil {
			return nil, err
		}
		l.ttl = 0
	}
	return &etcdpb.LeaseKeepAliveResponse{Header: g.header(), ID: id, TTL: l.ttl}, nil
}

func (g *group) timeToLive(ctx context.Context, memory *budget.Reservation, r *etcdpb.LeaseTimeToLiveRequest) (
	resp *etcdpb.LeaseTimeToLiveResponse, err error) {
	resp = &etcdpb.LeaseTimeToLiveResponse{Header: g.header(), ID: r.ID, TTL: -1}
	l, exists := g.lease(r.ID)
	if !exists {
		return resp, nil
	}
	resp.GrantedTTL, resp.TTL = l.ttl, int64(max(l.expiry-g.s.leases.now(), 0)/time.Second)
	whole := true
	if r.Keys {
		resp.Keys, whole, err = g.attached(ctx, memory, r.ID)
	}
	if err == nil && !whole {
		err = status.Error(codes.ResourceExhausted, "the lease has too many keys to list them: ask without its keys")
	}
	return resp, err
}

// listLeases lists the leases in the order in which they expire.
func (g *group) listLeases(memory *budget.Reservation) (*etcdpb.LeaseLeasesResponse, error) {
	t := &g.s.leases
	ids := map[int64]bool{}
	t.mu.Lock()
	for id := range t.byID {
		ids[id] = true
	}
	t.mu.Unlock()
	maps.Copy(ids, g.updated)
	if err := memory.Take(g.s.keys.Memory, len(ids)*budget.ItemOverhead); err != nil {
		return nil, err
	}
	leases := make([]lease, 0, len(ids))
	for id := range ids {
		if l, exists := g.lease(id); exists {
			leases = append(leases, l)
		}
	}
	slices.SortFunc(leases, byExpiry)
	resp := &etcdpb.LeaseLeasesResponse{Header: g.header(), Leases: make([]*etcdpb.LeaseStatus, len(leases))}
	for i, l := range leases {
		resp.Leases[i] = &etcdpb.LeaseStatus{ID: l.id}
	}
	return resp, nil
}
