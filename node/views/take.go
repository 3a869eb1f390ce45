package views

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Taking a view. Each phase is one call to each node that takes part. If the coordinator dies in between, holds end after
// shard.MaxHold, and copies after unpublishedTTL.

const (
	maxRanges     = 1024
	maxRangeBytes = 1 << 20

	minTTL     = time.Second
	defaultTTL = 30 * time.Second
	maxTTL     = 10 * time.Minute

	// defaultTimeout is the life of a call that names none.
	defaultTimeout = 10 * time.Second
	// stragglerWait is how long nodes get that are not needed for a majority. No shard is held meanwhile.
	stragglerWait = 20 * time.Millisecond
	// The pause between two tries doubles from firstPause to lastPause.
	firstPause = 2 * time.Millisecond
	lastPause  = 200 * time.Millisecond

	// The first holds end early by themselves. One slow sync would otherwise stop the writes of all shards for as long, and
	// a moment later the disk is mostly free again.
	briefHolds    = 5
	briefHold     = 10 * time.Millisecond
	briefPerShard = 60 * time.Microsecond
	briefPause    = 100 * time.Millisecond
	// briefUntil is the time before the caller's deadline from which no hold is brief. The Go client gives its first
	// attempt 3 s.
	briefUntil = 1500 * time.Millisecond
	// slowFor is how long a node uses no brief holds after all those of one view have failed. They would only add cool-down.
	slowFor = 10 * time.Second
)

// isSlow reports whether brief holds have lately been too short for the cluster.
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
	var why error
	for nodes, pause := o.likelyNodes(ctx), firstPause; ; nodes, pause = s.allNodes(), min(2*pause, lastPause) {
		t := &try{order: o, id: fmt.Sprintf("%016x", rand.Uint64()), nodes: nodes}
		resp, err := t.run(ctx)
		if err == nil || status.Code(err) == codes.ResourceExhausted {
			return resp, err
		}
		if why == nil || ctx.Err() == nil {
			why = err
		}
		if !ctxutil.Sleep(ctx, pause/2+rand.N(pause/2)) {
			return nil, status.Errorf(codes.Unavailable, "could not open a view in time: %s", textOf(why))
		}
	}
}

// order is what a caller has asked for, and what its tries have learned.
type order struct {
	s      *Service
	caller Caller
	ttl    time.Duration
	spans  wire.Spans // to be read
	toHold wire.Spans // these, and the anchors of parts that could not be sealed
	rested bool       // it has waited for the rest of the shards since its last hold of full length
	holds  uint32
	heldUS uint64 // the longest of them
}

func (s *Service) newOrder(req *pb.OpenViewRequest, c Caller) (*order, error) {
	if !s.cfg.Gate.Allows(clusterversion.V2) {
		return nil, status.Errorf(codes.FailedPrecondition, "read snapshots need cluster version 2, but the cluster is at %s: "+
			"upgrade all nodes, and see `shardctl upgrade status`", s.cfg.Gate.Active())
	}
	o := &order{s: s, caller: c, ttl: cmp.Or(time.Duration(req.TtlMs)*time.Millisecond, defaultTTL)}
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
	o.toHold = slices.Clone(o.spans)
	return o, nil
}

