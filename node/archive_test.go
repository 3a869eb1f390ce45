package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/s3test"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
)

// archiveCluster is a cluster with an S3 service in memory. Its archive covers the keys that begin with k, unless a test says otherwise.
type archiveCluster struct {
	*backupCluster
	s3     *s3test.Server
	access backup.Access
}

func newArchiveStorage(t *testing.T) archiveCluster {
	s3, keys := new(s3test.Server), filepath.Join(t.TempDir(), "keys")
	s3test.WriteKeys(t, keys, "FIRST")
	return archiveCluster{s3: s3, access: backup.WithS3Transport(backup.Access{S3Endpoint: "http://s3.test", S3Region: "test", S3CredentialsFile: keys}, s3)}
}

// startCluster starts another cluster with the same storage.
func (c archiveCluster) startCluster(t *testing.T, name string, nodes, shards int, tune func(*Config)) archiveCluster {
	var procs []*proc
	for i := range nodes {
		p := newProc(t, fmt.Sprint(name, i))
		p.tune = func(cfg *Config) {
			cfg.Settings.Backup, cfg.Settings.ArchiveInterval = c.access, time.Second
			if tune != nil {
				tune(cfg)
			}
		}
		procs = append(procs, p.start())
	}
	initAll(t, procs[0], procs, shards)
	return c.connect(t, procs)
}

func (c archiveCluster) connect(t *testing.T, procs []*proc) archiveCluster {
	c.backupCluster = &backupCluster{t: t, procs: procs, rows: map[string]string{}}
	c.admin = testutil.Result(admin.Open(addrs(procs), inMemory(t)))(t)
	c.db = testutil.Result(openDB(testContext(t), t, addrs(procs)))(t)
	t.Cleanup(func() { testutil.Must(t, c.admin.Close(), c.db.Close()) })
	return c
}

func continuousSchedule() *pb.BackupSchedule {
	return &pb.BackupSchedule{
		Name: "prod", Cron: "@daily", Keep: 2, Continuous: true, Spec: &pb.BackupSpec{Url: s3URL, StartKey: []byte("k"), EndKey: []byte("l"), Incremental: true},
	}
}

func (c archiveCluster) startArchive(sc *pb.BackupSchedule) *pb.ArchiveState {
	c.t.Helper()
	testutil.Result(c.admin.SetBackupSchedule(testContext(c.t), sc))(c.t)
	return c.awaitPoint()
}

func (c archiveCluster) awaitStatus(what string, holds func(*pb.BackupCatalog) bool) (catalog *pb.BackupCatalog) {
	c.t.Helper()
	eventually(c.t, what, func(ctx context.Context) (err error) {
		if catalog, err = c.admin.BackupStatus(ctx); err == nil && !holds(catalog) {
			err = fmt.Errorf("archive %v, standby %v, jobs %v", catalog.Archive, catalog.Standby, catalog.Jobs)
		}
		return err
	})
	return catalog
}

// awaitPoint waits for a restore point that has all writes so far. It writes a row, because an idle cluster makes few points.
func (c archiveCluster) awaitPoint() *pb.ArchiveState {
	c.t.Helper()
	for {
		time.Sleep(2 * time.Millisecond) // the time of a point is rounded up
		since := uint64(time.Now().UnixMilli())
		c.put(0, "tick", "")
		point := c.awaitStatus("a restore point", func(s *pb.BackupCatalog) bool {
			return s.Archive.GetBase() != "" && s.Archive.MomentMs > since && s.Archive.StoredRound == s.Archive.Round
		}).Archive
		// A point from the millisecond of the write may or may not have it. If it has, the cluster is idle, and no other point follows.
		if point.MomentMs > since+1 {
			return point
		}
	}
}

func (c archiveCluster) storage() backup.Storage {
	s := testutil.Result(backup.Open(s3URL, c.access))(c.t)
	c.t.Cleanup(func() { s.Close() })
	return s
}

// scan returns the rows with a prefix, under keys that have k in its place.
func (c archiveCluster) scan(prefix string) map[string]string {
	c.t.Helper()
	rows := map[string]string{}
	for row, err := range c.db.Prefix([]byte(prefix)).Scan(testContext(c.t), client.WithExpiry()) {
		c.check(err)
		rows["k"+strings.TrimPrefix(string(row.Key), prefix)] = string(row.Value)
		if !row.Expires.IsZero() {
			rows["expiry of k"+strings.TrimPrefix(string(row.Key), prefix)] = row.Expires.UTC().String()
		}
	}
	return rows
}

