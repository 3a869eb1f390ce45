package node

import (
	"context"
	"encoding/binary"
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
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/test/s3test"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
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
			wantErrorWith(t, "health after the new base", c.procs[0].member().backups.Trouble(), "lost earlier times")
			c.startArchive(continuousSchedule())
			c.check(c.procs[0].member().backups.Trouble())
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

func TestFollowersShipForALeaderThatCannotWriteInALargerCluster(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		var broken atomic.Bool
		c := storage.startCluster(t, "p", 5, 10, func(cfg *Config) {
			name := cfg.Labels["name"]
			cfg.Settings.Backup = backup.WithS3Transport(storage.access, roundTripFunc(func(r *http.Request) (*http.Response, error) {
				if name == "p4" && broken.Load() {
					return nil, errors.New("no route")
				}
				return storage.s3.RoundTrip(r)
			}))
		})
		c.startArchive(continuousSchedule())
		broken.Store(true)
		newLedger(1).put(t, c.procs[0], 50, 10)
		c.wantRestored(timeOfPoint(c.awaitPoint()), "r/", c.scan("k"))
		leaders := c.procs[4].member().store.Census().Leaders
		if imaged := c.total(imageBytes); leaders == 0 || imaged > 0 {
			t.Errorf("the node leads %d shards, and the archive has %.0f bytes of images", leaders, imaged)
		}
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

func TestAPromotionShowsItsErrorUntilItSucceeds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 1, nil), storage.startCluster(t, "s", 1, 1, nil)
		p := source.procs[0]
		testutil.Result(source.admin.CreateKeyspace(testContext(t), &pb.CreateKeyspaceRequest{Name: testKeyspace}))(t)
		head := p.rowsBelow(p.locateKeyspace().Rows.HeadKey()[1:])[0]
		const laterLayout = 50
		p.writeRaw(wire.OpPut, head.Key, binary.AppendVarint(nil, laterLayout))
		schedule := continuousSchedule()
		schedule.Spec.StartKey, schedule.Spec.EndKey = nil, nil
		source.startArchive(schedule)
		standby.procs[0].mustRestore(&pb.RestoreRequest{Url: s3URL, Follow: true})

		_, err := standby.admin.Promote(testContext(t), false)
		wantErrorWith(t, "the promotion", err, "upgrade this node")
		for range 40 {
			time.Sleep(250 * time.Millisecond)
			if state := testutil.Result(standby.admin.BackupStatus(testContext(t)))(t).Standby; state.Error == "" {
				t.Fatalf("the status hides the error: %v", state)
			}
		}
		standby.procs[0].writeRaw(wire.OpPut, head.Key, head.Value)
		time.Sleep(100 * time.Millisecond) // an attempt that has read the old row may still record its error
		if state := testutil.Result(standby.admin.Promote(testContext(t), false))(t); state.Error != "" {
			t.Errorf("the error outlasts the promotion: %v", state)
		}
	})
}

// Rule H13.
func TestRepairsPushNoBackupOut(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, sc := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil), continuousSchedule()
		sc.Cron = "@every 3m"
		first, want := c.startArchive(sc), c.scan("k")
		for range sc.Keep {
			base, before := c.awaitPoint().Base, c.objects("changes$")
			c.awaitPoint()
			c.loseLast(slices.DeleteFunc(c.objects("changes$"), func(name string) bool { return slices.Contains(before, name) })[0])
			c.awaitStatus("the repair", func(s *pb.BackupCatalog) bool { return s.Archive.Base > base })
		}
		c.wantRestored(timeOfPoint(first), "r/", want)
		time.Sleep(time.Until(time.UnixMilli(int64(first.MomentMs)).Add(6*time.Minute + 10*time.Second)))
		if list := testutil.Result(c.admin.ListBackups(testContext(t), s3URL))(t); len(list) != 2 || list[0].Repair || list[0].InitMs == 0 {
			t.Errorf("after two more scheduled backups: %v", list)
		}
	})
}

// editRecord changes a record of the meta shard behind the back of its owner.
func editRecord[M proto.Message](c archiveCluster, key []byte, record M, edit func(M)) {
	meta := cluster.MetaKV{Router: c.procs[0].member().router}
	value, _, err := meta.Get(testContext(c.t), key)
	testutil.Must(c.t, err, proto.Unmarshal(value, record))
	edit(record)
	c.check(meta.Apply(testContext(c.t), []wire.Sub{{Code: wire.OpPut, Key: key, Value: testutil.Result(proto.Marshal(record))(c.t)}}))
}

