package restore

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
)

// A standby replays an archive until it is promoted (docs/design/archive.md). One record in the meta shard has its phase:
//
//	seeding    a call of Restore closes the target to clients, and ingests the base; the same request resumes that
//	following  the meta shard's leader replays each new restore point
//	promoting  the leader opens the target, and activates its keyspaces
//	promoted   the record only tells what has happened
//
// Keyspaces are copied like all other rows. They serve nothing until they are activated, because their rows have new versions.

const (
	seeding   = pb.StandbyPhase_STANDBY_PHASE_SEEDING
	following = pb.StandbyPhase_STANDBY_PHASE_FOLLOWING
	promoting = pb.StandbyPhase_STANDBY_PHASE_PROMOTING
	promoted  = pb.StandbyPhase_STANDBY_PHASE_PROMOTED

	// followInterval is how often a standby looks for a new round.
	followInterval = time.Second
	// reviewInterval is how often a standby without new rounds looks for the reason.
	reviewInterval = 30 * time.Second
	// standbyTries is how often in a row a step may fail before the standby reports that, and gives up a promotion.
	standbyTries = 5
	// maxLag is the age of a standby's restore point from which it is reported. An idle source makes one each minute.
	maxLag = 3 * time.Minute
)

func isStandby(state *pb.ReplayState) bool { return state != nil && state.Phase != promoted }

func targetOf(state *pb.ReplayState) wire.Span { return wire.UserSpan(state.StartKey, state.EndKey) }

// Standby returns the state of the cluster's standby, or nil if it has never been one.
func Standby(ctx context.Context, meta placement.KV) (*pb.ReplayState, error) {
	state, _, err := readState(ctx, meta, placement.StandbyKey())
	return state, err
}

// Follows reports whether the cluster is known to be a standby for a routing key.
func Follows(ctx context.Context, meta placement.KV, key []byte) bool {
	state, err := Standby(ctx, meta)
	return err == nil && isStandby(state) && targetOf(state).Contains(key)
}

// continueStandby returns the request with the base and the token of the standby that an earlier call has begun, or with a new token.
func continueStandby(req *pb.RestoreRequest, to []byte, standby *pb.ReplayState) (*pb.RestoreRequest, error) {
	req = proto.CloneOf(req)
	switch {
	case req.ReplaceKeyspaces || req.KeepKeyspaces:
		return nil, status.Error(codes.InvalidArgument, "a standby needs an empty target, so it can neither replace nor keep keyspaces")
	case !isStandby(standby):
		req.Token = rand.Text()
		return req, nil
	case standby.Url != req.Url || !bytes.Equal(standby.Prefix, req.Prefix) || !bytes.Equal(standby.ToPrefix, to) || standby.Phase == promoting:
		return nil, status.Errorf(codes.FailedPrecondition, "the cluster is a standby of %s already, and can follow only one archive: "+
			"see `shardctl backup status`", standby.Url)
	}
	req.At, req.BackupId, req.Token = backup.Timeline(standby.Timeline).String(), "", standby.Token
	if standby.Phase == seeding {
		req.BackupId = standby.BackupId
	}
	return req, nil
}

// checkStandby fails if the job would disturb the cluster's standby, or make the cluster follow itself.
func (j *job) checkStandby(standby *pb.ReplayState) error {
	if own := j.cfg.Engine.Recording(); j.req.Follow && own != nil && own.Timeline == uint64(j.point.Last.Timeline) {
		if _, overlaps := j.target.Within([]byte(own.Start), []byte(own.End)); overlaps {
			return status.Error(codes.InvalidArgument, "this cluster writes that archive, so it cannot follow it: run the command on the standby cluster")
		}
	}
	if !j.req.Follow && isStandby(standby) && (wire.Spans{j.target}).Meets(wire.Spans{targetOf(standby)}) {
		return status.Error(codes.FailedPrecondition, "the cluster is a standby for keys of the target: restore under another prefix, "+
			"or run `shardctl backup promote` first")
	}
	return nil
}

