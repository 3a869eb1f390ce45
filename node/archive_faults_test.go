package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/internal/backup/s3test"
	"github.com/shardd/shardd/internal/testutil"
)

// The mishaps of e2e/simulator test more faults of the destination and the operator.

// objects returns the sorted names of the stored objects that match a pattern.
func (c archiveCluster) objects(pattern string) (names []string) {
	c.s3.Edit(func(objects map[string][]byte) { names = slices.Sorted(maps.Keys(objects)) })
	matches := regexp.MustCompile(pattern).MatchString
	return slices.DeleteFunc(names, func(name string) bool { return !matches(name) })
}

func (c archiveCluster) loseLast(pattern string) {
	name := slices.Max(c.objects(pattern))
	c.s3.Edit(func(objects map[string][]byte) { delete(objects, name) })
}

func (c archiveCluster) denyPuts(suffix, code string) {
	c.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
		denied := r.Method == http.MethodPut && strings.HasSuffix(key, suffix)
		if denied {
			s3test.Error(w, http.StatusForbidden, code)
		}
		return denied
	})
}

func wantErrorWith(t *testing.T, what string, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("%s: %v, want %q", what, err, text)
	}
}

func TestABackupARestoreAndAStandbyAgreeAboutEachStorageError(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 1, nil), storage.startCluster(t, "s", 1, 1, nil)
		source.startArchive(continuousSchedule())
		standby.procs[0].mustRestore(&pb.RestoreRequest{Url: s3URL, Follow: true})
		for _, c := range []struct {
			status     int
			name, says string
			code       codes.Code
		}{
			{http.StatusForbidden, "AccessDenied", "their permissions", codes.InvalidArgument},
			{http.StatusForbidden, "InvalidAccessKeyId", "InvalidAccessKeyId", codes.InvalidArgument},
			{http.StatusNotFound, "NoSuchBucket", "create it first", codes.InvalidArgument},
			{http.StatusForbidden, "QuotaExceeded", "raise the quota", codes.FailedPrecondition},
			{http.StatusInternalServerError, "InternalError", ": refused", codes.Unknown},
		} {
			storage.s3.SetHook(func(w http.ResponseWriter, _ *http.Request, _ string) bool {
				s3test.Error(w, c.status, c.name)
				return true
			})
			_, ofBackup := source.procs[0].member().backups.CreateBackup(testContext(t), &pb.CreateBackupRequest{Spec: &pb.BackupSpec{Url: s3URL}})
			_, ofRestore := source.procs[0].tryRestore(&pb.RestoreRequest{Url: s3URL, ToPrefix: []byte("r/")})
			_, ofStandby := standby.admin.Promote(testContext(t), false)
			for _, err := range []error{ofBackup, ofRestore, ofStandby} {
				wantErrorWith(t, c.name, err, c.says)
			}
			if status.Code(ofBackup) != c.code || status.Code(ofRestore) != c.code {
				t.Errorf("%s: %v and %v, want %s", c.name, ofBackup, ofRestore, c.code)
			}
		}
	})
}

// Rules H12 and H14.
func TestAHoleIsReportedUntilTheArchiveHasANewBase(t *testing.T) {
	for name, pattern := range map[string]string{"changes": `\.changes$`, "the last index": "/rounds/", "rows": `\.rows$`} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
			c.put(0, "a", "in the backup")
			first := c.startArchive(continuousSchedule())
			at := fmt.Sprint(backup.Timeline(first.Timeline), "/", c.awaitPoint().Round)
			c.denyPuts("manifest.json", "AccessDenied")
			c.loseLast(pattern)
			if verified := testutil.Result(c.admin.VerifyBackup(testContext(t), s3URL, "", nil))(t); len(verified.Problems) == 0 {
				t.Errorf("verified: %v", verified)
			}
			for _, dryRun := range []bool{true, false} {
				_, err := c.procs[0].tryRestore(&pb.RestoreRequest{Url: s3URL, At: at, ToPrefix: []byte("r/"), DryRun: dryRun})
				if rows := c.scan("r/"); err == nil || len(rows) > 0 {
					t.Errorf("the restore (dry run: %t) has written %v: %v", dryRun, rows, err)
				}
			}
			c.awaitStatus("the hole", func(s *pb.BackupCatalog) bool { return strings.Contains(s.Archive.Error, "cannot be restored") })
			if c.procs[0].member().backups.Trouble() == nil || c.total("shardd_backup_archive_failing") != 1 {
				t.Error("health or the alert misses the hole")
			}
			c.s3.SetHook(nil)
			time.Sleep(time.Minute)
			if a := c.awaitPoint(); a.Timeline != first.Timeline || a.Error != "" || len(a.Warnings) != 1 {
				t.Errorf("after the new base: %v", a)
			}
			c.wantRestored("latest", "r/", c.scan("k"))
		})
	}
}

