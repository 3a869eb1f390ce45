package router

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// How a read gets its State (docs/design/atomic.md#choosing-the-version). Every version begins as a choice, from one of three sources:
//
//   - The nodes. An acknowledged write is in the logs of a quorum. So the highest timestamp of all nodes but one includes it, unless that
//     node is the only voter of its shard (T12). The others rule that out by showing that they hold the leases of all shards.
//   - Probes of the leaders, if the nodes do not suffice, or if the range has fewer shards than a large cluster has nodes.
//   - The results of reads of the present, which the caller needs anyway. Such a version needs no floors: its reader has all its rows
//     before it responds, stays in one shard, or confirms its reads at the end.
//
// The first two also tell the lowest floor of the shards: they give later writes higher versions than that. finish then applies the
// rules. On a standby, the version must lie between two steps. And no shard may be left with a floor below it (floors.go).

const (
	// fewNodes is the size of a cluster up to which all nodes are asked, whatever the range.
	fewNodes = 32
	// optionalWaitTimeout is how long a choice waits for nodes or shards that it may not need.
	optionalWaitTimeout = time.Second
	// silenceGrace is the least wait for the last nodes, or in Responding for a shard, after the last response of another.
	silenceGrace = 50 * time.Millisecond
	// precision is by how much clocks may differ and still agree. The client does not link clock.Precision.
	precision = 100 * time.Millisecond
	// waitPerProbe is how long a choice waits for late nodes to save one probe. Otherwise a short delay could cause thousands.
	waitPerProbe = time.Millisecond
	// exactProbes is how often the choice of an exact State looks for an instant without locks.
	exactProbes = 3
)

// Need says what a reader needs of its State, beyond the writes that were acknowledged before.
type Need struct {
	// Shareable is for a version that users see, and may pass to another reader.
	Shareable bool
	// Confirmable takes a further round trip, so that Tracker.Confirm seldom has to repeat the reads.
	Confirmable bool
	// Exact accepts only a state that was the present one at an instant, which the spans can have if they lie in one shard.
	Exact bool
	// Version is that of another reader's Shareable State, or 0. Both readers then have the same rows, and the other fields are ignored.
	Version uint64
	// Validated is for a transaction whose commit checks the reads, so that later writes need not stay out of the State.
	Validated bool

	askLeader bool // takes the version of keys in one shard from its leader alone, whose own timestamp needs no ceiling
}

// choice is a State that is being chosen.
type choice struct {
	State
	r       *Router
	spans   wire.Spans
	need    Need
	began   time.Time
	nodes   []base.StoreID // that may lead the spans, and have their history; see nodesToAsk
	floor   uint64         // all later writes of the spans get higher versions
	trusted uint64         // the highest version that the Issuer confirms
	last    nodeTimes      // the latest round of requests to the nodes
	asked   bool           // there is such a round
	probed  bool           // the version is from probes
	visible uint64         // the lowest wire.NodeTime.Visible, if all nodes have responded
}

func (r *Router) newChoice(spans wire.Spans) *choice {
	return &choice{Span: spans.Hull(), r: r, spans: spans, began: time.Now(), floor: math.MaxUint64}
}

// FindState returns a State of a span. The nodes keep its history for wire.ProbeKeeps. Errors are *Error, or that of ctx.
func (r *Router) FindState(ctx context.Context, span wire.Span, need Need) (State, error) {
	need.askLeader = true
	c, err := r.choose(ctx, wire.Spans{span}, need)
	return c.State, err
}

// choose finds a version that includes every write of some spans that was acknowledged before the call.
func (r *Router) choose(ctx context.Context, spans wire.Spans, need Need) (*choice, error) {
	if version := need.Version; version != 0 {
		c, err := r.choose(ctx, spans, Need{}) // a node with a slow clock needs to know who can confirm the version
		raised := max(c.Version, c.floor)
		c.Version, c.Due, c.earlier = version, min(c.Due, dueOf(version)), wire.NoChange
		if err == nil && version > raised { // the other reader may have had other shards
			if err = c.hideBoundary(c.raiseFloors(ctx)); errors.Is(err, ErrInvalid) {
				err = nil // the reads report a version in the future
			}
		}
		return c, err
	}
	c := r.newChoice(spans)
	c.need = need
	var err error
	switch {
	case need.Exact && len(spans) > 0:
		err = c.fromInstant(ctx)
	case need.askLeader && !r.hasShards(ctx, spans, 2):
		err = c.fromLeader(ctx)
	case !c.suitsNodes(ctx) || !c.fromNodes(ctx):
		err = c.fromProbes(ctx, true)
		if errors.Is(err, ErrDenied) && !c.asked { // a timestamp needs no grant
			err = nil
			if !c.fromNodes(ctx) {
				err = c.fromProbes(ctx, true)
			}
		}
	}
	if err != nil {
		return c, c.hideBoundary(err)
	}
	if need.Confirmable {
		c.findEarlier(ctx)
	}
	shared := withDue(c.Version, c.Due)
	if need.Shareable && shared <= max(c.trusted, c.Due+wire.TimestampSecond) { // a node of 0.7.0 may refuse a higher version
		c.Version = shared
	}
	err = c.finish(ctx)
	if need.Shareable {
		c.Due = min(c.Due, dueOf(c.Version))
	}
	return c, err
}

