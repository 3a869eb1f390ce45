package router

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"

	"github.com/shardd/shardd/internal/wire"
)

// Scans and gets of one state, outside of transactions (docs/design/atomic.md#scans-and-multiget).
//
// FindState would give that, but most reads are small, and it would cost them a round trip to all nodes and a ceiling of versions. So a read
// first asks for the present rows, and turns to a version only if the responses do not prove one state by themselves:
//
//   - One page is one state. If more follows in the same shard, the page's wire.Opening is the version of the others.
//   - Each get holds from its last change up to its Timestamps.Before. If these intervals overlap, the gets are one state. Otherwise the
//     highest change is the version, and those gets are repeated that are not known to hold there.
//
// A scan cannot take rows back, so one that may reach a second shard has to choose its version before it returns any row.

// ScanOneState is Scan with all rows from one state, which includes every write that was acknowledged before the iteration began. With
// Latest or MaxAge it is the same as Scan. It may also fail with ErrHistoryLost.
//
// If o.State is nil, the nodes keep the history until the iteration ends. Otherwise the caller continues the scan later, and has them keep
// it. A State with a version is read. One without is filled in, unless one page has had all rows of the range, and fewer than Limit.
func (r *Router) ScanOneState(ctx context.Context, lo, hi []byte, o ScanOptions) iter.Seq2[wire.Row, error] {
	span, ok := wire.Span{Start: lo, End: hi}.Shortened()
	if !ok || !o.OneState() {
		return r.Scan(ctx, lo, hi, o)
	}
	return func(yield func(wire.Row, error) bool) {
		o, rest := o, span
		var first page
		var state State
		var err error
		if o.State != nil && o.State.Version != 0 {
			state = *o.State
		} else if first, state, err = r.openScan(ctx, span, o); err != nil {
			yield(wire.Row{}, err)
			return
		}
		isFirstPage := o.State != nil && o.State.Version == 0
		if o.State != nil {
			*o.State = state
		}
		if first.last {
			first.all(func(row wire.Row) bool { return yield(row, nil) })
			return
		}

		o.at = &state
		if o.State == nil {
			defer r.renew(r.nodesOf(ctx, wire.Spans{span}), wire.Renewal{}, func() uint64 { return state.Version }).stop()
		} else if isFirstPage {
			defer r.keepFirstPage(ctx, &state)()
		}
		if first.at != nil && o.Reverse {
			rest.End = first.at
		} else if first.at != nil {
			rest.Start = first.at
		}
		o.Limit = max(o.Limit-first.n, 0) // a page that reaches the limit is the last
		next, stop := r.pages(ctx, rest.Start, rest.End, o)
		defer stop()
		yieldPages(first, next, yield)
	}
}

// openScan returns the first page of a scan, and the State of that page unless nobody needs one. The page may be empty and have no bound.
func (r *Router) openScan(ctx context.Context, span wire.Span, o ScanOptions) (page, State, error) {
	continued, oneShard := o.State != nil, r.cache.holds(span)
	if !oneShard && (continued || o.Limit == 0) {
		oneShard = !r.hasShards(ctx, wire.Spans{span}, 2) // the cache may have been empty
	}
	if oneShard || (o.Limit > 0 && !continued) {
		c := newCursor(r, span.Start, span.End, o)
		c.opens = oneShard && !o.Follower
		p, err := c.fetch(ctx)
		exhausted := bytes.Compare(c.lo, c.hi) >= 0
		switch {
		case isStandby(p.flags):
		case err != nil, exhausted && c.left > 0, c.left <= 0 && !continued:
			return p, State{}, err
		case p.opening.Version != 0 && spanCovers(p.asked, span):
			return p, fromOpening(span, &p), nil
		}
		if o.Cutoff != nil {
			o.Cutoff.Left = nil // the page is discarded
		}
	}
	state, err := r.FindState(ctx, span, Need{})
	return page{}, state, err
}

