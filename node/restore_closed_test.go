package node

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/s3test"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
)

// These tests follow the closed target of a restore (G4) through an upgrade, Raft snapshots, merges and retention.

const closedText = "restore of these keys is not finished"

// halfRestore backs up a row in each of two shards, and removes the file of the second. The restore that it returns thus brings
// r/000-a, and fails before r/001-b.
func (c archiveCluster) halfRestore() *pb.RestoreRequest {
	c.t.Helper()
	c.put(0, "a", "first")
	c.put(1, "b", "second")
	job := testutil.Result(c.admin.CreateBackup(testContext(c.t), &pb.BackupSpec{Url: s3URL}))(c.t)
	c.wait(job.Id, pb.BackupState_BACKUP_STATE_DONE)
	m := testutil.Result(backup.ReadManifest(testContext(c.t), c.storage(), job.Id))(c.t)
	c.s3.Edit(func(objects map[string][]byte) { delete(objects, "prod/"+m.Shards[1].Files[0].Data.Path) })
	return &pb.RestoreRequest{Url: s3URL, Prefix: []byte("k"), ToPrefix: []byte("r/"), BytesPerSecond: 1 << 20}
}

func (c archiveCluster) failRestore(req *pb.RestoreRequest) {
	c.t.Helper()
	p, err := c.admin.Restore(testContext(c.t), req, nil)
	if err == nil || p.GetRows() != 1 {
		c.t.Fatalf("the restore has ended with %v: %v", p, err)
	}
}

func (c archiveCluster) getError(key string, opts ...client.ReadOption) error {
	_, err := c.db.All().Get(testContext(c.t), []byte(key), opts...)
	return err
}

func (c archiveCluster) abandonRestore() {
	c.t.Helper()
	restores := testutil.Result(c.admin.BackupStatus(testContext(c.t)))(c.t).Restores
	if len(restores) != 1 {
		c.t.Fatalf("the unfinished restores are %v", restores)
	}
	testutil.Result(c.admin.AbandonRestore(testContext(c.t), restores[0].RestoreId))(c.t)
}

func (c archiveCluster) shardOf(key string) uint64 {
	c.t.Helper()
	return uint64(testutil.Result(c.db.Key([]byte(key)).Shards(testContext(c.t)))(c.t)[0].ID)
}

// leaveOpen makes the only unfinished restore look like one that ran at cluster version 7: its target is open, and it has no record.
func (c archiveCluster) leaveOpen() {
	c.t.Helper()
	const closedTag = 'T'
	ctx, routes := testContext(c.t), c.procs[0].member().router
	meta, record := cluster.MetaKV{Router: routes}, &pb.ReplayState{}
	rows := testutil.Result(meta.Scan(ctx, []byte{base.SpaceSystem, closedTag}, []byte{base.SpaceSystem, closedTag + 1}, 1, false))(c.t)
	c.check(proto.Unmarshal(rows[0].Value, record))
	end := wire.Replay{Action: wire.EndRestore, Keys: wire.Span{Start: base.UserKey(record.StartKey), End: base.UserKey(record.EndKey)}}
	for key := end.Keys.Start; string(key) < string(end.Keys.End); {
		key = testutil.Result(routes.Do(ctx, wire.Op{Code: wire.OpReplay, Key: key, Value: end.Append(nil), Arg: record.Epoch}))(c.t).Payload
	}
	c.check(meta.Apply(ctx, []wire.Sub{{Code: wire.OpDelete, Key: rows[0].Key}}))
}

func TestAbandoningARestoreFromBeforeAnUpgradeDeletesNoWriteOfAClient(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 2, nil)
		req := c.halfRestore()
		c.failRestore(req)
		c.leaveOpen()
		testutil.Result(c.db.All().Put(testContext(t), []byte("r/000-mine"), []byte("kept")))(t)

		c.failRestore(req)
		wantErrorWith(t, "a row that is not restored", c.getError("r/001-b"), closedText)
		c.abandonRestore()
		wantRows(t, "the abandoned target", c.scan("r/"), map[string]string{"k000-a": "first", "k000-mine": "kept"})
	})
}

