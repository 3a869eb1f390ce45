package backups

import (
	"context"
	"fmt"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/placement"
)

// A standby checks by itself whether it could serve the rows that it copies. But those of 0.5.0 and before do not, and a source knows
// nothing of its standbys, which only read the destination. So the source compares two cluster versions:
//
//	StandbyVersion  the one at which it began the timeline, and for which the standbys of that timeline were built
//	NeededVersion   the one that the archived rows need now
//
// It warns while the second is higher. By setting the schedule again, the operator says that the standbys have caught up. A cluster
// whose version has not risen during the timeline never warns, and reads nothing for this.

// checkPauses is how many times as long as a check has taken the coordinator goes without one, because it reads every keyspace.
const checkPauses = 10

// checkVersion brings the two versions up to date after a new restore point.
func (r *round) checkVersion(ctx context.Context) {
	s, began := r.s, r.s.cfg.Clock.Boot()
	isDue := r.versionOf != r.closedAt && began >= r.versionAt
	if !isDue || s.cfg.NeededVersion == nil || clusterversion.Version(r.asked.StandbyVersion) >= s.cfg.Gate.Active() {
		return
	}
	err := r.recordVersions(ctx)
	r.versionAt = began + checkPauses*(s.cfg.Clock.Boot()-began)
	if err != nil {
		s.cfg.Logger.Info("cannot find the cluster version that the archive needs; will retry", "err", longjob.Text(err))
		return
	}
	r.versionOf = r.closedAt
}

func (r *round) recordVersions(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	standbys := clusterversion.Version(r.asked.StandbyVersion)
	if standbys == 0 {
		standbys, err = r.s.versionSince(ctx, timeOf(r.asked.BegunMs))
		if err != nil {
			return err
		}
	}
	var needed clusterversion.Version
	if standbys < r.s.cfg.Gate.Active() {
		needed, err = r.s.cfg.NeededVersion(ctx, r.span)
		if err != nil {
			return err
		}
	}
	return r.s.update(ctx, func(c catalog) error {
		if a := c.Archive; a.GetTimeline() == r.asked.Timeline {
			a.StandbyVersion, a.NeededVersion = max(a.StandbyVersion, uint32(standbys)), uint32(needed)
		}
		return nil
	})
}

// versionSince returns a version that the cluster has had at least since a timeline began. An older release, which records none, may
// have begun it and raised the version afterwards. Then only the first version with archives is certain.
func (s *Service) versionSince(ctx context.Context, begun time.Time) (clusterversion.Version, error) {
	v, changed, err := placement.NewDirectory(s.cfg.Meta).VersionsSince(ctx)
	if unixMS(changed) > unixMS(begun) {
		return clusterversion.V5, err
	}
	return v.Active, err
}

func outgrowsStandbys(a *pb.ArchiveState) bool { return a.GetNeededVersion() > a.GetStandbyVersion() }

func describeOlderStandbys(a *pb.ArchiveState) string {
	return fmt.Sprintf("the archive has keyspaces that need cluster version %d, so a standby that is still at version %d could not take over: "+
		"upgrade and finalize every standby. After that, or if there is none, repeat `shardctl backup schedule set %s` with its present arguments",
		a.NeededVersion, a.StandbyVersion, a.Schedule)
}

// Warning returns what an operator should do about an archive that works, or "". Only the coordinator tells.
func (s *Service) Warning() string {
	if a := s.shown().GetArchive(); outgrowsStandbys(a) {
		return describeOlderStandbys(a)
	}
	return ""
}