// Confirm repeats the Unconfirmed page of a State, and clears it. A node of 0.7.0 reads a first page without rule T19, so a later leader
// may have changed it. Confirm then fails with ErrHistoryLost. Other errors are *Error.
func (r *Router) Confirm(ctx context.Context, s *State) error {
	first := s.Unconfirmed
	if first.Rows == 0 {
		return nil
	}
	c := newCursor(r, first.Key, first.End, ScanOptions{KeysOnly: true, Limit: int(first.Rows) + 1, at: s})
	c.named = s.Span.NamesKeyspace()
	defer c.close()
	var again Read
	for last := false; !last; {
		p, err := c.fetch(ctx)
		if err != nil {
			return err
		}
		rd, _ := p.read(p.asked, p.n, false)
		again.Rows, again.Version, last = again.Rows+rd.Rows, max(again.Version, rd.Version), p.last
	}
	if again.Rows != first.Rows || again.Version != first.Version {
		return fmt.Errorf("%w: %s", ErrHistoryLost, wire.LossRestart.Text())
	}
	s.Unconfirmed = Read{}
	return nil
}

func spanCovers(outer, inner wire.Span) bool { return wire.Spans{outer}.Covers(inner) }

// fetchAtFollower reads the next page of a State at a nearby replica. The log of an idle shard never passes the version, so that replica
// cannot tell that no write up to it will come. The leader promises that, with a request for one key. A linearizable read that follows has
// all writes up to the version, and is the right page unless it has later ones too.
func (c *cursor) fetchAtFollower(ctx context.Context) (page, error) {
	for before := *c; ; *c = before {
		leader := before
		leader.left, leader.o.KeysOnly, leader.o.Follower, leader.o.Count = 1, true, false, false
		fixed, err := leader.fetchPage(ctx)
		if err != nil {
			return page{}, err
		}
		c.when, c.timestamps = when{due: before.when.due}, true
		p, err := c.fetchPage(ctx)
		if err == nil && spanCovers(fixed.asked, p.asked) { // unless shards have been merged meanwhile
			if rd, _ := p.read(p.asked, p.n, c.o.Reverse); rd.changed() > before.when.at {
				*c = before
				c.when.mode = wire.PastRead // the later write shows that the log has passed the version
				p, err = c.fetchPage(ctx)
			}
		} else if err == nil {
			continue
		}
		c.when, c.timestamps = before.when, before.timestamps
		return p, err
	}
}

// Gets is the result of GetOneState. Element i of each slice belongs to key i.
type Gets struct {
	// Responses and Errs are as from DoMany. An error may also be ErrHistoryLost.
	Responses []wire.Response
	Errs      []error
	// Timestamps have been cut off the responses. They are zero if the mode asks for no single state.
	Timestamps []wire.Timestamps
	// The responses hold at each version from Since.Version up to Until. Until is lower if no such version is known.
	Since State
	Until uint64
	// Standby says that the cluster is a standby for some of the keys. The responses of several calls then need a State from FindState.
	Standby bool
}

// GetOneState reads keys in one state, unless the mode has Latest or MaxAge. That state is at, which leaders serve, or else includes every
// write that was acknowledged before the call. The keys that could be read are of one state even if others have failed.
func (r *Router) GetOneState(ctx context.Context, keys [][]byte, m ReadMode, at *State) Gets {
	switch {
	case at != nil:
		return r.getAt(ctx, keys, m, at)
	case !m.OneState():
		return r.getEach(ctx, keys, m, when{})
	}
	var first when
	if !m.Follower && len(keys) > 1 && !r.inOneShard(ctx, keys) { // the timestamp of an idle shard would be too old for the others
		first.mode = wire.ReadLatest
	}
	for attempt := 0; ; attempt++ {
		g := r.getEach(ctx, keys, m, first)
		if g.Standby && len(keys) > 1 {
			return r.getBetweenSteps(ctx, keys, m, &g)
		}
		if g.Since.Version <= g.Until || len(keys) == 1 || (m.Follower && r.stillHold(ctx, keys, m, &g)) {
			return g
		}
		r.catchUp(ctx, keys, m, &g)
		lost := slices.ContainsFunc(g.Errs, func(err error) bool { return errors.Is(err, ErrHistoryLost) })
		if !lost || attempt == exactProbes { // a later version needs less history
			return g
		}
	}
}