// finish applies the rules that hold for every State. Errors are *Error.
func (c *choice) finish(ctx context.Context) error {
	c.Version = max(c.Version, 1)
	if err := c.avoidStep(ctx); err != nil {
		return err
	}
	if c.Version > c.floor && !c.need.Validated {
		return c.hideBoundary(c.raiseFloors(ctx))
	}
	return nil
}

// hideBoundary removes the key from an error, because the caller may have no right to know where a shard begins.
func (c *choice) hideBoundary(err error) error {
	if e, ok := errors.AsType[*Error](err); ok {
		e.Key = c.Span.Start
	}
	return err
}

func (c *choice) nodesToAsk(ctx context.Context) []base.StoreID {
	if c.nodes == nil {
		c.nodes = c.r.nodesOf(ctx, c.spans)
	}
	return c.nodes
}

// suitsNodes reports whether asking all nodes is cheap enough.
func (c *choice) suitsNodes(ctx context.Context) bool {
	n := len(c.r.members())
	return n <= fewNodes || c.r.hasShards(ctx, c.spans, n)
}

// fromNodes takes the version from the timestamps of all nodes, and reports whether enough of them have given one.
func (c *choice) fromNodes(ctx context.Context) bool {
	nodes := c.r.members()
	if len(nodes) == 0 {
		return false
	}
	c.nodes = nodes
	t := c.askNodes(ctx, wire.TimestampOp(), silenceGrace)
	if len(t.missing) == len(nodes) || len(t.missing) > 1 || t.LastPeer > slices.Max(nodes) {
		c.nodes = nil
		return false
	}
	c.probed, c.Silent = false, nil // probes may have failed
	c.takeTimes(t)
	if len(t.missing) == 0 {
		return true
	}
	c.Missing = t.missing[0]
	if c.need.Validated {
		return true
	}
	defer c.r.keepFirstPage(ctx, &c.State)()
	if !c.raiseNodes(ctx) {
		return false
	}
	c.takeTimes(c.last)
	if !c.last.unlisted {
		c.Missing = 0
	}
	return true
}

func (c *choice) takeTimes(t nodeTimes) {
	c.Version, c.Issuer, c.Due, c.Standby = max(c.Version, t.Logged), t.issuer, t.Wall, c.Standby || t.standby
	c.floor, c.visible, c.trusted = t.floor, t.Visible, t.Trusted
}

// nodeTimes sums up the responses of the nodes. It has their highest Logged, Trusted and LastPeer, and their lowest Wall and Visible.
type nodeTimes struct {
	wire.NodeTime
	issuer  uint32 // has given Trusted
	floor   uint64 // the lowest
	standby bool
	missing []base.StoreID // if there are any, Visible is 0, and so is floor unless the others cover all shards
	leaders wire.Leaders
	// If the request asks for the leaders, listed says that a response has them, and unlisted that one has none, as from a node of 0.7.0.
	asksLeaders, listed, unlisted bool
}