func (c archiveCluster) restoreAt(at, to string) (*pb.RestoreResponse, error) {
	return c.admin.Restore(testContext(c.t), &pb.RestoreRequest{Url: s3URL, At: at, Prefix: []byte("k"), ToPrefix: []byte(to)}, nil)
}

func (c archiveCluster) wantRestored(at, to string, want map[string]string) {
	c.t.Helper()
	testutil.Result(c.restoreAt(at, to))(c.t)
	wantRows(c.t, "the restore to "+at, c.scan(to), want)
}

func wantRows(t *testing.T, what string, got, want map[string]string) {
	t.Helper()
	for _, key := range slices.Sorted(maps.Keys(want)) {
		if value, ok := got[key]; !ok || value != want[key] {
			t.Fatalf("%s: %q is %.20q (%t), want %.20q", what, key, value, ok, want[key])
		}
	}
	if len(got) != len(want) {
		t.Fatalf("%s has the keys %q, want %q", what, slices.Sorted(maps.Keys(got)), slices.Sorted(maps.Keys(want)))
	}
}

func (c archiveCluster) total(metric string) (sum float64) {
	for _, p := range c.procs {
		sum += testutil.Sum(c.t, p.n.reg, metric)
	}
	return sum
}

func denyAll(w http.ResponseWriter, _ *http.Request, _ string) bool {
	s3test.Error(w, http.StatusForbidden, "AccessDenied")
	return true
}

func denyChanges(w http.ResponseWriter, r *http.Request, key string) bool {
	return r.Method == http.MethodGet && strings.HasSuffix(key, ".changes") && denyAll(w, r, key)
}

const imageBytes = "shardd_backup_archive_image_bytes_total"

func timeOfPoint(s *pb.ArchiveState) string {
	return time.UnixMilli(int64(s.MomentMs)).UTC().Format(backup.TimeLayout)
}

// writeAtRandom makes all kinds of writes to four shards.
func (c archiveCluster) writeAtRandom(rng *rand.Rand, n int) {
	c.t.Helper()
	key := func() []byte { return fmt.Appendf(nil, "k%03d-%d", rng.IntN(4), rng.IntN(10)) }
	for range n {
		b, value := new(client.Batch), []byte(strings.Repeat(fmt.Sprint(rng.IntN(1000)), 1+rng.IntN(2)*300))
		switch rng.IntN(8) {
		case 0:
			b.Delete(key())
		case 1:
			lo := key()
			b.DeleteRange(lo, append(lo[:4:4], '~')).Put(lo, value)
		case 2:
			b.PutWith(key(), value, client.TTL(time.Hour))
		case 3:
			b.Append(key(), value).Put(key(), value).Delete(key())
		default:
			b.Put(key(), value)
		}
		eventually(c.t, "a write", func(ctx context.Context) error {
			_, err := c.db.All().Batch(ctx, b)
			return err
		})
	}
}

func TestAnArchiveRestoresEachTimeAcrossSplitsMergesAndCrashes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage, seed := newArchiveStorage(t), startSeed(t)
		storage.access.KeyFile = backupKeyFile(t, backupKey(1))
		c, rng := storage.startCluster(t, "p", 3, 4, nil), rand.New(rand.NewPCG(uint64(seed), 1))
		c.writeAtRandom(rng, 20)
		first := c.startArchive(continuousSchedule())
		states := map[string]map[string]string{}
		for _, event := range []func(){
			func() { splitAt(t, c.procs, []uint64{100}, "k001-5") },
			func() { mergeFirst(t, c.procs[0]) },
			func() { testutil.WriteFile(t, storage.access.KeyFile, backupKey(2)+backupKey(1)) },
			func() {
				for _, p := range c.procs {
					p.kill(0, seed)
				}
				for _, p := range c.procs {
					p.start()
				}
			},
		} {
			c.writeAtRandom(rng, 15)
			event()
			c.writeAtRandom(rng, 15)
			states[timeOfPoint(c.awaitPoint())] = c.scan("k")
			time.Sleep(2 * time.Millisecond)
		}
		for i, at := range slices.Sorted(maps.Keys(states)) {
			c.wantRestored(at, fmt.Sprint("r", i, "/"), states[at])
		}
		if n := c.total(imageBytes); n > 0 {
			t.Errorf("%g bytes of images, although no change was lost", n)
		}
		verified := testutil.Result(c.admin.VerifyBackup(testContext(t), s3URL, "", nil))(t)
		if len(verified.Problems) > 0 || verified.Archive.GetRound() < first.Round+4 {
			t.Errorf("verified: %v", verified)
		}
		for at, says := range map[string]string{
			"1999-01-01T00:00:00Z": "before the oldest restore point", "2040-01-01T00:00:00Z": "after the newest restore point",
			"2000-01-01 00:00": "no time zone", backup.Timeline(first.Timeline).String() + "/9999": "ends with round",
		} {
			if _, err := c.restoreAt(at, "none/"); err == nil || !strings.Contains(err.Error(), says) {
				t.Errorf("restore to %s: %v, want %q", at, err, says)
			}
		}
	})
}

