package views

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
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
	// maxGaps is for how many missing ranges a survey asks at a time, because each node gets the list.
	maxGaps = 128
	// extraPerHundredNodes extends the time limits that cover the coordinator's work for each shard.
	extraPerHundredNodes = 200 * time.Millisecond
	// maxRouted is the most shards for which an attempt uses the router. More are on most nodes anyway.
	maxRouted = 4096
)

// Cut returns the shards of ranges as they were at one instant during the call. No ranges mean all keys. Each shard has its
// timestamp, and the nodes of its replicas, the leader first. Cut pauses writes as OpenView does, but copies nothing, so the
// plan's id serves only for Overlay. It makes one attempt, unless it has to wait for the end of a standby's step.
func (s *Service) Cut(ctx context.Context, ranges []*pb.ViewRange) (*pb.ViewPlan, error) {
	o, err := s.newOrder(&pb.OpenViewRequest{Ranges: ranges}, callerOf(ctx))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, defaultTimeout)
	defer cancel()
	o.cutOnly = true
	retry := longjob.Retry{
		Pauses: ctxutil.Backoff{First: firstPause, Most: lastPause},
		Final:  func(err error) bool { return status.Code(err) != codeInStep },
		GiveUp: func(f *longjob.Failure) bool { return f.For > defaultTimeout*3/4 }, // the caller is to hear the reason
	}
	var a *attempt
	err = retry.Do(ctx, func() (err error) {
		a = o.newAttempt(s.allNodes())
		_, err = a.run(ctx, a.cutPhases())
		return err
	})
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "could not take a cut: %s", longjob.Text(err))
	}
	s.dropCopies(a.asked, a.id, "")
	plan := &pb.ViewPlan{ViewId: a.id, MomentMs: uint64(a.moment.UnixMilli()) + 1, Shards: make([]*pb.ViewShard, len(a.read))}
	for _, h := range a.read {
		nodes := append(make([]uint64, 0, len(h.desc.Replicas)), uint64(h.leader))
		for _, rep := range h.desc.Replicas {
			if rep.Store != h.leader {
				nodes = append(nodes, uint64(rep.Store))
			}
		}
		plan.Shards[h.position] = &pb.ViewShard{
			ShardId: uint64(h.desc.Shard), Start: h.desc.Start, End: h.desc.End, Nodes: nodes, Parts: h.counted, Stamp: h.Stamp,
		}
	}
	return plan, nil
}

func (a *attempt) cutPhases() []phase {
	return []phase{{"survey", a.surveyCooledDown}, {"drain", a.drain}, {"hold", a.pause}, {"release", a.release}}
}

// settle checks that the shards cover the keys, and works out all that takes time for each shard.
func (a *attempt) settle() error {
	if err := a.check(); err != nil {
		return err
	}
	a.read = make([]*heldShard, 0, len(a.shards))
	members := make(map[base.StoreID]bool)
	for _, led := range a.led {
		for _, h := range led {
			h.read = a.spans.Meets(wire.Spans{h.span()})
			if h.read {
				a.read = append(a.read, h)
			}
			for _, rep := range h.desc.Replicas {
				members[rep.Store] = true
			}
		}
	}
	position := 0
	for _, h := range a.shards {
		if h.read {
			h.position = position
			position++
		}
	}
	maps.DeleteFunc(members, func(node base.StoreID, _ bool) bool { return a.led[node] != nil })
	a.leaders, a.followers = slices.Sorted(maps.Keys(a.led)), slices.Sorted(maps.Keys(members))
	return nil
}

// sameReservation returns an error if a node has replaced the reservation that its earlier responses belong to. The new one would
// not watch the shards of those responses.
func (a *attempt) sameReservation(node base.StoreID, reservation uint64) error {
	if earlier, ok := a.reservations[node]; ok && earlier != reservation {
		return fmt.Errorf("%s has lost its reservation of the shards", node)
	}
	a.reservations[node] = reservation
	return nil
}

// surveyCooledDown waits for the cool-down that the shards owe now (C4), but not for what others add meanwhile: a view of many shards
// would never find all of them cooled down. Callers that wait for the same cool-down wake together, and their pauses overlap.
func (a *attempt) surveyCooledDown(ctx context.Context) error {
	coolDown, err := a.survey(ctx)
	if err != nil || coolDown == 0 || a.cooledDown {
		return err
	}
	a.s.dropCopies(a.asked, a.id, "") // nothing stays reserved during the wait
	a.id, a.asked = newViewID(), nil
	if a.cooledDown = ctxutil.Sleep(ctx, coolDown); !a.cooledDown {
		return fmt.Errorf("the shards are in a cool-down of %s after earlier read snapshots: take fewer snapshots, or "+
			"allow more time", coolDown.Round(time.Millisecond))
	}
	_, err = a.survey(ctx)
	return err
}

