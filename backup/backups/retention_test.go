package backups

import (
	"slices"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
)

const day = 24 * time.Hour

// handClock is moved by the test.
type handClock struct{ boot, offset time.Duration }

func (c *handClock) Boot() time.Duration { return c.boot }
func (c *handClock) Wall() time.Time {
	return time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC).Add(c.boot + c.offset)
}

// TestRetentionKeepsItsPromiseWhateverTheClockDoes makes a backup a day, and keeps each for a week.
func TestRetentionKeepsItsPromiseWhateverTheClockDoes(t *testing.T) {
	for name, c := range map[string]struct {
		errors   map[int]time.Duration // of the clock, during the backups of some days
		restarts bool                  // before each backup
		longest  time.Duration         // for which a backup may stay
	}{
		"right":                    {longest: 7 * day},
		"a month ahead":            {errors: map[int]time.Duration{10: 30 * day, 11: 30 * day}, longest: 15 * day},
		"three days ahead":         {errors: map[int]time.Duration{10: 3 * day}, longest: 11 * day},
		"a century ahead":          {errors: map[int]time.Duration{10: 36500 * day}, longest: 9 * day},
		"a month behind":           {errors: map[int]time.Duration{10: -30 * day, 11: -30 * day}, longest: 10 * day},
		"ahead after each restart": {errors: map[int]time.Duration{10: 30 * day}, restarts: true, longest: 25 * day},
	} {
		clock := &handClock{}
		keeper := &timekeeper{clock: clock}
		sc := &pb.BackupSchedule{Name: "s", Cron: "@daily", Spec: &pb.BackupSpec{}, Keep: 1, KeepMs: uint64(7 * day / time.Millisecond)}
		jobs, made := catalog{&pb.BackupCatalog{}}, map[string]time.Duration{}
		var list []*pb.BackupInfo
		for today := range 60 {
			clock.offset = 0
			keeper.read()
			clock.boot, clock.offset = clock.boot+day, c.errors[today]
			if c.restarts {
				keeper = &timekeeper{clock: clock}
			}
			j := &pb.BackupJob{}
			jobs.add(j, clock.Wall(), time.Time{})
			list, made[j.Id] = append(list, &pb.BackupInfo{Id: j.Id, Schedule: "s", MomentMs: unixMS(clock.Wall())}), clock.boot
			gone := expired(list, "", sc, keeper.read())
			list = slices.DeleteFunc(list, func(b *pb.BackupInfo) bool {
				age, deleted := clock.boot-made[b.Id], slices.Contains(gone, b.Id)
				if deleted && age < 7*day || !deleted && age >= c.longest {
					t.Fatalf("%s, day %d: backup %s is %s old, and deleted is %t", name, today, b.Id, age, deleted)
				}
				return deleted
			})
		}
	}
}

func TestTheLastBackupBeforeADeletionStaysForAWeek(t *testing.T) {
	clock := &handClock{}
	keeper := &timekeeper{clock: clock}
	sc := &pb.BackupSchedule{Name: "s", Cron: "@hourly", Spec: &pb.BackupSpec{}, Keep: 3}
	const lastGood = 5 * time.Hour
	var list []*pb.BackupInfo
	for ; clock.boot < 8*day; clock.boot += time.Hour {
		b := &pb.BackupInfo{Id: backup.NewID(clock.Wall()), Schedule: "s", MomentMs: unixMS(clock.Wall()), Rows: 10}
		if clock.boot <= lastGood {
			b.Rows = 1000 - uint64(clock.boot.Hours())
		}
		list = append(list, b)
		gone := expired(list, "", sc, keeper.read())
		list = slices.DeleteFunc(list, func(b *pb.BackupInfo) bool { return slices.Contains(gone, b.Id) })
		age := clock.boot - lastGood
		if age < 3*time.Hour {
			continue
		}
		isKept := len(list) == 4 && list[0].Rows == 995
		if age < 7*day && !isKept || age >= 7*day && len(list) != 3 {
			t.Fatalf("%s after the last good backup: %v", age, list)
		}
	}
}

func TestARestoreHoldsRetentionForADayWhateverTheClockDoes(t *testing.T) {
	for _, ahead := range []time.Duration{0, 30 * day} { // of the restore's record
		clock := &handClock{}
		keeper, last := &timekeeper{clock: clock}, clock.Wall().Add(ahead)
		for _, step := range []struct {
			boot, offset time.Duration
			holds        bool
		}{{0, 0, true}, {2 * time.Hour, 90 * day, true}, {23 * time.Hour, 0, true}, {day, 0, false}} {
			if clock.boot, clock.offset = step.boot, step.offset; keeper.restoreHolds(last) != step.holds {
				t.Errorf("record %s ahead: want %+v", ahead, step)
			}
		}
	}
}
