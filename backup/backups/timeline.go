package backups

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/placement"
)

// A timeline has one writer (H10). But a cluster whose nodes have all just started cannot tell from its disks whether it is that
// writer, an earlier state of it, or a copy that runs beside it. So it asks the destination before it writes:
//
//	Compare  a later round, or a recorded end, shows that the disks are old
//	Query    otherwise it leaves a query, to which a running original responds with a round, and waits for two intervals
//	Confirm  the polls tell the nodes the outcome, so the next coordinator need not wait while one of them still runs
//
// A cluster that is not the writer forks: it begins a timeline of its own, and leaves the other one as it is. If the original cannot
// reach the destination during the query, then the first to publish the next round keeps the timeline, and the other forks.

const (
	// querySlack, added to two intervals, is how long an original has to respond.
	querySlack       = 2 * time.Second
	maxPastTimelines = 16
	// endAttempts is how often the end of a timeline is brought to its destination, which may be gone for good.
	endAttempts = 60
	// reasonRecovered is stored in the catalog, where it identifies the timelines that a recovery has ended.
	reasonRecovered = "the cluster was recovered from lost quorums"
)

var errQuerying = errors.New("waiting whether another cluster writes the timeline")

// query is a coordinator's step Query.
type query struct {
	timeline, round uint64
	until           time.Duration // on the boot clock
}

// confirmation is what a node keeps in memory for the next coordinator.
type confirmation struct {
	timeline  uint64
	currentMS int64
}