// seed makes the cluster a standby, and returns once that has reached a restore point.
func (j *job) seed(ctx context.Context) error {
	var standby *pb.ReplayState
	if err := j.retry(ctx, func() (err error) {
		standby, err = Standby(ctx, j.cfg.Meta)
		return err
	}); err != nil {
		return err
	}
	if err := j.protectStandby(standby); err != nil {
		return err
	}
	if standby.GetPhase() != following {
		if err := j.ingestBase(ctx); err != nil {
			return err
		}
	}
	if j.req.DryRun {
		return nil
	}
	j.update(func(p *pb.RestoreResponse) { p.Phase = "replaying" })
	for fineAt := j.cfg.Clock.Boot(); ctx.Err() == nil; ctxutil.Sleep(ctx, followInterval/4) {
		state, err := Standby(ctx, j.cfg.Meta)
		if err != nil {
			continue
		}
		j.update(func(p *pb.RestoreResponse) {
			start := min(j.point.Base.Start, state.GetRound())
			p.Rounds, p.TotalRounds, p.Detail = state.GetRound()-start, max(state.GetGoal(), j.point.Last.Number)-start, state.GetError()
			if state.GetCut() != 0 {
				p.MomentMs = int64(state.MomentMs)
			}
		})
		switch now := j.cfg.Clock.Boot(); {
		case state.GetCut() != 0:
			return nil
		case state.GetPhase() != following:
			return errNotOwner
		case state.Error == "":
			fineAt = now
		case now-fineAt > patience:
			return status.Errorf(codes.FailedPrecondition, "the standby does not reach a restore point: %s. It keeps trying: "+
				"see `shardctl backup status`, or give it up with `shardctl backup promote --force`", strings.TrimSuffix(state.Error, "."))
		}
	}
	return status.FromContextError(ctx.Err()).Err()
}

// ingestBase is the phase seeding.
func (j *job) ingestBase(ctx context.Context) error {
	// A target with rows is never closed, because clients may be using it.
	if err := j.checkTarget(ctx); err != nil {
		return err
	}
	if j.req.DryRun {
		return j.retry(ctx, func() error { return j.rehearse(ctx, &survey{}) })
	}
	r := &replayer{Service: j.Service, key: placement.StandbyKey(), retry: j.retry}
	if err := r.claim(ctx, func(old *pb.ReplayState) (_ *pb.ReplayState, err error) {
		next := j.newState()
		if isStandby(old) {
			if old.Phase != seeding || old.Token != next.Token || old.Promote {
				return nil, errNotOwner
			}
			return old, nil
		}
		next.Phase = seeding
		next.Recovery, _, err = j.cfg.Meta.Get(ctx, placement.RecoveryKey())
		return next, err
	}); err != nil {
		return err
	}
	if err := r.setClosed(ctx, j.target, j.target); err != nil {
		return err
	}
	if err := j.configurePlacement(ctx, &survey{}); err != nil {
		return err
	}
	if err := j.fill(ctx); err != nil {
		return err
	}
	if err := j.configure(ctx, false, j.accessPart()); err != nil {
		return err
	}
	if err := r.save(ctx, func(state *pb.ReplayState, _ uint64) { state.Phase = following }); err != nil {
		return err
	}
	return j.retry(ctx, func() error { return j.forgetIngestions(ctx) })
}

// Follow runs the cluster's standby whenever this node leads the meta shard, until ctx ends.
func (s *Service) Follow(ctx context.Context, leads func() bool) {
	for ctxutil.Sleep(ctx, clock.UntilAligned(followInterval)) {
		state := s.localStandby(leads)
		if s.show(state); !isStandby(state) || state.Phase == seeding && !state.Promote {
			continue
		}
		// The term ends when the node no longer leads, or when a forced promotion has to interrupt it.
		term, end := context.WithCancel(ctx)
		var watcher sync.WaitGroup
		watcher.Go(func() {
			defer end()
			for ctxutil.Sleep(term, followInterval/4) {
				now := s.localStandby(leads)
				if s.show(now); now == nil || now.Force != state.Force {
					return
				}
			}
		})
		if err := s.follow(term); err != nil && term.Err() == nil {
			s.cfg.Logger.Info("the standby is interrupted; will retry", "reason", status.Convert(err).Message())
		}
		end()
		watcher.Wait()
	}
}

