package views

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// The cut finds the position of each shard at one instant. Survey: the leaders reserve and describe their shards. Hold: they pause
// their writes, and describe the shards again that were written since. Release: they end the pause, and confirm that it was not
// broken. Only the survey takes time for each shard. If the coordinator dies, the nodes end the cut by their own time limits.

const (
	// surveyTimeout is how long a survey waits for shards that are splitting, merging or changing their leader.
	surveyTimeout = time.Second
	// surveyRound is how long a survey waits for a slow node before it asks the others again.
	surveyRound = 100 * time.Millisecond
)

// Cut returns the shards of ranges as they were at one instant during the call. No ranges mean all keys. Each shard has its
// timestamp, and its leader as its only node. Cut pauses writes as OpenView does, but makes one attempt and copies nothing, so the
// plan's id serves only for Overlay. It needs cluster version 5.
func (s *Service) Cut(ctx context.Context, ranges []*pb.ViewRange) (*pb.ViewPlan, error) {
	if !s.cfg.Gate.Allows(clusterversion.V5) {
		return nil, status.Errorf(codes.FailedPrecondition, "a cut needs cluster version 5, but the cluster is at %s: "+
			"upgrade all nodes, and see `shardctl upgrade status`", s.cfg.Gate.Active())
	}
	o, err := s.newOrder(&pb.OpenViewRequest{Ranges: ranges}, callerOf(ctx))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, defaultTimeout)
	defer cancel()
	o.cutOnly = true
	t := o.newTry(s.allNodes())
	if _, err := t.run(ctx, t.cutPhases()); err != nil {
		return nil, status.Errorf(codes.Unavailable, "could not take a cut: %s", longjob.Text(err))
	}
	s.dropCopies(t.asked, t.id, "")
	plan := &pb.ViewPlan{ViewId: t.id, MomentMs: uint64(t.moment.UnixMilli()) + 1}
	for _, h := range t.read {
		plan.Shards = append(plan.Shards, &pb.ViewShard{
			ShardId: uint64(h.desc.Shard), Start: h.desc.Start, End: h.desc.End, Nodes: []uint64{uint64(h.leader)}, Parts: h.counted, Stamp: h.Stamp,
		})
	}
	return plan, nil
}

func (t *try) cutPhases() []phase {
	return []phase{{"survey", t.surveyRested}, {"hold", t.hold}, {"release", t.release}}
}

