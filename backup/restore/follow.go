package restore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/placement"
)

// The meta shard's leader brings a standby from one restore point to the next.
//
//	Look    it reads the next index by its name, which needs no listing (backup.Tail)
//	Review  it lists the archive, to find a lost round, an end or a successor: at first, after a query, if no round comes, and to promote
//	Verify  it reads all files up to a later point, and keeps up to twice stepBytes in memory (H14)
//	Replay  replay.go
//	Check   at a restore point, it finds out whether a promotion could activate the keyspaces
//
// After a crash in Replay, the next leader first finishes that step.

const (
	// followTimeout is how long the storage may be silent before the standby reports that.
	followTimeout = 10 * time.Second
	// failurePause is the time between two attempts to read what could not be read.
	failurePause = 5 * time.Second
	// A step ends at the first restore point after stepBytes of files, or after stepRounds.
	stepBytes  = 16 << 20
	stepRounds = 256
	// checkPauses is how many times as long as the step Check has taken the standby goes without it, because it reads every keyspace.
	checkPauses = 10
)

// Follow runs the cluster's standby and monitors unfinished restores whenever this node leads the meta shard, until ctx ends.
func (s *Service) Follow(ctx context.Context, leads func() bool) {
	var heartbeat uint64
	var heardAt time.Duration
	var restores map[restoreName]heard
	defer longjob.Every(ctx, heartbeatInterval, func(ctx context.Context) { restores = s.reportSilentRestores(ctx, leads, restores) })()
	for ctxutil.Sleep(ctx, clock.UntilAligned(followInterval)) {
		state := s.localStandby(leads)
		s.show(state)
		if state.GetHeartbeat() != heartbeat || state.GetPhase() != seeding {
			heartbeat, heardAt = state.GetHeartbeat(), s.cfg.Clock.Boot()
		}
		switch {
		case !isStandby(state):
		case state.Phase != seeding || state.Promote:
			s.runTerm(ctx, state.Force, leads)
		case s.cfg.Clock.Boot()-heardAt > maxSilence:
			s.reportSilence(ctx, placement.StandbyKey(), heartbeat, "the restore of the backup shows no sign of life: "+
				"repeat `shardctl backup restore --follow` if it has ended, or give the standby up with `shardctl backup promote --force`")
			heardAt = s.cfg.Clock.Boot()
		}
	}
}