// Rule H11.
func TestARecoveredClusterSucceedsTheRoundsThatItsCatalogHasMissed(t *testing.T) {
	for name, lag := range map[string]func(*pb.BackupCatalog){
		"the last round": func(c *pb.BackupCatalog) { c.Archive.Round-- },
		"all rounds":     func(c *pb.BackupCatalog) { c.Archive.Round = 0 },
		"the timeline":   func(c *pb.BackupCatalog) { c.Archive = nil },
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newArchiveStorage(t).startCluster(t, "p", 3, 1, nil)
			old := backup.Timeline(c.startArchive(continuousSchedule()).Timeline)
			c.s3.SetHook(denyAll)
			editRecord(c, placement.BackupsKey(), &pb.BackupCatalog{}, lag)
			c = c.loseQuorums()
			c.s3.SetHook(nil)
			c.awaitPoint()
			if resp, err := c.restoreAt("latest", "r/"); err != nil || !strings.Contains(fmt.Sprint(resp.Notes), old.String()) {
				t.Errorf("the restore must pass over %s with a note: %v, %v", old, resp, err)
			}
		})
	}
}

func TestASilentSeedIsReportedAsDead(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "s", 1, 1, nil)
		editRecord(c, placement.StandbyKey(), &pb.ReplayState{}, func(s *pb.ReplayState) {
			s.Url, s.Phase, s.Heartbeat = s3URL, pb.StandbyPhase_STANDBY_PHASE_SEEDING, 1
		})
		time.Sleep(time.Minute)
		if s := testutil.Result(c.admin.BackupStatus(testContext(t)))(t).Standby; s.Error == "" {
			t.Errorf("after a silent minute: %v", s)
		}
	})
}

func TestFailedRetentionIsRetriedAfterAMinute(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		keep := func(n uint32, cron string) {
			testutil.Result(c.admin.SetBackupSchedule(testContext(t), &pb.BackupSchedule{Name: "s", Cron: cron, Keep: n, Spec: &pb.BackupSpec{Url: s3URL}}))(t)
			time.Sleep(15 * time.Second)
		}
		keep(2, "@every 10s")
		c.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
			return r.Method == http.MethodDelete && denyAll(w, r, key)
		})
		keep(1, "@daily")
		c.s3.SetHook(nil)
		before := c.objects("manifest")
		time.Sleep(time.Minute)
		if after := c.objects("manifest"); len(before) != 2 || len(after) != 1 {
			t.Errorf("%q have become %q", before, after)
		}
	})
}

// Rule H10.
func TestAnOriginalWhoseRoundsFailRespondsToAQuery(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		c.startArchive(continuousSchedule())
		c.denyPuts(".changes", "AccessDenied")
		c.put(0, "a", "not shipped")
		a := c.awaitStatus("the failure", func(s *pb.BackupCatalog) bool { return s.Archive.Error != "" }).Archive
		c.check(backup.Query(testContext(t), c.storage(), backup.Timeline(a.Timeline), a.Round))
		c.awaitStatus("the response", func(s *pb.BackupCatalog) bool {
			return s.Archive.StoredRound > a.Round && s.Archive.MomentMs == a.MomentMs
		})
		c.s3.SetHook(nil)
		c.awaitPoint()
		c.wantRestored("latest", "r/", c.scan("k"))
	})
}

// Rule B3.
func TestACopyFindsNoGarbageWhileItsOriginalRunsABackup(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, spec := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil), &pb.BackupSpec{Url: s3URL, Incremental: true}
		c.put(0, "a", "in both backups")
		base := c.wait(testutil.Result(c.admin.CreateBackup(testContext(t), spec))(t).Id, pb.BackupState_BACKUP_STATE_DONE).Id
		c.denyPuts("manifest.json", "OperationAborted") // which is retried
		running := testutil.Result(c.admin.CreateBackup(testContext(t), spec))(t).Id
		time.Sleep(12 * time.Second)
		s := c.storage()
		owner := testutil.Result(backup.Owner(t.Context(), s, base))(t)
		c.check(backup.DeleteManifest(t.Context(), s, base))
		for _, ids := range [][2]string{{"", base}, {"", running}, {running, running}} {
			if _, err := backup.FindGarbage(t.Context(), s, owner, ids[0], ids[1], time.Now()); !errors.Is(err, backup.ErrBusy) {
				t.Errorf("the garbage of %q: %v", ids, err)
			}
		}
		garbage, found := testutil.Result(backup.FindGarbage(t.Context(), s, owner, "", running, time.Now().Add(time.Hour)))(t), errors.New("found")
		if err := garbage.Each(t.Context(), func(string) error { return found }); !errors.Is(err, found) {
			t.Errorf("an old heartbeat holds the garbage: %v", err)
		}
		c.procs[0].kill(0, 1)
		c.denyPuts("manifest.json", "AccessDenied")
		c.procs[0].start()
		c.wait(running, pb.BackupState_BACKUP_STATE_FAILED)
		if left := c.objects(running); len(left) > 0 {
			t.Errorf("the heartbeat of a dead coordinator has kept %q", left)
		}
	})
}

