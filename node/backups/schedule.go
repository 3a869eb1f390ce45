package backups

import (
	"cmp"
	"slices"
	"time"

	"github.com/robfig/cron/v3"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// nextRun returns when a schedule is due after t.
func nextRun(sc *pb.BackupSchedule, t time.Time) time.Time {
	if times, err := cron.ParseStandard(sc.Cron); err == nil {
		if next := times.Next(t.UTC()); !next.IsZero() {
			return next
		}
	}
	return t.Add(24 * time.Hour) // parseCron has let it in; better too many backups than none
}

// overdueAt leaves a backup the time until the next one is due.
func overdueAt(sc *pb.BackupSchedule) time.Time {
	return nextRun(sc, nextRun(sc, timeOf(cmp.Or(sc.LastGoodMs, sc.CreatedMs))))
}

// forgetFuture corrects the times that a clock has left behind when it was ahead (B6). Otherwise no backup, no full backup and no
// alert would come until the true time has caught up.
func (c catalog) forgetFuture(r reading) {
	nowMS := unixMS(r.now)
	for _, sc := range c.Schedules {
		if timeOf(sc.NextMs).After(nextRun(sc, r.now.Add(clockTolerance))) {
			sc.NextMs = unixMS(nextRun(sc, r.now))
		}
		for _, ms := range []*uint64{&sc.CreatedMs, &sc.LastGoodMs} {
			if isFuture(timeOf(*ms), r.now) {
				*ms = nowMS
			}
		}
		if isFuture(timeOf(sc.LastFullMs), r.now) {
			sc.LastFullMs = 0
		}
	}
	// No scheduled backup would repair this one if it is the present time that is wrong.
	if isFuture(timeOf(c.LastGoodMs), r.now) && r.confirms(clockSettles) {
		c.LastGoodMs = nowMS
	}
}

// queueDue queues a job for each schedule that is due and has none, and returns the time until the next is due. So any
// number of missed times make one backup. The ids of the jobs are above floor.
func (c catalog) queueDue(now, floor time.Time) time.Duration {
	wait := idlePoll
	for _, sc := range c.Schedules {
		busy := slices.ContainsFunc(c.Jobs, func(j *pb.BackupJob) bool { return j.Schedule == sc.Name && !hasEnded(j) })
		if sc.NextMs <= unixMS(now) && !busy {
			sc.NextMs = unixMS(nextRun(sc, now))
			spec := proto.CloneOf(sc.Spec)
			// The last full one began a little after its time. Without the slack a weekly one would come every eight days.
			slack := (sc.NextMs - unixMS(now)) / 2
			if sc.LastFullMs == 0 || sc.FullEveryMs != 0 && sc.LastFullMs+sc.FullEveryMs <= unixMS(now)+slack {
				spec.Incremental = false
			}
			c.add(&pb.BackupJob{Spec: spec, Schedule: sc.Name}, now, floor)
		}
		wait = min(wait, timeOf(sc.NextMs).Sub(now))
	}
	return wait
}