// askNodes sends a request of the mode Timestamp to the nodes. It waits for the last ones at least for grace, and not at all for one that
// has been silent a moment ago, unless it is known to lead.
func (c *choice) askNodes(ctx context.Context, op wire.Op, grace time.Duration) nodeTimes {
	type response struct {
		outcome
		node base.StoreID
	}
	nodes, raises := c.nodesToAsk(ctx), op.At != 0
	all := nodeTimes{Wall: math.MaxUint64, Visible: math.MaxUint64, floor: math.MaxUint64, missing: slices.Clone(nodes)}
	renewal, _ := wire.RenewalOf(&op)
	all.asksLeaders = renewal.ListsLeaders
	began, responses, pending := time.Now(), make(chan response, len(nodes)), 0
	skipped := slices.IndexFunc(nodes, func(n base.StoreID) bool { return c.r.shunned.has(n) && !slices.Contains(c.last.leaders.Followed, n) })
	for i, node := range nodes {
		if i != skipped || len(nodes) == 1 {
			pending++
			c.r.askTime(ctx, node, op, func(resp wire.Response, err error) { responses <- response{outcome{resp, err}, node} })
		} else if raises {
			c.r.askTime(ctx, node, op, func(wire.Response, error) {})
		}
	}
	silence := time.NewTimer(optionalWaitTimeout)
	defer silence.Stop()
	for pending > 0 {
		select {
		case res := <-responses:
			pending--
			if res.err == nil && all.add(res.node, &op, &res.response) && 2*len(all.missing) <= len(nodes) {
				silence.Reset(grace + 2*time.Since(began))
			}
		case <-ctx.Done():
			pending, all.missing = 0, nodes // the probes or the first read report it
		case <-silence.C:
			waited, one := time.Since(began), len(all.missing) == 1
			if !one && waited < optionalWaitTimeout && c.r.hasShards(ctx, c.spans, int(waited/waitPerProbe)) {
				silence.Reset(silenceGrace)
				continue
			}
			if one && raises {
				c.r.shunned.add(all.missing[0])
			}
			pending = 0
		}
	}
	if len(all.missing) > 0 {
		all.Visible = 0
	}
	if !all.coverAll() {
		all.floor = 0
	}
	if all.listed { // the responses say nothing of the other keys, and the caller may not probe them
		c.Silent = wire.Union(slices.Concat(c.Silent, c.spans.Without(all.leaders.Readable)))
	}
	c.last, c.asked = all, true
	return all
}

// add takes the response of a node to op, and reports whether it has a timestamp.
func (all *nodeTimes) add(node base.StoreID, op *wire.Op, resp *wire.Response) bool {
	t, ok := wire.NodeTimeOf(resp)
	if !ok {
		return false
	}
	if t.Trusted > all.Trusted {
		all.Trusted, all.issuer = t.Trusted, uint32(node)
	}
	all.Logged, all.LastPeer = max(all.Logged, t.Logged), max(all.LastPeer, t.LastPeer)
	all.Wall, all.Visible = min(all.Wall, t.Wall), min(all.Visible, t.Visible)
	all.floor, all.standby = min(all.floor, t.FloorAfter(op)), all.standby || isStandby(resp.Flags)
	lists := all.leaders.Add(resp)
	all.listed, all.unlisted = all.listed || lists, all.unlisted || !lists
	all.missing = slices.DeleteFunc(all.missing, func(n base.StoreID) bool { return n == node })
	return true
}

func (r *Router) members() []base.StoreID {
	if d, ok := r.cfg.Directory.(MemberDirectory); ok {
		return d.Members()
	}
	return nil
}

func (r *Router) askTime(ctx context.Context, node base.StoreID, op wire.Op, done func(wire.Response, error)) {
	op.Timeout = uint32(r.cfg.ReadTimeout.Milliseconds())
	r.cfg.Sender.Send(ctx, node, &op, done)
}

// findEarlier tells Tracker.Confirm which writes have happened before every write that the state lacks (T23).
//
// Suppose that the state has a write W that is still in flight, and lacks a write X in another shard. X is acknowledged, and a third client
// then misses W. So X has happened before W, although its version is higher. That cannot be if reads already saw W when X was proposed.
// The first round has shown up to which version reads see all writes. So the version comes from a further round, after which every
// write that it lacks is proposed.
//
// A version far ahead of the clocks, as after an election or a jump of most clocks, only counts writes. A node that has counted fewer
// would vouch for none of the recent ones. So a round between the two raises the floors of all nodes.
func (c *choice) findEarlier(ctx context.Context) {
	c.Version = max(c.Version, 1)
	visible, raise := c.visible, c.raiseOp(wire.Renewal{})
	if visible != 0 && wire.TimeOf(c.Version).Sub(wire.TimeOf(c.Due)) > precision {
		visible = c.askNodes(ctx, raise, silenceGrace).Visible
	}
	if visible == 0 {
		return
	}
	if last := c.askNodes(ctx, raise, silenceGrace); last.Visible != 0 {
		c.takeTimes(last)
		c.earlier = visible
	}
}

// fromLeader is fromProbes for keys that seem to lie in one shard.
func (c *choice) fromLeader(ctx context.Context) error {
	if c.Span.MeetsKeyspaceRoot() {
		// A node keeps the changes of these keys only while it has a reader. So every replica must know of this one before its
		// version is chosen. One that does not respond only lacks the history.
		c.askNodes(ctx, wire.TimestampOp(), silenceGrace)
	}
	return c.fromProbes(ctx, false)
}

