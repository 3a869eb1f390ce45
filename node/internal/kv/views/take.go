package views

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// Taking a view: the cut (cut.go), in which the leaders are copied, then the followers' copies, and then the plan. If the
// coordinator dies in between, the copies end after unpublishedTTL.

const (
	maxRanges     = 1024
	maxRangeBytes = 1 << 20

	minTTL     = time.Second
	defaultTTL = 30 * time.Second
	maxTTL     = 10 * time.Minute

	// defaultTimeout is the timeout of a call that names none.
	defaultTimeout = 10 * time.Second
	// stragglerWait is how long nodes get that are not needed for a majority. No shard is held meanwhile. For their copies, they
	// get as long again as the majority has taken, up to maxStragglerWait.
	stragglerWait    = 20 * time.Millisecond
	maxStragglerWait = 100 * time.Millisecond
	// The pause between two attempts doubles from firstPause to lastPause. Jitter shortens it by up to a half.
	firstPause = 2 * time.Millisecond
	lastPause  = 200 * time.Millisecond

	// The first pauses end early by themselves. One node that stalls would otherwise stop the writes of all shards for as long, and
	// a moment later it mostly responds again.
	briefPauses   = 5
	briefLimit    = 10 * time.Millisecond
	briefPerShard = 60 * time.Microsecond
	briefPause    = 100 * time.Millisecond
	// briefUntil is the time before the caller's deadline from which no pause is brief. The Go client gives its first
	// attempt 3 s.
	briefUntil = 1500 * time.Millisecond
	// slowFor is how long a node uses no brief pauses after all those of one view have failed. They would only add cool-down.
	slowFor = 10 * time.Second
)

// isSlow reports whether brief pauses have lately been too short for the cluster.
func (s *Service) isSlow() bool { return s.cfg.Clock.Boot() < time.Duration(s.slowUntil.Load()) }

// OpenView implements ViewService.
func (s *Service) OpenView(ctx context.Context, req *pb.OpenViewRequest) (*pb.OpenViewResponse, error) {
	o, err := s.newOrder(req, callerOf(ctx))
	if err != nil {
		return nil, err
	}
	timeout := defaultTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline) * 19 / 20 // the caller is to hear the reason
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var resp *pb.OpenViewResponse
	var why error // of the last attempt that the deadline has not cut short
	nodes := o.likelyNodes(ctx)
	retry := longjob.Retry{
		Pauses: ctxutil.Backoff{First: firstPause * 3 / 4, Most: lastPause * 3 / 4, Jitter: 1. / 3},
		Final:  func(err error) bool { return status.Code(err) == codes.ResourceExhausted },
		GiveUp: func(f *longjob.Failure) bool {
			why, nodes = f.Err, s.allNodes()
			return false
		},
	}
	err = retry.Do(ctx, func() (err error) {
		a := o.newAttempt(nodes)
		resp, err = a.run(ctx, a.viewPhases())
		return err
	})
	if err == nil || retry.Final(err) {
		return resp, err
	}
	return nil, status.Errorf(codes.Unavailable, "could not open a view in time: %s", longjob.Text(cmp.Or(why, err)))
}

// order is what a caller has asked for, and what its attempts have learned.
type order struct {
	s          *Service
	caller     Caller
	share      string // whose share of max-views the copies count against; "": nobody's
	ttl        time.Duration
	spans      wire.Spans // to be read
	toPause    wire.Spans // these, and the anchors of participants that could not be sealed
	cooledDown bool       // it has waited for the cool-down of the shards since its last pause of full length
	drains     bool       // it has met a prepared stamped put
	pauses     uint32
	heldUS     uint64 // the longest of them

	cutOnly bool // no copies are made
}

