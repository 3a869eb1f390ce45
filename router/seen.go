package router

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// seen is the highest version that a write of a Router has got. Each later write carries it, and gets a higher one (T25). That is a
// hybrid logical clock (Kulkarni and others, OPODIS 2014): versions keep the order of one program's writes, whatever the clocks say.
type seen struct {
	sync.Mutex
	highest wire.Seen
}

// Seen returns the highest version that a write has got, or that Observe was given.
func (r *Router) Seen() wire.Seen {
	r.seen.Lock()
	defer r.seen.Unlock()
	return r.seen.highest
}

// Observe gives all later writes higher versions than one that a node has given out.
func (r *Router) Observe(s wire.Seen) {
	r.seen.Lock()
	defer r.seen.Unlock()
	if s.Version > r.seen.highest.Version {
		r.seen.highest = s
	}
}

// Verify returns the part of a client's version that the client cannot have made up. It asks the issuer, and then all nodes, because an
// acknowledged write is in the logs of a quorum (T12). It fails if only a node that has not responded could confirm the version.
func (r *Router) Verify(ctx context.Context, s wire.Seen) (wire.Seen, error) {
	var t nodeTimes
	members := r.members()
	issuer := slices.DeleteFunc(slices.Clone(members), func(node base.StoreID) bool { return node != base.StoreID(s.Issuer) })
	for _, nodes := range [][]base.StoreID{issuer, members} {
		c := choice{r: r, nodes: nodes}
		t = c.askNodes(ctx, wire.TimestampOp(), silenceGrace)
		if t.Trusted >= s.Version {
			return wire.Seen{Version: s.Version, Issuer: t.issuer}, nil
		}
	}
	if len(members) == 0 || len(t.missing) > 0 || t.LastPeer > slices.Max(members) {
		return s, fmt.Errorf("the write must follow the client's version %d, which is far ahead of this node's clock, and no "+
			"node that responds can confirm that version: see `shardctl health`", s.Version)
	}
	return wire.Seen{Version: t.Trusted, Issuer: t.issuer}, nil
}
