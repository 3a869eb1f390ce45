package backups

import (
	"fmt"
	"slices"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/clock"
)

func TestAScheduleMakesOneBackupForEachTimeAndAFullOneWeekly(t *testing.T) {
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	sc := &pb.BackupSchedule{Name: "s", Cron: "@daily", Spec: &pb.BackupSpec{Incremental: true}, FullEveryMs: 7 * 24 * 3600_000}
	c := catalog{&pb.BackupCatalog{Schedules: []*pb.BackupSchedule{sc}}}
	for day := range 2 * maxJobs {
		c.queueDue(now, time.Time{})
		j := c.claim(1, unixMS(now))
		if j.Spec.Incremental != (day%7 != 0) {
			t.Fatalf("day %d: %v", day, j)
		}
		if j.State, j.Progress.MomentMs = done, unixMS(now)+50; j.Spec.Incremental {
			j.Progress.Base = "before"
		}
		c.noteEnd(j)
		if c.queueDue(now.Add(time.Hour), time.Time{}); c.claim(1, 0) != nil || !c.overdueAt(sc).Equal(now.AddDate(0, 0, 2)) {
			t.Fatalf("day %d: %v", day, c)
		}
		now = now.AddDate(0, 0, 1)
	}
	c.queueDue(now.AddDate(0, 1, 0), time.Time{})
	c.queueDue(now.AddDate(0, 2, 0), time.Time{})
	c.add(&pb.BackupJob{}, now, time.Time{}) // by a clock that is behind
	if open := slices.DeleteFunc(slices.Clone(c.Jobs), hasEnded); len(c.Jobs) != maxJobs || len(open) != 2 || open[0].Id >= open[1].Id {
		t.Errorf("%d jobs, open: %v", len(c.Jobs), open)
	}
}

func TestRetentionTouchesOnlyTheSchedulesOwnBackups(t *testing.T) {
	var list []*pb.BackupInfo
	for i := range uint64(4) {
		list = append(list, &pb.BackupInfo{Id: fmt.Sprint(i), ClusterId: "c", Schedule: "s", MomentMs: i},
			&pb.BackupInfo{ClusterId: "c"}, &pb.BackupInfo{ClusterId: "d", Schedule: "s"}, &pb.BackupInfo{Error: "damaged"},
			&pb.BackupInfo{ClusterId: "c", Schedule: "s", EndKey: []byte("m")})
	}
	for keepMS, want := range map[uint64]string{0: "[1 0]", 10: "[0]", 11: "[]"} {
		if got := expired(list, "c", &pb.BackupSchedule{Name: "s", Spec: &pb.BackupSpec{}, Keep: 2, KeepMs: keepMS}, clock.Reading{Now: timeOf(10), Steady: time.Hour}); fmt.Sprint(got) != want {
			t.Errorf("keep for %d ms: %v expire, want %s", keepMS, got, want)
		}
	}
}

func TestBadTimesAreRefused(t *testing.T) {
	for _, text := range []string{"", "daily", "TZ=UTC", "0 0 30 2 *", "61 * * * *", "@every -1h", "@every 1d", "* * * * * *",
		"0 0 * * 8", "0 0 * * 5-8", "0 0 * * 1-7/0", "0 0 * * 17", "0 0 * * monsun", "@reboot", " @every 1ms"} {
		if _, err := parseCron(text, time.Now()); err == nil {
			t.Errorf("%q is taken", text)
		}
	}
}

func TestTimesAreTakenAsCrontabTakesThem(t *testing.T) {
	for text, want := range map[string]string{
		"30 2 * * 7": "30 2 * * 0", "30 2 * * 6,7": "30 2 * * 6,0", "30 2 * * 1-7": "30 2 * * 1,2,3,4,5,6,0",
		"30 2 * * 0-7": "30 2 * * 0,1,2,3,4,5,6", "30 2 * * 1-7/2": "30 2 * * 1,3,5,0", "30 2 * * 2-7/2": "30 2 * * 2,4,6",
		"30 2 * * Fri-Sun": "30 2 * * 5,6,0", "7 7 7 7 07": "7 7 7 7 0", "0 0 * January Monday": "0 0 * jan 1", " @daily\n": "@daily",
		"*/7 2 * * MON-FRI": "*/7 2 * * MON-FRI", "@every 6h": "@every 6h",
	} {
		if got, err := parseCron(text, time.Now()); got != want || err != nil {
			t.Errorf("%q becomes %q, want %q: %v", text, got, want, err)
		}
	}
}

// Stored schedules rely on this.
func TestAStepInADayFieldMatchesBesideTheOtherDayField(t *testing.T) {
	at := time.Date(2030, 1, 10, 0, 0, 0, 0, time.UTC)
	text, err := parseCron("0 0 */2 * 1", at)
	var days []int
	for range 4 {
		at = nextRun(&pb.BackupSchedule{Cron: text}, at)
		days = append(days, at.Day())
	}
	if want := []int{11, 13, 14, 15}; err != nil || !slices.Equal(days, want) { // the 14th is a Monday
		t.Errorf("backups on days %v, want %v: %v", days, want, err)
	}
}

func TestAScheduleForgetsTheTimesOfAClockThatWasAhead(t *testing.T) {
	now := time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC)
	ahead := now.AddDate(0, 1, 0)
	sc := &pb.BackupSchedule{Name: "s", Cron: "@daily", Spec: &pb.BackupSpec{Incremental: true}, FullEveryMs: 7 * 24 * 3600_000}
	c := catalog{&pb.BackupCatalog{Schedules: []*pb.BackupSchedule{sc}, LastGoodMs: unixMS(ahead)}}
	c.queueDue(ahead, time.Time{})
	j := c.claim(1, unixMS(ahead))
	j.State, j.Progress.MomentMs = done, unixMS(ahead)
	c.noteEnd(j)

	c.forgetFuture(clock.Reading{Now: now, Steady: clock.Settles})
	midnight := now.Add(12 * time.Hour)
	if sc.NextMs != unixMS(midnight) || !c.overdueAt(sc).Equal(midnight.AddDate(0, 0, 1)) || c.LastGoodMs != unixMS(now) {
		t.Errorf("after the jump: %v", c)
	}
	c.queueDue(midnight, time.Time{})
	if next := c.claim(1, 0); next == nil || next.Spec.Incremental || next.Id <= j.Id {
		t.Errorf("at midnight: %v", c)
	}
	c.forgetFuture(clock.Reading{Now: midnight.Add(-time.Second)})
	if sc.NextMs != unixMS(midnight.AddDate(0, 0, 1)) {
		t.Errorf("a coordinator whose clock is a second behind repeats the backup: %v", sc)
	}
}