func (s *Service) newOrder(req *pb.OpenViewRequest, c Caller) (*order, error) {
	o := &order{s: s, caller: c, ttl: cmp.Or(time.Duration(req.TtlMs)*time.Millisecond, defaultTTL)}
	o.share = c.Principal
	if req.Narrow { // only transactions set this, and they must leave views for backups even without access control
		o.share = cmp.Or(o.share, "the group of all transactions")
	}
	if o.ttl < minTTL || o.ttl > maxTTL {
		return nil, status.Errorf(codes.InvalidArgument, "the time to live is %s, but must be %s to %s", o.ttl, minTTL, maxTTL)
	}
	size := 0
	for _, r := range req.Ranges {
		if err := checkRange(r.Start, r.End); err != nil {
			return nil, err
		}
		size += len(r.Start) + len(r.End)
	}
	if len(req.Ranges) > maxRanges || size > maxRangeBytes {
		return nil, status.Errorf(codes.InvalidArgument,
			"the request has %d ranges with %d bytes of bounds, but the limits are %d and %d: use fewer, wider ranges",
			len(req.Ranges), size, maxRanges, maxRangeBytes)
	}
	if o.spans = spansOf(req.Ranges); len(o.spans) == 0 {
		o.spans = wire.Spans{wire.UserSpan(nil, nil)}
	}
	o.toPause = slices.Clone(o.spans)
	return o, nil
}

// likelyNodes returns the nodes on which the router believes the shards to be. It returns all nodes rather than wait for
// the meta shard (L3).
func (o *order) likelyNodes(ctx context.Context) (nodes []base.StoreID) {
	ctx, cancel := context.WithTimeout(ctx, stragglerWait)
	defer cancel()
	routed := 0
	for _, span := range o.spans {
		for at := span.Start; span.Contains(at); {
			rt, err := o.s.cfg.Router.Locate(ctx, at)
			routed++
			if err != nil || routed > maxRouted {
				return o.s.allNodes()
			}
			for _, rep := range rt.Desc.Replicas {
				nodes = append(nodes, rep.Store)
			}
			at = rt.Desc.End
		}
	}
	return distinct(nodes)
}

// attempt is one attempt at a view, under an id of its own.
type attempt struct {
	*order
	id     string
	nodes  []base.StoreID // to survey first
	asked  []base.StoreID // may have a reservation, a pause or a copy
	brief  bool
	moment time.Time // at which all shards were held
	due    uint64    // the lowest of the leaders

	// What the leaders have reported.
	census
	reservations map[base.StoreID]uint64

	// What follows from that; see settle.
	read      []*heldShard // the shards with keys to be read, by leader: a walk in key order would jump around in memory
	leaders   []base.StoreID
	followers []base.StoreID // nodes that have replicas of the shards, but lead none

	copied  map[base.StoreID]bool // have copied the shards that they lead
	pins    *longjob.Replies[pb.PinShardsResponse]
	pinTook time.Duration // until a majority had responded
	pinning map[base.StoreID][]askedCopy
	copies  copyCount
}

// askedCopy is a copy of a shard that a node is asked for.
type askedCopy struct {
	shard.Position
	read, replica int32 // indexes in copyCount.missing and copyCount.has
}

// copyCount notes which replicas have copied the shards of attempt.read, in that order.
type copyCount struct {
	has     []bool               // for each replica
	missing []int16              // for each shard: the copies that it lacks for a majority
	lacking int                  // shards without a majority
	holders map[base.StoreID]int // the number of copies on each node
}

func (c *copyCount) add(node base.StoreID, asked askedCopy) {
	c.has[asked.replica] = true
	c.holders[node]++
	c.missing[asked.read]--
	if c.missing[asked.read] == 0 {
		c.lacking--
	}
}

func newViewID() string { return fmt.Sprintf("%016x", rand.Uint64()) }

func (o *order) newAttempt(nodes []base.StoreID) *attempt {
	return &attempt{order: o, id: newViewID(), nodes: nodes}
}

type phase struct {
	name string
	run  func(context.Context) error
}

func (a *attempt) viewPhases() []phase {
	return append(a.cutPhases(), phase{"pin", a.pin}, phase{"publish", a.publish})
}