// fromProbes takes the version from the leaders of the spans. With wholeNodes, it also includes what they have logged in other shards.
func (c *choice) fromProbes(ctx context.Context, wholeNodes bool) (err error) {
	probe := wire.ProbeOp(c.need.Shareable) // such a version follows the clocks
	c.probed, c.Missing, c.floor = true, 0, math.MaxUint64
	var stop func()
	err = c.probe(ctx, probe, func(resp *wire.Response) {
		c.takeProbe(resp, wholeNodes)
		if stop == nil { // the last shard may take longer than the first one keeps its history
			stop = c.r.keepFirstPage(ctx, &c.State)
		}
	})
	if stop != nil {
		stop()
	}
	return err
}

func (c *choice) takeProbe(resp *wire.Response, wholeNode bool) wire.Probe {
	found, _ := wire.ProbeOf(resp.Payload)
	version := found.High
	if wholeNode {
		version = max(version, found.Logged)
	}
	if version >= c.Version {
		c.Version, c.Issuer, c.trusted = version, resp.Node, version+uint64(found.Slack)
	}
	c.Due, c.Standby = min(cmp.Or(c.Due, found.Due), found.Due), c.Standby || isStandby(resp.Flags)
	c.floor = min(c.floor, max(found.High, found.Floor))
	return found
}

// fromInstant takes the version of the one shard of the spans, at an instant at which no lock was in the way.
func (c *choice) fromInstant(ctx context.Context) error {
	if c.r.hasShards(ctx, wire.Spans{c.Span}, 2) {
		return ErrUnsettled
	}
	span, _ := c.Span.Shortened()
	probe := wire.ProbeOp(false)
	probe.Key, probe.Value = span.Start, span.End
	for range exactProbes {
		resp, err := c.r.Do(ctx, probe)
		switch found := c.takeProbe(&resp, false); {
		case errors.Is(err, ErrCrossShard), c.Standby:
			return ErrUnsettled
		case err != nil:
			return err
		case found.Settled == found.High:
			c.Version, c.Due, c.floor, c.earlier = found.High, found.Due, found.High, wire.NoChange
			return nil
		}
	}
	return ErrUnsettled
}

// fromOpening returns the State of the first page of a span in one shard. Its version is applied, so the shard's floor has reached it.
func fromOpening(span wire.Span, p *page) State {
	return State{Span: span, Version: p.opening.Version, Due: p.opening.Due, Issuer: p.node}
}

// overlap finds a version for reads of the present. Each holds from its last change up to its Timestamps.Before.
type overlap struct {
	since  when // the last change of any
	until  when // the lowest Before
	latest when // the highest Before or change
	reads  int
}

func (o *overlap) add(rd *Read) {
	changed, before := when{at: rd.changed(), issuer: rd.node}, when{at: rd.Timestamps.Before, issuer: rd.node}
	if changed.at > o.since.at {
		o.since = changed
	}
	if o.reads == 0 || before.at < o.until.at {
		o.until = before
	}
	if at := max(before.at, changed.at); at > o.latest.at {
		o.latest = when{at: at, issuer: rd.node}
	}
	o.reads++
}

func overlapOf(reads ReadSet) (o overlap) {
	for i := range reads {
		o.add(&reads[i])
	}
	return o
}

// betweenSteps returns a State of a standby that is a state of its source, and has the writes that some reads have found. Errors are *Error.
func (r *Router) betweenSteps(ctx context.Context, reads ReadSet) (State, error) {
	c, latest := r.newChoice(reads.Spans()), overlapOf(reads).latest
	c.Version, c.Issuer, c.Standby = latest.at, latest.issuer, true
	err := c.finish(ctx)
	return c.State, err
}

// A Shareable version has to tell its State.Due, because another reader gets nothing else. The two are mostly in the same millisecond,
// but the version may run seconds ahead. A choice is free to raise its version a little. So the lowest bits are set to the square root
// of that distance in milliseconds, rounded up. Their highest value stands for any greater distance, and hides no row.
const dueBits = wire.ReadSlack

// withDue returns the next version that is not behind a time, and whose dueOf is not after it.
func withDue(version, due uint64) uint64 {
	version = max(version, max(due, dueBits+1)-(dueBits+1))
	distance := max(wire.TimeOf(version+dueBits).Sub(wire.TimeOf(due)).Milliseconds()+1, 0)
	root := min(uint64(math.Ceil(math.Sqrt(float64(distance)))), dueBits)
	return version + (root-version)&dueBits
}

func dueOf(version uint64) uint64 {
	root := version & dueBits
	if root == dueBits {
		return 0
	}
	return wire.TimestampAt(wire.TimeOf(version).Add(time.Duration(1-int64(root*root)) * time.Millisecond))
}