// currentTimeline returns the archive of the continuous schedule, or nil. A recovery of lost quorums ends a timeline (H6).
func (s *Service) currentTimeline(ctx context.Context) (state *pb.ArchiveState, encrypted bool, _ error) {
	recovery, err := s.lastRecovery(ctx)
	if err != nil {
		return nil, false, err
	}
	err = s.updateIn(ctx, s.cfg.LeaderMeta, func(c catalog) error {
		sc := c.continuous()
		switch old := c.Archive; {
		case sc == nil:
			c.Archive = nil
		case old == nil || !bytes.Equal(old.Recovery, recovery):
			c.leaveTimeline(old.GetRound(), reasonRecovered, true)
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

func (s *Service) clusterCreated(ctx context.Context) (time.Time, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	cluster, err := placement.NewDirectory(s.cfg.Meta).Cluster(ctx)
	return timeOf(cluster.CreatedMS), err
}

// leaveTimeline makes the archive's timeline a past one, if it has any round.
func (c catalog) leaveTimeline(last uint64, reason string, forked bool) {
	if a := c.Archive; last > 0 {
		c.PastTimelines = append(c.PastTimelines[max(0, len(c.PastTimelines)+1-maxPastTimelines):], &pb.PastTimeline{
			Timeline: a.Timeline, Url: a.Target.Url, Round: last, Reason: reason, Forked: forked, TriesLeft: endAttempts,
		})
	}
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

// dropStaleArchive ends an archive whose schedule is gone, or is about other backups by now.
func (c catalog) dropStaleArchive() {
	if sc := c.continuous(); c.Archive != nil && (sc == nil || sc.Name != c.Archive.Schedule || !sameTarget(sc.Spec, c.Archive.Target)) {
		c.leaveTimeline(c.Archive.Round, "the continuous schedule was changed or removed", false)
		c.Archive = nil
	}
}

func predecessorOf(p *pb.PastTimeline) backup.Predecessor {
	return backup.Predecessor{Timeline: backup.Timeline(p.Timeline), Round: p.Round, Reason: p.Reason, Forked: p.Forked}
}

func (s *Service) queryWait() time.Duration { return 2*s.cfg.ArchiveInterval + querySlack }

// own notes the timeline that this node coordinates as its known writer, or 0 for none.
func (s *Service) own(timeline uint64) {
	if old := s.owned.Load(); old != 0 && old != timeline {
		s.ownedBefore.Store(old)
	}
	s.owned.Store(timeline)
}

// confirmTimeline returns nil once this cluster may write the catalog's timeline.
func (r *round) confirmTimeline(ctx context.Context) error {
	t, now := r.timeline(), r.s.cfg.Clock.Boot()
	queried := r.query.timeline == r.asked.Timeline && r.query.round == r.asked.Round
	if queried && now < r.query.until {
		return errQuerying
	}
	if err := r.openTimeline(ctx); err != nil {
		return err
	}
	last, err := backup.CountRounds(ctx, r.storage, t)
	if err != nil {
		return r.atDestination(err)
	}
	ended, err := backup.EndOf(ctx, r.storage, t, last)
	confirmed := r.s.owned.Load() == r.asked.Timeline
	for _, poll := range r.polls {
		confirmed = confirmed || !poll.Unconfirmed
	}
	switch {
	case err != nil:
		return r.atDestination(err)
	case last > r.asked.Round && queried:
		return r.fork(ctx, r.asked.Round, "the cluster is a copy of one that still runs")
	case last > r.asked.Round, ended != "" && !confirmed: // H6
		return r.fork(ctx, last, "the cluster has started from old copies of its disks")
	case !confirmed && !queried && r.asked.Round > 0:
		if err := backup.Query(ctx, r.sealed(), t, r.asked.Round); err != nil {
			return r.atDestination(err)
		}
		r.query = query{r.asked.Timeline, r.asked.Round, r.s.cfg.Clock.Boot() + r.s.queryWait()}
		return errQuerying
	}
	r.s.own(r.asked.Timeline)
	return nil
}

// respondToQuery commits an empty round for a cluster whose rounds fail, or its copy would take the silence for consent.
func (r *round) respondToQuery(ctx context.Context) error {
	if r.asked.Error == "" || r.last == nil || r.query.round == r.asked.Round {
		return nil
	}
	if queried, err := backup.IsQueried(ctx, r.storage, r.timeline(), r.asked.Round); !queried {
		return r.atDestination(err)
	}
	r.reached = slices.Clone(r.frontier)
	return r.commit(ctx, r.nextIndex())
}

// openTimeline stores the lineage of a new timeline, and checks the location of any other.
func (r *round) openTimeline(ctx context.Context) error {
	if r.asked.Round > 0 {
		return r.atDestination(checkLocation(ctx, r.storage, r.timeline()))
	}
	created, err := r.s.clusterCreated(ctx)
	if err != nil {
		return err
	}
	c, err := r.s.read(ctx)
	if err != nil {
		return err
	}
	lineage := backup.Lineage{Init: created, Recovery: r.asked.Recovery}
	for _, p := range c.PastTimelines {
		lineage.Succeeds = append(lineage.Succeeds, predecessorOf(p))
	}
	if len(lineage.Recovery) > 0 {
		histories, err := backup.Histories(ctx, r.storage)
		if err != nil {
			return r.atDestination(err)
		}
		succeedRecovered(&lineage, r.s.cfg.Cluster.String(), histories)
	}
	return r.atDestination(backup.BeginTimeline(ctx, r.sealed(), r.timeline(), lineage))
}

// succeedRecovered adds what the cluster has stored before a recovery. The surviving replica of the catalog may have missed rounds, or
// whole timelines.
func succeedRecovered(l *backup.Lineage, cluster string, histories []*backup.History) {
	for _, h := range histories {
		switch i := slices.IndexFunc(l.Succeeds, func(p backup.Predecessor) bool { return p.Timeline == h.Timeline }); {
		case i >= 0 && l.Succeeds[i].Reason == reasonRecovered:
			l.Succeeds[i].Round = max(l.Succeeds[i].Round, h.Last)
		case i < 0 && h.Newest != nil && h.Newest.Cluster == cluster && h.Init.Equal(l.Init) && !bytes.Equal(h.Recovery, l.Recovery):
			l.Succeeds = append(l.Succeeds, backup.Predecessor{Timeline: h.Timeline, Round: h.Last, Reason: reasonRecovered, Forked: true})
		}
	}
}

// fork begins a timeline that succeeds the present one up to a round, and returns why as an error. A coordinator that is merely out
// of date changes nothing.
func (r *round) fork(ctx context.Context, last uint64, why string) error {
	r.state = nil
	if err := r.s.update(ctx, func(c catalog) error {
		if c.Archive.GetTimeline() != r.asked.Timeline || c.Archive.Round != r.asked.Round {
			return errOtherRound
		}
		c.leaveTimeline(last, why, true)
		c.beginTimeline(c.continuous(), c.Archive.Recovery, r.s.nowMS())
		return nil
	}); err != nil {
		return err
	}
	r.s.cfg.Logger.Warn("the archive begins a new timeline, and its standbys stop", "timeline", r.timeline().String(), "reason", why)
	return fmt.Errorf("timeline %s has ended: %s", r.timeline(), why)
}

// recordEnd tells the destination about one of the timelines that the cluster has left, if any is still to be told.
func (s *Service) recordEnd(ctx context.Context, c catalog) {
	if len(c.GetPastTimelines()) == 0 {
		return
	}
	past := slices.MaxFunc(c.PastTimelines, func(a, b *pb.PastTimeline) int { return cmp.Compare(a.TriesLeft, b.TriesLeft) })
	if past.TriesLeft == 0 {
		return
	}
	ending, cancel := context.WithTimeout(ctx, archiveTimeout)
	defer cancel()
	left := past.TriesLeft - 1
	err := s.withArchive(past.Url, func(st backup.Storage) error {
		keyID, err := s.archiveKey(false)
		if err != nil {
			return err
		}
		return backup.EndTimeline(ending, backup.WithKey(st, keyID), predecessorOf(past))
	})
	if err == nil {
		left = 0
	} else if left == 0 {
		s.cfg.Logger.Warn("cannot record the end of a timeline; retention will keep its backups", "url", past.Url, "err", err)
	}
	_ = s.update(ctx, func(c catalog) error { // else it is recorded again
		if p := find(c.PastTimelines, func(p *pb.PastTimeline) bool { return p.Timeline == past.Timeline }); p != nil {
			p.TriesLeft = left
		}
		return nil
	})
}
