package node

import (
	"context"
	"errors"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/test/s3test"
	"github.com/shardd/shardd/internal/test/testutil"
)

const s3URL = "s3://" + s3test.Bucket + "/prod"

// s3Cluster is one node with one row, and an S3 service in memory.
type s3Cluster struct {
	*backupCluster
	s3   *s3test.Server
	keys string
}

// startS3Cluster starts a cluster. Two clusters may share a service.
func startS3Cluster(t *testing.T, name string, s3 *s3test.Server) s3Cluster {
	c := s3Cluster{&backupCluster{t: t, rows: map[string]string{}}, s3, filepath.Join(t.TempDir(), "keys")}
	s3test.WriteKeys(t, c.keys, "FIRST")
	p := newProc(t, name)
	p.tune = func(cfg *Config) {
		cfg.Settings.Backup = backup.WithS3Transport(backup.Access{S3Endpoint: "http://s3.test", S3CredentialsFile: c.keys}, s3)
	}
	c.procs = []*proc{p.start()}
	initAll(t, p, c.procs, 2)
	var err error
	c.admin, err = admin.Open(addrs(c.procs), inMemory(t))
	c.check(err)
	t.Cleanup(func() { c.admin.Close() })
	c.db, err = openDB(testContext(t), t, addrs(c.procs))
	c.check(err)
	t.Cleanup(func() { c.db.Close() })
	c.put(0, "small", "first")
	return c
}

func (c s3Cluster) backUp(spec *pb.BackupSpec) (id string) {
	c.t.Helper()
	spec.Url = s3URL
	j, err := c.admin.CreateBackup(testContext(c.t), spec)
	c.check(err)
	return c.wait(j.Id, pb.BackupState_BACKUP_STATE_DONE).Id
}

func (c s3Cluster) list() []*pb.BackupInfo {
	c.t.Helper()
	list, err := c.admin.ListBackups(testContext(c.t), s3URL)
	c.check(err)
	return list
}

func TestAScheduleOutlivesAClockThatWasWrong(t *testing.T) {
	for name, offset := range map[string]time.Duration{"ahead": 720 * time.Hour, "behind": -720 * time.Hour} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := startS3Cluster(t, "p", new(s3test.Server))
			_, err := c.admin.SetBackupSchedule(testContext(t), &pb.BackupSchedule{
				Name: "s", Cron: "@every 5s", Keep: 1, KeepMs: 7 * 24 * 3600_000, Spec: &pb.BackupSpec{Url: s3URL},
			})
			c.check(err)
			time.Sleep(2 * time.Second)
			first := c.list()[0].Id
			c.procs[0].Clock.SetOffset(offset)
			time.Sleep(20 * time.Second)
			c.procs[0].Clock.SetOffset(0)
			before := len(c.list())
			time.Sleep(25 * time.Second)
			if list := c.list(); len(list) < before+2 || list[0].Id != first {
				t.Errorf("%d backups since %s have become %v", before, first, list)
			}
		})
	}
}

// Rule B7. Two nodes are the hardest case, because they have no majority against a wrong clock.
func TestOneClockThatStaysAheadExpiresNoBackup(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for a virtual hour, which is slow under the race detector; not with -short")
	}
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 2, 1, nil)
		sc := &pb.BackupSchedule{Name: "s", Cron: "@every 31m", Keep: 1, KeepMs: 24 * 3600_000, Spec: &pb.BackupSpec{Url: s3URL}}
		testutil.Result(c.admin.SetBackupSchedule(testContext(t), sc))(t)
		first := c.awaitStatus("a backup", func(s *pb.BackupCatalog) bool { return s.Schedules[0].LastGoodMs != 0 }).Jobs[0].Id
		coordinator := slices.IndexFunc(c.procs, func(p *proc) bool { return p.member().leadsMeta() })
		c.procs[coordinator].Clock.SetOffset(720 * time.Hour)
		time.Sleep(clock.Settles + 4*time.Minute)
		if left := c.objects("manifest"); len(left) < 3 || !strings.Contains(left[0], first) {
			t.Errorf("of the backups since %s, %q are left", first, left)
		}
	})
}

func TestANewClustersBackupsCountAsNewerThanThoseFromTheFuture(t *testing.T) {
	for name, scheduled := range map[string]bool{"by hand": false, "scheduled": true} {
		runInVirtualTime(t, name, func(t *testing.T) {
			old := startS3Cluster(t, "old", new(s3test.Server))
			old.procs[0].Clock.SetOffset(720 * time.Hour)
			future := old.backUp(&pb.BackupSpec{})
			c := startS3Cluster(t, "new", old.s3)
			if scheduled {
				_, err := c.admin.SetBackupSchedule(testContext(t), &pb.BackupSchedule{Name: "s", Cron: "0 0 * * 7", Keep: 1, Spec: &pb.BackupSpec{Url: s3URL}})
				c.check(err)
				time.Sleep(5 * time.Second)
			} else {
				c.backUp(&pb.BackupSpec{})
			}
			if list := c.list(); len(list) != 2 || list[0].Id != future {
				t.Errorf("%s is not the older one of %v", future, list)
			}
		})
	}
}