// surveyor collects the responses to a survey.
type surveyor struct {
	a         *attempt
	replies   *longjob.Replies[surveyed]
	pending   map[base.StoreID]bool
	responded map[base.StoreID]bool
	refusals  map[base.StoreID]string
	coolDown  time.Duration
	err       error // errUncovered while more responses may help
}

// surveyed is a response with its shards decoded.
type surveyed struct {
	*pb.SurveyShardsResponse
	shards tiling
	err    error
}

// survey finds the leaders. A view that cannot be had fails here, before it has stopped any write.
func (a *attempt) survey(ctx context.Context) (coolDown time.Duration, err error) {
	a.census = newCensus(slices.Clone(a.toPause))
	a.reservations = make(map[base.StoreID]uint64)
	sv := &surveyor{
		a: a, replies: longjob.NewReplies[surveyed](len(a.nodes) + len(a.s.allNodes())), pending: make(map[base.StoreID]bool),
		responded: make(map[base.StoreID]bool), refusals: make(map[base.StoreID]string), err: errUncovered,
	}
	sv.reserveAll(ctx)
	if len(sv.refusals) > 0 {
		sv.replies.Within(ctx, stragglerWait, func(r longjob.Reply[surveyed]) { sv.take(r) })
	}
	err = a.settle()
	a.teachRouter()
	if !errors.Is(sv.err, errUncovered) {
		err = cmp.Or(sv.err, err)
	}
	return sv.coolDown, cmp.Or(err, a.shards.refused(sv.refusals))
}

// reserveAll asks for the missing shards until their changes have finished. Those that are reserved stay as they are (C5).
func (sv *surveyor) reserveAll(ctx context.Context) {
	a := sv.a
	extra := time.Duration(len(a.nodes)/100) * extraPerHundredNodes
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout+extra)
	defer cancel()
	request := func(missing wire.Spans) *pb.SurveyShardsRequest {
		return &pb.SurveyShardsRequest{
			Ranges: rangesOf(a.toPause), Principal: a.share, ViewId: a.id, Missing: rangesOf(missing), ExtraMs: uint32(extra.Milliseconds()),
		}
	}
	pauses := ctxutil.Backoff{First: firstPause, Most: surveyRound}
	for nodes := a.nodes; ; nodes = a.s.allNodes() {
		a.asked = distinct(append(a.asked, nodes...))
		missing := gaps(a.keys, a.toPause)
		reqs := toEach(nodes, request(missing[:min(len(missing), maxGaps)]))
		if len(missing) > maxGaps { // most of them are probably on the nodes that have not responded
			unheard := slices.DeleteFunc(slices.Clone(nodes), func(node base.StoreID) bool { return sv.responded[node] })
			maps.Copy(reqs, toEach(unheard, request(a.toPause)))
		}
		sv.ask(reqs)
		if sv.collect(ctx) || !ctxutil.Sleep(ctx, pauses.Next()) {
			return
		}
	}
}

// ask calls those nodes that have answered their earlier calls.
func (sv *surveyor) ask(reqs map[base.StoreID]*pb.SurveyShardsRequest) {
	s := sv.a.s
	maps.DeleteFunc(reqs, func(node base.StoreID, _ *pb.SurveyShardsRequest) bool { return sv.pending[node] })
	for node := range reqs {
		sv.pending[node] = true
	}
	call := bind(s, s.SurveyShards, peerClient.SurveyShards)
	callInto(sv.replies, s, func(ctx context.Context, node base.StoreID, req *pb.SurveyShardsRequest) (*surveyed, error) {
		resp, err := call(ctx, node, req)
		if err != nil {
			return nil, err
		}
		shards, err := decodeShards(node, resp.Shards)
		return &surveyed{resp, shards, err}, nil
	}, reqs)
}

// collect takes responses until none comes for surveyRound. It reports whether the survey has succeeded or failed.
func (sv *surveyor) collect(ctx context.Context) (done bool) {
	for arrived := true; arrived && !done; {
		next, cancel := context.WithTimeout(ctx, surveyRound)
		arrived = sv.replies.Until(next, func(r longjob.Reply[surveyed]) bool {
			done = sv.take(r)
			return true
		})
		cancel()
	}
	return done || !errors.Is(sv.a.check(), errUncovered)
}

// take reports whether the survey is known to have succeeded or failed with this response.
func (sv *surveyor) take(r longjob.Reply[surveyed]) (done bool) {
	a := sv.a
	delete(sv.pending, r.Node)
	if r.Err != nil || sv.err != nil && !errors.Is(sv.err, errUncovered) {
		return false
	}
	sv.responded[r.Node] = true
	if r.Resp.Refusal != "" && !a.cutOnly {
		sv.refusals[r.Node] = r.Resp.Refusal
	}
	if len(r.Resp.Shards) > 0 {
		sv.coolDown = max(sv.coolDown, time.Duration(r.Resp.RestUs)*time.Microsecond)
		a.learn(r.Node, r.Resp.shards)
		coverage := errUncovered
		if a.unpaired == 0 {
			coverage = a.check()
		}
		sv.err = cmp.Or(r.Resp.err, a.sameReservation(r.Node, r.Resp.Reservation), coverage)
	}
	return !errors.Is(sv.err, errUncovered)
}

