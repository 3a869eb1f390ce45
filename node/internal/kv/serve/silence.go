package serve

import (
	"bytes"
	"context"
	"sync/atomic"

	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// silence is what a token has of router.State.Silent. It cannot list thousands of shards.
type silence struct {
	hull     wire.Span
	checksum uint64
}

// silences remembers the silent shards of the states that this node has chosen lately. During one outage, all states of a range have
// the same ones. A node that does not know those of a token refuses their whole hull.
type silences [64]atomic.Pointer[silentShards]

type silentShards struct {
	spans    wire.Spans
	checksum uint64
}

func (known *silences) add(ctx context.Context, state *router.State) silence {
	spans := state.Silent
	if len(spans) == 0 {
		return silence{}
	}
	hull := spans.Hull()
	if rights, ok := ctx.Value(rightsKey{}).(*access.Rights); ok { // a checksum would confirm a guessed key
		hull = widenToRights(hull, state.Span, rights)
		spans = wire.Union(append(wire.Spans{hull}.Without(Readable(rights)), spans...))
	}
	sum := spans.Checksum()
	if len(spans) > 1 {
		known[sum%uint64(len(known))].Store(&silentShards{spans, sum})
	}
	return silence{hull, sum}
}

func (known *silences) find(s silence) wire.Spans {
	if len(s.hull.Start) == 0 {
		return nil
	}
	if shards := known[s.checksum%uint64(len(known))].Load(); shards != nil && shards.checksum == s.checksum {
		return shards.spans
	}
	return wire.Spans{s.hull}
}

type rightsKey struct{}

// WithRights returns the context of a caller that may not know all keys. Its state tokens show no key that it may not read.
func WithRights(ctx context.Context, r *access.Rights) context.Context {
	return context.WithValue(ctx, rightsKey{}, r)
}

// Readable returns the routing keys that a caller who is no admin may read.
func Readable(r *access.Rights) wire.Spans {
	var spans []wire.Span
	for _, keys := range r.Readable() {
		spans = append(spans, wire.UserSpan(keys.From, keys.To))
	}
	return wire.Union(spans)
}

// widenToRights moves the bounds of some shards outwards until they meet keys that the caller may read, or the bounds of its request.
// Shards begin at the keys of real rows.
func widenToRights(shards, asked wire.Span, r *access.Rights) wire.Span {
	readable := func(start, end []byte) (wire.Span, bool) {
		keys := access.Keys{From: start[1:]}
		if end[0] == base.SpaceUser {
			keys.To = end[1:]
		}
		hull, ok := r.ReadHull(keys)
		return wire.UserSpan(hull.From, hull.To), ok && bytes.Compare(start, end) < 0
	}
	wide := asked
	if below, ok := readable(asked.Start, shards.Start); ok {
		wide.Start = below.End
	}
	if above, ok := readable(shards.End, asked.End); ok {
		wide.End = above.Start
	}
	return wide
}
