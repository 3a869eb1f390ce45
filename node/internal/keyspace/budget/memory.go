// Package budget bounds the memory that keyspaces use on one node. It has the budget for requests and responses in flight, of which
// each keyspace has an account, and a cache of a fixed size. It also bounds the temporary files of large responses. It never waits for
// memory.
package budget

import (
	"cmp"
	"errors"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/etcd/api/v3rpc/rpctypes"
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

// Budget bounds the memory of the requests and responses that are in flight on a node. A keyspace may hold three times as much as
// it leaves free, so a busy keyspace cannot starve the others.
type Budget struct {
	limit int64 // of each pool of memory
	used  [pools]atomic.Int64

	shortages atomic.Uint64 // the requests that found no room because other keyspaces held most of it
}

// New returns a budget that has so many bytes for requests, and as many for watches.
func New(bytes int64) *Budget { return &Budget{limit: bytes} }

func (b *Budget) limitOf(p pool) int64 {
	switch p {
	case filePool:
		return fileBytes
	case scanPool:
		return b.limit * 3 / 4
	}
	return b.limit
}

// Reserved returns the bytes of memory that are in use.
func (b *Budget) Reserved() int64 { return b.used[requestPool].Load() + b.used[watchPool].Load() }

// Account is the part of the budget that one keyspace holds.
type Account struct {
	budget    *Budget
	held      [pools]atomic.Int64
	shortages atomic.Uint64 // its requests that found no memory
}

func (b *Budget) NewAccount() *Account { return &Account{budget: b} }

// Limit returns the size of the whole budget.
func (a *Account) Limit() int64 { return a.budget.limit }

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
	account  *Account
	bytes    int64
	pool     pool
	scanning bool // it also counts in scanPool

	// Spillable says that the owner can use a temporary file instead. Take then fails with ErrSpill above a quarter of the budget,
	// because a larger request would have to wait until the node is nearly idle.
	Spillable bool
}

// ErrSpill means that a response should be built in a temporary file.
var ErrSpill = errors.New("the response is too large for memory")

// ForFile returns an empty reservation for the bytes of a temporary file.
func ForFile() Reservation { return Reservation{pool: filePool} }

// ForWatch returns an empty reservation for a response of a watch.
func ForWatch() Reservation { return Reservation{pool: watchPool} }

// Size returns the reserved bytes.
func (r *Reservation) Size() int64 { return r.bytes }

// charged returns how much of a reservation of that size counts against the budget.
func (r *Reservation) charged(bytes int64) int64 {
	if r.pool == watchPool && bytes <= watchAllowance {
		return 0
	}
	return bytes
}

// Resize sets the size of the reservation, and reports whether the keyspace is within its share.
func (r *Reservation) Resize(bytes int64) bool {
	delta := r.charged(bytes) - r.charged(r.bytes)
	if r.bytes = bytes; delta == 0 {
		return true
	}
	fits, _ := r.account.add(r.pool, delta)
	if r.scanning {
		fitsScans, used := r.account.add(scanPool, delta)
		fits = fits && (fitsScans || used == bytes) // a single range read may be as large as any request
	}
	return fits
}

// add changes what the account holds of a pool. It returns whether the account is within its share, and what all accounts hold.
func (a *Account) add(p pool, delta int64) (fits bool, used int64) {
	used = a.budget.used[p].Add(delta)
	return a.held[p].Add(delta) <= 3*(a.budget.limitOf(p)-used), used
}

// SetScanning says whether the owner is a range read that may wait for its turns. Such reads can hold their memory for a long time.
// So they share only three quarters of the budget, which leaves room for the puts and gets of every keyspace.
func (r *Reservation) SetScanning(on bool) {
	switch {
	case on == r.scanning || r.bytes == 0:
	case on:
		r.account.add(scanPool, r.bytes)
	default:
		r.account.add(scanPool, -r.bytes)
	}
	r.scanning = on
}

// Take adds to the reservation. If there is no room, it fails at once and leaves the reservation as it was.
func (r *Reservation) Take(a *Account, bytes int) error {
	r.account = a
	before, most := r.bytes, a.budget.limitOf(r.pool)*3/4
	switch after := before + int64(bytes); {
	case r.Spillable && after > a.Limit()/4:
		return ErrSpill
	case after > most && r.pool == filePool:
		return status.Errorf(codes.ResourceExhausted, "the request needs more than %d GiB of temporary files: read the keys in "+
			"smaller parts", most>>30)
	case after > most:
		return status.Errorf(codes.ResourceExhausted, "the request needs more than %d MiB of memory at this node: read or delete the "+
			"keys in smaller parts, or give the node more memory", most>>20)
	}
	if !r.Resize(before + int64(bytes)) {
		r.Resize(before)
		if b := a.budget; 2*a.held[r.pool].Load() < b.used[r.pool].Load() {
			b.shortages.Add(1)
		}
		a.shortages.Add(1)
		return rpctypes.ErrGRPCRequestTooManyRequests
	}
	return nil
}

// NeverFits reports whether a request was refused for its size, and not because the node is busy or the keyspace is full. It relies
// on the status alone, because the error may come from another node.
func NeverFits(err error) bool {
	s := status.Convert(err)
	return s.Code() == codes.ResourceExhausted && !strings.HasPrefix(s.Message(), "etcdserver:")
}

// Release frees the memory.
func (r *Reservation) Release() { r.Resize(0) }

// Force sets the size of the reservation, even beyond the budget. A reservation that has no account yet takes a, which may be nil.
func (r *Reservation) Force(a *Account, bytes int) {
	if r.account = cmp.Or(r.account, a); r.account != nil {
		r.Resize(int64(bytes))
	}
}
