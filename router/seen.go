package router

import (
	"sync"
	"sync/atomic"

	"github.com/shardd/shardd/internal/wire"
)

// seen is the highest version that a write of a Router has got. Each later write carries it, and gets a higher one (T25). That is a
// hybrid logical clock (Kulkarni and others, OPODIS 2014): versions keep the order of one program's writes, whatever the clocks say.
type seen struct {
	mu      sync.Mutex // held to change the two
	version atomic.Uint64
	issuer  atomic.Uint32 // is stored first and loaded last, so it can confirm at least the version that was loaded
}

// Seen returns the highest version that a write has got, or that Observe was given.
func (r *Router) Seen() wire.Seen {
	version := r.seen.version.Load()
	return wire.Seen{Version: version, Issuer: r.seen.issuer.Load()}
}

// Observe gives all later writes higher versions than one that a node has given out.
func (r *Router) Observe(s wire.Seen) {
	if s.Version <= r.seen.version.Load() {
		return
	}
	r.seen.mu.Lock()
	defer r.seen.mu.Unlock()
	if s.Version > r.seen.version.Load() {
		r.seen.issuer.Store(s.Issuer)
		r.seen.version.Store(s.Version)
	}
}
