package backups

import (
	"math"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/internal/clock"
)

// Retention deletes by age, and a wall clock can be wrong for a moment (B7). It may be wrong now, so an age counts only as far
// as the boot clock or the number of later backups confirms it. It may have been wrong when a backup was made, so the time of a
// backup counts only if it fits those of the others.

const (
	// clockTolerance is by how much clocks may differ or jump before that counts as an error.
	clockTolerance = 10 * time.Second
	// clockSettles is for how long a wall clock must run without a jump before it is believed.
	clockSettles = time.Hour
	// spareBackups of a schedule are not taken as proof that time has passed, because a jump of the clock causes one too.
	spareBackups = 4
	// restoreHold is for how long an interrupted restore suspends retention, which could delete its backup.
	restoreHold = 24 * time.Hour
)

// reading is a wall time, and for how long the clock has run without a jump.
type reading struct {
	now    time.Time
	steady time.Duration
}

// confirms reports whether something that looks at least d old by this reading really is.
func (r reading) confirms(d time.Duration) bool { return r.steady >= min(d, clockSettles) }

// timekeeper compares the wall clock with the boot clock. The start of the process counts as a jump.
type timekeeper struct {
	clock clock.Clock

	mu struct {
		sync.Mutex
		booted      time.Time     // wall time less boot time, at the last reading
		jumped      time.Duration // boot time
		restore     time.Time     // the last activity of a restore, as last seen
		restoreSeen time.Duration // boot time at which that was first seen
	}
}

func (k *timekeeper) read() reading {
	k.mu.Lock()
	defer k.mu.Unlock()
	now, boot := k.clock.Wall().Round(0), k.clock.Boot() // Round drops the monotonic reading, which would hide a jump
	booted := now.Add(-boot)
	if booted.Sub(k.mu.booted).Abs() > clockTolerance {
		k.mu.jumped = boot
	}
	k.mu.booted = booted
	return reading{now, boot - k.mu.jumped}
}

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
	return boot-k.mu.restoreSeen < restoreHold && (r.now.Sub(last) < restoreHold || !r.confirms(restoreHold))
}

// expired returns the ids of the backups that a schedule keeps no longer, of a list with the oldest first. Backups of other
// clusters, schedules and ranges neither count nor expire.
func expired(list []*pb.BackupInfo, cluster string, sc *pb.BackupSchedule, r reading) (ids []string) {
	keepFor := time.Duration(min(sc.KeepMs, math.MaxInt64/uint64(time.Millisecond))) * time.Millisecond
	var newer uint32
	made := r.now    // a backup whose own time is wrong counts as made with the next one
	counted := r.now // is ahead of now by the time that the schedule needs for the newer backups
	for _, b := range slices.Backward(list) {
		if b.ClusterId != cluster || b.Schedule != sc.Name || !slices.Equal(b.StartKey, sc.Spec.StartKey) || !slices.Equal(b.EndKey, sc.Spec.EndKey) {
			continue
		}
		if hasPlausibleTime(b, r.now) {
			made = timeOf(b.MomentMs)
		}
		if newer > spareBackups {
			counted = nextRun(sc, counted)
		}
		confirmed := r.confirms(keepFor) || counted.Sub(r.now) >= keepFor
		if newer >= sc.Keep && max(r.now.Sub(made), 0) >= keepFor && confirmed {
			ids = append(ids, b.Id)
		} else {
			ids = nil // the newer ones cannot be older than this one
		}
		newer++
	}
	return ids
}

// madeSince leaves out the backups that are older than the cluster. A cluster that was built again has the id of the earlier
// one, whose backups may be the only copy of its data.
func madeSince(list []*pb.BackupInfo, created, now time.Time) []*pb.BackupInfo {
	if isFuture(created, now) { // a clock was ahead at init
		return list
	}
	return slices.DeleteFunc(list, func(b *pb.BackupInfo) bool {
		asked, err := backup.ParseID(b.Id)
		return err == nil && isFuture(created, asked)
	})
}

// hasPlausibleTime reports false for a backup from the future, and for one from before its id. Ids only rise, so an id that is not
// in the future itself shows that the clock was behind.
func hasPlausibleTime(b *pb.BackupInfo, now time.Time) bool {
	moment := timeOf(b.MomentMs)
	if asked, err := backup.ParseID(b.Id); err == nil && !isFuture(asked, now) && isFuture(asked, moment) {
		return false
	}
	return !isFuture(moment, now)
}

func isFuture(t, now time.Time) bool { return t.Sub(now) > clockTolerance }
