package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/test/testutil"
)

// backupKey returns a key for a key file.
func backupKey(n int) string { return strings.Repeat(fmt.Sprint(n), 64) + "\n" }

func backupKeyFile(t *testing.T, keys string) string {
	return testutil.WriteFile(t, filepath.Join(t.TempDir(), "keys"), keys)
}

// restartWithKeys gives a key file to some nodes. An empty name takes it away.
func (c *backupCluster) restartWithKeys(file string, procs ...*proc) {
	for _, p := range procs {
		p.kill(100, 1)
		p.tune = func(cfg *Config) { cfg.Settings.Backup = BackupAccess{Dir: c.dir, KeyFile: file} }
		p.start()
	}
	c.put(0, "small", "after a restart")
}

// awaitScheduled waits until a job that is queued after the call has failed for a cause, or is done if the cause is empty. A job
// may still end otherwise, while its coordinator has not yet reconnected to a node that has restarted.
func (c *backupCluster) awaitScheduled(cause string) (job *pb.BackupJob) {
	c.t.Helper()
	want, after := pb.BackupState_BACKUP_STATE_FAILED, ""
	if cause == "" {
		want = pb.BackupState_BACKUP_STATE_DONE
	}
	eventually(c.t, "a scheduled backup", func(ctx context.Context) error {
		catalog, err := c.admin.BackupStatus(ctx)
		if err != nil || len(catalog.Jobs) == 0 {
			return errors.Join(err, errPending)
		}
		job = catalog.Jobs[len(catalog.Jobs)-1]
		after = cmp.Or(after, job.Id)
		if job.Id == after || job.State != want || !strings.Contains(job.Error, cause) {
			return fmt.Errorf("want %s with %q, and the last job is %v", want, cause, job)
		}
		return nil
	})
	return job
}

// clearFiles returns the files at the location that are not encrypted.
func (c *backupCluster) clearFiles() (names []string) {
	c.check(filepath.WalkDir(c.dir, func(name string, _ os.DirEntry, _ error) error {
		if text, _ := os.ReadFile(name); len(text) > 0 && !strings.HasPrefix(string(text), "SHARDENC") &&
			!strings.HasPrefix(string(text), `{"format":2,"encrypted":`) {
			names = append(names, name)
		}
		return nil
	}))
	return names
}

func TestAnEncryptedScheduleNeverWritesClearText(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startBackupClusterOf(t, 3, 2)
		file := backupKeyFile(t, backupKey(1))
		schedule := &pb.BackupSchedule{Name: "s", Cron: "@every 3s", Keep: 1, Spec: &pb.BackupSpec{Url: ".", Incremental: true}}
		_, err := c.admin.SetBackupSchedule(testContext(t), schedule)
		c.check(err)

		c.restartWithKeys(file, c.procs[0])
		c.awaitScheduled("backup-key-file")
		if _, err := c.admin.CreateBackup(testContext(t), schedule.Spec); !errors.Is(err, admin.ErrInvalid) ||
			!strings.Contains(err.Error(), "has no backup-key-file") {
			t.Errorf("a backup while only one node has the key: %v", err)
		}

		// The schedule turns to encryption without being set again, and retention removes its backups in clear text.
		c.restartWithKeys(file, c.procs[1:]...)
		if j := c.awaitScheduled(""); j.Progress.KeyId == "" || len(c.clearFiles()) > 0 {
			t.Errorf("%v has left %v", j, c.clearFiles())
		}

		c.restartWithKeys("", c.procs[0])
		c.awaitScheduled("backup-key-file")
		c.restartWithKeys("", c.procs[1:]...)
		c.awaitScheduled("must be encrypted")
		if _, err := c.admin.SetBackupSchedule(testContext(t), schedule); !errors.Is(err, admin.ErrInvalid) {
			t.Errorf("setting the schedule again without keys: %v", err)
		}
		if list, err := c.admin.ListBackups(testContext(t), "."); len(list) == 0 || len(c.clearFiles()) > 0 {
			t.Errorf("the backups are %v, %v, with the clear files %v", list, err, c.clearFiles())
		}
	})
}

