package restore

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
)

// A standby replays an archive until it is promoted (docs/design/backup.md). One record in the meta shard has its phase:
//
//	seeding    a call of Restore closes the target to clients, and ingests the base; the same request resumes that
//	following  the meta shard's leader replays each new restore point (follow.go), and lets clients read from the first one on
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
	// A call that fills a closed target shows at heartbeatInterval that it runs. After maxSilence without that, it counts as interrupted.
	heartbeatInterval = 5 * time.Second
	maxSilence        = 45 * time.Second
	// promoteDeadline is how long a promotion may go without progress.
	promoteDeadline = 5 * time.Minute
	// forceWait is how long a forced promotion waits for a standby that is between two restore points.
	forceWait = 10 * time.Second
	// standbyAttempts is how often in a row a step may fail before the standby reports that, and gives up a promotion.
	standbyAttempts = 5
	// maxLag is the age of a standby's restore point from which it is reported. An idle source makes one each minute.
	maxLag = 3 * time.Minute
)

func isStandby(state *pb.ReplayState) bool { return state != nil && state.Phase != promoted }

func targetOf(state *pb.ReplayState) wire.Span { return wire.UserSpan(state.StartKey, state.EndKey) }

// readStandby returns the state of the cluster's standby, or nil if it has never been one.
func readStandby(ctx context.Context, meta placement.KV) (*pb.ReplayState, error) {
	state, _, err := readState(ctx, meta, placement.StandbyKey())
	return state, err
}

// Follows reports whether the cluster is known to be a standby for a routing key.
func Follows(ctx context.Context, meta placement.KV, key []byte) bool {
	state, err := readStandby(ctx, meta)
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
	if at, _ := backup.ParseAt(req.At); at.Timeline != 0 && uint64(at.Timeline) != standby.Timeline {
		return nil, status.Errorf(codes.FailedPrecondition, "the cluster follows timeline %s, and cannot change to another: build a new standby",
			backup.Timeline(standby.Timeline))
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
		return status.Error(codes.FailedPrecondition, "the cluster is a standby for keys of the target: choose another prefix, "+
			"or run `shardctl backup promote` first")
	}
	return nil
}

// seed makes the cluster a standby, and returns once that has reached a restore point.
func (j *job) seed(ctx context.Context) error {
	var standby *pb.ReplayState
	if err := j.retry(ctx, func() (err error) {
		if _, err := j.findUnfinished(ctx); err != nil {
			return err
		}
		standby, err = readStandby(ctx, j.cfg.Meta)
		return err
	}); err != nil {
		return err
	}
	if err := j.protectStandby(standby); err != nil {
		return err
	}
	prepare := j.ingestBase
	if standby.GetPhase() == following {
		prepare = j.configureStandby
	}
	if err := prepare(ctx); err != nil || j.req.DryRun {
		return err
	}
	if err := j.awaitStandby(ctx); err != nil || len(j.from) == 0 || j.req.OnlyKeyspaces {
		return err
	}
	return j.retry(ctx, func() error {
		key, err := j.findRow(ctx, j.target, 0)
		if key == nil && err == nil {
			j.addNote(fmt.Sprintf("no row of the source begins with %.100q so far: check the prefix", j.from))
		}
		return err
	})
}

func (j *job) addNote(note string) {
	j.Update(func(p *pb.RestoreResponse) { p.Notes = append(p.Notes, note) })
}

// configureStandby applies the configuration to a standby that has its rows already.
func (j *job) configureStandby(ctx context.Context) error {
	parts := append(j.placementParts(), j.accessPart())
	if err := j.configure(ctx, true, parts...); err != nil || j.req.DryRun {
		return err
	}
	return j.configure(ctx, false, parts...)
}

// awaitStandby waits until the standby has the restore point that is the newest now, or has stopped at an earlier one.
func (j *job) awaitStandby(ctx context.Context) error {
	newest := j.point.Last.Number
	_ = j.withLocation(func(storage backup.Storage) error { // the standby reports what is wrong with the storage
		r, err := backup.NewestRound(ctx, storage, j.point.Last.Timeline)
		if err == nil {
			newest = r.Point().Round
		}
		return err
	})
	j.Update(func(p *pb.RestoreResponse) { p.Phase = "replaying" })
	for fineAt := j.cfg.Clock.Boot(); ctx.Err() == nil; ctxutil.Sleep(ctx, followInterval/4) {
		state, err := readStandby(ctx, j.cfg.Meta)
		if err != nil {
			if j.cfg.Clock.Boot()-fineAt > retryTimeout {
				return err
			}
			j.Update(func(p *pb.RestoreResponse) { p.Detail = longjob.Text(err) })
			continue
		}
		j.Update(func(p *pb.RestoreResponse) {
			start := min(j.point.Base.Start, state.GetRound())
			p.Rounds, p.TotalRounds, p.Detail = state.GetRound()-start, max(state.GetGoal(), newest)-start, state.GetError()
			if state.GetCut() != 0 {
				p.MomentMs = int64(state.MomentMs)
			}
		})
		isReadable := state.GetCut() != 0 && state.Stage == stageOpen
		switch now := j.cfg.Clock.Boot(); {
		case isReadable && state.Error != "":
			j.addNote("the standby does not advance: " + state.Error)
			return nil
		case isReadable && state.Cut >= newest:
			return nil
		case state.GetPhase() != following:
			return errNotOwner
		case state.Error == "":
			fineAt = now
		case now-fineAt > retryTimeout:
			return status.Errorf(codes.FailedPrecondition, "the standby does not reach a restore point: %s. It keeps trying: "+
				"see `shardctl backup status`, or give it up with `shardctl backup promote --force`", strings.TrimSuffix(state.Error, "."))
		}
	}
	return status.FromContextError(ctx.Err()).Err()
}

