package node

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/testutil"
)

// awaitStored waits until the health check of the backups matches a pattern, and then checks the newest backup and the alert's gauge.
func (c *backupCluster) awaitStored(ok bool, pattern, newest string, missing float64) *pb.BackupCatalog {
	c.t.Helper()
	var leader *proc
	eventually(c.t, "the check says "+pattern, func(context.Context) error {
		leader = driving(c.t, c.procs...)
		found := &pb.HealthCheck{Ok: true}
		for _, check := range leader.n.checks.Findings() {
			if check.Name == "backups" {
				found = check
			}
		}
		if found.Ok != ok || !regexp.MustCompile(pattern).MatchString(found.Detail) {
			return fmt.Errorf("the check is %v", found)
		}
		return nil
	})
	catalog := testutil.Result(c.admin.BackupStatus(testContext(c.t)))(c.t)
	if gauge := testutil.Sum(c.t, leader.n.reg, "shardd_backup_missing"); catalog.Newest.GetId() != newest || gauge != missing {
		c.t.Fatalf("%s: the gauge is %v, want %v and the backup %q of %v", pattern, gauge, missing, newest, catalog.Stored)
	}
	return catalog
}

func TestTheNewestBackupIsOneThatTheStorageHas(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startBackupClusterOf(t, 1, 1)
		c.put(0, "a", "1")
		backUp := func(spec *pb.BackupSpec) string { return c.wait(c.create(spec), pb.BackupState_BACKUP_STATE_DONE).Id }
		remove := func(id string) {
			c.wait(testutil.Result(c.admin.DeleteBackup(testContext(t), ".", id))(t).Id, pb.BackupState_BACKUP_STATE_DONE)
		}
		const present = `^the newest backup of all keys in the storage is \w+ old \(last checked \d+s ago\)$`
		first, second, third := backUp(&pb.BackupSpec{}), backUp(&pb.BackupSpec{}), backUp(&pb.BackupSpec{})
		for range 49 { // the catalog forgets the first jobs
			backUp(&pb.BackupSpec{StartKey: []byte("x")})
		}
		c.awaitStored(true, present, third, 0)

		remove(third)
		c.awaitStored(true, present, second, 0)

		c.check(os.RemoveAll(filepath.Join(c.dir, second)))
		c.awaitStored(true, `^warning: .*`+second+`, is missing.*last checked \d+s ago`, first, 1)
		remove(second) // this accepts the loss
		c.awaitStored(true, present, first, 0)

		away := filepath.Join(t.TempDir(), "away")
		c.check(os.Rename(c.dir, away))
		c.awaitStored(true, `^warning: the storage .* cannot be read`, first, 1)
		c.check(os.Mkdir(c.dir, 0o700))
		c.awaitStored(true, `^warning: .*`+first+`, is missing`, "", 1)
		c.check(os.Rename(filepath.Join(away, first), filepath.Join(c.dir, first)))
		c.awaitStored(true, present, first, 0)
	})
}

func TestAScheduleWhoseBackupHasLostItsBaseFailsUnderAnyLeader(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startBackupClusterOf(t, 3, 1)
		c.put(0, "a", "1")
		run := func() string {
			sc := &pb.BackupSchedule{Name: "s", Cron: "@daily", Keep: 5, Spec: &pb.BackupSpec{Url: ".", Incremental: true}}
			before := len(testutil.Result(c.admin.BackupStatus(testContext(t)))(t).Jobs)
			testutil.Result(c.admin.SetBackupSchedule(testContext(t), sc))(t)
			jobs := archiveCluster{backupCluster: c}.awaitStatus("a job", func(s *pb.BackupCatalog) bool { return len(s.Jobs) > before }).Jobs
			return c.wait(jobs[before].Id, pb.BackupState_BACKUP_STATE_DONE).Id
		}
		full := run()
		incremental := c.wait(c.create(&pb.BackupSpec{Incremental: true}), pb.BackupState_BACKUP_STATE_DONE).Id
		c.awaitStored(true, "in the storage", incremental, 0)

		old := driving(t, c.procs...)
		old.kill(0, 1)
		old.start()
		c.check(os.RemoveAll(filepath.Join(c.dir, full)))
		catalog := c.awaitStored(false, "schedule s, "+incremental+", is missing or incomplete.*backup schedule set", "", 1)
		if sc := catalog.Schedules[0]; sc.LastGoodMs != 0 {
			t.Errorf("the schedule still has a good backup: %v", sc)
		}
		c.awaitStored(true, "in the storage", run(), 0)
	})
}