// Rule B3. A job that was queued when the cluster was copied has its first run in both clusters.
func TestACancelledJobSparesTheFilesOfItsTwin(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		c.put(0, "a", "in the backup")
		c.denyPuts("progress.json", "OperationAborted") // which is retried
		id, s := testutil.Result(c.admin.CreateBackup(testContext(t), &pb.BackupSpec{Url: s3URL}))(t).Id, c.storage()
		time.Sleep(time.Second)
		testutil.Result(backup.WriteHeartbeat(t.Context(), s, id, time.Now()))(t)
		testutil.Result(c.procs[0].member().backups.CancelBackup(testContext(t), &pb.CancelBackupRequest{Id: id}))(t)
		time.Sleep(5 * time.Second)
		testutil.Result(backup.WriteHeartbeat(t.Context(), s, id, time.Now()))(t)
		c.wait(id, pb.BackupState_BACKUP_STATE_CANCELLED)
		if len(c.objects(`\.rows$`)) == 0 {
			t.Error("the rows were deleted although another cluster runs the backup")
		}
	})
}

func TestWhileBackupsFailOnlyAFullDestinationLosesGoodOnes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		sc := &pb.BackupSchedule{Name: "s", Cron: "@every 10s", Keep: 3, Spec: &pb.BackupSpec{Url: s3URL}}
		c.put(0, "a", "")
		testutil.Result(c.admin.SetBackupSchedule(testContext(t), sc))(t)
		time.Sleep(25 * time.Second)
		for _, step := range []struct {
			refusal string
			keep    uint32
			want    int
		}{{"AccessDenied", 2, 3}, {"QuotaExceeded", 2, 2}, {"AccessDenied", 1, 2}} {
			c.denyPuts(".rows", step.refusal)
			c.awaitStatus("a failure", func(s *pb.BackupCatalog) bool { return strings.Contains(s.Schedules[0].LastError, step.refusal) })
			sc.Keep = step.keep
			testutil.Result(c.admin.SetBackupSchedule(testContext(t), sc))(t)
			time.Sleep(15 * time.Second)
			if left := c.objects("manifest"); len(left) != step.want {
				t.Fatalf("%+v leaves %q", step, left)
			}
		}
	})
}

// Rule H13.
func TestATimelineExpiresOnlyIfItsScheduleContinuesIt(t *testing.T) {
	for name, tc := range map[string]struct {
		end                         string
		continuous, forgotten, kept bool
	}{
		"no longer continuous": {end: "l"},
		"a wider range":        {end: "m", continuous: true},
		"a narrower range":     {end: "k5", continuous: true, kept: true},
		"old disks":            {end: "l", forgotten: true, kept: true},
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c, sc := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil), continuousSchedule()
			old := c.startArchive(sc)
			sc.Cron = "@every 20s"
			sc.Spec.EndKey = []byte(tc.end)
			sc.Continuous = tc.continuous
			testutil.Result(c.admin.SetBackupSchedule(testContext(t), sc))(t)
			c.awaitStatus("the recorded end", func(s *pb.BackupCatalog) bool { return s.PastTimelines[0].TriesLeft == 0 })
			if tc.forgotten {
				editRecord(c, placement.BackupsKey(), new(pb.BackupCatalog), func(s *pb.BackupCatalog) { s.PastTimelines = nil })
			}
			timeline := backup.Timeline(old.Timeline).String()
			c.wantRestored(timeline, "r/", c.scan("k"))
			time.Sleep(45 * time.Second)
			for _, pattern := range []string{timeline, old.Base + "/manifest"} {
				if left := c.objects(pattern); (len(left) > 0) != tc.kept {
					t.Errorf("of %s, %q are left", pattern, left)
				}
			}
		})
	}
}

func TestVerifyNoticesALostArchive(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		other, c := storage.startCluster(t, "o", 1, 1, nil), storage.startCluster(t, "p", 1, 1, nil)
		backUp := func(c archiveCluster) {
			c.wait(testutil.Result(c.admin.CreateBackup(testContext(t), &pb.BackupSpec{Url: s3URL}))(t).Id, pb.BackupState_BACKUP_STATE_DONE)
		}
		verify := func(c archiveCluster, url, id string, problems int, warns bool) {
			t.Helper()
			resp := testutil.Result(c.admin.VerifyBackup(testContext(t), url, id, nil))(t)
			if len(resp.Problems) != problems || (resp.Warning != "") != warns {
				t.Errorf("got the problems %q and the warning %q", resp.Problems, resp.Warning)
			}
		}
		backUp(other)
		time.Sleep(time.Second) // ids are times
		base := c.startArchive(continuousSchedule()).Base
		c.awaitPoint()
		verify(c, s3URL, "", 0, false)
		_, err := other.admin.VerifyBackup(testContext(t), s3URL, "", nil)
		wantErrorWith(t, "verify in another cluster", err, "different clusters")
		_, err = other.procs[0].tryRestore(&pb.RestoreRequest{Url: s3URL, Follow: true})
		wantErrorWith(t, "a standby", err, "different clusters")

		c.loseLast("/rounds/")
		verify(c, s3URL+"/", "", 1, false)
		for range c.objects("archive/") {
			c.loseLast("archive/")
		}
		verify(c, s3URL, "", 1, true)
		verify(other, s3URL, base, 0, true)
		backUp(c)
		verify(c, s3URL, "", 0, true)
	})
}