func TestARoundReusesTheUploadsOfOneThatHasFailed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		c.startArchive(continuousSchedule())
		before := len(c.objects("changes$"))
		c.denyPuts(".state", "AccessDenied")
		c.put(0, "a", "uploaded once")
		time.Sleep(10 * time.Second)
		if added := len(c.objects("changes$")) - before; added != 1 {
			t.Errorf("one write has made %d files", added)
		}
		c.s3.SetHook(nil)
		c.awaitPoint()
		c.wantRestored("latest", "r/", c.scan("k"))
	})
}

// Only a leader knows the unresolved batches of a cut, so it has to pass them on if it cannot write.
func TestAnAvoidedLeaderStillGivesItsUnresolvedBatches(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		var broken atomic.Bool
		c := storage.startCluster(t, "p", 3, 3, func(cfg *Config) {
			name := cfg.Labels["name"]
			cfg.Settings.Backup = backup.WithS3Transport(storage.access, roundTripFunc(func(r *http.Request) (*http.Response, error) {
				if name == "p2" && broken.Load() {
					return nil, errors.New("no route")
				}
				return storage.s3.RoundTrip(r)
			}))
		})
		for shard, to := range []*proc{c.procs[0], c.procs[2], c.procs[2], c.procs[2]} {
			eventually(t, "the leader", func(ctx context.Context) error {
				_, err := c.admin.TransferLeader(ctx, uint64(shard+1), to.id(t))
				return err
			})
		}
		delayLinks(t, c.procs)
		defer c.runBank()()
		c.startArchive(continuousSchedule())
		broken.Store(true)
		c.awaitStatus("the warning", func(s *pb.BackupCatalog) bool { return len(s.Archive.Warnings) > 0 })
		for range 200 {
			a := c.awaitPoint()
			if r := testutil.Result(backup.ReadRound(testContext(t), c.storage(), backup.Timeline(a.Timeline), a.Round))(t); len(r.Overlay) > 0 {
				testutil.Result(c.restoreAt(fmt.Sprint(r.Timeline, "/", r.Number), "r/"))(t)
				wantBalance(t, c.scan("r/"))
				return
			}
		}
		t.Error("no restore point has unresolved batches")
	})
}

func TestAnArchiveKeepsToAKeyThatAllNodesHave(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage, files := newArchiveStorage(t), map[string]string{}
		storage.access.KeyFile = backupKeyFile(t, backupKey(1))
		c := storage.startCluster(t, "p", 3, 1, func(cfg *Config) {
			cfg.Settings.Backup.KeyFile = backupKeyFile(t, backupKey(1))
			files[cfg.Labels["name"]] = cfg.Settings.Backup.KeyFile
		})
		c.startArchive(continuousSchedule())
		testutil.WriteFile(t, files[leaderOf(t, c.procs, 1).name], backupKey(2)+backupKey(1))
		c.awaitStatus("the warning", func(s *pb.BackupCatalog) bool {
			return strings.Contains(fmt.Sprint(s.Archive.Warnings), "lacks the key")
		})
		a := c.awaitPoint()
		testutil.Result(backup.ReadRound(testContext(t), c.storage(), backup.Timeline(a.Timeline), a.Round))(t)
	})
}

func TestTheRoundsOfAUselessBaseAreDeleted(t *testing.T) {
	for _, how := range []string{"deleted at a full destination", "unreadable"} {
		runInVirtualTime(t, how, func(t *testing.T) {
			c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
			sc := continuousSchedule()
			sc.Cron = "@every 70s"
			first := c.startArchive(sc).Base
			for base := first; base == first; {
				base = c.awaitPoint().Base
			}
			if how == "unreadable" {
				name := c.objects(first + "/manifest")[0]
				c.s3.Edit(func(objects map[string][]byte) { objects[name] = []byte("damaged") })
				time.Sleep(75 * time.Second)
			} else {
				c.denyPuts("", "QuotaExceeded")
				c.wait(testutil.Result(c.admin.DeleteBackup(testContext(t), s3URL, first))(t).Id, pb.BackupState_BACKUP_STATE_DONE)
			}
			if left := c.objects("/00000000/"); len(left) > 0 {
				t.Errorf("%d objects of the first rounds are left", len(left))
			}
			c.wantRestored("latest", "r/", c.scan("k"))
		})
	}
}

