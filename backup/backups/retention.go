package backups

import (
	"math"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/defaults"
)

// Retention deletes by age, and a wall clock can be wrong (B7). So it takes the time that a majority of the clocks has reached. That
// may be wrong too, as on a single node. It may be wrong now, so an age counts only as far as the boot clock or the number of later
// backups confirms it. It may have been wrong when a backup was made, so the time of a backup counts only if it fits those of the others.

const (
	// spareBackups of a schedule are not taken as proof that time has passed, because a jump of the clock causes one too.
	spareBackups = 4
	// restoreHold is for how long an interrupted restore suspends retention, which could delete its backup.
	restoreHold = 24 * time.Hour
)

// timekeeper reads the wall clock for retention and schedules.
type timekeeper struct {
	clock clock.Clock
	jumps clock.Timekeeper

	mu struct {
		sync.Mutex
		restore     time.Time     // the last activity of a restore, as last seen
		restoreSeen time.Duration // boot time at which that was first seen
	}
}

func (k *timekeeper) read() clock.Reading { return k.jumps.Read(k.clock) }

// restoreHolds reports whether a restore that was last active at some time may still need its backup. That time comes from a
// version, and versions stay ahead after a clock was ahead. So the hold also ends once the time has not changed for long enough.
func (k *timekeeper) restoreHolds(last time.Time) bool {
	if last.UnixMilli() == 0 {
		return false
	}
	r, boot := k.read(), k.clock.Boot()
	k.mu.Lock()
	defer k.mu.Unlock()
	if !last.Equal(k.mu.restore) {
		k.mu.restore, k.mu.restoreSeen = last, boot
	}
	cutoff, confirmed := r.Cutoff(restoreHold)
	return boot-k.mu.restoreSeen < restoreHold && (last.After(cutoff) || !confirmed)
}

// expired returns the ids of the backups that a schedule keeps no longer, of a list with the oldest first. Backups of other
// clusters, schedules and ranges neither count nor expire. A repair does not count, and expires with the backup before it.
//
// A count alone would let the backups after a mistaken deletion push out the last good one within hours. So a schedule without a time
// limit keeps a backup for a week if it has over twice the rows of every later one.
func expired(list []*pb.BackupInfo, cluster string, sc *pb.BackupSchedule, r clock.Reading) (ids []string) {
	keepFor := time.Duration(min(sc.KeepMs, math.MaxInt64/uint64(time.Millisecond))) * time.Millisecond
	var newer uint32
	var mostRows uint64 // of the newer backups
	made := r.Now       // a backup whose own time is wrong counts as made with the next one
	counted := r.Now    // is ahead of now by the time that the schedule needs for the newer backups
	for _, b := range slices.Backward(list) {
		if b.ClusterId != cluster || b.Schedule != sc.Name || !slices.Equal(b.StartKey, sc.Spec.StartKey) || !slices.Equal(b.EndKey, sc.Spec.EndKey) {
			continue
		}
		if hasPlausibleTime(b, r.Now) {
			made = timeOf(b.MomentMs)
		}
		if newer > spareBackups && !b.Repair {
			counted = nextRun(sc, counted)
		}
		isOlder := func(age time.Duration) bool {
			return clock.ApparentAge(made, r.Now) >= age && (r.Confirms(age) || counted.Sub(r.Now) >= age)
		}
		precedesLoss := keepFor == 0 && b.Rows > 2*mostRows
		switch {
		case newer < sc.Keep || !isOlder(keepFor):
			ids = nil // the newer ones cannot be older than this one
		case !precedesLoss || isOlder(defaults.BackupKeepFor):
			ids = append(ids, b.Id)
		}
		mostRows = max(mostRows, b.Rows)
		if !b.Repair {
			newer++
		}
	}
	return ids
}

// madeSince leaves out the backups that are older than the cluster. A cluster that was built again has the id of the earlier
// one, whose backups may be the only copy of its data.
func madeSince(list []*pb.BackupInfo, created, now time.Time) []*pb.BackupInfo {
	return slices.DeleteFunc(list, func(b *pb.BackupInfo) bool { return !isMadeSince(b.Id, b.InitMs, created, now) })
}

func isMadeSince(id string, initMS uint64, created, now time.Time) bool {
	if initMS != 0 {
		return initMS == unixMS(created)
	}
	asked, err := backup.ParseID(id)
	return err != nil || !clock.IsFuture(created, asked) || clock.IsFuture(created, now) // a clock may have been ahead at init
}

// hasPlausibleTime reports false for a backup from the future, and for one from before its id. Ids only rise, so an id that is not
// in the future itself shows that the clock was behind.
func hasPlausibleTime(b *pb.BackupInfo, now time.Time) bool {
	moment := timeOf(b.MomentMs)
	if asked, err := backup.ParseID(b.Id); err == nil && !clock.IsFuture(asked, now) && clock.IsFuture(asked, moment) {
		return false
	}
	return !clock.IsFuture(moment, now)
}
