package quota

import "sync"

// WithinShare reports whether a principal that holds some of a node's slots, such as those for views, may take one of the free
// ones. It may hold three times as many as it leaves. So one principal gets three quarters, the next one three quarters of the
// rest, and the last slot goes only to a principal that has none.
func WithinShare(held, free int) bool { return held == 0 || held < 3*(free-1) }

// Slots counts who holds a node's slots of one kind. The zero value is ready and safe for concurrent use.
type Slots struct {
	mu   sync.Mutex
	all  int
	held map[string]int
}

// Take takes one of limit slots until Release, unless none is free or the principal has its share. It returns how many the
// principal held before, and how many were free. Callers without a name cannot be told apart, and have no share.
func (s *Slots) Take(principal string, limit int) (held, free int, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	held, free = s.held[principal], limit-s.all
	if free <= 0 || principal != "" && !WithinShare(held, free) {
		return held, free, false
	}
	if s.held == nil {
		s.held = make(map[string]int)
	}
	s.all++
	s.held[principal]++
	return held, free, true
}

// Release frees a slot that Take has given.
func (s *Slots) Release(principal string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all--
	if s.held[principal]--; s.held[principal] == 0 {
		delete(s.held, principal)
	}
}

// Taken returns how many slots are held.
func (s *Slots) Taken() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return int64(s.all)
}
