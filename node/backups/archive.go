package backups

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/placement"
)

// The archive of a continuous schedule (docs/design/archive.md). The meta shard's leader runs one round at a time (round.go). This
// file has what lasts longer than a round: the timeline, and the state that each round commits.
//
//	Store    the round's index and the frontier go to the destination, under a random name
//	Advance  the catalog takes that name, unless its timeline or round has changed (H5)
//	Publish  the index is copied to its fixed name, where readers find it
//
// After a crash before Advance, the round has not happened. After a later one, the next coordinator repeats Publish.

const (
	// idleInterval is the time between two restore points while nothing is written. They show that the archive is alive.
	idleInterval = time.Minute
	// graceTime, added to three intervals, is how long changes may wait for a restore point before that time counts as a gap.
	graceTime = 15 * time.Second
	// firstRoundWait is how long the first backup of a continuous schedule waits for the archive, which it needs to become a base.
	firstRoundWait = time.Minute
)

var errOtherRound = errors.New("another node has advanced the archive")

// archiver is one node's term as the coordinator of the archive.
type archiver struct {
	s *Service

	state    *pb.ArchiveState // as committed; nil if last and frontier have to be loaded
	last     *backup.Round    // nil before the first round
	frontier feed.Map[uint64] // the shard timestamps that the archive has reached

	release   map[base.StoreID]uint64 // bookmarks that the nodes may free
	settled   map[base.StoreID]uint64 // each node's last change before the last restore point; nil if a later round has begun
	closedAt  time.Duration           // boot time of the last restore point
	currentAt time.Time               // the last time at which the last restore point was known to be up to date
	holeSince time.Duration           // boot time since which changes are missing; 0 if none are
}

// runArchive coordinates the archive whenever this node leads the meta shard. On every node it ends a recording that is not needed.
func (s *Service) runArchive(ctx context.Context) {
	a := &archiver{s: s}
	for ctx.Err() == nil {
		wait := clock.UntilAligned(idlePoll)
		if s.wantsArchive() && s.cfg.Leads() {
			began := s.cfg.Clock.Boot()
			wait = a.step(ctx) - (s.cfg.Clock.Boot() - began)
		} else {
			a.state = nil
		}
		s.endUnpolledRecording(ctx)
		s.dropIdleWriter()
		ctxutil.SleepOrWake(ctx, wait, s.wakeArchive)
	}
}

// step runs a round, and returns the time from its beginning to the next one.
func (a *archiver) step(ctx context.Context) time.Duration {
	interval := a.s.cfg.ArchiveInterval
	state, encrypted, err := a.s.currentTimeline(ctx)
	if err != nil || state == nil {
		return time.Second
	}
	hurry := false
	err = withStorage(state.Target.Url, a.s.cfg.Access, func(st backup.Storage) error {
		r := &round{archiver: a, storage: st, span: routingSpan(spanOf(state.Target)), asked: state}
		if r.keyID, err = a.s.archiveKey(encrypted); err != nil {
			return err
		}
		if err := r.load(ctx); err != nil {
			return err
		}
		hurry, err = r.run(ctx)
		return err
	})
	if hurry && err == nil {
		return 0
	} else if err == nil || ctx.Err() != nil {
		return interval
	}
	if state.Error == "" {
		a.s.cfg.Logger.Info("the archive has no new restore point; will retry", "err", longjob.Text(err))
	}
	_ = a.s.update(ctx, func(c catalog) error { // the next round tries again
		if c.Archive.GetTimeline() == state.Timeline && !errors.Is(err, errOtherRound) {
			c.Archive.Error = errorText(err)
		}
		return nil
	})
	return interval / 2
}

// continuous returns the schedule that has an archive, or nil.
func (c catalog) continuous() *pb.BackupSchedule {
	return find(c.GetSchedules(), (*pb.BackupSchedule).GetContinuous)
}

