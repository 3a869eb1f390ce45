package backups

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/robfig/cron/v3"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/clock"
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
func (c catalog) overdueAt(sc *pb.BackupSchedule) time.Time {
	return nextRun(sc, nextRun(sc, timeOf(cmp.Or(c.lastGoodMS(sc), sc.CreatedMs))))
}

// forgetFuture corrects the times that a clock has left behind when it was ahead (B6). Otherwise no backup, no full backup and no
// alert would come until the true time has caught up.
func (c catalog) forgetFuture(r clock.Reading) {
	nowMS := unixMS(r.Now)
	for _, sc := range c.Schedules {
		if timeOf(sc.NextMs).After(nextRun(sc, r.Now.Add(clock.Tolerance))) {
			sc.NextMs = unixMS(nextRun(sc, r.Now))
		}
		for _, ms := range []*uint64{&sc.CreatedMs, &sc.LastGoodMs} {
			if clock.IsFuture(timeOf(*ms), r.Now) {
				*ms = nowMS
			}
		}
		if clock.IsFuture(timeOf(sc.LastFullMs), r.Now) {
			sc.LastFullMs = 0
		}
	}
	// No scheduled backup would repair this one if it is the present time that is wrong.
	if clock.IsFuture(timeOf(c.LastGoodMs), r.Now) && r.Confirms(clock.Settles) {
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

// parseCron checks the times of a schedule, and returns them as the catalog keeps them. What crontab accepts and the library
// does not is rewritten.
func parseCron(text string, now time.Time) (string, error) {
	if len(text) > 256 || strings.Contains(text, "TZ=") { // nodes may have different tables of zones, or none
		return "", errors.New("the schedule must have at most 256 characters and use UTC")
	}
	times, err := cron.ParseStandard(text)
	if err != nil {
		text = rewriteCron(text)
		if times, err = cron.ParseStandard(text); err != nil {
			return "", err
		}
	}
	if interval, ok := strings.CutPrefix(text, "@every "); ok {
		if d, err := time.ParseDuration(interval); err == nil && d < time.Second {
			return "", errors.New("the interval must be at least a second")
		}
	}
	if times.Next(now.UTC()).IsZero() {
		return "", errors.New("the schedule matches no date")
	}
	return text, nil
}

// rewriteCron removes spare white space, shortens the names of days and months, and replaces the Sunday that ends a week.
func rewriteCron(text string) string {
	fields := strings.Fields(strings.ToLower(text))
	if len(fields) != 5 {
		return strings.Join(fields, " ")
	}
	for month := time.January; month <= time.December; month++ {
		name := strings.ToLower(month.String())
		fields[3] = strings.ReplaceAll(fields[3], name, name[:3])
	}
	for day := time.Sunday; day <= time.Saturday; day++ {
		name, number := strings.ToLower(day.String()), strconv.Itoa(int(day))
		fields[4] = regexp.MustCompile(`\b(`+name+`|`+name[:3]+`)\b`).ReplaceAllString(fields[4], number)
	}
	items := strings.Split(fields[4], ",")
	for i, item := range items {
		items[i] = rewriteSunday(item)
	}
	fields[4] = strings.Join(slices.Compact(items), ",")
	return strings.Join(fields, " ")
}

// rewriteSunday turns day 7 into day 0, and a range that ends on Sunday into a list. It leaves anything else as it is.
func rewriteSunday(item string) string {
	if strings.TrimLeft(item, "0") == "7" {
		return "0"
	}
	m := regexp.MustCompile(`^0*([0-7])-0*([07])(?:/0*([1-9]\d?))?$`).FindStringSubmatch(item)
	if m == nil || m[1] == "0" && m[2] == "0" {
		return item
	}
	first, _ := strconv.Atoi(m[1]) // the pattern admits only digits
	step, _ := strconv.Atoi(m[3])  // 0 without one
	var days []string
	for day := first; day <= 7; day += max(step, 1) {
		if day < 7 || first > 0 {
			days = append(days, fmt.Sprint(day%7))
		}
	}
	return strings.Join(days, ",")
}
