// Package budget bounds the memory of requests and responses in flight. A Pool has a number of bytes, an Account is what one owner
// holds of them, and a Reservation is what one request holds. An Unread keeps memory reserved until a client has read its response.
//
// The package only counts: it allocates none of the memory. Each caller decides whether to wait or to refuse, and has its own
// errors and metrics. node/limits.go has the sizes of all pools.
//
// # Shares
//
// An owner, such as a principal or a keyspace, may hold three quarters of what the others are not using. Of 64 MiB, the first busy
// owner thus gets 48 and the next one 12. So that every request can be served, an owner that holds nothing may take all free bytes,
// and a reservation that is alone in its pool may grow to the limit.
//
// An owner may have members, such as the users of a keyspace. See WithinGroupShare.
//
// # Waiting
//
// The requests of one account are served in arrival order, and accounts take turns. An account that has used its share is passed
// over, so it delays nobody else. Otherwise a new request overtakes a waiting one only by Reservation.Overtake, so a
// large request does not starve.
//
// While nobody waits, reserving and releasing take no lock and allocate nothing.
package budget

import (
	"container/list"
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"weak"
)

// Pool is a number of bytes that requests share. It is safe for concurrent use.
type Pool struct {
	limit, small int64
	used         atomic.Int64
	waiters      atomic.Int64
	exhausted    atomic.Bool // a waiter is within its share, but the pool lacks the bytes
	unowned      Account
	named        *sync.Map // weak.Pointer[Account] by accountKey

	mu struct {
		sync.Mutex
		turns list.List // of *Account, for each one that has waiters
	}
}

// New returns a pool of limit bytes. A reservation of up to small bytes always succeeds and does not count, so that large requests
// cannot keep small ones out. The caller must bound the number of small requests in another way.
func New(limit, small int64) *Pool {
	p := &Pool{limit: limit, small: small, named: new(sync.Map)}
	p.unowned.pool = p
	return p
}

// Limit returns the size of the pool.
func (p *Pool) Limit() int64 { return p.limit }

// Used returns the reserved bytes. Only Reservation.Force can raise them above the limit.
func (p *Pool) Used() int64 { return p.used.Load() }

// Waiting reports whether a request waits for the pool or for its share of it.
func (p *Pool) Waiting() bool { return p.waiters.Load() > 0 }

// NewAccount returns the account of a new owner.
func (p *Pool) NewAccount() *Account { return &Account{pool: p} }

// Account returns the account of the owner with a name. The account for "" has no owner, and may use the whole pool. The pool
// forgets an account once nothing refers to it, so names may come from clients.
func (p *Pool) Account(name string) *Account {
	if name == "" {
		return &p.unowned
	}
	return p.account(accountKey{name: name})
}

type accountKey struct {
	group *Account
	name  string
}

// Member is Pool.Account for one of the members of an owner. What a member holds counts for the owner too. Members must not wait, and
// an owner with members must not reserve anything itself.
func (a *Account) Member(name string) *Account { return a.pool.account(accountKey{a, name}) }

// WithinGroupShare reports whether a member may hold own units, of which n are new, if its group then holds group units and the pool has
// free ones. A group may hold seven eighths of what other groups leave, and a member six sevenths of what other members leave of that. A
// single member thus gets the usual three quarters. Whoever held nothing before is not bound by its own share.
func WithinGroupShare(n, own, group, free int64) bool {
	return group == n || own == n && group <= 7*free || 4*own+3*group <= 21*free
}

func (p *Pool) account(name accountKey) *Account {
	for named := p.named; ; {
		if known, ok := named.Load(name); ok {
			if a := known.(weak.Pointer[Account]).Value(); a != nil {
				return a
			}
			named.CompareAndDelete(name, known)
		}
		a := &Account{pool: p, group: name.group}
		ref := weak.Make(a)
		if _, raced := named.LoadOrStore(name, ref); !raced {
			runtime.AddCleanup(a, func(name accountKey) { named.CompareAndDelete(name, ref) }, name)
			return a
		}
	}
}

// Acquire is Reservation.Wait for a request that has no owner and never changes its size. release may be called more than once.
func (p *Pool) Acquire(ctx context.Context, n int64) (release func(), err error) {
	r := p.unowned.Reservation()
	if err := r.Wait(ctx, n); err != nil {
		return nil, err
	}
	return sync.OnceFunc(r.Release), nil
}

// cost returns how much a reservation of n bytes counts.
func (p *Pool) cost(n int64) int64 {
	if n <= p.small {
		return 0
	}
	return n
}

// grantLocked gives bytes to all waiters that can have them now.
func (p *Pool) grantLocked() {
	for turn := p.mu.turns.Front(); turn != nil; {
		a := turn.Value.(*Account)
		first := a.queue.Front()
		w := first.Value.(*waiter)
		switch a.take(w.bytes, 0) {
		case poolFull:
			p.exhausted.Store(true)
			return
		case overShare:
			turn = turn.Next()
		case taken:
			p.mu.turns.MoveToBack(turn)
			a.dequeueLocked(first)
			close(w.granted)
			turn = p.mu.turns.Front()
		}
	}
	p.exhausted.Store(false)
}

// wake must follow every change that may let a waiter go on.
func (p *Pool) wake() {
	if p.Waiting() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.grantLocked()
	}
}