func TestAClosedTargetFollowsRaftSnapshotsAndMerges(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 2, nil)
		c.failRestore(c.halfRestore())
		first, procs := c.procs[0], c.procs
		for _, name := range []string{"q", "r"} {
			p := newProc(t, name)
			p.join, p.tune = addrs(c.procs), first.tune
			p.start().ready()
			procs = append(procs, p)
		}
		for shard, err := range c.admin.ListShards(testContext(t)) {
			c.check(err)
			for _, p := range procs[1:] {
				runJob(t, first, &pb.JobSpec{Kind: admin.KindAddReplica, ShardId: shard.ShardId, ToNode: uint64(p.store())})
			}
		}
		// The left shard has no closed keys of its own.
		runJob(t, first, &pb.JobSpec{Kind: admin.KindMerge, ShardId: c.shardOf("k001-b"), RightShardId: c.shardOf("r/000-a")})
		first.halt()
		c = c.connect(t, procs[1:])
		c.check(c.getError("k001-b"))
		for _, key := range []string{"r/000-a", "r/001-b"} {
			wantErrorWith(t, "get "+key, c.getError(key), closedText)
			wantErrorWith(t, "get "+key+" at a follower", c.getError(key, client.AtFollower()), closedText)
			_, err := c.db.All().Put(testContext(t), []byte(key), nil)
			wantErrorWith(t, "put "+key, err, closedText)
		}
		c.abandonRestore()
		wantRows(t, "the abandoned target", c.scan("r/"), map[string]string{})
		wantRows(t, "its neighbour", c.scan("k"), map[string]string{"k000-a": "first", "k001-b": "second"})
	})
}

// The restore stops before its first row, so no record of an ingestion pauses retention.
func TestTheBackupOfAnUnfinishedRestoreDoesNotExpire(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil)
		c.put(0, "a", "first")
		sc := &pb.BackupSchedule{Name: "s", Cron: "@daily", Keep: 1, Spec: &pb.BackupSpec{Url: s3URL}}
		testutil.Result(c.admin.SetBackupSchedule(testContext(t), sc))(t)
		id := c.awaitStatus("a backup", func(s *pb.BackupCatalog) bool { return s.Schedules[0].LastGoodMs != 0 }).Jobs[0].Id
		rows := testutil.Result(backup.ReadManifest(testContext(t), c.storage(), id))(t).Shards[0].Files[0].Data.Path
		c.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
			isRead := r.Method == http.MethodGet && strings.HasSuffix(key, rows)
			if isRead {
				s3test.Error(w, http.StatusServiceUnavailable, "SlowDown")
			}
			return isRead
		})
		req := &pb.RestoreRequest{Url: s3URL, Prefix: []byte("k"), ToPrefix: []byte("r/")}
		_, err := c.procs[0].restoreUntil(req, func(p *pb.RestoreResponse) bool { return p.Phase == "ingesting" })
		wantErrorWith(t, "the restore", err, context.Canceled.Error())
		c.awaitStatus("the restore has stopped", func(s *pb.BackupCatalog) bool { return len(s.Restores) == 1 && s.Restores[0].Error != "" })
		c.s3.SetHook(nil)

		isListed := func() bool {
			time.Sleep(35 * time.Second)
			list := testutil.Result(c.admin.ListBackups(testContext(t), s3URL))(t)
			if len(list) > 3 {
				t.Errorf("retention has left %d backups", len(list))
			}
			return list[0].Id == id
		}
		sc.Cron = "@every 10s"
		testutil.Result(c.admin.SetBackupSchedule(testContext(t), sc))(t)
		if !isListed() {
			t.Error("the backup has expired during its restore")
		}
		c.abandonRestore()
		if isListed() {
			t.Error("the backup stays after its restore was abandoned")
		}
	})
}