// heldShard is a shard as its leader has described it.
type heldShard struct {
	*pb.HeldShard
	desc    *base.Descriptor
	leader  base.StoreID
	read    bool     // it has keys to be read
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

func (h *heldShard) span() wire.Span { return wire.Span{Start: h.desc.Start, End: h.desc.End} }

// tiling is shards in key order.
type tiling []*heldShard

func (t tiling) keys() wire.Spans {
	spans := make([]wire.Span, len(t))
	for i, h := range t {
		spans[i] = h.span()
	}
	return wire.Union(spans)
}

var errUncovered = errors.New("a shard has no leader, or is splitting, merging or changing its leader: see `shardctl health`")

// check returns an error unless each key of spans lies in exactly one shard (C2). The error names no key, since the caller
// may have no right to know.
func (t tiling) check(spans wire.Spans) error {
	for i := 1; i < len(t); i++ {
		if a, b := t[i-1], t[i]; a.desc.Overlaps(b.desc) {
			return fmt.Errorf("%s on %s and %s on %s claim the same keys", a.desc.Shard, a.leader, b.desc.Shard, b.leader)
		}
	}
	if len(t.gaps(spans)) > 0 {
		return errUncovered
	}
	return nil
}

// gaps returns the keys of spans that lie in no shard.
func (t tiling) gaps(spans wire.Spans) (out wire.Spans) {
	have := t.keys()
	for _, s := range spans {
		for len(have) > 0 && bytes.Compare(have[0].End, s.Start) <= 0 {
			have = have[1:]
		}
		for i := 0; i < len(have) && bytes.Compare(have[i].Start, s.End) < 0; i++ {
			if bytes.Compare(s.Start, have[i].Start) < 0 {
				out = append(out, wire.Span{Start: s.Start, End: have[i].Start})
			}
			s.Start = have[i].End
		}
		if bytes.Compare(s.Start, s.End) < 0 {
			out = append(out, s)
		}
	}
	return out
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

// shardAt names a shard as one leader has described it.
type shardAt struct {
	shard  base.ShardID
	leader base.StoreID
}

// learn takes a leader's descriptions, which replace its earlier ones. It reports whether the ranges have changed.
func (t *try) learn(leader base.StoreID, shards []*pb.HeldShard) (reshaped bool, err error) {
	for _, described := range shards {
		d, _, err := base.DecodeDescriptor(described.EncodedDescriptor)
		if err != nil {
			return false, fmt.Errorf("descriptor from %s: %w", leader, err)
		}
		h := t.known[shardAt{d.Shard, leader}]
		reshaped = reshaped || h == nil || !bytes.Equal(h.desc.End, d.End) // a shard's start never changes
		if h == nil {
			h = &heldShard{leader: leader}
			t.known[shardAt{d.Shard, leader}], t.shards = h, append(t.shards, h)
		}
		h.HeldShard, h.desc = described, d
		if len(h.Parts) > 0 {
			t.withParts[h] = struct{}{}
		}
	}
	if reshaped {
		slices.SortFunc(t.shards, func(a, b *heldShard) int { return bytes.Compare(a.desc.Start, b.desc.Start) })
	}
	return reshaped, nil
}

// forgetShards drops what the attempt has learned.
func (t *try) forgetShards() {
	t.shards, t.known, t.withParts = nil, make(map[shardAt]*heldShard), make(map[*heldShard]struct{})
	t.reservations = make(map[base.StoreID]uint64)
}

// settle checks that the shards cover the keys, and works out all that takes time for each shard.
func (t *try) settle() error {
	t.keys, t.read = t.shards.keys(), nil
	leaders, members := make(map[base.StoreID]bool), make(map[base.StoreID]bool)
	for _, h := range t.shards {
		h.read = t.spans.Meets(wire.Spans{h.span()})
		if h.read {
			t.read = append(t.read, h)
		}
		for _, rep := range h.desc.Replicas {
			members[rep.Store] = true
		}
		leaders[h.leader] = true
	}
	maps.DeleteFunc(members, func(node base.StoreID, _ bool) bool { return leaders[node] })
	t.leaders, t.followers = slices.Sorted(maps.Keys(leaders)), slices.Sorted(maps.Keys(members))
	return t.shards.check(t.toHold)
}

// sameReservation returns an error if a node has replaced the reservation that its earlier responses belong to. The new one would
// not watch the shards of those responses.
func (t *try) sameReservation(node base.StoreID, reservation uint64) error {
	if earlier, ok := t.reservations[node]; ok && earlier != reservation {
		return fmt.Errorf("%s has lost its reservation of the shards", node)
	}
	t.reservations[node] = reservation
	return nil
}

// surveyRested waits for the rest that the shards owe now (C4), but not for what others add meanwhile: a view of many shards
// would never find all of them rested. Callers that wait for the same rest wake together, and their holds overlap.
func (t *try) surveyRested(ctx context.Context) error {
	rest, err := t.survey(ctx)
	if err != nil || rest == 0 || t.rested {
		return err
	}
	t.s.dropCopies(t.asked, t.id, "") // nothing stays reserved during the wait
	t.id, t.asked = newViewID(), nil
	if t.rested = ctxutil.Sleep(ctx, rest); !t.rested {
		return fmt.Errorf("the shards are in a cool-down of %s after earlier read snapshots: take fewer snapshots, or "+
			"allow more time", rest.Round(time.Millisecond))
	}
	_, err = t.survey(ctx)
	return err
}

// surveyor collects the responses to a survey.
type surveyor struct {
	t        *try
	replies  *longjob.Replies[pb.SurveyShardsResponse]
	pending  map[base.StoreID]bool
	refusals map[base.StoreID]string
	rest     time.Duration
	err      error // errUncovered while more responses may help
}

// survey finds the leaders. A view that cannot be had fails here, before it has stopped any write.
func (t *try) survey(ctx context.Context) (rest time.Duration, err error) {
	t.forgetShards()
	sv := &surveyor{
		t: t, replies: longjob.NewReplies[pb.SurveyShardsResponse](len(t.nodes) + len(t.s.allNodes())),
		pending: make(map[base.StoreID]bool), refusals: make(map[base.StoreID]string), err: errUncovered,
	}
	if t.reserves {
		sv.reserveAll(ctx)
	} else {
		sv.ask(t.nodes, &pb.SurveyShardsRequest{Ranges: rangesOf(t.toHold), Principal: t.share})
		sv.replies.Until(ctx, sv.take)
	}
	if len(sv.refusals) > 0 {
		sv.replies.Within(ctx, stragglerWait, func(r longjob.Reply[pb.SurveyShardsResponse]) { sv.take(r) })
	}
	t.teachRouter()
	return sv.rest, cmp.Or(sv.err, t.shards.refused(sv.refusals), t.settle())
}

// reserveAll asks for the missing shards until their changes have finished. Those that are reserved stay as they are (C5).
func (sv *surveyor) reserveAll(ctx context.Context) {
	t := sv.t
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	for nodes, pause := t.nodes, firstPause; ; nodes, pause = t.s.allNodes(), min(2*pause, surveyRound) {
		t.asked = distinct(append(t.asked, nodes...))
		sv.ask(nodes, &pb.SurveyShardsRequest{
			Ranges: rangesOf(t.toHold), Principal: t.share, ViewId: t.id, Missing: rangesOf(t.shards.gaps(t.toHold)),
		})
		round, cancel := context.WithTimeout(ctx, surveyRound)
		done := sv.replies.Until(round, sv.take)
		cancel()
		if done || !ctxutil.Sleep(ctx, pause) {
			return
		}
	}
}

// ask calls those of nodes that have answered their earlier calls.
func (sv *surveyor) ask(nodes []base.StoreID, req *pb.SurveyShardsRequest) {
	s, reqs := sv.t.s, toEach(nodes, req)
	maps.DeleteFunc(reqs, func(node base.StoreID, _ *pb.SurveyShardsRequest) bool { return sv.pending[node] })
	for node := range reqs {
		sv.pending[node] = true
	}
	callInto(sv.replies, s, bind(s, s.SurveyShards, peerClient.SurveyShards), reqs)
}

// take reports whether the survey has succeeded or failed with this response.
func (sv *surveyor) take(r longjob.Reply[pb.SurveyShardsResponse]) (done bool) {
	t := sv.t
	delete(sv.pending, r.Node)
	if r.Err != nil || sv.err != nil && !errors.Is(sv.err, errUncovered) {
		return false
	}
	if r.Resp.Refusal != "" && !t.cutOnly {
		sv.refusals[r.Node] = r.Resp.Refusal
	}
	if len(r.Resp.Shards) > 0 {
		sv.rest = max(sv.rest, time.Duration(r.Resp.RestUs)*time.Microsecond)
		_, err := t.learn(r.Node, r.Resp.Shards)
		sv.err = cmp.Or(err, t.sameReservation(r.Node, r.Resp.Reservation), t.shards.check(t.toHold))
	}
	return !errors.Is(sv.err, errUncovered)
}

// teachRouter tells the node's router where the shards are, so that Seal requests find them at once.
func (t *try) teachRouter() {
	routes := make([]router.Route, len(t.shards))
	for i, h := range t.shards {
		routes[i] = router.Route{Desc: h.desc, Leader: h.leader}
	}
	t.s.cfg.Router.Learn(routes)
}

// newHoldRequest counts an attempt that pauses writes, and chooses its time limit.
func (t *try) newHoldRequest(ctx context.Context) *pb.HoldShardsRequest {
	req := &pb.HoldShardsRequest{ViewId: t.id, Ranges: rangesOf(t.toHold)}
	deadline, _ := ctx.Deadline()
	t.brief = !t.cutOnly && t.holds < briefHolds && time.Until(deadline) > briefUntil && !t.s.isSlow()
	if t.brief {
		req.LimitUs = uint32((briefHold + time.Duration(len(t.shards))*briefPerShard).Microseconds())
	}
	// If each brief hold had to wait for the cool-down again, the deadline would pass before the first hold of full length.
	t.rested = t.rested && t.brief
	t.holds++
	return req
}

// hold pauses the writes, and decides the open batches. It waits only for the nodes that lead shards.
func (t *try) hold(ctx context.Context) error {
	s := t.s
	req := t.newHoldRequest(ctx)
	req.Reserved, req.Copy, req.Principal = true, !t.cutOnly, t.share
	hold := bind(s, s.HoldShards, peerClient.HoldShards)
	if req.Copy {
		t.asked = distinct(append(t.asked, t.followers...))
		callAll(s, hold, toEach(t.followers, req))
	}
	reshaped := false
	err := callAll(s, hold, toEach(t.leaders, req)).Each(ctx, func(node base.StoreID, resp *pb.HoldShardsResponse) error {
		if resp.Copied {
			t.copied = append(t.copied, node)
		}
		changed, err := t.learn(node, resp.Shards)
		reshaped = reshaped || changed
		return cmp.Or(err, t.sameReservation(node, resp.Reservation))
	})
	if err == nil && reshaped { // a merge that was in flight has finished
		err = t.settle()
	}
	if err != nil {
		return err
	}
	return t.countParts(ctx)
}

func (t *try) countParts(ctx context.Context) error {
	unsealed, err := countParts(ctx, slices.Collect(maps.Keys(t.withParts)), t.keys, t.s.cfg.Seal)
	t.toHold = wire.Union(append(t.toHold, unsealed...))
	return err
}

// release ends the holds. Its beginning is the moment of the cut.
func (t *try) release(ctx context.Context) error {
	t.moment = t.s.cfg.Clock.Wall()
	return t.callRelease(ctx, toEach(t.leaders, &pb.ReleaseShardsRequest{ViewId: t.id, Reserved: true}))
}

func (t *try) callRelease(ctx context.Context, reqs map[base.StoreID]*pb.ReleaseShardsRequest) error {
	s := t.s
	return callAll(s, bind(s, s.ReleaseShards, peerClient.ReleaseShards), reqs).Each(ctx,
		func(_ base.StoreID, resp *pb.ReleaseShardsResponse) error {
			t.heldUS = max(t.heldUS, resp.HeldUs)
			return nil
		})
}