// currentTimeline returns the archive of the continuous schedule, or nil. A recovery of lost quorums ends a timeline (H6).
func (s *Service) currentTimeline(ctx context.Context) (state *pb.ArchiveState, encrypted bool, _ error) {
	recovery, err := s.lastRecovery(ctx)
	if err != nil {
		return nil, false, err
	}
	err = s.updateIn(ctx, s.leaderMeta(), func(c catalog) error {
		sc := c.continuous()
		switch old := c.Archive; {
		case sc == nil:
			c.Archive = nil
		case old == nil || !bytes.Equal(old.Recovery, recovery):
			c.beginTimeline(sc, recovery, s.nowMS())
		}
		state, encrypted = c.Archive, sc.GetSpec().GetEncrypted()
		return nil
	})
	return state, encrypted, err
}

func (s *Service) lastRecovery(ctx context.Context) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	id, _, err := s.cfg.Meta.Get(ctx, placement.RecoveryKey())
	return id, err
}

func (c catalog) beginTimeline(sc *pb.BackupSchedule, recovery []byte, nowMS uint64) {
	previous := c.Archive.GetTimeline()
	if c.Archive.GetRound() == 0 { // no reader has seen it
		previous = c.Archive.GetPreviousTimeline()
	}
	c.Archive = &pb.ArchiveState{
		Timeline: rand.Uint64() | 1, PreviousTimeline: previous, Schedule: sc.Name, Recovery: recovery, BegunMs: nowMS,
		Target: &pb.BackupSpec{Url: sc.Spec.Url, StartKey: sc.Spec.StartKey, EndKey: sc.Spec.EndKey},
	}
}

// dropStaleArchive forgets an archive whose schedule is gone, or is about other backups by now.
func (c catalog) dropStaleArchive() {
	if sc := c.continuous(); c.Archive != nil && (sc == nil || sc.Name != c.Archive.Schedule || !sameTarget(sc.Spec, c.Archive.Target)) {
		c.Archive = nil
	}
}

// checkContinuous fails if a schedule cannot have the cluster's archive.
func (s *Service) checkContinuous(c catalog, asked *pb.BackupSchedule) error {
	switch other := c.continuous(); {
	case !asked.Continuous:
	case s.cfg.Cut == nil || !s.cfg.Gate.Allows(clusterversion.V5):
		return failedPrecondition("a continuous backup needs cluster version 5, and the cluster is at %s: see `shardctl upgrade status`",
			s.cfg.Gate.Active())
	case other != nil && other.Name != asked.Name:
		return failedPrecondition("schedule %s is continuous, and a cluster has only one archive: change that schedule, or remove it", other.Name)
	}
	return nil
}

// archiveKey returns the id of the key for a round, or "". An encrypted schedule never writes clear text (B8).
func (s *Service) archiveKey(encrypted bool) (string, error) {
	ids, err := backup.KeyIDs(s.cfg.Access.KeyFile)
	switch {
	case err != nil:
		return "", err
	case len(ids) > 0:
		return ids[0], nil
	case encrypted:
		return "", invalid("the archive must be encrypted, but %s has no backup-key-file: give every node the key file. %s", s.cfg.Node, toStopEncrypting)
	}
	return "", nil
}

func (r *round) timeline() backup.Timeline { return backup.Timeline(r.asked.Timeline) }

// sealed returns the storage for writing.
func (r *round) sealed() backup.Storage { return backup.WithKey(r.storage, r.keyID) }

// checkLocation fails if the destination is not the one at which the timeline has begun, as when a directory is not mounted.
func checkLocation(ctx context.Context, st backup.Storage, t backup.Timeline) error {
	err := backup.CheckTimeline(ctx, st, t)
	if errors.Is(err, fs.ErrNotExist) {
		return invalid("the archive is not at %s: check that all nodes share that location. If it was deleted, remove the schedule "+
			"and set it again", st.URL())
	}
	return err
}

