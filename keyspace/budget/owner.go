package budget

import (
	"context"
	"sync"

	"github.com/shardd/shardd/internal/budget"
)

// OwnerKey is the key under which the context of a request has its owner, as a *string.
type OwnerKey struct{}

// OwnerOf returns the user or the principal whose share of a keyspace's resources a request uses. All other callers share "".
func OwnerOf(ctx context.Context) string {
	if owner, ok := ctx.Value(OwnerKey{}).(*string); ok {
		return *owner
	}
	return ""
}

// WithOwner returns a context for the requests of an owner.
func WithOwner(ctx context.Context, owner string) context.Context {
	return context.WithValue(ctx, OwnerKey{}, &owner)
}

// Slots counts what the owners in one keyspace hold of a number that all keyspaces share. The zero value is ready for use, and it is safe
// for concurrent use.
type Slots struct {
	mu   sync.Mutex
	all  int64
	held map[string]int64
}

// Take takes a slot unless the owner or the keyspace has its share. free is the number of slots that would be left.
func (s *Slots) Take(owner string, free int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if free < 0 || !budget.WithinGroupShare(1, s.held[owner]+1, s.all+1, free) {
		return false
	}
	if s.held == nil {
		s.held = map[string]int64{}
	}
	s.held[owner]++
	s.all++
	return true
}

// Release gives a slot back.
func (s *Slots) Release(owner string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all--
	s.held[owner]--
	if s.held[owner] == 0 {
		delete(s.held, owner)
	}
}

// Held returns the slots of all owners.
func (s *Slots) Held() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.all
}