func TestABackupWaitsForKeysThatComeLate(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startS3Cluster(t, "p", new(s3test.Server))
		revoked := false
		c.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
			if !revoked && strings.HasSuffix(key, ".rows") {
				revoked = true
				time.AfterFunc(5*time.Second, func() { s3test.WriteKeys(t, c.keys, "SECOND") })
			}
			refused := revoked && s3test.SignedBy(r, "FIRST")
			if refused {
				s3test.Error(w, http.StatusForbidden, "InvalidAccessKeyId")
			}
			return refused
		})
		c.backUp(&pb.BackupSpec{})
		s3test.WriteKeys(t, c.keys, "FIRST")
		if _, err := c.admin.CreateBackup(testContext(t), &pb.BackupSpec{Url: s3URL}); !errors.Is(err, admin.ErrInvalid) {
			t.Errorf("a new backup with revoked keys: %v", err)
		}
	})
}

func TestARestoreChoosesNoBackupWhileAnotherCannotBeRead(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startS3Cluster(t, "p", new(s3test.Server))
		whole := c.backUp(&pb.BackupSpec{})
		c.backUp(&pb.BackupSpec{StartKey: []byte("x")})
		c.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
			lost := strings.HasSuffix(key, whole+"/manifest.json")
			if lost {
				http.NotFound(w, r)
			}
			return lost
		})
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		if _, err := c.admin.Restore(ctx, &pb.RestoreRequest{Url: s3URL, DryRun: true}, nil); err == nil || !strings.Contains(err.Error(), "not from S3") {
			t.Errorf("the restore ends with %v", err)
		}
	})
}

// Rule B9.
func TestACopyDeletesNoBackupOfItsOriginal(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		live := newArchiveStorage(t).startCluster(t, "live", 1, 1, nil)
		live.put(0, "a", "in both")
		sc := &pb.BackupSchedule{Name: "s", Cron: "@every 10s", Keep: 2, Spec: &pb.BackupSpec{Url: s3URL, Incremental: true}}
		testutil.Result(live.admin.SetBackupSchedule(testContext(t), sc))(t)
		time.Sleep(15 * time.Second)
		procs := []*proc{live.procs[0], newProc(t, "copy")}
		procs[0].halt()
		procs[1].tune = procs[0].tune
		procs[1].SetDisk(procs[0].Disk().CrashClone(100, 1))

		// The two take turns, since they would meet on one network. Their disks are equal, so either may be the original.
		list := func() []*pb.BackupInfo { return testutil.Result(backup.ListManifests(t.Context(), live.storage()))(t) }
		run := func(p *proc) (ids []string) {
			p.start()
			time.Sleep(45 * time.Second)
			branch := testutil.Result(p.member().backups.BackupStatus(testContext(t), nil))(t).Catalog.Branch
			for _, b := range list() {
				if b.Branch == branch {
					ids = append(ids, b.Id)
				}
			}
			if warns := p.member().backups.Warning() != ""; warns != (branch != "") || len(ids) != int(sc.Keep) {
				t.Errorf("%s has the branch %q with %q, and warns: %t", p.name, branch, ids, warns)
			}
			p.halt()
			return ids
		}
		kept := run(procs[0])
		kept = append(kept, run(procs[1])...)
		kept = append(kept, run(procs[0])...)
		var left []string
		for _, b := range list() {
			left = append(left, b.Id)
		}
		if !slices.Equal(left, kept) {
			t.Errorf("of %q, %q are left", kept, left)
		}
		target := live.startCluster(t, "target", 1, 1, nil)
		_, err := target.admin.Restore(testContext(t), &pb.RestoreRequest{Url: s3URL}, nil)
		wantErrorWith(t, "a restore without an id", err, "of its copy")
	})
}

func TestAJobThatFailsAfterItsManifestIsNoCopy(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startS3Cluster(t, "p", new(s3test.Server))
		var stored bool
		c.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
			if stored {
				return denyAll(w, r, key)
			}
			stored = r.Method == http.MethodPut && strings.HasSuffix(key, "manifest.json")
			if stored {
				denyAll(w, r, key) // the service stores the object all the same
			}
			return false
		})
		job := testutil.Result(c.admin.CreateBackup(testContext(t), &pb.BackupSpec{Url: s3URL}))(t)
		job = testutil.Result(c.admin.WaitBackup(t.Context(), job.Id, nil))(t)
		if job.State != pb.BackupState_BACKUP_STATE_FAILED {
			t.Fatal(job)
		}
		c.s3.SetHook(nil)
		c.backUp(&pb.BackupSpec{})
		if list := c.list(); len(list) != 2 || list[1].Branch != "" {
			t.Errorf("the backups are %v, want two without a branch", list)
		}
	})
}