func (a *attempt) run(ctx context.Context, phases []phase) (*pb.OpenViewResponse, error) {
	s, took := a.s, make(map[string]uint64)
	for _, phase := range phases {
		began := s.cfg.Clock.Boot()
		if err := phase.run(ctx); err != nil {
			if drops := s.dropCopies(a.asked, a.id, ""); a.brief {
				drops.Within(ctx, briefPause, func(r longjob.Reply[pb.DropCopyResponse]) { a.heldUS = max(a.heldUS, r.Resp.GetHeldUs()) })
				ctxutil.Sleep(ctx, briefPause)
				if a.pauses == briefPauses {
					s.slowUntil.Store(int64(s.cfg.Clock.Boot() + slowFor))
				}
			}
			s.metrics.attempts.WithLabelValues(phase.name).Inc()
			s.cfg.Logger.Debug("cannot open a view", "owner", a.caller.Name, "phase", phase.name, "err", err)
			return nil, err
		}
		d := s.cfg.Clock.Boot() - began
		took[phase.name] = uint64(d.Microseconds())
		s.metrics.phaseSeconds.WithLabelValues(phase.name).Observe(d.Seconds())
	}
	s.metrics.attempts.WithLabelValues("ok").Inc()
	s.cfg.Logger.Debug("view opened", "view", a.id, "owner", a.caller.Name, "shards", len(a.read), "held_us", a.heldUS)
	return &pb.OpenViewResponse{
		ViewId: a.id, TtlMs: uint32(a.ttl.Milliseconds()), Shards: uint32(len(a.read)), Tries: a.pauses, HeldUs: a.heldUS, PhaseUs: took,
	}, nil
}

// pin has the nodes copy the shards that they follow.
func (a *attempt) pin(ctx context.Context) error {
	began := a.s.cfg.Clock.Boot()
	a.callPin()
	err := a.awaitPins(ctx)
	a.pinTook = a.s.cfg.Clock.Boot() - began
	return err
}

func (a *attempt) callPin() {
	s, c := a.s, &a.copies
	*c = copyCount{missing: make([]int16, len(a.read)), lacking: len(a.read), holders: make(map[base.StoreID]int)}
	a.pinning = make(map[base.StoreID][]askedCopy)
	for i, h := range a.read {
		c.missing[i] = int16(h.majority())
		for _, rep := range h.desc.Replicas {
			asked := askedCopy{read: int32(i), replica: int32(len(c.has))}
			c.has = append(c.has, false)
			if rep.Store != h.leader {
				asked.Position = shard.Position{Shard: h.desc.Shard, Index: h.Index, Wait: slices.Contains(h.CaughtUp, uint64(rep.Store))}
				a.pinning[rep.Store] = append(a.pinning[rep.Store], asked)
			} else if a.copied[h.leader] {
				c.add(h.leader, asked)
			}
		}
	}
	// A leader has gone on, but the call makes it tell its followers what is committed.
	nodes := append(slices.Collect(maps.Keys(a.pinning)), a.leaders...)
	reqs := make(map[base.StoreID]*pb.PinShardsRequest)
	for _, node := range distinct(nodes) {
		shards := make([]*pb.ShardPosition, len(a.pinning[node]))
		for i, asked := range a.pinning[node] {
			shards[i] = &pb.ShardPosition{ShardId: uint64(asked.Shard), Index: asked.Index, Wait: asked.Wait}
		}
		reqs[node] = &pb.PinShardsRequest{ViewId: a.id, Principal: a.share, Shards: shards, LeadersCopied: a.copied[node]}
	}
	a.asked = distinct(slices.AppendSeq(slices.Clone(a.asked), maps.Keys(reqs)))
	a.pins = callAll(s, bind(s, s.PinShards, peerClient.PinShards), reqs)
}