// ingestBase is the phase seeding.
func (j *job) ingestBase(ctx context.Context) error {
	if j.req.OnlyKeyspaces {
		var saved []*savedKeyspace
		err := j.retry(ctx, func() (err error) {
			if span, ok := prefixSpan(base.UserKey([]byte(base.KeyspaceRoot))).Within(j.target.Start, j.target.End); ok {
				saved, _, _, err = j.readKeyspaces(ctx, span, nil)
			}
			return err
		})
		if err := cmp.Or(err, j.checkKeyspaceExists(len(chosen(saved)) > 0)); err != nil {
			return err
		}
	}
	// A target with rows is never closed, because clients may be using it.
	if err := j.checkTarget(ctx); err != nil {
		return err
	}
	if j.req.DryRun {
		return j.retry(ctx, func() error { return j.rehearse(ctx) })
	}
	r := &replayer{Service: j.Service, key: placement.StandbyKey(), retry: j.retry}
	if err := r.claim(ctx, func(old *pb.ReplayState) (_ *pb.ReplayState, err error) {
		if _, err := j.findUnfinished(ctx); err != nil {
			return nil, err
		}
		next := j.newState()
		next.Stage = stageFilling
		if isStandby(old) {
			if old.Phase != seeding || old.Token != next.Token || old.Promote {
				return nil, errNotOwner
			}
			old.Stage = max(old.Stage, next.Stage)
			j.noteSeeding(old)
			return old, nil
		}
		next.Phase = seeding
		j.noteSeeding(next)
		next.Recovery, _, err = j.cfg.Meta.Get(ctx, placement.RecoveryKey())
		return next, err
	}); err != nil {
		return err
	}
	defer r.heartbeat(ctx, j.noteSeeding)()
	if err := r.tellShards(ctx, j.target, wire.Replay{Action: wire.SetClosed, Keys: j.target}); err != nil {
		return err
	}
	if r.state.Stage != stageOpen {
		if err := r.tellTarget(ctx, wire.BeginRestore); err != nil {
			return err
		}
	}
	if err := j.configurePlacement(ctx); err != nil {
		return err
	}
	if err := j.fill(ctx); err != nil {
		return err
	}
	if err := j.configure(ctx, false, j.accessPart()); err != nil {
		return err
	}
	if err := r.save(ctx, func(state *pb.ReplayState, _ uint64) {
		state.Phase, state.Goal, state.Error = following, j.point.Last.Number, "" // the point whose plan was checked
	}); err != nil {
		return err
	}
	return j.retry(ctx, func() error { return j.forgetIngestions(ctx, j.records) })
}

// noteSeeding is the heartbeat of the call that seeds a standby.
func (j *job) noteSeeding(state *pb.ReplayState) {
	j.noteFilling(state)
	state.Error = j.Snapshot().Detail
}

// openForReads ends the restore of a standby's base. Clients still cannot write until the promotion.
func (r *replayer) openForReads(ctx context.Context) error {
	if r.state.Stage == stageOpen {
		return nil
	}
	if err := r.save(ctx, func(state *pb.ReplayState, epoch uint64) { state.Epoch = epoch + 1 }); err != nil {
		return err
	}
	if err := r.tellTarget(ctx, wire.EndRestore); err != nil {
		return err
	}
	return r.save(ctx, func(state *pb.ReplayState, _ uint64) { state.Stage = stageOpen })
}

// noteProgress records a step, unless it is the same as the last.
func (s *Service) noteProgress(state *pb.ReplayState, format string, args ...any) {
	if step := fmt.Sprintf(format, args...); step != state.Progress {
		state.Progress, state.ProgressMs = step, uint64(s.cfg.Clock.Wall().UnixMilli())
	}
}