// likelyNodes returns the nodes on which the router believes the shards to be. It returns all nodes rather than wait for
// the meta shard (L3).
func (o *order) likelyNodes(ctx context.Context) (nodes []base.StoreID) {
	ctx, cancel := context.WithTimeout(ctx, stragglerWait)
	defer cancel()
	for _, span := range o.spans {
		for at := span.Start; span.Contains(at); {
			rt, err := o.s.cfg.Router.Locate(ctx, at)
			if err != nil {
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

// try is one attempt at a view, under an id of its own.
type try struct {
	*order
	id     string
	nodes  []base.StoreID // to survey
	shards tiling         // as surveyed, then as held
	read   tiling         // those with keys to be read
	asked  []base.StoreID // to hold or to pin
	pins   *replies[pb.PinShardsResponse]
	brief  bool
}

// heldShard is a shard as its leader has described it.
type heldShard struct {
	*pb.HeldShard
	desc    *base.Descriptor
	leader  base.StoreID
	copies  []uint64 // nodes that have pinned it
	counted []*pb.CountedPart
}

// majority returns how many copies the shard needs.
func (h *heldShard) majority() int {
	voters := 0
	for _, rep := range h.desc.Replicas {
		if rep.Role == base.RoleVoter || rep.Role == base.RoleIncoming {
			voters++
		}
	}
	return voters/2 + 1
}

// tiling is shards in key order.
type tiling []*heldShard

func (t *tiling) add(leader base.StoreID, shards []*pb.HeldShard) error {
	for _, h := range shards {
		d, _, err := base.DecodeDescriptor(h.EncodedDescriptor)
		if err != nil {
			return fmt.Errorf("descriptor from %s: %w", leader, err)
		}
		*t = append(*t, &heldShard{HeldShard: h, desc: d, leader: leader})
	}
	slices.SortFunc(*t, func(a, b *heldShard) int { return bytes.Compare(a.desc.Start, b.desc.Start) })
	return nil
}

func (t tiling) keys() wire.Spans {
	spans := make([]wire.Span, len(t))
	for i, h := range t {
		spans[i] = wire.Span{Start: h.desc.Start, End: h.desc.End}
	}
	return wire.Union(spans)
}

// check returns an error unless each key of spans lies in exactly one shard (C2). The error names no key, since the caller
// may have no right to know.
func (t tiling) check(spans wire.Spans) error {
	for i := 1; i < len(t); i++ {
		if a, b := t[i-1], t[i]; a.desc.Overlaps(b.desc) {
			return fmt.Errorf("%s on %s and %s on %s claim the same keys", a.desc.Shard, a.leader, b.desc.Shard, b.leader)
		}
	}
	have := t.keys()
	if slices.ContainsFunc(spans, func(s wire.Span) bool { return !have.Covers(s) }) {
		return errors.New("a shard has no leader, or is splitting, merging or changing its leader: see `shardctl health`")
	}
	return nil
}

func (t *try) run(ctx context.Context) (*pb.OpenViewResponse, error) {
	s, took := t.s, make(map[string]uint64)
	for _, phase := range []struct {
		name string
		run  func(context.Context) error
	}{{"survey", t.surveyRested}, {"hold", t.hold}, {"pin", t.pin}, {"release", t.release}, {"publish", t.publish}} {
		began := s.cfg.Clock.Boot()
		if err := phase.run(ctx); err != nil {
			if drops := s.dropCopies(t.asked, t.id, ""); t.brief {
				drops.within(ctx, briefPause, func(r reply[pb.DropCopyResponse]) { t.heldUS = max(t.heldUS, r.resp.GetHeldUs()) })
				ctxutil.Sleep(ctx, briefPause)
				if t.holds == briefHolds {
					s.slowUntil.Store(int64(s.cfg.Clock.Boot() + slowFor))
				}
			}
			s.metrics.tries.WithLabelValues(phase.name).Inc()
			s.cfg.Logger.Debug("cannot open a view", "owner", t.caller.Name, "phase", phase.name, "err", err)
			return nil, err
		}
		d := s.cfg.Clock.Boot() - began
		took[phase.name] = uint64(d.Microseconds())
		s.metrics.phaseSeconds.WithLabelValues(phase.name).Observe(d.Seconds())
	}
	s.metrics.tries.WithLabelValues("ok").Inc()
	s.cfg.Logger.Debug("view opened", "view", t.id, "owner", t.caller.Name, "shards", len(t.read), "held_us", t.heldUS)
	return &pb.OpenViewResponse{
		ViewId: t.id, TtlMs: uint32(t.ttl.Milliseconds()), Shards: uint32(len(t.read)), Tries: t.holds, HeldUs: t.heldUS, PhaseUs: took,
	}, nil
}

// surveyRested waits for the rest that the shards owe now (C4), but not for what others add meanwhile: a view of many shards
// would never find all of them rested. Callers that wait for the same rest wake together, and their holds overlap.
func (t *try) surveyRested(ctx context.Context) error {
	rest, err := t.survey(ctx)
	if err != nil || rest == 0 || t.rested {
		return err
	}
	if t.rested = ctxutil.Sleep(ctx, rest); !t.rested {
		return fmt.Errorf("the shards are in a cool-down of %s after earlier read snapshots: take fewer snapshots, or "+
			"allow more time", rest.Round(time.Millisecond))
	}
	_, err = t.survey(ctx)
	return err
}

// survey finds the leaders. A view that cannot be had fails here, before it has stopped any write.
func (t *try) survey(ctx context.Context) (rest time.Duration, err error) {
	s := t.s
	t.shards, err = nil, errors.New("no node responded")
	refusals := make(map[base.StoreID]string)
	take := func(r reply[pb.SurveyShardsResponse]) {
		if r.err != nil {
			return
		}
		if r.resp.Refusal != "" {
			refusals[r.node] = r.resp.Refusal
		}
		rest = max(rest, time.Duration(r.resp.RestUs)*time.Microsecond)
		if err = t.shards.add(r.node, r.resp.Shards); err == nil {
			err = t.shards.check(t.toHold)
		}
	}
	req := &pb.SurveyShardsRequest{Ranges: rangesOf(t.toHold), Principal: t.caller.Principal}
	rs := callAll(s, bind(s, s.SurveyShards, peerClient.SurveyShards), toEach(t.nodes, req))
	rs.until(ctx, func(r reply[pb.SurveyShardsResponse]) bool {
		take(r)
		return err == nil
	})
	if len(refusals) > 0 {
		rs.within(ctx, stragglerWait, take)
	}
	routes := make([]router.Route, len(t.shards))
	for i, h := range t.shards {
		routes[i] = router.Route{Desc: h.desc, Leader: h.leader}
	}
	s.cfg.Router.Learn(routes)
	return rest, cmp.Or(err, t.shards.refused(refusals))
}

// refused returns an error if a shard cannot get its majority of copies without the nodes that refuse.
func (t tiling) refused(refusals map[base.StoreID]string) error {
	for _, h := range t {
		willing := len(h.desc.Replicas)
		for _, rep := range h.desc.Replicas {
			if why, ok := refusals[rep.Store]; ok {
				if willing--; willing < h.majority() {
					return status.Errorf(codes.ResourceExhausted, "%s: %s", rep.Store, why)
				}
			}
		}
	}
	return nil
}

func (t *try) hold(ctx context.Context) error {
	s := t.s
	for _, h := range t.shards {
		t.asked = append(t.asked, h.leader)
	}
	req := &pb.HoldShardsRequest{ViewId: t.id, Ranges: rangesOf(t.toHold)}
	deadline, _ := ctx.Deadline()
	if t.brief = t.holds < briefHolds && time.Until(deadline) > briefUntil && !s.isSlow(); t.brief {
		req.LimitUs = uint32((briefHold + time.Duration(len(t.shards))*briefPerShard).Microseconds())
	}
	// If each brief hold had to wait for the cool-down again, the deadline would pass before the first hold of full length.
	t.shards, t.rested = nil, t.rested && t.brief
	t.holds++
	err := callAll(s, bind(s, s.HoldShards, peerClient.HoldShards), toEach(t.asked, req)).each(ctx,
		func(node base.StoreID, resp *pb.HoldShardsResponse) error { return t.shards.add(node, resp.Shards) })
	return cmp.Or(err, t.shards.check(t.toHold))
}

// pin has the nodes make their copies, and decides the open batches meanwhile. It waits for a majority of each shard only.
func (t *try) pin(ctx context.Context) error {
	s := t.s
	reqs := make(map[base.StoreID]*pb.PinShardsRequest)
	for _, h := range t.shards {
		if !t.spans.Meets(wire.Spans{{Start: h.desc.Start, End: h.desc.End}}) {
			continue
		}
		t.read = append(t.read, h)
		for _, rep := range h.desc.Replicas {
			if reqs[rep.Store] == nil {
				reqs[rep.Store] = &pb.PinShardsRequest{ViewId: t.id, Principal: t.caller.Principal}
			}
			reqs[rep.Store].Shards = append(reqs[rep.Store].Shards, &pb.ShardPosition{
				ShardId: uint64(h.desc.Shard), Index: h.Index, Wait: slices.Contains(h.CaughtUp, uint64(rep.Store)),
			})
		}
	}
	t.asked = distinct(slices.AppendSeq(t.asked, maps.Keys(reqs)))
	t.pins = callAll(s, bind(s, s.PinShards, peerClient.PinShards), reqs)
	if unsealed, err := countParts(ctx, t.shards, t.read, s.cfg.Seal); err != nil {
		t.toHold = wire.Union(append(t.toHold, unsealed...))
		return err
	}
	var failure error
	if t.pins.until(ctx, func(r reply[pb.PinShardsResponse]) bool {
		t.takePin(r)
		if r.err != nil && status.Code(failure) != codes.ResourceExhausted {
			failure = r.err
		}
		return !slices.ContainsFunc(t.read, func(h *heldShard) bool { return len(h.copies) < h.majority() })
	}) {
		return nil
	}
	if status.Code(failure) == codes.ResourceExhausted && t.holds > 2 { // before that, the others may only have been late
		return failure
	}
	return fmt.Errorf("fewer than a majority of a shard's replicas pinned the view: %s", cmp.Or(textOf(failure), "they lag"))
}

func (t *try) takePin(r reply[pb.PinShardsResponse]) {
	pinned := slices.Sorted(slices.Values(r.resp.GetShardIds()))
	for _, h := range t.read {
		if _, ok := slices.BinarySearch(pinned, uint64(h.desc.Shard)); ok {
			h.copies = append(h.copies, uint64(r.node))
		}
	}
}

// release ends the holds. Its beginning is the moment of the view.
func (t *try) release(ctx context.Context) error {
	s := t.s
	reqs := make(map[base.StoreID]*pb.ReleaseShardsRequest)
	for _, h := range t.shards {
		if reqs[h.leader] == nil {
			reqs[h.leader] = &pb.ReleaseShardsRequest{ViewId: t.id}
		}
		reqs[h.leader].Shards = append(reqs[h.leader].Shards, &pb.ShardPosition{ShardId: uint64(h.desc.Shard), Index: h.Index})
	}
	return callAll(s, bind(s, s.ReleaseShards, peerClient.ReleaseShards), reqs).each(ctx,
		func(_ base.StoreID, resp *pb.ReleaseShardsResponse) error {
			t.heldUS = max(t.heldUS, resp.HeldUs)
			return nil
		})
}

func (t *try) publish(ctx context.Context) error {
	s := t.s
	t.pins.within(ctx, stragglerWait, t.takePin)
	p := &pb.ViewPlan{
		ViewId: t.id, Owner: t.caller.Name, Principal: t.caller.Principal, TtlMs: uint32(t.ttl.Milliseconds()), Ranges: rangesOf(t.spans),
	}
	for _, h := range t.read {
		p.Shards = append(p.Shards, &pb.ViewShard{
			ShardId: uint64(h.desc.Shard), Start: h.desc.Start, End: h.desc.End, Nodes: h.copies, Parts: h.counted,
		})
	}
	nodes := newPlan(p).nodes
	s.dropCopies(slices.DeleteFunc(slices.Clone(t.asked), func(n base.StoreID) bool { return slices.Contains(nodes, n) }), t.id, "")
	return callAll(s, bind(s, s.PublishPlan, peerClient.PublishPlan), toEach(nodes, &pb.PublishPlanRequest{Plan: p})).each(ctx,
		func(base.StoreID, *pb.PublishPlanResponse) error { return nil })
}

func (s *Service) dropCopies(nodes []base.StoreID, id, closedBy string) *replies[pb.DropCopyResponse] {
	return callAll(s, bind(s, s.DropCopy, peerClient.DropCopy), toEach(nodes, &pb.DropCopyRequest{ViewId: id, ClosedBy: closedBy}))
}