func TestAnArchiveOutlastsAnOutageOfItsDestination(t *testing.T) {
	for name, limit := range map[string]uint64{"within the disk limit": 0, "beyond the disk limit": 1 << 20} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newArchiveStorage(t).startCluster(t, "p", 1, 2, func(cfg *Config) { cfg.Settings.ArchiveDiskBytes = limit })
			c.put(1, "deleted", "soon")
			before := c.startArchive(continuousSchedule())
			c.s3.SetHook(denyAll)
			c.check(c.db.All().Delete(testContext(t), []byte("k001-deleted")))
			for i := range 50 {
				c.put(i%2, fmt.Sprint(i%10), strings.Repeat(fmt.Sprint(i%7), 256<<10))
				time.Sleep(500 * time.Millisecond)
			}
			kept := c.total("shardd_backup_archive_kept_bytes")
			if limit == 0 && kept < 2<<20 || limit > 0 && kept > float64(limit) {
				t.Errorf("%g bytes are kept, with a limit of %d", kept, limit)
			}
			c.awaitStatus("the error", func(s *pb.BackupCatalog) bool { return s.Archive.Error != "" })
			if err := c.procs[0].member().backups.Trouble(); err == nil {
				t.Error("the health check has no finding")
			}
			c.s3.SetHook(nil)
			after := c.awaitPoint()
			c.wantRestored("latest", "r/", c.scan("k"))
			if imaged := c.total(imageBytes) > 0; imaged != (limit > 0) || after.Timeline != before.Timeline {
				t.Errorf("images: %t; timelines %x and %x", imaged, before.Timeline, after.Timeline)
			}
			during := time.UnixMilli(int64(before.MomentMs)).Add(10 * time.Second).UTC().Format(time.RFC3339)
			if _, err := c.restoreAt(during, "gap/"); err == nil || !strings.Contains(err.Error(), "has a gap") {
				t.Errorf("restore into the outage: %v", err)
			}
			eventually(t, "the release of all but the segment that later records may refer to", func(context.Context) error {
				if kept := c.total("shardd_backup_archive_kept_bytes"); kept > 1<<20 {
					return fmt.Errorf("%g bytes are kept", kept)
				}
				return nil
			})
		})
	}
}

func TestAnArchiveHasTheRowsOfARestore(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 2, nil)
		c.put(1, "a", "first")
		at := timeOfPoint(c.startArchive(continuousSchedule()))
		want := c.scan("k")
		c.check(c.db.Prefix([]byte("k")).DeleteAll(testContext(t)))
		c.wantRestored(at, "k", want) // into the archive's own range, by an ingestion
		c.awaitPoint()
		c.wantRestored("latest", "r/", want)
	})
}

func TestRetentionDeletesTheRoundsThatNoBackupNeeds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		sc := continuousSchedule()
		sc.Cron = "@every 20s"
		first := c.startArchive(sc)
		for i := 0; c.awaitPoint().Round < 125; i++ {
			c.put(0, fmt.Sprint(i), "x")
		}
		timeline := backup.Timeline(first.Timeline)
		if _, err := backup.ReadRound(testContext(t), c.storage(), timeline, 63); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("round 63: %v", err)
		}
		list := testutil.Result(c.admin.ListBackups(testContext(t), s3URL))(t)
		oldest := list[0].Restorable[0]
		testutil.Result(c.restoreAt(time.UnixMilli(oldest.FromMs).UTC().Format(backup.TimeLayout), "oldest/"))(t)
		c.wantRestored("latest", "r/", c.scan("k"))
		if _, err := c.restoreAt(timeOfPoint(first), "none/"); err == nil || !strings.Contains(err.Error(), "before the oldest") {
			t.Errorf("restore to a deleted point: %v", err)
		}

		c.check(c.admin.RemoveBackupSchedule(testContext(t), sc.Name))
		time.Sleep(2 * time.Minute)
		eventually(t, "the end of the recording", func(context.Context) error {
			if r := c.procs[0].n.eng.Recording(); r != nil {
				return fmt.Errorf("%+v", r)
			}
			return nil
		})
	})
}

