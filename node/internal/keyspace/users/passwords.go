package users

import (
	"context"
	"encoding/base64"
	"sync/atomic"

	"golang.org/x/crypto/bcrypt"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

const (
	// maxCost bounds the cost of a hash that comes from elsewhere. Each step above etcd's default of 10 doubles the time of a login,
	// which cannot be interrupted.
	maxCost = 14
	// maxWaiting bounds the calls of one keyspace that wait for a hash.
	maxWaiting = 256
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
}

// NewWorkers returns the workers of a node that has so many CPUs. They use a quarter of them, but at least one.
func NewWorkers(cpus int) *Workers {
	count := int64(max(cpus/4, 1))
	return &Workers{count, semaphore.NewWeighted(count)}
}

// Hasher computes the hashes of one keyspace. Only as many of its calls queue for the workers as there are workers, so a flood of
// logins delays those of another keyspace by only one hash. It is safe for concurrent use.
type Hasher struct {
	workers *Workers
	turns   *semaphore.Weighted
	waiting atomic.Int32
}

// NewHasher returns the hasher of a keyspace.
func (w *Workers) NewHasher() *Hasher {
	return &Hasher{workers: w, turns: semaphore.NewWeighted(w.count)}
}

// run waits for a worker, and calls f.
func (h *Hasher) run(ctx context.Context, f func() error) error {
	waiting := h.waiting.Add(1)
	defer h.waiting.Add(-1)
	if waiting > maxWaiting {
		return etcdpb.ErrTooManyRequests
	}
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

// Verify returns the user of a table that has a name and a password.
func (h *Hasher) Verify(ctx context.Context, t *Table, name, password string) (*User, error) {
	u := t.users[name]
	switch {
	case !t.stored.Enabled:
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
		if bcrypt.CompareHashAndPassword(u.stored.PasswordHash, []byte(password)) != nil {
			return etcdpb.ErrAuthFailed
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return u, nil
}