func TestAnEncryptedStoreGetsClearBackupsOnlyIfTold(t *testing.T) {
	keys, turnedOff := backupKeyFile(t, backupKey(1)), backupKeyFile(t, "none\n"+backupKey(1))
	for _, c := range []struct {
		storeKeys string
		access    BackupAccess
		refused   bool
	}{
		{keys, BackupAccess{Dir: "backups"}, true},
		{keys, BackupAccess{S3Endpoint: "http://s3.test"}, true},
		{keys, BackupAccess{Dir: "backups", KeyFile: "none"}, false},
		{keys, BackupAccess{Dir: "backups", KeyFile: keys}, false},
		{keys, BackupAccess{}, false},
		{turnedOff, BackupAccess{Dir: "backups"}, false},
		{"", BackupAccess{Dir: "backups"}, false},
	} {
		cfg := Config{DataDir: "data", Listen: "127.0.0.1:7400", Settings: Settings{StoreKeyFile: c.storeKeys, Backup: c.access}}
		err := cfg.Validate()
		if (err != nil) != c.refused || c.refused && !strings.Contains(err.Error(), "`backup-key-file: none`") {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

func TestClearBackupsFollowEncryptedOnesOnlyIfTold(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, spec := startBackupClusterOf(t, 1, 1), &pb.BackupSpec{Url: "."}
		c.restartWithKeys(backupKeyFile(t, backupKey(1)), c.procs...)
		c.wait(c.create(spec), pb.BackupState_BACKUP_STATE_DONE)

		c.restartWithKeys("", c.procs...)
		_, err := c.admin.CreateBackup(testContext(t), spec)
		wantErrorWith(t, "a backup", err, "`backup-key-file: none`")
		_, err = c.admin.SetBackupSchedule(testContext(t), &pb.BackupSchedule{Name: "s", Cron: "@daily", Keep: 1, Continuous: true, Spec: spec})
		wantErrorWith(t, "an archive", err, "`backup-key-file: none`")
		if names := c.clearFiles(); len(names) > 0 {
			t.Errorf("%q are not encrypted", names)
		}

		c.restartWithKeys("none", c.procs...)
		c.read(c.create(spec))
	})
}

func TestABackupKeepsItsKeyThroughARotationAndANewCoordinator(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startBackupCluster(t)
		file := backupKeyFile(t, backupKey(1))
		c.restartWithKeys(file, c.procs...)
		id := c.create(&pb.BackupSpec{Rate: 16 << 10})
		c.awaitProgress(id)
		testutil.WriteFile(t, file, backupKey(2)+backupKey(1))
		c.restartWithKeys(file, c.procs...)
		j := c.wait(id, pb.BackupState_BACKUP_STATE_DONE)

		s, err := backup.Open(".", backup.Access{Dir: c.dir, KeyFile: backupKeyFile(t, backupKey(1))})
		c.check(err)
		defer s.Close()
		resp, err := backup.Verify(testContext(t), s, &pb.VerifyBackupRequest{Id: id})
		if err != nil || j.Runs < 2 || len(resp.Problems) > 0 || resp.Backup.Rows != uint64(len(c.rows)) {
			t.Errorf("%v with the first key alone: %v, %v", j, resp, err)
		}
	})
}

func TestANodeWithKeysTakesNoConfigurationFromABackupInClearText(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startBackupClusterOf(t, 3, 2)
		id := c.create(&pb.BackupSpec{})
		c.wait(id, pb.BackupState_BACKUP_STATE_DONE)
		c.restartWithKeys(backupKeyFile(t, backupKey(1)), c.procs...)
		req := &pb.RestoreRequest{Url: ".", BackupId: id, WithConfiguration: true}
		if _, err := c.admin.Restore(testContext(t), req, nil); !errors.Is(err, admin.ErrConflict) || !strings.Contains(err.Error(), "not encrypted") {
			t.Errorf("with the configuration: %v", err)
		}
		req = &pb.RestoreRequest{Url: ".", BackupId: id, Prefix: []byte("0"), ToPrefix: []byte("copy/"), DryRun: true}
		if last, err := c.admin.Restore(testContext(t), req, nil); err != nil || !strings.Contains(fmt.Sprint(last.Notes), "not encrypted") {
			t.Errorf("without it: %v, %v", last, err)
		}
	})
}