func TestTheLastBaseStaysUntilItIsReplacedOrDeletedWithItsArchive(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		sc := continuousSchedule()
		sc.Cron, sc.Keep = "@every 20s", 1
		c.startArchive(sc)
		c.put(0, "a", "archived")
		timeline := backup.Timeline(c.awaitPoint().Timeline)
		c.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
			return r.Method == http.MethodPut && strings.Contains(key, "archive/") && denyAll(w, r, key)
		})
		time.Sleep(2 * time.Minute) // backups go on, but none of them becomes a base
		c.wantRestored(timeline.String(), "r/", c.scan("k"))

		c.s3.SetHook(nil)
		c.check(c.admin.RemoveBackupSchedule(testContext(t), sc.Name))
		c.awaitStatus("the end of the jobs", func(s *pb.BackupCatalog) bool {
			return !slices.ContainsFunc(s.Jobs, func(j *pb.BackupJob) bool { return j.EndedMs == 0 })
		})
		for _, b := range testutil.Result(c.admin.ListBackups(testContext(t), s3URL))(t) {
			c.wait(testutil.Result(c.admin.DeleteBackup(testContext(t), s3URL, b.Id))(t).Id, pb.BackupState_BACKUP_STATE_DONE)
		}
		if left := testutil.Result(backup.Timelines(testContext(t), c.storage()))(t); len(left) > 0 {
			t.Errorf("the timelines %v have outlived their backups", left)
		}
	})
}

// runBank moves money between accounts in different shards until stop is called. Each transfer also counts itself.
func (c archiveCluster) runBank() (stop func()) {
	ctx, cancel := context.WithCancel(c.t.Context())
	var wg sync.WaitGroup
	for worker := range 2 {
		wg.Go(func() {
			for n := 0; ctxutil.Sleep(ctx, 40*time.Millisecond); n++ {
				account := func(shard int) []byte { return fmt.Appendf(nil, "k%03d-account%d", shard%3, worker) }
				_, _ = c.db.All().Batch(ctx, new(client.Batch).Add(account(n), int64(n)).Add(account(n+1), int64(-n))) // the sum holds either way
			}
		})
	}
	return func() {
		cancel()
		wg.Wait()
	}
}

func wantBalance(t *testing.T, rows map[string]string) {
	t.Helper()
	sum, accounts := 0, 0
	for key, value := range rows {
		if n, err := strconv.Atoi(value); err == nil && strings.Contains(key, "account") {
			sum, accounts = sum+n, accounts+1
		}
	}
	if sum != 0 || accounts != 6 {
		t.Errorf("%d accounts sum up to %d: %v", accounts, sum, rows)
	}
}

// Rules H1 and H3. The bank goes on while the archive writes an image, and after that.
func TestARestorePointHasTheBatchesThatAreNotResolvedYet(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 3, 3, func(cfg *Config) { cfg.Settings.ArchiveDiskBytes = 1 })
		delayLinks(t, c.procs)
		stop := c.runBank()
		defer stop()
		first := c.startArchive(continuousSchedule())
		c.s3.SetHook(denyAll)
		for i := range 40 { // so that all nodes drop changes of every shard
			c.put(i%3, "large", strings.Repeat("x", 256<<10))
		}
		c.s3.SetHook(nil)
		var checked []*backup.Round
		chain := backup.Chain{Timeline: backup.Timeline(first.Timeline), Round: first.Round}
		for overlays := 0; overlays < 2 && len(checked) < 10; {
			c.check(chain.Follow(testContext(t), c.storage(), c.awaitPoint().Round, func(r *backup.Round) error {
				if overlays += len(r.Overlay); r.Point().Round == r.Number && (len(r.Overlay) > 0 || len(checked) < 2) {
					checked = append(checked, r)
				}
				return nil
			}))
		}
		stop()
		if c.total(imageBytes) == 0 {
			t.Error("there was no image")
		}
		for i, r := range checked {
			testutil.Result(c.restoreAt(fmt.Sprint(r.Timeline, "/", r.Number), fmt.Sprint("r", i, "/")))(t)
			wantBalance(t, c.scan(fmt.Sprint("r", i, "/")))
		}
	})
}

type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