// Account is the part of a pool that one owner holds. It is safe for concurrent use.
type Account struct {
	pool    *Pool
	group   *Account // nil unless it is a member
	held    atomic.Int64
	waiters atomic.Int64

	// Guarded by Pool.mu.
	queue list.List     // of *waiter
	turn  *list.Element // in Pool.mu.turns, unless queue is empty
}

type waiter struct {
	bytes   int64
	granted chan struct{}
}

// Reservation returns an empty reservation.
func (a *Account) Reservation() Reservation { return Reservation{account: a} }

// Held returns the bytes that the owner has reserved.
func (a *Account) Held() int64 { return a.held.Load() }

// HoldsMost reports whether the owner holds at least half of the reserved bytes. It tells who is to blame for a refusal.
func (a *Account) HoldsMost() bool { return 2*a.Held() >= a.pool.Used() }

type outcome uint8

const (
	taken outcome = iota
	overShare
	poolFull
)

// take tries to add n bytes to a reservation that already counts own bytes.
func (a *Account) take(n, own int64) outcome {
	p := a.pool
	held, ofGroup := a.hold(n)
	for {
		used := p.used.Load()
		free := p.limit - used - n
		within := a == &p.unowned || held <= n || held <= 3*free
		if a.group != nil {
			within = WithinGroupShare(n, held, ofGroup, free)
		}
		switch {
		case !within && used > own:
			a.hold(-n)
			return overShare
		case free < 0:
			a.hold(-n)
			return poolFull
		case p.used.CompareAndSwap(used, used+n):
			return taken
		}
	}
}

// hold adds to what the account and its group hold, and returns the sums.
func (a *Account) hold(n int64) (held, ofGroup int64) {
	if a.group != nil {
		ofGroup = a.group.held.Add(n)
	}
	return a.held.Add(n), ofGroup
}

// add changes what the account holds, whatever the limits.
func (a *Account) add(n int64) {
	a.hold(n)
	a.pool.used.Add(n)
	if n < 0 {
		a.pool.wake()
	}
}

// wait takes n bytes when it is their turn.
func (a *Account) wait(ctx context.Context, n int64) error {
	p, w := a.pool, &waiter{bytes: n, granted: make(chan struct{})}
	p.mu.Lock()
	if a.queue.Len() == 0 {
		a.turn = p.mu.turns.PushBack(a)
	}
	queued := a.queue.PushBack(w)
	a.waiters.Add(1)
	p.waiters.Add(1)
	p.grantLocked()
	p.mu.Unlock()

	select {
	case <-w.granted:
		return nil
	case <-ctx.Done():
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-w.granted:
		return nil
	default:
	}
	a.dequeueLocked(queued)
	p.grantLocked() // the next waiter may need less
	return context.Cause(ctx)
}

func (a *Account) dequeueLocked(queued *list.Element) {
	a.queue.Remove(queued)
	a.waiters.Add(-1)
	a.pool.waiters.Add(-1)
	if a.queue.Len() == 0 {
		a.pool.mu.turns.Remove(a.turn)
	}
}

// Reservation is the memory of one request or response. It is not safe for concurrent use. The zero value can only be released.
type Reservation struct {
	account *Account
	size    int64
	counted int64 // less than size if that is small, or exceeds the whole pool
}

// Size returns the bytes that the holder may use.
func (r *Reservation) Size() int64 { return r.size }

// Resize changes the size to n bytes without waiting, and reports whether it could. Shrinking always succeeds. A reservation
// that is alone in its pool may grow although others wait, because they would otherwise make a large response fail.
func (r *Reservation) Resize(n int64) bool {
	return r.resize(n, r.counted > 0 && r.counted == r.account.pool.Used())
}

// Overtake is Resize for a short request that need not wait behind others. It still keeps to the limit and to the owner's share.
func (r *Reservation) Overtake(n int64) bool { return r.resize(n, true) }

func (r *Reservation) resize(n int64, overtakes bool) bool {
	a := r.account
	cost := a.pool.cost(n)
	if n <= r.size || cost == 0 {
		r.set(n, min(cost, r.counted))
		return true
	}
	if !overtakes && (a.pool.exhausted.Load() || a.waiters.Load() > 0) {
		return false
	}
	if a.take(cost-r.counted, r.counted) != taken {
		a.pool.wake() // a waiter may have been refused for the bytes that take has added for a moment
		return false
	}
	r.size, r.counted = n, cost
	return true
}

// Wait changes the size to n bytes, and waits for them until ctx ends. It first releases the reservation, because two waiters could
// otherwise hold what the other needs. A request for more than the limit waits for the whole pool, and so runs alone. The error is
// the cause of ctx.
func (r *Reservation) Wait(ctx context.Context, n int64) error {
	r.Release()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if r.Resize(n) {
		return nil
	}
	cost := min(n, r.account.pool.limit)
	if err := r.account.wait(ctx, cost); err != nil {
		return err
	}
	r.size, r.counted = n, cost
	return nil
}

// Force changes the size to n bytes even beyond the limits. It is for memory that is in use already.
func (r *Reservation) Force(n int64) { r.set(n, r.account.pool.cost(n)) }

// Release empties the reservation, which can then be used again.
func (r *Reservation) Release() { r.set(0, 0) }

func (r *Reservation) set(size, cost int64) {
	more := cost - r.counted
	r.size, r.counted = size, cost
	if more != 0 {
		r.account.add(more)
	}
}
