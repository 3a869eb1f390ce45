package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

// archiveName is the name and the URL of the continuous schedule that runs beside a test's faults.
const archiveName = "faults"

func backupDir(c *harness.Cluster) string { return filepath.Join(c.Dir, "backups") }

// allowArchive gives nodes the settings for an archive, from their next start on.
func allowArchive(c *harness.Cluster, nodes ...*harness.Node) {
	testutil.Must(c.T(), os.MkdirAll(backupDir(c), 0o700))
	for _, n := range nodes {
		n.Args = append(n.Args, "--backup-dir", backupDir(c), "--archive-interval", "2s")
	}
}

// archiveIfLong starts an archive in a long run, and returns the function that checks it.
func archiveIfLong(c *harness.Cluster) (check func()) {
	if !long() {
		return func() {}
	}
	startArchive(c)
	return func() { checkArchive(c) }
}

// startArchive archives all keys. Retention bounds the folder to the changes of about five minutes.
func startArchive(c *harness.Cluster) {
	c.T().Helper()
	c.Until("set the continuous schedule", func(context.Context) error {
		if out, stderr, code := c.Ctl("backup", "schedule", "set", archiveName, archiveName,
			"--continuous", "--incremental", "--cron", "@every 1m", "--keep", "5"); code != 0 {
			return fmt.Errorf("exit code %d: %s%s", code, out, stderr)
		}
		return nil
	})
}

// checkArchive ends the schedule, verifies its backups and restores its last point into a new cluster. No row may change meanwhile.
func checkArchive(c *harness.Cluster) {
	t := c.T()
	t.Helper()
	backups := endArchive(c)
	for _, b := range backups {
		if out, stderr, code := c.Ctl("backup", "verify", archiveName, b.GetId()); code != 0 {
			t.Errorf("verify backup %s: exit code %d\n%s%s", b.GetId(), code, out, stderr)
		}
	}
	// The oldest base leaves the most changes to replay.
	base := backups[slices.IndexFunc(backups, func(b *sharddv1.BackupInfo) bool { return len(b.GetRestorable()) > 0 })]
	target := harness.StartWithBackups(t, harness.Built(), 1, backupDir(c), nil)
	restored, err := target.Admin.Restore(t.Context(), &sharddv1.RestoreRequest{Url: archiveName, BackupId: base.GetId(), At: "latest"}, nil)
	testutil.Must(t, err)
	rows, err := compareRows(t.Context(), c.DB(), target.DB())
	if err != nil {
		t.Errorf("the restore of %s from backup %s: %v", restored.GetAt(), base.GetId(), err)
	}
	t.Logf("restore point %s has the %d live rows, after a replay of %d changes in %d rounds",
		restored.GetAt(), rows, restored.GetChanges(), restored.GetRounds())
	target.StopAll()
}

// endArchive waits for a restore point that has all writes so far, removes the schedule, and returns its backups.
func endArchive(c *harness.Cluster) []*sharddv1.BackupInfo {
	t := c.T()
	t.Helper()
	// The time of a point is read just after its cut. The deletion changes no row, but keeps the archive from being idle.
	since, db := time.Now().Add(time.Second).UnixMilli(), c.DB()
	c.Until("a new restore point", func(ctx context.Context) error {
		backups, err := c.Admin.ListBackups(ctx, archiveName)
		for _, b := range backups {
			if slices.ContainsFunc(b.GetRestorable(), func(t *sharddv1.RestorableTimes) bool { return t.GetToMs() > since }) {
				return nil
			}
		}
		err = errors.Join(err, db.All().Delete(ctx, []byte("no such key")))
		time.Sleep(healthGap)
		out, _, _ := c.Ctl("backup", "status")
		return errors.Join(err, fmt.Errorf("none is listed:\n%s", out))
	})
	testutil.Must(t, c.Admin.RemoveBackupSchedule(t.Context(), archiveName))
	c.Until("the last backup has ended", func(ctx context.Context) error {
		catalog, err := c.Admin.BackupStatus(ctx)
		if i := slices.IndexFunc(catalog.GetJobs(), func(j *sharddv1.BackupJob) bool { return j.GetEndedMs() == 0 }); i >= 0 {
			return fmt.Errorf("this job has not: %v", catalog.GetJobs()[i])
		}
		return err
	})
	return testutil.Result(c.Admin.ListBackups(t.Context(), archiveName))(t)
}

// compareRows fails unless two clusters have the same keys and values, and returns the number of equal rows.
func compareRows(ctx context.Context, live, restored *client.DB) (rows int, _ error) {
	next, stop := iter.Pull2(restored.All().Scan(ctx))
	defer stop()
	for want, err := range live.All().Scan(ctx) {
		if err != nil {
			return rows, err
		}
		got, err, _ := next()
		if err != nil {
			return rows, err
		} else if !bytes.Equal(got.Key, want.Key) || !bytes.Equal(got.Value, want.Value) {
			return rows, fmt.Errorf("it has %q = %.40q in place of %q = %.40q", got.Key, got.Value, want.Key, want.Value)
		}
		rows++
	}
	extra, err, more := next()
	if more && err == nil {
		err = fmt.Errorf("it has the extra row %q", extra.Key)
	}
	return rows, err
}