// localStandby reads the record from this node's replica if that leads, which wakes no shard.
func (s *Service) localStandby(leads func() bool) *pb.ReplayState {
	if !leads() {
		return nil
	}
	state := &pb.ReplayState{}
	if _, value, ok, err := s.cfg.Engine.Get(placement.StandbyKey(), nil); err != nil || !ok || proto.Unmarshal(value, state) != nil {
		return nil
	}
	return state
}

// retryBriefly is the retry of a standby, which reports a failure soon and then begins again.
func retryBriefly(ctx context.Context, step func() error) error {
	for try := 1; ; try++ {
		err := step()
		if _, final := errors.AsType[finalError](err); err == nil || final || try == standbyTries || !ctxutil.Sleep(ctx, 50*time.Millisecond<<try) {
			return err
		}
	}
}

// follow is one term as the owner of the standby. It returns after a promotion or a failure.
func (s *Service) follow(ctx context.Context) error {
	r := &replayer{Service: s, key: placement.StandbyKey(), retry: retryBriefly, report: func(_, _ uint64) {}}
	if err := r.claim(ctx, func(old *pb.ReplayState) (*pb.ReplayState, error) {
		if !isStandby(old) || old.Phase == seeding && !old.Promote {
			return nil, errNotOwner
		}
		return old, nil
	}); err != nil {
		return err
	}
	var reviewAt time.Duration
	for r.state.Phase != promoting && !r.state.Force {
		asked := r.state.Promote
		review := asked || s.cfg.Clock.Boot() >= reviewAt
		err := r.checkRecovery(ctx)
		if err == nil {
			err = r.catchUp(ctx, review)
		}
		if review {
			reviewAt = s.cfg.Clock.Boot() + reviewInterval
		}
		if err != nil {
			// The writes that have failed may still arrive. The next term takes a new epoch, so it keeps them out.
			saved := r.save(ctx, func(state *pb.ReplayState, _ uint64) {
				state.Error = status.Convert(err).Message()
				state.Promote = state.Promote && (!asked || state.Force)
			})
			return errors.Join(err, saved)
		} else if asked {
			break
		}
		if !r.state.Promote && !ctxutil.Sleep(ctx, followInterval) {
			return ctx.Err()
		}
		if err := r.save(ctx, func(*pb.ReplayState, uint64) {}); err != nil { // it reads a request to promote
			return err
		}
	}
	err := r.promote(ctx)
	if err != nil {
		err = errors.Join(err, r.save(ctx, func(state *pb.ReplayState, _ uint64) { state.Error = status.Convert(err).Message() }))
	}
	return err
}

// checkRecovery fails if the standby has had a recovery of lost quorums, which may have taken some of the replayed changes.
func (r *replayer) checkRecovery(ctx context.Context) error {
	var id []byte
	if err := r.retry(ctx, func() (err error) {
		id, _, err = r.cfg.Meta.Get(ctx, placement.RecoveryKey())
		return err
	}); err != nil || bytes.Equal(id, r.state.Recovery) {
		return err
	}
	if err := r.save(ctx, func(state *pb.ReplayState, _ uint64) { state.Cut = 0 }); err != nil {
		return err
	}
	return errors.New("this cluster was recovered from lost quorums, so it may lack changes: build a new standby")
}