// teachRouter tells the node's router where the shards are, so that Seal requests find them at once.
func (a *attempt) teachRouter() {
	if len(a.shards) > maxRouted {
		return
	}
	routes := make([]router.Route, len(a.shards))
	for i, h := range a.shards {
		routes[i] = router.Route{Desc: h.desc, Leader: h.leader}
	}
	a.s.cfg.Router.Learn(routes)
}

// metStamped reports whether a prepared stamped put is in the way (C7), as the shards were last described.
func (a *attempt) metStamped() bool {
	if a.cutOnly || a.caller.Backup {
		return false
	}
	for h := range a.withParticipants {
		if h.read && slices.ContainsFunc(h.Parts, (*pb.HeldPart).GetStamped) {
			return true
		}
	}
	return false
}

// drain ends the prepared stamped puts, once an attempt has met any. Its first round refuses nothing, so a batch that is stuck fails
// the attempt before any writer is delayed.
func (a *attempt) drain(ctx context.Context) error {
	a.drains = a.drains || a.metStamped()
	if !a.drains {
		return nil
	}
	s := a.s
	for _, refuse := range []bool{false, true} {
		reqs := toEach(a.leaders, &pb.DrainShardsRequest{ViewId: a.id, Ranges: rangesOf(a.toPause), Refuse: refuse})
		replies := callAll(s, bind(s, s.DrainShards, peerClient.DrainShards), reqs)
		if err := replies.Each(ctx, func(base.StoreID, *pb.DrainShardsResponse) error { return nil }); err != nil {
			return err
		}
	}
	return nil
}

// newHoldRequest counts an attempt that pauses writes, and chooses its time limit.
func (a *attempt) newHoldRequest(ctx context.Context) *pb.HoldShardsRequest {
	req := &pb.HoldShardsRequest{ViewId: a.id, Ranges: rangesOf(a.toPause)}
	deadline, _ := ctx.Deadline()
	a.brief = !a.cutOnly && a.pauses < briefPauses && time.Until(deadline) > briefUntil && !a.s.isSlow()
	if a.brief {
		req.LimitUs = uint32((briefLimit + time.Duration(len(a.shards))*briefPerShard).Microseconds())
	}
	// If each brief pause had to wait for the cool-down again, the deadline would pass before the first pause of full length.
	a.cooledDown = a.cooledDown && a.brief
	a.pauses++
	return req
}

// pause pauses the writes, and decides the open batches. It waits only for the nodes that lead shards.
func (a *attempt) pause(ctx context.Context) error {
	s := a.s
	req := a.newHoldRequest(ctx)
	req.Copy, req.Principal = !a.cutOnly, a.share
	pause := bind(s, s.HoldShards, peerClient.HoldShards)
	if req.Copy {
		a.asked = distinct(append(a.asked, a.followers...))
		callAll(s, pause, toEach(a.followers, req))
	}
	a.copied, a.due = make(map[base.StoreID]bool), math.MaxUint64
	err := callAll(s, pause, toEach(a.leaders, req)).Each(ctx, func(node base.StoreID, resp *pb.HoldShardsResponse) error {
		a.copied[node], a.due = resp.Copied, min(a.due, resp.Due)
		shards, err := decodeShards(node, resp.Shards)
		a.learn(node, shards)
		return cmp.Or(err, a.sameReservation(node, resp.Reservation))
	})
	if err == nil && a.reshaped { // a merge that was in flight has finished
		err = a.settle()
	}
	if err != nil {
		return err
	}
	if a.metStamped() {
		a.drains = true
		return errors.New("a batch with stamped puts was committing during the write pause")
	}
	unsealed, err := countParticipants(ctx, slices.Collect(maps.Keys(a.withParticipants)), a.keys, a.s.cfg.Seal)
	a.toPause = wire.Union(append(a.toPause, unsealed...))
	return err
}

// release ends the pauses. Its beginning is the moment of the cut.
func (a *attempt) release(ctx context.Context) error {
	a.moment = a.s.cfg.Clock.Wall()
	s, reqs := a.s, toEach(a.leaders, &pb.ReleaseShardsRequest{ViewId: a.id})
	return callAll(s, bind(s, s.ReleaseShards, peerClient.ReleaseShards), reqs).Each(ctx,
		func(_ base.StoreID, resp *pb.ReleaseShardsResponse) error {
			a.heldUS = max(a.heldUS, resp.HeldUs)
			return nil
		})
}
