package backups

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/longjob"
)

// A standby checks by itself whether it could serve the rows that it copies. But those of 0.5.0 and before do not, and a source knows
// nothing of its standbys, which only read the destination. So the source compares two cluster versions:
//
//	StandbyVersion  the lowest that it is known to have had during the timeline, whose standbys may have been built for it
//	NeededVersion   the one that the archived rows need now
//
// It warns while the second is higher. By setting the schedule again, the operator says that the standbys have caught up. A cluster
// whose version has not risen during the timeline never warns, and reads no keyspace for this.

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
		err = r.s.withArchive(r.asked.Target.Url, func(st backup.Storage) (err error) { // the round's own is closed
			standbys, err = r.firstKnownVersion(ctx, st)
			return err
		})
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

// firstKnownVersion returns the lowest version that the cluster is known to have had during a timeline which has none recorded. Nothing
// says when a version rose: a pause of upgrades rewrites its record too. But a base without an ArchiveStart is from 0.4.0 or before,
// which had no version above 5.
func (r *round) firstKnownVersion(ctx context.Context, st backup.Storage) (clusterversion.Version, error) {
	active := r.s.cfg.Gate.Active()
	bases, err := backup.Bases(ctx, st, r.timeline())
	if err != nil {
		return 0, err
	}
	for _, b := range bases {
		switch m, err := backup.ReadListed(ctx, st, b.ID); {
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, backup.ErrDamaged), errors.Is(err, backup.ErrKey):
		case err != nil:
			return 0, err
		case m.Archive == backup.ArchiveStart{}:
			return clusterversion.V5, nil
		default:
			return active, nil
		}
	}
	return active, nil
}

// acceptOneFinding is what setting the schedule again does to an archive. It has always accepted a loss, and health shows no warning
// beside that failure. So the warning stays until the next time.
func acceptOneFinding(a *pb.ArchiveState) {
	if !hasNewLoss(a) {
		a.StandbyVersion = max(a.StandbyVersion, a.NeededVersion)
	}
	a.AcceptedLosses = a.Losses
}

func outgrowsStandbys(a *pb.ArchiveState) bool { return a.GetNeededVersion() > a.GetStandbyVersion() }

func describeOlderStandbys(a *pb.ArchiveState) string {
	text := fmt.Sprintf("the archive has keyspaces that need cluster version %d, so a standby that is still at version %d could not take over: "+
		"upgrade and finalize every standby", a.NeededVersion, a.StandbyVersion)
	if hasNewLoss(a) { // the usual remedy would accept the loss
		return text + ". This warning can be ended once the archive's lost files are back, or their loss is accepted"
	}
	return text + fmt.Sprintf(". After that, or if there is none, repeat `shardctl backup schedule set %s` with its present arguments",
		a.Schedule)
}