// runTerm owns the standby until it is promoted, a write fails, the node no longer leads, or a forced promotion interrupts it.
func (s *Service) runTerm(ctx context.Context, forced bool, leads func() bool) {
	const tick = followInterval / 4
	term, end := context.WithCancel(ctx)
	defer end()
	var waited time.Duration
	defer longjob.Every(term, tick, func(context.Context) {
		now := s.localStandby(leads)
		s.show(now)
		if now.GetForce() != forced {
			waited += tick
		}
		if now == nil || waited > forceWait || waited > 0 && (now.Cut == 0 || isConsistent(now)) {
			end()
		}
	})()
	f := &follower{replayer: replayer{Service: s, key: placement.StandbyKey(), retry: retryBriefly, report: func(_, _ uint64) {}}}
	if err := f.run(term); err != nil && term.Err() == nil {
		s.cfg.Logger.Info("the standby is interrupted; will retry", "reason", longjob.Text(err))
	}
	f.close()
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
	pauses := ctxutil.Backoff{First: 100 * time.Millisecond, Most: time.Second}
	return longjob.Retry{Pauses: pauses, Final: isFinal, GiveUp: func(f *longjob.Failure) bool {
		return f.Count == standbyAttempts || status.Code(f.Err) == codes.DeadlineExceeded
	}}.Do(ctx, step)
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

// follower is one term as the owner of the standby. Its times are on the boot clock.
type follower struct {
	replayer
	storage backup.Storage // nil until it is opened
	unsure  bool           // writes have failed and may still arrive, so the next term has to keep them out with a new epoch

	tail    *backup.Tail
	stopped string   // why no round follows, according to the last review
	outrun  bool     // the source has gone on in a later timeline, so the archive has writes that the standby cannot get
	rivals  []string // notes about newer timelines of other clusters
	pointAt time.Duration

	checked      uint64 // the cut that the step Check has last seen
	checkAt      time.Duration
	failingSince *time.Duration // when the checks began to fail, or nil
}

func (f *follower) run(ctx context.Context) error {
	if err := f.claim(ctx, func(old *pb.ReplayState) (*pb.ReplayState, error) {
		if !isStandby(old) || old.Phase == seeding && !old.Promote {
			return nil, errNotOwner
		}
		f.dropStaleRequest(old)
		return old, nil
	}); err != nil {
		return err
	}
	if isConsistent(f.state) {
		if err := f.openForReads(ctx); err != nil {
			return err
		}
	}
	f.tail, f.pointAt = backup.NewTail(backup.Timeline(f.state.Timeline), f.state.Round), f.cfg.Clock.Boot()
	for f.state.Phase != promoting && !f.state.Force {
		asked := f.state.Promote
		failure := f.catchUp(ctx, asked)
		if errors.Is(failure, errNotOwner) {
			return failure
		}
		if asked && failure == nil && f.outrun {
			failure = errors.New(f.stopped)
		}
		if err := f.record(ctx, asked, failure); err != nil || f.unsure {
			return errors.Join(failure, err)
		}
		if err := f.checkPromotion(ctx); err != nil {
			return err
		}
		pause := followInterval
		if failure != nil {
			pause = failurePause
			f.close() // the cause may be a connection, or a directory that is being mounted again
		} else if asked {
			break
		}
		for ; pause > 0 && !f.state.Promote; pause -= followInterval {
			if !ctxutil.Sleep(ctx, followInterval) {
				return ctx.Err()
			}
			if err := f.save(ctx, func(*pb.ReplayState, uint64) {}); err != nil { // it reads a request to promote
				return err
			}
		}
	}
	err := f.promote(ctx)
	if err != nil {
		err = errors.Join(err, f.save(ctx, func(state *pb.ReplayState, _ uint64) { state.Error = longjob.Text(err) }))
	}
	return err
}

// record stores the outcome of catchUp. A failure calls off the promotion that was asked for.
func (f *follower) record(ctx context.Context, asked bool, failure error) error {
	problem := cmp.Or(longjob.Text(failure), f.stopped)
	if problem == "" && f.cfg.Clock.Boot()-f.pointAt > maxLag {
		problem = fmt.Sprintf("the source has made no restore point for more than %s: see `shardctl backup status` there", maxLag)
	}
	if !asked && problem == f.state.Error {
		return nil
	}
	return f.save(ctx, func(state *pb.ReplayState, _ uint64) {
		state.Error = problem
		if asked && failure == nil {
			state.Notes = f.rivals
		} else if asked && !state.Force {
			state.Promote = false
			f.noteProgress(state, "called off the promotion")
		}
	})
}

// checkPromotion is the step Check. Nothing else writes the rows meanwhile, so it sees a state of the source.
func (f *follower) checkPromotion(ctx context.Context) error {
	now, began := f.state.Cut, f.cfg.Clock.Boot()
	isDue := now != f.checked && began >= f.checkAt
	if !isDue || f.state.Promote || !isConsistent(f.state) {
		return nil
	}
	checking, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	var obstacle string
	err := f.retry(checking, func() (err error) {
		obstacle, err = f.cfg.Obstacle(checking, targetOf(f.state))
		return err
	})
	took := f.cfg.Clock.Boot() - began
	if err == nil {
		f.checked, f.checkAt = now, began+checkPauses*took
	} else {
		f.checkAt = began + took + failurePause
	}
	obstacle = f.noteCheck(obstacle, err, began+took)
	if obstacle == f.state.Obstacle {
		return nil
	}
	return f.save(ctx, func(state *pb.ReplayState, _ uint64) { state.Obstacle = obstacle })
}

// noteCheck returns the obstacle to store after a check. A failed check says nothing about the rows, so the last result stands. It may
// become as old as a restore point may.
func (f *follower) noteCheck(found string, failure error, now time.Duration) string {
	switch {
	case failure == nil:
		f.failingSince = nil
		return found
	case f.failingSince == nil:
		f.failingSince = &now
	case now-*f.failingSince > maxLag:
		return fmt.Sprintf("its keyspaces have been unreadable for more than %s: %s", maxLag, longjob.Text(failure))
	}
	return f.state.Obstacle
}

func (f *follower) close() {
	if f.storage != nil {
		_ = f.storage.Close() // it was only read
		f.storage = nil
	}
}

// open keeps the connections of the last call, but reads the key file again.
func (f *follower) open() (_ backup.Storage, err error) {
	if f.storage != nil {
		return backup.ReloadKeys(f.storage, f.cfg.Storage)
	}
	f.storage, err = backup.Open(f.state.Url, backup.WithTimeout(f.cfg.Storage, followTimeout))
	return f.storage, err
}

// catchUp goes as far as it can towards the newest restore point.
func (f *follower) catchUp(ctx context.Context, asked bool) error {
	if err := f.checkRecovery(ctx); err != nil {
		return err
	}
	storage, err := f.open()
	if err != nil {
		return f.storageError(err)
	}
	unseen := f.retry(ctx, func() error { return f.storageError(f.look(ctx, storage, asked)) })
	if unseen != nil && (f.state.Goal == 0 || !isFinal(unseen)) {
		return unseen
	}
	for !isConsistent(f.state) || f.state.Cut < f.tail.Point {
		var goal *backup.Round
		var verified backup.Storage
		if err := f.retry(ctx, func() (err error) {
			verified = backup.Cached(storage, 2*stepBytes)
			goal, err = f.nextGoal(ctx, verified)
			return f.storageError(err)
		}); err != nil {
			return err
		}
		err := f.replayTo(ctx, verified, goal)
		if err == nil {
			err = f.openForReads(ctx)
		}
		if err != nil {
			f.unsure = true
			return err
		}
		f.pointAt = f.cfg.Clock.Boot()
	}
	return unseen
}

// look is the steps Look and Review.
func (f *follower) look(ctx context.Context, storage backup.Storage, asked bool) error {
	before := f.tail.Seen
	reviewIsDue, err := f.tail.Look(ctx, storage, f.cfg.Clock.Boot())
	if f.tail.Seen > before {
		f.stopped = ""
	}
	if err != nil || !reviewIsDue && !asked && f.state.Goal != 0 {
		return err
	}
	now := f.cfg.Clock.Boot()
	histories, err := backup.Histories(ctx, storage)
	if err != nil {
		return err
	}
	f.tail.Reviewed(now)
	if lost := f.review(histories); lost != nil {
		f.stopped = lost.Error()
		if asked || f.state.Goal == 0 {
			return lost
		}
	}
	return nil
}

// review finds out whether the timeline goes on. It fails if the newest rounds cannot be read.
func (f *follower) review(histories []*backup.History) error {
	timeline := backup.Timeline(f.state.Timeline)
	i := slices.IndexFunc(histories, func(h *backup.History) bool { return h.Timeline == timeline })
	if i < 0 || histories[i].Last < f.state.Goal {
		return fmt.Errorf("%s lacks round %d of timeline %s, which it has had before", f.state.Url, f.state.Goal, timeline)
	}
	own := histories[i]
	if own.Newest != nil {
		f.tail.See(own.Newest, f.cfg.Clock.Boot())
	}
	if own.Err != nil {
		return own.Err
	}
	f.stopped, f.outrun, f.rivals = "", false, nil
	if own.Ended != "" {
		f.stopped = fmt.Sprintf("timeline %s has ended (%s), so this standby gets no more changes: build a new standby", timeline, own.Ended)
	}
	for _, h := range histories {
		if p, follows := h.Follows(own); follows {
			f.stopped = fmt.Sprintf("the source has begun the new timeline %s (%s), and this standby stays at the end of the old one: "+
				"build a new standby", h.Timeline, p.Reason)
			f.outrun = f.outrun || h.Newest != nil && h.Newest.Point().Time.After(own.Newest.Point().Time)
			if p.Forked { // H6
				f.stopped += ". This one may have writes that the source has lost"
			}
		} else if h.Newest != nil && h.Newest.Point().Time.After(own.Newest.Point().Time) {
			f.rivals = append(f.rivals, fmt.Sprintf("timeline %s at the same URL is newer than the one that the standby has followed", h))
		}
	}
	if f.stopped == "" && len(f.rivals) > 0 && f.cfg.Clock.Boot()-f.pointAt >= backup.FirstReview-followTimeout {
		f.stopped = f.rivals[0] + ": if the source was built again, build a new standby"
	}
	return nil
}

var errStepIsFull = errors.New("the step is long enough")

// nextGoal is the step Verify. It fails only if no later restore point can be reached.
func (f *follower) nextGoal(ctx context.Context, storage backup.Storage) (goal *backup.Round, _ error) {
	chain := f.chain()
	if !isConsistent(f.state) { // there is no whole point to keep
		number := f.state.Goal
		if number < chain.Round { // an older release has stored no goal yet
			number = f.tail.Point
		}
		return backup.ReadRound(ctx, storage, chain.Timeline, number)
	}
	if chain.Round == f.tail.Point { // an older release has stopped before the overlay
		return backup.ReadRound(ctx, storage, chain.Timeline, f.tail.Point)
	}
	var size int64
	verify := func(files backup.Stream) error {
		reads, ctx := errgroup.WithContext(ctx)
		reads.SetLimit(filesAtOnce)
		for _, file := range f.wanted(files) {
			size += file.Size
			reads.Go(func() error { return backup.ReadChanges(ctx, storage, file, func(*feed.Event) error { return nil }) })
		}
		return reads.Wait()
	}
	var skipped error
	err := chain.Follow(ctx, storage, f.tail.Point, func(r *backup.Round) error {
		if err := verify(r.Files()); err != nil {
			return err
		}
		if r.Point().Round != r.Number {
			return f.save(ctx, func(state *pb.ReplayState, _ uint64) { f.noteProgress(state, "verified round %d", r.Number) })
		}
		skipped = verify(r.Overlay) // later points do not need it
		if skipped == nil {
			goal = r
		}
		if goal != nil && (size >= stepBytes || r.Number-f.state.Round >= stepRounds) {
			return errStepIsFull
		}
		return nil
	})
	if goal != nil {
		return goal, nil
	}
	return nil, cmp.Or(err, skipped, fmt.Errorf("round %d is no longer a restore point", f.tail.Point))
}