// Rule H5.
func TestADeposedCoordinatorCommitsNoRound(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		var armed atomic.Bool
		held, release := make(chan struct{}), make(chan struct{})
		storage.access = backup.WithS3Transport(storage.access, roundTripFunc(func(r *http.Request) (*http.Response, error) {
			if r.Method == http.MethodPut && strings.HasSuffix(r.URL.Path, ".state") && armed.CompareAndSwap(true, false) {
				close(held)
				<-release
			}
			return storage.s3.RoundTrip(r)
		}))
		c := storage.startCluster(t, "p", 3, 1, nil)
		first := c.startArchive(continuousSchedule())
		armed.Store(true)
		c.put(0, "a", "in the held round")
		<-held
		old := leaderOf(t, c.procs, 1)
		eventually(t, "another coordinator", func(ctx context.Context) error {
			_, err := old.admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: 1, ToNode: 1 + old.id(t)%3})
			return err
		})
		c.put(0, "b", "only in the round of the new coordinator")
		c.awaitPoint()
		close(release)
		c.put(0, "c", "later")
		if last := c.awaitPoint(); last.Timeline != first.Timeline {
			t.Errorf("the timeline has changed: %v", last)
		}
		c.wantRestored("latest", "r/", c.scan("k"))
	})
}

func TestAnInterruptedReplayServesNoRowsUntilAnyCallerFinishesIt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 3, 2, nil)
		c.put(0, "a", "in the backup")
		c.startArchive(continuousSchedule())
		c.put(1, "b", "in the archive")
		at := timeOfPoint(c.awaitPoint())
		c.s3.SetHook(denyChanges)
		req := &pb.RestoreRequest{Url: s3URL, At: at, Prefix: []byte("k"), ToPrefix: []byte("r/"), Token: "first"}
		if last, err := c.procs[0].restoreUntil(req, func(p *pb.RestoreResponse) bool { return p.Phase == "replaying" }); err == nil || last.GetPhase() != "replaying" {
			t.Fatalf("the restore has ended with %v: %v", last, err)
		}
		c.s3.SetHook(nil)
		_, err := c.db.All().Get(testContext(t), []byte("r/000-a"))
		wantErrorWith(t, "a row of the base", err, "restore of these keys is not finished")
		req.Token = "second"
		c.procs[1].mustRestore(req)
		wantRows(t, "the resumed restore", c.scan("r/"), c.scan("k"))
	})
}

func TestAStandbyServesNoReadsBeforeItsFirstRestorePoint(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 1, nil), storage.startCluster(t, "s", 1, 1, nil)
		source.put(0, "a", "in the backup")
		source.startArchive(continuousSchedule())
		source.put(0, "b", "in the archive")
		source.awaitPoint()
		storage.s3.SetHook(denyChanges)
		follow := &pb.RestoreRequest{Url: s3URL, Follow: true}
		_, _ = standby.procs[0].restoreUntil(follow, func(p *pb.RestoreResponse) bool { return p.Phase == "replaying" })
		_, err := standby.db.All().Get(testContext(t), []byte("k000-a"))
		wantErrorWith(t, "a row of the base", err, "restore of these keys is not finished")
		storage.s3.SetHook(nil)
		standby.awaitStatus("the end of the error", func(s *pb.BackupCatalog) bool { return s.Standby.Error == "" })
		standby.procs[0].mustRestore(follow)
		wantRows(t, "the standby", standby.scan("k"), source.scan("k"))
	})
}

