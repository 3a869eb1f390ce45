package users

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"fmt"

	"golang.org/x/crypto/bcrypt"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/keyspace/budget"
)

const (
	// maxCost bounds the cost of a hash that comes from elsewhere. Each step above etcd's default of 10 doubles the time of a login,
	// which cannot be interrupted.
	maxCost = 14
	// maxWaiting bounds the calls of one keyspace that wait for a hash.
	maxWaiting = 256
	// matchedBytes has room for the passwords of about 2,700 users.
	matchedBytes = 1 << 20
)

var (
	// errNoPasswordUser has the code and the text of etcd.
	errNoPasswordUser = status.Error(codes.Unknown, "auth: authentication failed, password was given for no password user")
	errBadHash        = status.Errorf(codes.InvalidArgument, "hashedPassword is not a bcrypt hash in base64 with a cost of up to %d: "+
		"send the password itself instead", maxCost)
	// ErrCostTooHigh refuses the login of a user whose imported hash would take too long.
	ErrCostTooHigh = status.Errorf(codes.FailedPrecondition, "the hash of the user's password has a bcrypt cost above %d: set the "+
		"password again with `etcdctl user passwd`", maxCost)
)

// Workers bounds the hashes that a node computes at once. Anybody who reaches the port can ask for a hash, by trying to log in.
type Workers struct {
	count int64
	free  *semaphore.Weighted
	// matched has a digest of each password and hash that have matched. etcd's Go client logs in for every stream that it opens, so
	// after a restart, the clients of one user would otherwise each wait for the same hash.
	matched *budget.Cache[[sha256.Size]byte, struct{}]
	secret  string // the key of the digests
}

// NewWorkers returns the workers of a node that has so many CPUs. They use a quarter of them, but at least one.
func NewWorkers(cpus int) *Workers {
	count := int64(max(cpus/4, 1))
	return &Workers{count, semaphore.NewWeighted(count), budget.NewCache[[sha256.Size]byte, struct{}](matchedBytes), rand.Text()}
}

// matches reports whether a password has a hash. The caller must hold a worker even if the pair is remembered. Otherwise the lack of a
// quick response would tell that a guess is wrong, without the cost of its hash.
func (w *Workers) matches(hash []byte, password string) bool {
	mac := hmac.New(sha256.New, []byte(w.secret))
	fmt.Fprintf(mac, "%x %s", hash, password)
	digest := [sha256.Size]byte(mac.Sum(nil))
	if _, known := w.matched.Get(digest); known {
		return true
	}
	if bcrypt.CompareHashAndPassword(hash, []byte(password)) != nil {
		return false
	}
	w.matched.Put(digest, struct{}{}, 0)
	return true
}

// Hasher computes the hashes of one keyspace. Only as many of its calls queue for the workers as there are workers, so a flood of
// logins delays those of another keyspace by only one hash. It is safe for concurrent use.
type Hasher struct {
	workers *Workers
	turns   *semaphore.Weighted
	waiting quota.Slots
}

// NewHasher returns the hasher of a keyspace.
func (w *Workers) NewHasher() *Hasher {
	return &Hasher{workers: w, turns: semaphore.NewWeighted(w.count)}
}

// run waits for a worker, and calls f.
func (h *Hasher) run(ctx context.Context, f func() error) error {
	owner := budget.OwnerOf(ctx)
	_, _, admitted := h.waiting.Take(owner, maxWaiting)
	if !admitted {
		return etcdpb.ErrTooManyRequests
	}
	defer h.waiting.Release(owner)
	for _, slots := range []*semaphore.Weighted{h.turns, h.workers.free} {
		if err := slots.Acquire(ctx, 1); err != nil {
			return err
		}
		defer slots.Release(1)
	}
	return f()
}

// HashOf returns the hash of the password that a request sets, or nil if it sets none.
func (h *Hasher) HashOf(ctx context.Context, req Request) ([]byte, error) {
	switch r := req.(type) {
	case *etcdpb.AuthUserAddRequest:
		if !r.Options.GetNoPassword() {
			return h.hash(ctx, r.Password, r.HashedPassword)
		}
	case *etcdpb.AuthUserChangePasswordRequest:
		if r.Password != "" || r.HashedPassword != "" { // otherwise no password matches from now on, as in etcd
			return h.hash(ctx, r.Password, r.HashedPassword)
		}
	}
	return nil, nil
}

func (h *Hasher) hash(ctx context.Context, password, hashed string) (hash []byte, err error) {
	if password == "" && hashed != "" {
		return decodeHash(hashed)
	}
	err = h.run(ctx, func() (err error) {
		hash, err = bcrypt.GenerateFromPassword([]byte(password), bcrypt.DefaultCost)
		if err != nil { // the password is too long
			return status.Error(codes.Unknown, err.Error())
		}
		return nil
	})
	return hash, err
}

func decodeHash(hashed string) ([]byte, error) {
	hash, err := base64.StdEncoding.DecodeString(hashed)
	if err != nil {
		return nil, errBadHash
	}
	if cost, err := bcrypt.Cost(hash); err != nil || cost > maxCost {
		return nil, errBadHash
	}
	return hash, nil
}

// Verify returns the user of a table that has a name and a password. While authentication is disabled, it accepts only those who
// may enable it again.
func (h *Hasher) Verify(ctx context.Context, t *Table, name, password string) (*User, error) {
	u := t.users[name]
	switch {
	case !t.stored.Enabled && !(t.stored.WasEnabled && u != nil && u.isRoot && !u.stored.NoPassword):
		return nil, etcdpb.ErrAuthNotEnabled
	case u == nil:
		return nil, etcdpb.ErrAuthFailed
	case u.stored.NoPassword:
		return nil, errNoPasswordUser
	}
	if cost, _ := bcrypt.Cost(u.stored.PasswordHash); cost > maxCost { // an invalid hash matches no password
		return nil, ErrCostTooHigh
	}
	err := h.run(ctx, func() error {
		if !h.workers.matches(u.stored.PasswordHash, password) {
			return etcdpb.ErrAuthFailed
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return u, nil
}
