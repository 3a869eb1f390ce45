package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"path/filepath"
	"slices"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/testutil"
)

// nemesisArchive is the name and the URL of the nemesis's continuous schedule.
const nemesisArchive = "nemesis"

func (n *nemesis) backupDir() string { return filepath.Join(n.c.Dir, "backups") }

// startArchive archives all keys. Retention bounds the folder to the changes of about five minutes.
func (n *nemesis) startArchive() {
	n.t.Helper()
	n.c.Until("set the continuous schedule", func(context.Context) error {
		if out, stderr, code := n.c.Ctl("backup", "schedule", "set", nemesisArchive, nemesisArchive,
			"--continuous", "--incremental", "--cron", "@every 1m", "--keep", "5"); code != 0 {
			return fmt.Errorf("exit code %d: %s%s", code, out, stderr)
		}
		return nil
	})
}

// checkArchive ends the schedule, verifies its backups and restores its last point into a new cluster. No row may change meanwhile.
func (n *nemesis) checkArchive() {
	n.t.Helper()
	backups := n.endArchive()
	for _, b := range backups {
		if out, stderr, code := n.c.Ctl("backup", "verify", nemesisArchive, b.GetId()); code != 0 {
			n.t.Errorf("verify backup %s: exit code %d\n%s%s", b.GetId(), code, out, stderr)
		}
	}
	// The oldest base leaves the most changes to replay.
	base := backups[slices.IndexFunc(backups, func(b *sharddv1.BackupInfo) bool { return len(b.GetRestorable()) > 0 })]
	target := harness.StartWithBackups(n.t, binaries(n.t), 1, n.backupDir(), nil)
	restored, err := target.Admin.Restore(n.t.Context(), &sharddv1.RestoreRequest{Url: nemesisArchive, BackupId: base.GetId(), At: "latest"}, nil)
	testutil.Must(n.t, err)
	rows, err := compareRows(n.t.Context(), n.c.DB(), target.DB())
	if err != nil {
		n.t.Errorf("the restore of %s from backup %s: %v", restored.GetAt(), base.GetId(), err)
	}
	n.t.Logf("restore point %s has the %d live rows, after a replay of %d changes in %d rounds",
		restored.GetAt(), rows, restored.GetChanges(), restored.GetRounds())
	target.StopAll()
}

// endArchive waits for a restore point that has all writes so far, removes the schedule, and returns its backups.
func (n *nemesis) endArchive() []*sharddv1.BackupInfo {
	n.t.Helper()
	// The time of a point is read just after its cut. The deletion changes no row, but keeps the archive from being idle.
	since := time.Now().Add(time.Second).UnixMilli()
	n.c.Until("a new restore point", func(ctx context.Context) error {
		backups, err := n.c.Admin.ListBackups(ctx, nemesisArchive)
		for _, b := range backups {
			if slices.ContainsFunc(b.GetRestorable(), func(t *sharddv1.RestorableTimes) bool { return t.GetToMs() > since }) {
				return nil
			}
		}
		err = errors.Join(err, n.l.DBs[0].All().Delete(ctx, []byte("no such key")))
		time.Sleep(healthGap)
		out, _, _ := n.c.Ctl("backup", "status")
		return errors.Join(err, fmt.Errorf("none is listed:\n%s", out))
	})
	testutil.Must(n.t, n.c.Admin.RemoveBackupSchedule(n.t.Context(), nemesisArchive))
	n.c.Until("the last backup has ended", func(ctx context.Context) error {
		catalog, err := n.c.Admin.BackupStatus(ctx)
		if i := slices.IndexFunc(catalog.GetJobs(), func(j *sharddv1.BackupJob) bool { return j.GetEndedMs() == 0 }); i >= 0 {
			return fmt.Errorf("this job has not: %v", catalog.GetJobs()[i])
		}
		return err
	})
	return testutil.Result(n.c.Admin.ListBackups(n.t.Context(), nemesisArchive))(n.t)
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