func TestAStandbyTakesOverAfterTheLossOfItsSource(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 3, 3, nil), storage.startCluster(t, "s", 3, 2, nil)
		delayLinks(t, source.procs)
		stop := source.runBank()
		defer stop()
		source.startArchive(continuousSchedule())
		ctx, follow := testContext(t), &pb.RestoreRequest{Url: s3URL, Follow: true}
		if _, err := source.admin.Restore(ctx, follow, nil); err == nil || !strings.Contains(err.Error(), "cannot follow it") {
			t.Errorf("the source follows itself: %v", err)
		}
		if _, err := standby.admin.Promote(ctx, false); !errors.Is(err, admin.ErrConflict) {
			t.Errorf("promotion without a standby: %v", err)
		}
		testutil.Result(standby.admin.Restore(ctx, follow, nil))(t)
		splitAt(t, standby.procs, []uint64{100}, "k002-x")
		mergeFirst(t, standby.procs[0])
		for _, b := range []*client.Batch{
			new(client.Batch).Put([]byte("k000"), nil), new(client.Batch).Delete([]byte("k002-y")), new(client.Batch).Put([]byte("a"), nil).Put([]byte("k002-y"), nil),
		} {
			if _, err := standby.db.All().Batch(ctx, b); !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "backup promote") {
				t.Errorf("a write to the standby: %v", err)
			}
		}
		testutil.Result(standby.db.All().Put(ctx, []byte("outside"), nil))(t)
		leader := leaderOf(t, standby.procs, 1)
		leader.kill(0, 1)
		source.put(1, "acknowledged", "before the point")
		source.awaitPoint()
		leader.start()
		for _, p := range source.procs {
			p.halt()
		}
		promoted := testutil.Result(standby.admin.Promote(testContext(t), false))(t)
		rows := standby.scan("k")
		if wantBalance(t, rows); rows["k001-acknowledged"] == "" || promoted.Cut != promoted.Goal {
			t.Errorf("promoted %v with the rows %v", promoted, rows)
		}
		standby.put(2, "y", "open")
		testutil.Result(standby.admin.Promote(testContext(t), false))(t)

		standby = standby.loseQuorums()
		if again := testutil.Result(standby.admin.Promote(testContext(t), true))(t); again.Epoch <= promoted.Epoch {
			t.Errorf("the keys were not opened again after a recovery: %v", again)
		}
		testutil.Result(standby.admin.AbandonRestore(testContext(t), ""))(t)
		if standby.scan("k")["k002-y"] != "open" {
			t.Error("opening the keys of a lost restore has deleted rows")
		}
	})
}

func TestAStandbyWithoutItsArchiveIsPromotedOnlyByForce(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 1, nil), storage.startCluster(t, "s", 1, 1, nil)
		source.startArchive(continuousSchedule())
		standby.put(0, "own", "row")
		follow := &pb.RestoreRequest{Url: s3URL, Follow: true}
		if _, err := standby.admin.Restore(testContext(t), follow, nil); !errors.Is(err, admin.ErrConflict) {
			t.Fatalf("a standby with a row of its own: %v", err)
		}
		standby.check(standby.db.All().Delete(testContext(t), []byte("k000-own")))
		testutil.Result(standby.admin.Restore(testContext(t), follow, nil))(t)
		storage.s3.SetHook(denyAll)
		if _, err := standby.admin.Promote(testContext(t), false); !errors.Is(err, admin.ErrConflict) || !strings.Contains(err.Error(), "Its rows are those of") {
			t.Errorf("promotion without the archive: %v", err)
		}
		if _, err := standby.db.All().Put(testContext(t), []byte("k"), nil); err == nil {
			t.Error("a failed promotion has opened the keys")
		}
		testutil.Result(standby.admin.Promote(testContext(t), true))(t)
		wantRows(t, "the standby", standby.scan("k"), source.scan("k"))
		standby.put(0, "own", "row")
		storage.s3.SetHook(nil)
		if _, err := standby.admin.Restore(testContext(t), follow, nil); !errors.Is(err, admin.ErrConflict) {
			t.Errorf("a promoted cluster follows again: %v", err)
		}
		standby.put(0, "own", "still open")
	})
}

func TestAStandbyReportsAMissingPartOfItsArchive(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 1, nil), storage.startCluster(t, "s", 1, 1, nil)
		source.startArchive(continuousSchedule())
		source.put(0, "a", "archived")
		source.awaitPoint()
		follow := &pb.RestoreRequest{Url: s3URL, Follow: true}
		storage.s3.SetHook(denyChanges)
		if _, err := standby.procs[0].tryRestore(follow); err == nil || !strings.Contains(err.Error(), "does not reach a restore point") {
			t.Fatalf("a standby that cannot read the changes: %v", err)
		}
		storage.s3.SetHook(nil)
		standby.procs[0].mustRestore(follow)

		last := source.awaitPoint().Round
		standby.awaitStatus("the last round", func(s *pb.BackupCatalog) bool { return s.Standby.Cut == last })
		storage.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
			return r.Method == http.MethodGet && strings.HasSuffix(key, fmt.Sprintf("0%d.json", last+1)) && denyAll(w, r, key)
		})
		source.put(0, "b", "not replayed")
		source.awaitStatus("one more round", func(s *pb.BackupCatalog) bool { return s.Archive.Round > last })
		source.awaitPoint()
		if _, err := standby.admin.Promote(testContext(t), false); err == nil || !strings.Contains(err.Error(), "Its rows are those of") {
			t.Errorf("promotion at a restore point, without the next round: %v", err)
		}
	})
}