// load reads the state that the catalog names, unless the archiver has it.
func (r *round) load(ctx context.Context) error {
	if r.state.GetTimeline() == r.asked.Timeline && r.state.Round == r.asked.Round {
		return nil
	}
	*r.archiver = archiver{s: r.s}
	if r.asked.Round == 0 {
		// Its first round exists if the cluster has started from disks that were copied just before.
		if err := r.checkNoLaterRound(ctx); err != nil {
			return err
		}
		if err := backup.BeginTimeline(ctx, r.sealed(), r.timeline()); err != nil {
			return err
		}
		r.state = r.asked
		return nil
	}
	if err := checkLocation(ctx, r.storage, r.timeline()); err != nil {
		return err
	}
	if err := r.checkNoLaterRound(ctx); err != nil {
		return err
	}
	last, frontier, err := backup.ReadState(ctx, r.storage, stateObject(r.asked))
	if errors.Is(err, backup.ErrDamaged) {
		return r.endTimeline(ctx, err.Error())
	} else if err != nil {
		return err
	}
	if err := backup.Publish(ctx, r.sealed(), last); err != nil {
		return err
	}
	r.state, r.last, r.frontier, r.currentAt = r.asked, last, frontier, last.Point().Time
	if len(last.Waves) == 0 && last.Point().Round == last.Number { // the cluster was idle, so no point was due before then
		r.currentAt = r.currentAt.Add(idleInterval)
	}
	return nil
}

func stateObject(state *pb.ArchiveState) (o backup.Object) {
	_ = json.Unmarshal(state.StateObjectJson, &o) // it was made here, and is empty before the first round
	return o
}

// checkNoLaterRound ends the timeline if the destination knows more of it than the cluster does (H6).
func (r *round) checkNoLaterRound(ctx context.Context) error {
	last, err := backup.CountRounds(ctx, r.storage, r.timeline())
	if err == nil && last > r.asked.Round {
		return r.endTimeline(ctx, "the archive has a later round than the cluster, which must have started from old copies of its disks")
	}
	return err
}

// endTimeline begins a new timeline, and returns why as an error. A coordinator that is merely out of date changes nothing.
func (r *round) endTimeline(ctx context.Context, why string) error {
	r.state = nil
	if err := r.s.update(ctx, func(c catalog) error {
		if c.Archive.GetTimeline() != r.asked.Timeline || c.Archive.Round != r.asked.Round {
			return errOtherRound
		}
		c.beginTimeline(c.continuous(), c.Archive.Recovery, r.s.nowMS())
		return nil
	}); err != nil {
		return err
	}
	r.s.cfg.Logger.Warn("the archive begins a new timeline, and its standbys stop", "timeline", r.timeline().String(), "reason", why)
	return fmt.Errorf("timeline %s has ended: %s", r.timeline(), why)
}

// commit makes a round a part of the archive.
func (r *round) commit(ctx context.Context, index *backup.Round, frontier feed.Map[uint64]) error {
	if err := checkLocation(ctx, r.storage, r.timeline()); err != nil {
		return err
	}
	object, err := backup.WriteState(ctx, r.sealed(), index, frontier)
	if err != nil {
		return err
	}
	// A recovery stores its id before it changes a shard. So if the id is the same now, the round has nothing from after a recovery.
	if recovery, err := r.s.lastRecovery(ctx); err != nil {
		return err
	} else if !bytes.Equal(recovery, r.asked.Recovery) {
		return errOtherRound
	}
	before, nowMS := r.state, r.s.nowMS()
	r.state = nil // until the outcome is known
	var after *pb.ArchiveState
	if err := r.s.update(ctx, func(c catalog) (err error) {
		sc, a := c.continuous(), c.Archive
		if a.GetTimeline() != before.Timeline || a.Round != before.Round || sc.Spec.Encrypted && r.keyID == "" {
			return errOtherRound
		}
		a.Round, a.MomentMs, sc.Spec.Encrypted = index.Number, unixMS(index.Point().Time), r.keyID != ""
		if index.Point().Round == index.Number {
			a.Error = ""
		}
		if a.NextBase != "" && a.NextBase == index.Base.ID {
			a.Base, a.NextBase = a.NextBase, ""
		}
		if a.Round == 1 {
			sc.NextMs = min(sc.NextMs, nowMS)
		}
		a.StateObjectJson, err = json.Marshal(object)
		after = proto.CloneOf(a)
		return err
	}); err != nil {
		return err
	}
	if index.Number == 1 {
		r.s.Wake()
	}
	if err := backup.Publish(ctx, r.sealed(), index); err != nil {
		return err
	}
	r.state, r.asked, r.last, r.frontier = after, after, index, slices.Clone(frontier)
	if old := stateObject(before).Path; old != "" {
		_ = r.storage.Delete(ctx, old) // else retention deletes it
	}
	return nil
}