// catchUp replays the newest restore point, if there is a new one. With review, it also finds out why there is none.
func (r *replayer) catchUp(ctx context.Context, review bool) error {
	storage, err := backup.Open(r.state.Url, r.cfg.Storage)
	if err != nil {
		return r.storageError(err)
	}
	defer storage.Close()
	timeline := backup.Timeline(r.state.Timeline)
	var goal *backup.Round
	var ended string
	if err := r.retry(ctx, func() (err error) {
		if _, err := backup.ReadRound(ctx, storage, timeline, r.state.Round+1); !review && errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if goal, err = backup.NewestRound(ctx, storage, timeline); err != nil {
			return r.storageError(err)
		}
		switch point := goal.Point().Round; {
		case point < r.state.Goal:
			return fmt.Errorf("%s lacks round %d of timeline %s, which it has had before", storage.URL(), r.state.Goal, timeline)
		case point == r.state.Cut && review:
			ended, err = successorOf(ctx, storage, goal)
		case point != r.state.Cut && point != goal.Number:
			goal, err = backup.ReadRound(ctx, storage, timeline, point)
		}
		return r.storageError(err)
	}); err != nil || goal == nil {
		return err
	}
	if goal.Point().Round != r.state.Cut {
		return r.replayTo(ctx, storage, goal)
	}
	return r.save(ctx, func(state *pb.ReplayState, _ uint64) {
		if review {
			state.Error = ended
		}
	})
}

// successorOf returns why a timeline gets no more rounds, or "". Its standby may have writes that the source has lost (H6).
func successorOf(ctx context.Context, storage backup.Storage, last *backup.Round) (string, error) {
	timelines, err := backup.Timelines(ctx, storage)
	for _, t := range slices.DeleteFunc(timelines, func(t backup.Timeline) bool { return t == last.Timeline }) {
		if other, err := backup.NewestRound(ctx, storage, t); err == nil && other.Follows(last) {
			return fmt.Sprintf("the source has begun the new timeline %s, and this standby stays at the end of the old one: build a new standby. "+
				"If the cause was a quorum recovery or a start from old disks, and not a change of the schedule, this standby may have writes "+
				"that the source has lost", t), nil
		}
	}
	return "", err
}

// promote is the phase promoting. Its new epoch keeps out all earlier writes of the replay, and lets the open span win in merges.
func (r *replayer) promote(ctx context.Context) error {
	if err := r.save(ctx, func(state *pb.ReplayState, epoch uint64) {
		if state.Phase == following && state.Error != "" {
			state.Notes = []string{"the standby had stopped before the promotion: " + state.Error}
		}
		state.Phase, state.Epoch, state.Error = promoting, epoch+1, ""
	}); err != nil {
		return err
	}
	target := targetOf(r.state)
	if err := r.setClosed(ctx, target, wire.Span{}); err != nil {
		return err
	}
	var keyspaces []*pb.KeyspaceInfo
	notes := slices.Clone(r.state.Notes)
	if span, ok := prefixSpan(base.UserKey([]byte(base.KeyspaceRoot))).Within(target.Start, target.End); ok && r.state.Timeline != 0 {
		var names []string
		if err := r.retry(ctx, func() error {
			names = nil
			return r.cfg.Keyspaces.Within(ctx, span, func(info *pb.KeyspaceInfo, prefixes [][]byte) {
				if len(prefixes) > 0 && info.State != stateRetired && (wire.Spans{target}).Covers(prefixSpan(prefixes[0])) {
					names = append(names, info.Name)
				}
			})
		}); err != nil {
			return err
		}
		var transient error // the next term tries again
		retry := func(ctx context.Context, step func() error) error {
			err := r.retry(ctx, step)
			if _, final := errors.AsType[finalError](err); err != nil && !final {
				transient = err
			}
			return err
		}
		for _, name := range names {
			info, note, err := r.activate(ctx, retry, name)
			if err != nil {
				return err
			}
			if keyspaces = append(keyspaces, info); note != "" {
				notes = append(notes, note)
			}
		}
		if transient != nil {
			return transient
		}
	}
	if err := r.save(ctx, func(state *pb.ReplayState, _ uint64) {
		state.Phase, state.Keyspaces, state.Notes, state.Error = promoted, keyspaces, notes, ""
	}); err != nil {
		return err
	}
	r.cfg.Logger.Info("the standby is promoted", "url", r.state.Url, "restore_point", time.UnixMilli(int64(r.state.MomentMs)).UTC(),
		"consistent", isConsistent(r.state))
	if r.cfg.OnPromoted != nil {
		r.cfg.OnPromoted(r.state)
	}
	return nil
}