// loseQuorums stops two of three nodes, and recovers the cluster on the first.
func (c archiveCluster) loseQuorums() archiveCluster {
	caughtUp(c.t, c.procs)
	failed := []uint64{c.procs[1].id(c.t), c.procs[2].id(c.t)}
	c.procs[1].halt()
	c.procs[2].halt()
	begin(c.t, c.procs[0], failed, planned(c.t, c.procs[0], failed))
	recovered(c.t, c.procs[0])
	return c.connect(c.t, c.procs[:1])
}

// Rule H6.
func TestLostWritesEndTheTimelineAndStopTheStandby(t *testing.T) {
	for name, lose := range map[string]func(c archiveCluster, old []*engine.FS) archiveCluster{
		"old disks": func(c archiveCluster, old []*engine.FS) archiveCluster {
			for i, p := range c.procs {
				p.halt()
				p.SetDisk(old[i])
			}
			for _, p := range c.procs {
				p.start()
			}
			return c
		},
		"a recovery": func(c archiveCluster, _ []*engine.FS) archiveCluster { return c.loseQuorums() },
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			storage := newArchiveStorage(t)
			source, standby := storage.startCluster(t, "p", 3, 2, nil), storage.startCluster(t, "s", 1, 1, nil)
			first := source.startArchive(continuousSchedule())
			testutil.Result(standby.admin.Restore(testContext(t), &pb.RestoreRequest{Url: s3URL, Follow: true}, nil))(t)
			var old []*engine.FS
			for _, p := range source.procs {
				old = append(old, p.Disk().CrashClone(100, 1))
			}
			source.put(1, "later", "may be lost")
			source.awaitPoint()
			want := source.scan("k")

			source = lose(source, old)
			source.awaitStatus("a new timeline", func(s *pb.BackupCatalog) bool { return s.Archive.Timeline != first.Timeline })
			source.put(1, "new", "in the new timeline")
			source.awaitPoint()
			source.wantRestored("latest", "r/", source.scan("k"))
			standby.awaitStatus("the standby stops", func(s *pb.BackupCatalog) bool { return strings.Contains(s.Standby.Error, "new timeline") })
			_, err := standby.admin.Promote(testContext(t), false)
			wantErrorWith(t, "a promotion without the writes of the new timeline", err, "--force promotes it")
			if notes := testutil.Result(standby.admin.Promote(testContext(t), true))(t).Notes; !strings.Contains(fmt.Sprint(notes), "new timeline") {
				t.Errorf("the notes of the promotion: %q", notes)
			}
			wantRows(t, "the standby", standby.scan("k"), want)
		})
	}
}