// inOneShard reports whether all keys seem to lie in one shard.
func (r *Router) inOneShard(ctx context.Context, keys [][]byte) bool {
	rt, err := r.Locate(ctx, keys[0])
	return err == nil && !slices.ContainsFunc(keys, func(key []byte) bool { return !rt.Desc.Contains(key) })
}

// getEach reads each key once.
func (r *Router) getEach(ctx context.Context, keys [][]byte, m ReadMode, w when) Gets {
	op := wire.Op{Code: wire.OpGet}
	if m.OneState() {
		op.Flags = wire.FlagTimestamps
	}
	m.Set(&op)
	w.set(&op)
	ops := make([]wire.Op, len(keys))
	for i, key := range keys {
		ops[i], ops[i].Key = op, key
	}
	g := Gets{Timestamps: make([]wire.Timestamps, len(keys)), Until: math.MaxUint64}
	g.Responses, g.Errs = r.DoMany(ctx, ops)
	var all overlap
	for i := range g.Responses {
		switch resp := &g.Responses[i]; {
		case g.Errs[i] != nil || !m.OneState():
		case resp.Code == wire.ConditionFailed:
			g.Errs[i] = historyLost(resp)
		default:
			g.Timestamps[i] = resp.CutTimestamps()
			g.Standby = g.Standby || isStandby(resp.Flags)
			all.add(&Read{Version: resp.Arg, Timestamps: g.Timestamps[i], node: resp.Node})
		}
	}
	if all.reads > 0 {
		g.Since.Version, g.Since.Issuer, g.Until = all.since.at, all.since.issuer, all.until.at
	}
	return g
}

// catchUp repeats, at the version of the last change, those gets that are not known to hold there.
func (r *Router) catchUp(ctx context.Context, keys [][]byte, m ReadMode, g *Gets) {
	var behind [][]byte
	var places []int
	for i, key := range keys {
		if g.Errs[i] == nil && g.Timestamps[i].Before < g.Since.Version {
			behind, places = append(behind, key), append(places, i)
		}
	}
	again := r.getAt(ctx, behind, m, &g.Since)
	for k, i := range places {
		g.Responses[i], g.Errs[i], g.Timestamps[i] = again.Responses[k], again.Errs[k], again.Timestamps[k]
	}
	g.Until = g.Since.Version
}

// stillHold reads keys a second time, and reports whether none has changed. They then were all true between the two rounds. Unlike
// catchUp, that needs no leader to send a value.
func (r *Router) stillHold(ctx context.Context, keys [][]byte, m ReadMode, g *Gets) bool {
	again := r.getEach(ctx, keys, m, when{})
	for i := range keys {
		version := g.Responses[i].Arg
		cameAndWent := version == 0 && again.Timestamps[i].Removed > g.Timestamps[i].Before
		if g.Errs[i] == nil && (again.Errs[i] != nil || again.Responses[i].Arg != version || cameAndWent) {
			return false
		}
	}
	return true
}

// getAt reads keys in a State.
func (r *Router) getAt(ctx context.Context, keys [][]byte, m ReadMode, at *State) Gets {
	w := at.when()
	g := r.getEach(ctx, keys, ReadMode{Expiry: m.Expiry}, w)
	for i := range g.Responses {
		if resp := &g.Responses[i]; g.Errs[i] == nil {
			g.Errs[i] = r.check(at, keys[i], nil, resp.Lag, resp.Flags)
			w.hideExpired(resp, m.Expiry)
		}
	}
	g.Since, g.Until = *at, at.Version
	return g
}
