// Package budget bounds the memory that keyspaces use on one node. It has the budget for requests and responses in flight, of which
// each keyspace has an account, and a cache of a fixed size. It also bounds the temporary files of large responses. It never waits for
// memory.
package budget

import (
	"errors"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/budget"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// pool names one of the node's budgets. Watches have their own, so that a client that does not read its events cannot stop writes.
type pool uint8

const (
	requestPool pool = iota
	watchPool
	filePool // counts bytes on disk
	scanPool // the part of requestPool that range reads hold while they may wait for their turns
	pools
)

// fileBytes bounds the temporary files of all responses. The share of one keyspace has room for three of the largest gRPC messages.
const fileBytes = 8 << 30

// watchAllowance is the size of a watch response that needs no reservation. A stream has one response at a time, and gRPC
// buffers as much for it anyway. A watcher that keeps up therefore does not depend on what other watchers hold.
const watchAllowance = 64 << 10

// Budget bounds the memory of the requests and responses that are in flight on a node. Each keyspace is an owner in its pools, so a
// busy keyspace cannot starve the others.
type Budget struct {
	pools     [pools]*budget.Pool
	shortages atomic.Uint64 // the requests that found no room because other keyspaces held most of it
}

// New returns a budget that has so many bytes for requests and for watches.
func New(requests, watches int64) *Budget {
	return &Budget{pools: [pools]*budget.Pool{
		requestPool: budget.New(requests, 0), scanPool: budget.New(requests*3/4, 0),
		watchPool: budget.New(watches, watchAllowance), filePool: budget.New(fileBytes, 0),
	}}
}

// Reserved returns the bytes of memory that are in use.
func (b *Budget) Reserved() int64 { return b.pools[requestPool].Used() + b.pools[watchPool].Used() }

// Account is the part of the budget that one keyspace holds.
type Account struct {
	budget    *Budget
	in        [pools]*budget.Account
	unnamed   [pools]*budget.Account // the member of each for callers without a name, and for its own work
	shortages atomic.Uint64          // its requests that found no memory
}

// NewAccount returns the account of a keyspace.
func (b *Budget) NewAccount() *Account {
	a := &Account{budget: b}
	for i, p := range b.pools {
		a.in[i] = p.NewAccount()
		a.unnamed[i] = a.in[i].Member("")
	}
	return a
}

func (a *Account) reservation(in pool, owner string) budget.Reservation {
	if owner == "" {
		return a.unnamed[in].Reservation()
	}
	return a.in[in].Member(owner).Reservation()
}

// Limit returns the size of the whole budget for requests.
func (a *Account) Limit() int64 { return a.budget.pools[requestPool].Limit() }

// ShortagesOf counts the requests that were refused for lack of memory, and that the memory of an account could have served. A busy
// keyspace that merely exceeds its own share does not raise the count of the others. The account may be nil.
func (b *Budget) ShortagesOf(a *Account) uint64 {
	count := b.shortages.Load()
	if a != nil {
		count += a.shortages.Load()
	}
	return count
}

// Reservation is the memory that one request holds. The zero value holds nothing. It is not safe for concurrent use.
type Reservation struct {
	account    *Account
	held, scan budget.Reservation // scan has the size of held while scanning is set
	pool       pool
	scanning   bool

	// Owner is whose share of the keyspace it uses; see OwnerOf. It must be set before the reservation first grows.
	Owner string
	// Spillable says that the holder can use a temporary file instead. Take then fails with ErrSpool above a quarter of the budget,
	// because a larger request would have to wait until the node is nearly idle.
	Spillable bool
}

// ErrSpool means that a response should be built in a temporary file.
var ErrSpool = errors.New("the response is too large for memory")

// ForFile returns an empty reservation for the bytes of a temporary file.
func ForFile() Reservation { return Reservation{pool: filePool} }

// ForWatch returns an empty reservation for a response of a watch.
func ForWatch() Reservation { return Reservation{pool: watchPool} }

// Size returns the reserved bytes.
func (r *Reservation) Size() int64 { return r.held.Size() }

// bind gives the reservation its account, unless it has one.
func (r *Reservation) bind(a *Account) {
	if r.account == nil && a != nil {
		r.account, r.held, r.scan = a, a.reservation(r.pool, r.Owner), a.reservation(scanPool, r.Owner)
	}
}

// Resize sets the size of the reservation, even beyond the budget. It does nothing if the reservation has no account yet.
func (r *Reservation) Resize(bytes int64) {
	if r.account == nil {
		return
	}
	r.held.Force(bytes)
	if !r.scanning {
		bytes = 0
	}
	r.scan.Force(bytes)
}

// SetScanning says whether the owner is a range read that may wait for its turns. Such reads can hold their memory for a long time.
// So they share only three quarters of the budget, which leaves room for the puts and gets of every keyspace.
func (r *Reservation) SetScanning(on bool) {
	r.scanning = on
	r.Resize(r.Size())
}

// Take adds to the reservation. If there is no room, it fails at once and leaves the reservation as it was.
func (r *Reservation) Take(a *Account, bytes int) error {
	r.bind(a)
	limit := a.budget.pools[r.pool].Limit()
	before, after, most := r.Size(), r.Size()+int64(bytes), limit*3/4
	switch {
	case r.Spillable && after > limit/4:
		return ErrSpool
	case after > most && r.pool == filePool:
		return TooLarge("the request needs more than %d GiB of temporary files: read the keys in "+
			"smaller parts", most>>30)
	case after > most:
		return TooLarge("the request needs more than %d MiB of memory at this node: read or delete the "+
			"keys in smaller parts, or give the node more memory", most>>20)
	}
	if r.held.Resize(after) && (!r.scanning || r.scan.Resize(after)) {
		return nil
	}
	r.Resize(before)
	if !a.in[r.pool].HoldsMost() {
		a.budget.shortages.Add(1)
	}
	a.shortages.Add(1)
	return etcdpb.ErrTooManyRequests
}

// tooLargeError refuses a request for its size, and not because the node is busy or the keyspace is full.
type tooLargeError struct{ status *status.Status }

func (e tooLargeError) Error() string { return e.status.Err().Error() }

// GRPCStatus returns the status that the client receives.
func (e tooLargeError) GRPCStatus() *status.Status { return e.status }

// TooLarge returns an error for which NeverFits is true.
func TooLarge(format string, args ...any) error {
	return tooLargeError{status.Newf(codes.ResourceExhausted, format, args...)}
}

// NeverFits reports whether a request was refused for its size.
func NeverFits(err error) bool {
	_, is := errors.AsType[tooLargeError](err)
	return is
}

// FromSequencer returns the error for the status of a forwarded request. A sequencer of any release reports a passing shortage with one
// of two errors that the protocol fixes, so every other error with their code is about the request.
func FromSequencer(s *status.Status) error {
	err := s.Err()
	if s.Code() != codes.ResourceExhausted || errors.Is(err, etcdpb.ErrTooManyRequests) || errors.Is(err, etcdpb.ErrNoSpace) {
		return err
	}
	return tooLargeError{s}
}

// Release frees the memory.
func (r *Reservation) Release() { r.Resize(0) }

// Force sets the size of the reservation, even beyond the budget. A reservation that has no account yet takes a, which may be nil.
func (r *Reservation) Force(a *Account, bytes int) {
	r.bind(a)
	r.Resize(int64(bytes))
}

// Move returns the reservation, and leaves an empty one in its place.
func (r *Reservation) Move() Reservation {
	moved := *r
	*r = Reservation{}
	return moved
}