func TestKeyspacesComeBackFromAnArchiveWithoutReusingARevision(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		p := startEtcd(t, 1, func(cfg *Config) { cfg.Settings.Backup, cfg.Settings.ArchiveInterval = storage.access, time.Second })[0]
		source, standby := storage.connect(t, []*proc{p.proc}), storage.startCluster(t, "s", 1, 1, nil)
		manager := p.member().keyspaceManager()
		source.check(manager.Create(testContext(t), "gone", catalog.Limits{QuotaBytes: 1 << 30}))
		p.mustPut("early", "1", 0)
		sc := continuousSchedule()
		sc.Spec.StartKey, sc.Spec.EndKey = nil, nil
		source.startArchive(sc)
		testutil.Result(standby.admin.Restore(testContext(t), &pb.RestoreRequest{Url: s3URL, Follow: true}, nil))(t)

		source.check(manager.Create(testContext(t), "late", catalog.Limits{QuotaBytes: 1 << 30}))
		testutil.Result(pb.NewKeyspaceServiceClient(p.conn).DeleteKeyspace(testContext(t), &pb.DeleteKeyspaceRequest{Name: "gone"}))(t)
		p.mustPut("namespace", "2", 0)
		at := timeOfPoint(source.awaitPoint())
		time.Sleep(2 * time.Millisecond)
		testutil.Result(p.DeleteRange(testContext(t), &etcdpb.DeleteRangeRequest{Key: []byte("namespace")}))(t)
		last := p.mustPut("after", "3", 0)
		source.awaitPoint()

		if _, err := pb.NewKeyspaceServiceClient(standby.procs[0].conn).ActivateKeyspace(testContext(t), &pb.ActivateKeyspaceRequest{Name: testKeyspace}); err == nil {
			t.Error("a keyspace of a standby was activated")
		}
		findings := standby.procs[0].member().keyspaceManager().Findings(testContext(t))
		if len(findings) == 0 || slices.ContainsFunc(findings, func(f *pb.HealthCheck) bool { return !f.Ok }) {
			t.Errorf("the health of a standby's keyspaces: %v", findings)
		}
		names := func(keyspaces []*pb.KeyspaceInfo) (active []string) {
			for _, k := range keyspaces {
				if k.State == "active" && (k.Name != testKeyspace || k.Revision > last) {
					active = append(active, k.Name)
				}
			}
			return active
		}
		promoted := testutil.Result(standby.admin.Promote(testContext(t), false))(t)
		if !slices.Equal(names(promoted.Keyspaces), []string{"late", testKeyspace}) {
			t.Errorf("promoted with the keyspaces %v", promoted.Keyspaces)
		}
		fresh := storage.startCluster(t, "f", 1, 1, nil)
		// The first call ends before its replay would delete the keyspace "gone".
		all := &pb.RestoreRequest{Url: s3URL, At: at, Token: "first"}
		storage.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
			_, _, reserved, _ := fresh.procs[0].n.eng.Get(catalog.Key("late"), nil)
			return reserved && denyChanges(w, r, key)
		})
		if _, err := fresh.procs[0].tryRestore(all); err == nil {
			t.Fatal("the restore has not needed the changes")
		}
		storage.s3.SetHook(nil)
		restored := fresh.procs[0].mustRestore(all)
		if listed := testutil.Result(fresh.admin.ListKeyspaces(testContext(t)))(t); len(listed) != 2 || len(restored.KeptKeyspaces) > 0 ||
			!slices.Equal(names(restored.Keyspaces), []string{"late", testKeyspace}) {
			t.Errorf("restored %v, and has the keyspaces %v", restored, listed)
		}

		one := func(name string) *pb.RestoreRequest {
			return &pb.RestoreRequest{Url: s3URL, At: at, Prefix: []byte("_etcd/" + name + "/"), OnlyKeyspaces: true, ReplaceKeyspaces: true}
		}
		if _, err := source.admin.Restore(testContext(t), one("gone"), nil); !errors.Is(err, admin.ErrNotFound) {
			t.Errorf("restore of a keyspace that was deleted before the point: %v", err)
		}
		testutil.Result(source.admin.Restore(testContext(t), one(testKeyspace), nil))(t)
		eventually(t, "the keys of the restore point", func(ctx context.Context) error {
			resp, err := p.Range(ctx, &etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")})
			if err == nil && (len(resp.Kvs) != 2 || string(resp.Kvs[1].Key) != "namespace" || resp.Header.Revision <= last) {
				err = fmt.Errorf("the keyspace has %v", resp)
			}
			return err
		})
	})
}

func TestRowsOfAKeyspaceThatCannotServeAreRestoredAsKeys(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		p := startEtcd(t, 1, func(cfg *Config) { cfg.Settings.Backup, cfg.Settings.ArchiveInterval = storage.access, time.Second })[0]
		source, fresh := storage.connect(t, []*proc{p.proc}), storage.startCluster(t, "f", 1, 1, nil)
		p.mustPut("first", "1", 0)
		p.mustPut("second", "2", 0)
		sc := continuousSchedule()
		sc.Spec.StartKey, sc.Spec.EndKey = nil, nil
		source.startArchive(sc)
		all := "_etcd/" + testKeyspace + "/"
		firstKey := slices.Min(slices.Collect(maps.Keys(source.scan(all))))
		table := all + firstKey[1:len("k00000000/")] + string(rune(rows.TableCurrent))

		// The restore recognizes a keyspace without a head by its first row. Only a compaction really deletes that row.
		firstRow := slices.Min(slices.Collect(maps.Keys(source.scan(table))))
		deleted := testutil.Result(p.DeleteRange(testContext(t), &etcdpb.DeleteRangeRequest{Key: []byte("first")}))(t)
		p.mustPut("second", "3", 0)
		testutil.Result(p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: deleted.Header.Revision + 1, Physical: true}))(t)
		if _, found := source.scan(table)[firstRow]; found {
			t.Fatalf("the keyspace still has its first row %q", firstRow)
		}
		source.awaitPoint()
		for from, to := range map[string]string{all: "_etcd/invalid-/", table: table} {
			fresh.procs[0].mustRestore(&pb.RestoreRequest{Url: s3URL, At: "latest", Prefix: []byte(from), ToPrefix: []byte(to)})
			if want := source.scan(from); len(want) == 0 || len(fresh.scan(to)) != len(want) {
				t.Errorf("%q has %d of the %d rows of %q", to, len(fresh.scan(to)), len(want), from)
			}
		}
	})
}