func TestAnIdleStandbyListsNothingAndKeepsItsClient(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		var costly atomic.Int64
		source := storage.startCluster(t, "p", 1, 1, nil)
		standby := storage.startCluster(t, "s", 1, 1, func(cfg *Config) {
			cfg.Settings.Backup = backup.WithS3Transport(storage.access, roundTripFunc(func(r *http.Request) (*http.Response, error) {
				if query := r.URL.Query(); query.Has("list-type") || query.Has("location") {
					costly.Add(1)
				}
				return storage.s3.RoundTrip(r)
			}))
			cfg.Settings.Backup.S3Region = ""
		})
		source.startArchive(continuousSchedule())
		standby.procs[0].mustRestore(&pb.RestoreRequest{Url: s3URL, Follow: true})
		costly.Store(0)
		time.Sleep(5 * time.Minute)
		last := source.awaitPoint().Round
		standby.awaitStatus("the next write", func(s *pb.BackupCatalog) bool { return s.Standby.Cut >= last })
		if n := costly.Load(); n > 0 {
			t.Errorf("%d listings and requests for the region", n)
		}
	})
}

func TestFollowHasTheChecksOfARestore(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 1, nil), storage.startCluster(t, "s", 1, 1, nil).procs[0]
		testutil.Result(source.procs[0].admin().SetBalance(testContext(t), &pb.SetBalanceRequest{Limits: &pb.BalanceLimits{Operators: 7}}))(t)
		sc := continuousSchedule()
		sc.Spec.StartKey, sc.Spec.EndKey = nil, nil
		source.startArchive(sc)
		_, err := standby.tryRestore(&pb.RestoreRequest{Url: s3URL, Follow: true, Prefix: []byte("_etcd/typo/"), OnlyKeyspaces: true})
		wantErrorWith(t, "a mistyped keyspace", err, "does not exist")
		if notes := standby.mustRestore(&pb.RestoreRequest{Url: s3URL, Follow: true, Prefix: []byte("typo")}).Notes; len(notes) != 1 {
			t.Errorf("the notes about a mistyped prefix: %q", notes)
		}
		testutil.Result(standby.member().restores.Promote(testContext(t), &pb.PromoteRequest{}))(t)

		if plan := standby.mustRestore(&pb.RestoreRequest{Url: s3URL, Follow: true}).Plan; len(plan) != 2 {
			t.Errorf("the plan: %q", plan)
		}
		if again := standby.mustRestore(&pb.RestoreRequest{Url: s3URL, Follow: true, WithConfiguration: true}); len(again.ConfigurationChanges) != 1 {
			t.Errorf("a repetition with the configuration: %v", again)
		}
		_, err = standby.tryRestore(&pb.RestoreRequest{Url: s3URL, Follow: true, At: backup.Timeline(2).String()})
		wantErrorWith(t, "another timeline", err, "cannot change to another")
	})
}

func TestAPromotionThatNobodyHasWorkedOnLapses(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 1, nil), storage.startCluster(t, "s", 1, 1, nil)
		source.startArchive(continuousSchedule())
		standby.procs[0].mustRestore(&pb.RestoreRequest{Url: s3URL, Follow: true})
		source.procs[0].halt()
		storage.s3.SetHook(func(w http.ResponseWriter, _ *http.Request, _ string) bool { // the standby retries this for seconds
			s3test.Error(w, http.StatusServiceUnavailable, "SlowDown")
			return true
		})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, _ = standby.admin.Promote(ctx, false) // the status shows how far it has come
		standby.awaitStatus("the request", func(s *pb.BackupCatalog) bool { return s.Standby.Promote })
		standby.procs[0].kill(0, 1)
		storage.s3.SetHook(nil)
		time.Sleep(6 * time.Minute)
		standby.procs[0].start()
		standby.awaitStatus("the end of the request", func(s *pb.BackupCatalog) bool { return !s.Standby.Promote })
	})
}