// dropStaleRequest calls off a promotion that no leader has worked on for too long. The operator has given it up by then.
func (s *Service) dropStaleRequest(state *pb.ReplayState) {
	age := clock.ApparentAge(time.UnixMilli(int64(state.ProgressMs)), s.cfg.Clock.Wall())
	if state.Phase == following && state.Promote && !state.Force && state.ProgressMs != 0 && age > promoteDeadline {
		state.Promote, state.Error = false, fmt.Sprintf("the promotion has made no progress for %s", promoteDeadline)
		s.noteProgress(state, "called off the promotion")
	}
}

// promote is the phase promoting. Its new epoch keeps out all earlier writes of the replay, and lets the open span win in merges.
func (r *replayer) promote(ctx context.Context) error {
	if err := r.save(ctx, func(state *pb.ReplayState, epoch uint64) {
		if state.Phase == following && state.Error != "" {
			state.Notes = append(state.Notes, "the standby had stopped before the promotion: "+state.Error)
		}
		if state.Phase != promoting { // a new attempt must not hide the error of the last
			state.Error = ""
		}
		state.Phase, state.Epoch, state.Obstacle = promoting, epoch+1, ""
		r.noteProgress(state, "began to open the keys")
	}); err != nil {
		return err
	}
	target := targetOf(r.state)
	if err := r.openForReads(ctx); err != nil {
		return err
	}
	if err := r.tellShards(ctx, target, wire.Replay{Action: wire.SetClosed}); err != nil {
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
			if err != nil && !isFinal(err) {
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
		r.noteProgress(state, "finished the promotion")
	}); err != nil {
		return err
	}
	r.cfg.Logger.Info("the standby is promoted", "url", r.state.Url, "restore_point", time.UnixMilli(int64(r.state.MomentMs)).UTC(),
		"consistent", isConsistent(r.state))
	r.cfg.OnPromoted(r.state)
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
		case state == nil && req.Force && recovered != 0:
			// A recovery that has created a new meta shard has lost the record, but the shards may still be closed.
			return &pb.ReplayState{Phase: promoting, Promote: true, Force: true}, nil
		case state == nil:
			return nil, status.Error(codes.FailedPrecondition, "the cluster is not a standby: check that the endpoints are those of the standby")
		case state.Phase == seeding && !req.Force:
			return nil, status.Error(codes.FailedPrecondition, "the standby does not have its backup yet: repeat `shardctl backup restore --follow`. "+
				"To give the standby up instead, pass --force")
		case state.Phase != promoted:
			if state.Phase == promoting { // the caller waits for the result of an attempt
				state.Error = ""
			}
			state.Promote, state.Force, state.Progress = true, state.Force || req.Force, ""
			s.noteProgress(state, "received the request to promote")
		case req.Force && recovered != 0:
			// A recovery may have kept a replica that had missed the promotion.
			state.Phase, state.Force = promoting, true
		}
		return state, nil
	})
	if err != nil {
		return nil, err
	}
	for advancedAt := s.cfg.Clock.Boot(); state.GetPhase() != promoted; {
		if s.cfg.Clock.Boot()-advancedAt > promoteDeadline {
			return nil, status.Errorf(codes.FailedPrecondition, "the promotion has made no progress for %s, but may still happen: "+
				"see `shardctl health` and `shardctl backup status`", promoteDeadline)
		}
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
		if now, err := readStandby(ctx, s.cfg.Meta); err == nil {
			if now.GetProgressMs() != state.ProgressMs {
				advancedAt = s.cfg.Clock.Boot()
			}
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
	switch {
	case !isStandby(state):
		s.standbyFailing.Reset()
	case state.Error == "" && obstacleOf(state) == "":
		s.standbyFailing.WithLabelValues().Set(0)
	default:
		s.standbyFailing.WithLabelValues().Set(1)
	}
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
	if obstacle := obstacleOf(state); obstacle != "" {
		return errors.New(obstacle)
	}
	return nil
}

// Warning returns why a standby without Trouble cannot take over yet, or "".
func (s *Service) Warning() string {
	if state := s.shown.Load(); isStandby(state) && state.Phase != promoting && state.Cut == 0 {
		return "the standby has not reached a restore point yet: see `shardctl backup status`"
	}
	return ""
}

// obstacleOf also looks at the phase, because the record of a standby that an older release has promoted may still have an obstacle.
func obstacleOf(state *pb.ReplayState) string {
	if state.GetPhase() != following || state.Obstacle == "" {
		return ""
	}
	return "the standby could not take over: " + state.Obstacle
}

// Status is readStandby for an operator. Its error includes the obstacle.
func Status(ctx context.Context, meta placement.KV) (*pb.ReplayState, error) {
	state, err := readStandby(ctx, meta)
	if obstacle := obstacleOf(state); obstacle != "" {
		state.Error = strings.TrimPrefix(state.Error+"; "+obstacle, "; ")
	}
	return state, err
}
