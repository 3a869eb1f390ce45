package node

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
)

const backupShards = 9

// backupCluster has one large and some small rows in each shard.
type backupCluster struct {
	t     *testing.T
	dir   string
	procs []*proc
	db    *client.DB
	admin *admin.Client
	rows  map[string]string
}

func (c *backupCluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func startBackupCluster(t *testing.T) *backupCluster {
	c := startBackupClusterOf(t, 3, backupShards)
	for i := range backupShards {
		c.put(i, "large", strings.Repeat("x", 4<<10))
		c.put(i, "small", "first")
	}
	return c
}

// startBackupClusterOf starts a cluster without rows.
func startBackupClusterOf(t *testing.T, nodes, shards int) *backupCluster {
	c := &backupCluster{t: t, dir: t.TempDir(), rows: make(map[string]string)}
	for i := range nodes {
		p := newProc(t, fmt.Sprint("p", i))
		p.tune = func(cfg *Config) { cfg.Settings.Backup.Dir = c.dir }
		c.procs = append(c.procs, p.start())
	}
	initAll(t, c.procs[0], c.procs, shards)
	var err error
	c.admin, err = admin.Open(addrs(c.procs), inMemory(t))
	c.check(err)
	t.Cleanup(func() { c.admin.Close() })
	c.db, err = openDB(testContext(t), t, addrs(c.procs))
	c.check(err)
	t.Cleanup(func() { c.db.Close() })
	return c
}

func (c *backupCluster) put(shard int, name, value string) {
	key := fmt.Sprintf("k%03d-%s", shard, name)
	eventually(c.t, "put", func(ctx context.Context) error {
		_, err := c.db.All().Put(ctx, []byte(key), []byte(value))
		return err
	})
	c.rows[key] = value
}

func (c *backupCluster) create(spec *pb.BackupSpec) (id string) {
	c.t.Helper()
	spec.Url = "."
	j, err := c.admin.CreateBackup(testContext(c.t), spec)
	c.check(err)
	return j.Id
}

func (c *backupCluster) wait(id string, want pb.BackupState) *pb.BackupJob {
	c.t.Helper()
	j, err := c.admin.WaitBackup(testContext(c.t), id, nil)
	if c.check(err); j.State != want {
		c.t.Fatalf("want %s: %v", want, j)
	}
	return j
}

// read waits for a backup, and returns its rows.
func (c *backupCluster) read(id string) (*pb.BackupJob, map[string]string) {
	c.t.Helper()
	j, rows, ctx := c.wait(id, pb.BackupState_BACKUP_STATE_DONE), make(map[string]string), testContext(c.t)
	s, err := backup.Open(".", backup.Access{Dir: c.dir})
	c.check(err)
	defer s.Close()
	m, err := backup.ReadManifest(ctx, s, id)
	c.check(err)
	for f, err := range m.Files(ctx, s, backup.Span{}) {
		c.check(err)
		c.check(backup.ReadFile(ctx, s, f, func(r backup.Row) error {
			rows[string(r.Key)] = string(r.Value)
			return nil
		}))
	}
	if slices.ContainsFunc(m.Shards, func(sh backup.Shard) bool { return sh.View != j.Progress.ViewId }) {
		c.t.Errorf("shards of several views: %+v", m.Shards)
	}
	return j, rows
}

// awaitProgress waits until a running backup has recorded its progress.
func (c *backupCluster) awaitProgress(id string) {
	eventually(c.t, "the progress of the backup", func(context.Context) error {
		found, err := filepath.Glob(c.dir + "/" + id + "/progress-*-??????????.tmp")
		if len(found) == 0 {
			return os.ErrNotExist
		}
		return err
	})
}

func TestAnIncrementalBackupReadsOnlyShardsThatHaveChanged(t *testing.T) {
	inVirtualTime(t, testAnIncrementalBackupReadsOnlyShardsThatHaveChanged)
}

func testAnIncrementalBackupReadsOnlyShardsThatHaveChanged(t *testing.T) {
	c := startBackupCluster(t)
	full, _ := c.read(c.create(&pb.BackupSpec{Incremental: true}))
	c.put(1, "small", "second")
	eventually(t, "delete", func(ctx context.Context) error {
		_, err := c.procs[0].kv().Delete(ctx, &pb.DeleteRequest{Key: []byte("k004-small")})
		return err
	})
	delete(c.rows, "k004-small")
	j, rows := c.read(c.create(&pb.BackupSpec{Incremental: true}))
	if p := j.Progress; !maps.Equal(rows, c.rows) || p.Base != full.Id || p.ShardsUnchanged < backupShards-3 { // a late copy of a put counts
		t.Errorf("%v has %.10q", j, rows)
	}

	// What has been lost of the base is read again.
	c.check(os.RemoveAll(c.dir + "/" + full.Id))
	if j, rows := c.read(c.create(&pb.BackupSpec{Incremental: true})); !maps.Equal(rows, c.rows) {
		t.Errorf("%v has %.10q", j, rows)
	}
	if j, rows := c.read(c.create(&pb.BackupSpec{StartKey: []byte("k001-m"), EndKey: []byte("k003"), Incremental: true})); len(rows) != 3 {
		t.Errorf("%v has %.10q", j, rows)
	}
}

func TestABackupIsOfOneMomentWhoeverDies(t *testing.T) {
	if testing.Short() {
		t.Skip("runs three clusters of nine shards, which is slow under the race detector; not with -short")
	}
	t.Parallel()
	for _, who := range []string{"coordinator", "another", "all"} {
		runInVirtualTime(t, who, func(t *testing.T) {
			c := startBackupCluster(t)
			before, id := maps.Clone(c.rows), c.create(&pb.BackupSpec{Rate: 16 << 10})
			c.awaitProgress(id)
			c.put(0, "small", "second")
			between := maps.Clone(c.rows)
			c.put(backupShards-1, "small", "second")
			at := max(0, slices.IndexFunc(c.procs, func(p *proc) bool {
				_, leads := p.n.member.Load().meta.Leads()
				return leads
			}))
			victims := map[string][]*proc{"coordinator": {c.procs[at]}, "another": {c.procs[(at+1)%3]}, "all": c.procs}[who]
			for _, p := range victims {
				p.kill(0, 1)
			}
			for _, p := range victims[1:] {
				p.start()
			}
			j, rows := c.read(id)
			if t.Log(j); !maps.Equal(rows, before) && (j.Progress.Views == 1 || !maps.Equal(rows, between) && !maps.Equal(rows, c.rows)) {
				t.Errorf("the backup has %.10q", rows)
			}
		})
	}
}

func TestABackupThatIsCancelledLeavesNothing(t *testing.T) {
	inVirtualTime(t, testABackupThatIsCancelledLeavesNothing)
}

func testABackupThatIsCancelledLeavesNothing(t *testing.T) {
	c := startBackupCluster(t)
	for i := range 10 { // five minutes at the rate
		c.put(backupShards-1, fmt.Sprint(i), strings.Repeat("x", 512<<10))
	}
	id := c.create(&pb.BackupSpec{Rate: 16 << 10})
	c.awaitProgress(id)
	for _, id := range []string{c.create(&pb.BackupSpec{}), id} {
		_, err := c.admin.CancelBackup(testContext(t), id)
		c.check(err)
		c.wait(id, pb.BackupState_BACKUP_STATE_CANCELLED)
	}
	if list, err := c.admin.ListBackups(testContext(t), "."); err != nil || len(list) > 0 {
		t.Errorf("%v, %v", list, err)
	}
	if found, _ := filepath.Glob(c.dir + "/" + id + "/progress*"); len(found) > 0 {
		t.Error("the cancelled backup is still there")
	}
}

func TestRetentionWaitsForAnUnfinishedRestore(t *testing.T) {
	inVirtualTime(t, testRetentionWaitsForAnUnfinishedRestore)
}

func testRetentionWaitsForAnUnfinishedRestore(t *testing.T) {
	c := startBackupCluster(t)
	eventually(t, "the record of a restore", func(ctx context.Context) error {
		return cluster.MetaKV{Router: c.procs[0].n.member.Load().router}.Apply(ctx, []wire.Sub{{Code: wire.OpPut, Key: []byte{base.SpaceSystem, 't', 1}}})
	})
	_, err := c.admin.SetBackupSchedule(testContext(t), &pb.BackupSchedule{Name: "s", Cron: "@every 1s", Keep: 1, Spec: &pb.BackupSpec{Url: "."}})
	c.check(err)
	var jobs []*pb.BackupJob
	eventually(t, "a second backup", func(ctx context.Context) error {
		catalog, _ := c.admin.BackupStatus(ctx)
		if jobs = catalog.GetJobs(); len(jobs) < 2 {
			return errPending
		}
		return nil
	})
	c.read(jobs[1].Id)
	c.read(jobs[0].Id)
}