// isConsistent reports whether the rows of a replay are a state of its source.
func isConsistent(state *pb.ReplayState) bool { return state.Cut != 0 && state.Cut == state.Goal }

// Promote implements RestoreService. It asks the meta shard's leader for the promotion, and waits for it.
func (s *Service) Promote(ctx context.Context, req *pb.PromoteRequest) (*pb.PromoteResponse, error) {
	_, recovered, err := s.cfg.Meta.Get(ctx, placement.RecoveryKey())
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	state, err := s.changeState(ctx, placement.StandbyKey(), func(state *pb.ReplayState, _ uint64) (*pb.ReplayState, error) {
		switch {
		case state == nil && req.Force && recovered != 0 && s.cfg.Gate.Allows(clusterversion.V5):
			// A recovery that has created a new meta shard has lost the record, but the shards may still be closed.
			return &pb.ReplayState{Phase: promoting, Promote: true, Force: true}, nil
		case state == nil:
			return nil, status.Error(codes.FailedPrecondition, "the cluster is not a standby: check that the endpoints are those of the standby")
		case state.Phase == seeding && !req.Force:
			return nil, status.Error(codes.FailedPrecondition, "the standby does not have its backup yet: repeat `shardctl backup restore --follow`. "+
				"To give the standby up instead, pass --force")
		case state.Phase != promoted:
			state.Promote, state.Force = true, state.Force || req.Force
		case req.Force && recovered != 0:
			// A recovery may have kept a replica that had missed the promotion.
			state.Phase, state.Force = promoting, true
		}
		return state, nil
	})
	if err != nil {
		return nil, err
	}
	for state.GetPhase() != promoted {
		if state.GetPhase() == promoting && state.Error != "" {
			return nil, status.Errorf(codes.FailedPrecondition, "the promotion has begun and goes on by itself, but it is delayed: %s. "+
				"See `shardctl health`, and repeat the command to wait for it", state.Error)
		} else if !state.GetPromote() {
			return nil, status.Errorf(codes.FailedPrecondition, "the standby cannot reach the newest restore point: %s. %s",
				strings.TrimSuffix(state.GetError(), "."), whatForceDoes(state))
		}
		if !ctxutil.Sleep(ctx, followInterval/10) {
			return nil, status.FromContextError(ctx.Err()).Err()
		}
		if now, err := Standby(ctx, s.cfg.Meta); err == nil {
			state = now
		}
	}
	return &pb.PromoteResponse{Standby: state}, nil
}

func whatForceDoes(state *pb.ReplayState) string {
	if state != nil && isConsistent(state) {
		return fmt.Sprintf("Its rows are those of %s, and --force promotes it with them",
			time.UnixMilli(int64(state.MomentMs)).UTC().Format(backup.TimeLayout))
	}
	return "It is not at a restore point, so --force would promote it with torn transactions"
}

// show has the gauge and Trouble tell of a standby. state is nil on any node but the meta shard's leader.
func (s *Service) show(state *pb.ReplayState) {
	s.shown.Store(state)
	if !isStandby(state) || state.MomentMs == 0 {
		s.standbyMoment.Reset()
		return
	}
	s.standbyMoment.WithLabelValues().Set(float64(state.MomentMs / 1000))
}

// Trouble returns what is wrong with the standby, or nil. Only the meta shard's leader tells.
func (s *Service) Trouble() error {
	state := s.shown.Load()
	if !isStandby(state) {
		return nil
	}
	if lag := s.cfg.Clock.Wall().Sub(time.UnixMilli(int64(state.MomentMs))); state.MomentMs != 0 && lag > maxLag {
		return fmt.Errorf("the standby is %s behind its source: see `shardctl backup status`", lag.Round(time.Second))
	} else if state.Error != "" {
		return errors.New("the standby does not advance: see `shardctl backup status`")
	}
	return nil
}