// pruneArchive deletes the rounds that no backup needs. kept lists the backups that are left. A job of a schedule looks only at the
// timelines of that schedule, and a job that deletes a backup looks at all of the cluster.
func (j *job) pruneArchive(ctx context.Context, st backup.Storage, kept []*pb.BackupInfo) error {
	timelines, err := backup.Timelines(ctx, st)
	if err != nil || len(timelines) == 0 {
		return err
	}
	created, err := j.clusterCreated(ctx)
	if err != nil {
		return err
	}
	var current *pb.ArchiveState
	if err := j.record(ctx, func(c catalog, _ *pb.BackupJob) { current = c.Archive }); err != nil {
		return err
	}
	exists := func(id string) bool { return find(kept, func(b *pb.BackupInfo) bool { return b.Id == id }) != nil }
	for _, t := range timelines {
		newest, err := backup.NewestRound(ctx, st, t)
		if errors.Is(err, fs.ErrNotExist) || errors.Is(err, backup.ErrKey) || errors.Is(err, backup.ErrDamaged) {
			continue // it is not known to be the cluster's
		} else if err != nil {
			return err
		}
		if newest.Cluster != j.s.cfg.Cluster.String() ||
			j.claimed.Deletes == "" && (newest.Schedule != j.claimed.Schedule || !newest.Equal(spanOf(j.claimed.Spec))) ||
			uint64(t) != current.GetTimeline() && clock.IsFuture(created, newest.Begun) {
			continue
		}
		var keepAfter uint64
		if uint64(t) == current.GetTimeline() { // the backup of this job, or an earlier one, is about to become a base
			keepAfter = 1
			if j.claimed.Timeline == current.Timeline && current.NextBase == "" {
				keepAfter = j.claimed.StartRound
			}
		}
		if err := backup.PruneTimeline(ctx, st, t, exists, keepAfter); err != nil {
			return err
		}
	}
	return nil
}

// noteBase keeps track of the backup that the archive builds on, when a job is done.
func (c catalog) noteBase(j *pb.BackupJob) {
	switch a := c.Archive; {
	case a == nil:
	case j.Timeline == a.Timeline:
		a.NextBase, a.NextBaseStart, a.NextBaseKeyId = j.Id, j.StartRound, j.Progress.KeyId
	case j.Deletes != "" && j.Deletes == cmp.Or(a.NextBase, a.Base): // it may have been the only one
		a.Base, a.NextBase = "", ""
		c.continuous().NextMs = j.EndedMs
	}
}

// archiveTrouble returns why an archive is behind or useless, or nil.
func (s *Service) archiveTrouble(c catalog) error {
	a := c.GetArchive()
	if a == nil {
		return nil
	}
	comes := slices.ContainsFunc(c.Jobs, func(j *pb.BackupJob) bool { return j.Schedule == a.Schedule && !hasEnded(j) })
	if a.Base+a.NextBase == "" && !comes && timeOf(c.continuous().GetNextMs()).Sub(s.cfg.Clock.Wall()) > firstRoundWait {
		return fmt.Errorf("the archive of schedule %s has no backup to build on, so no time can be restored: set the schedule again", a.Schedule)
	}
	limit := graceTime + 3*s.cfg.ArchiveInterval
	if a.Error == "" {
		limit += idleInterval
	}
	if age := s.cfg.Clock.Wall().Sub(timeOf(max(a.MomentMs, a.BegunMs))); age > limit {
		return fmt.Errorf("the archive of schedule %s has had no restore point for %s: see `shardctl backup status`", a.Schedule, age.Round(time.Second))
	}
	return nil
}