// awaitPins waits for a majority of each shard only.
func (a *attempt) awaitPins(ctx context.Context) error {
	var failure error
	if a.pins.Until(ctx, func(r longjob.Reply[pb.PinShardsResponse]) bool {
		a.takePin(r)
		if r.Err != nil && status.Code(failure) != codes.ResourceExhausted {
			failure = r.Err
		}
		return a.copies.lacking == 0
	}) {
		return nil
	}
	if status.Code(failure) == codes.ResourceExhausted && a.pauses > 2 { // before that, the others may only have been late
		return failure
	}
	return fmt.Errorf("fewer than a majority of a shard's replicas pinned the view: %s", cmp.Or(longjob.Text(failure), "they lag"))
}

func (a *attempt) takePin(r longjob.Reply[pb.PinShardsResponse]) {
	pinned := r.Resp.GetShardIds()
	if len(pinned) > 0 && !r.Resp.HeedsDue { // all copies must have the same rows
		a.due = 0
	}
	slices.Sort(pinned)
	for _, asked := range a.pinning[r.Node] {
		ok := len(pinned) == len(a.pinning[r.Node])
		if !ok {
			_, ok = slices.BinarySearch(pinned, uint64(asked.Shard))
		}
		if ok {
			a.copies.add(r.Node, asked)
		}
	}
}

// plannedShards returns the plan's entries for the shards of t.read, in that order. A leader's copy is listed first.
func (a *attempt) plannedShards() []*pb.ViewShard {
	shards, has := make([]*pb.ViewShard, len(a.read)), a.copies.has
	for i, h := range a.read {
		nodes := make([]uint64, 0, len(h.desc.Replicas))
		for n, rep := range h.desc.Replicas {
			if has[n] && rep.Store == h.leader {
				nodes = slices.Insert(nodes, 0, uint64(rep.Store))
			} else if has[n] {
				nodes = append(nodes, uint64(rep.Store))
			}
		}
		has = has[len(h.desc.Replicas):]
		shards[i] = &pb.ViewShard{
			ShardId: uint64(h.desc.Shard), Start: h.desc.Start, End: h.desc.End, Nodes: nodes, Parts: h.counted, Position: uint32(h.position),
		}
	}
	return shards
}

func (a *attempt) publish(ctx context.Context) (err error) {
	s := a.s
	a.pins.Within(ctx, max(stragglerWait, min(a.pinTook, maxStragglerWait)), a.takePin)
	p := &pb.ViewPlan{
		ViewId: a.id, Owner: a.caller.Name, Principal: a.caller.Principal, TtlMs: uint32(a.ttl.Milliseconds()), Ranges: rangesOf(a.spans),
		Due: a.due,
	}
	p.Shards = make([]*pb.ViewShard, len(a.read))
	shards := a.plannedShards()
	for _, sh := range shards {
		p.Shards[sh.Position] = sh
	}
	whole := &plan{ViewPlan: p, spans: a.spans, nodes: slices.Sorted(maps.Keys(a.copies.holders))}
	reqs := toEach(whole.nodes, &pb.PublishPlanRequest{Plan: p})
	if len(whole.nodes) > maxUndivided {
		reqs, err = divide(whole.header(), shards, a.copies.holders)
		if err != nil {
			return err
		}
	}
	s.dropCopies(slices.DeleteFunc(slices.Clone(a.asked), func(n base.StoreID) bool { return reqs[n] != nil }), a.id, "")
	err = callAll(s, bind(s, s.PublishPlan, peerClient.PublishPlan), reqs).Each(ctx,
		func(base.StoreID, *pb.PublishPlanResponse) error { return nil })
	if err == nil {
		s.table.cachePlan(whole)
	}
	return err
}

func (s *Service) dropCopies(nodes []base.StoreID, id, closedBy string) *longjob.Replies[pb.DropCopyResponse] {
	return callAll(s, bind(s, s.DropCopy, peerClient.DropCopy), toEach(nodes, &pb.DropCopyRequest{ViewId: id, ClosedBy: closedBy}))
}
