package node

import (
	"errors"
	"log/slog"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/kv/txn"
	"github.com/shardd/shardd/node/internal/kv/views"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
)

func stampedBatch(prefix string) *pb.BatchRequest {
	put := &pb.PutStampedStep{Prefix: []byte(prefix)}
	return &pb.BatchRequest{Steps: []*pb.BatchStep{{Step: &pb.BatchStep_PutStamped{PutStamped: put}}}}
}

func TestAStampedPutNeedsOnlyTheRightToWriteItsPrefix(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca, ctx := pkitest.New(t, base.ClusterID{}), testContext(t)
		p := newProc(t, "p").withTLS(ca, 1, "").start()
		initAll(t, p, []*proc{p}, 2)
		settled(t, p, 2)
		applyRights(t, p, "  - name: shop\n    grants: [{on: {prefix: a/}, may: [write]}, {on: {prefix: log/}, may: [write]}, "+
			"{on: {prefix: part/009}, may: [write]}, {on: {prefix: read/}, may: [read]}]\n")
		shop := newGuardedClient(t, p, ca, "shop")
		for prefix, allowed := range map[string]bool{"log/": true, "log/1/": true, "log": false, "part/": false, "read/": false} {
			_, err := shop.db.All().Batch(ctx, client.NewBatch().Put([]byte("a/1"), nil).PutStamped([]byte(prefix), nil))
			_, unary := shop.kv().Batch(ctx, stampedBatch(prefix))
			if allowed && (err != nil || unary != nil) || !allowed && (!errors.Is(err, client.ErrDenied) || status.Code(unary) != codes.PermissionDenied) {
				t.Errorf("%s: %v, and over gRPC %v", prefix, err, unary)
			}
		}
	})
}

// The versions of the source are an hour ahead of every clock.
func TestStampedKeysFollowThoseOfARestore(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage, ctx := newArchiveStorage(t), testContext(t)
		source := storage.startCluster(t, "p", 1, 2, nil)
		raise := wire.Op{Code: wire.OpResolve, Key: base.UserKey([]byte("log/")), Arg: wire.TimestampAt(time.Now().Add(time.Hour)), Value: make([]byte, 16)}
		testutil.Result(source.procs[0].n.member.Load().router.Do(ctx, raise))(t)
		last := testutil.Result(source.db.All().PutStamped(ctx, []byte("log/"), nil))(t)
		job := testutil.Result(source.admin.CreateBackup(ctx, &pb.BackupSpec{Url: s3URL}))(t)
		source.wait(job.Id, pb.BackupState_BACKUP_STATE_DONE)

		target := storage.startCluster(t, "q", 1, 2, nil)
		split := &pb.JobSpec{Kind: "split", Keys: [][]byte{base.UserKey(append(last, 0))}} // the shard of the next key gets no row
		runJob(t, target.procs[0], split)
		testutil.Result(target.admin.Restore(ctx, &pb.RestoreRequest{Url: s3URL}, nil))(t)
		if next := testutil.Result(target.db.All().PutStamped(ctx, []byte("log/"), nil))(t); string(next) <= string(last) {
			t.Errorf("%s follows %s", next, last)
		}
	})
}

const stalledLog = "k002/log/"

// stallStampedBatch starts a node with three shards, and sets the versions of one an hour ahead. The coordinator of a batch over all
// three, with a stamped put in the last, then dies when only some of its Prepares are sent. The result has the others.
func stallStampedBatch(t *testing.T, ahead string, sent int) (_ *proc, _ *client.DB, late []wire.Op) {
	p, ctx := newProc(t, "p").start(), testContext(t)
	initAll(t, p, []*proc{p}, 3)
	settled(t, p, 3)
	m, db := p.member(), testutil.Result(openDB(ctx, t, addrs([]*proc{p})))(t)
	t.Cleanup(func() { db.Close() })
	raise := wire.Op{Code: wire.OpResolve, Key: base.UserKey([]byte(ahead)), Arg: wire.TimestampAt(time.Now().Add(time.Hour)), Value: make([]byte, 16)}
	testutil.Result(m.router.Do(ctx, raise))(t)

	op, suffixes := createAll(1, "k000/a", "k001/a"), wire.NewSuffixes(0)
	op.Value = (&wire.Sub{Code: wire.OpStampUntil, Key: testutil.Result(suffixes.Placeholder([]byte(stalledLog)))(t)}).Append(op.Value)
	sender := &dyingSender{Sender: m.local, step: wire.OpPrepare, shards: sent, dead: make(chan struct{})}
	r := router.New(router.Config{Directory: m.routes, Sender: sender})
	rt := testutil.Result(r.Locate(ctx, op.Key))(t)
	op.Code, op.Shard, op.Version = wire.OpTransact, rt.Desc.Shard, rt.Desc.Epoch.Version
	c := txn.New(txn.Config{Node: 9, Store: m.store, Router: r, Clock: m.clock, Logger: slog.New(slog.DiscardHandler)})
	c.Coordinate(op, "", func(wire.Response) {})
	<-sender.dead
	time.Sleep(10 * time.Millisecond) // the Prepares are applied, and recovery is far off
	c.Drain(0)
	return p, db, sender.late
}

func TestASnapshotHasNoStampedKeyAboveOneThatItLacks(t *testing.T) {
	for name, c := range map[string]struct {
		ahead string
		sent  int
	}{
		"the batch has committed above the next put": {"k001/a", 0b111},
		"the batch can commit below the last put":    {stalledLog, 0b100},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				p, db, late := stallStampedBatch(t, c.ahead, c.sent)
				ctx, log := testContext(t), db.Prefix([]byte(stalledLog))
				testutil.Result(log.PutStamped(ctx, []byte(stalledLog), nil))(t)
				s := testutil.Result(db.Snapshot(ctx))(t)
				defer s.Close()
				seen := testutil.Result(keysIn(s.Scan(ctx, log)))(t)
				for _, op := range late {
					_, _ = p.member().router.Do(ctx, op) // it may be sealed
				}
				testutil.Result(log.PutStamped(ctx, []byte(stalledLog), nil))(t)
				if all := testutil.Result(keysIn(log.Scan(ctx)))(t); len(seen) == 0 || !slices.Equal(seen, all[:len(seen)]) {
					t.Errorf("the snapshot has %q, and the log %q", seen, all)
				}
			})
		})
	}
}

func TestOnlyReadSnapshotsWaitForAStalledStampedBatch(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, db, _ := stallStampedBatch(t, "k001/a", 0b111)
		ctx, service, began := testContext(t), p.member().views, time.Now()
		opened := make(chan error, 1)
		go func() {
			_, err := service.OpenView(ctx, &pb.OpenViewRequest{})
			opened <- err
		}()
		time.Sleep(10 * time.Millisecond)

		testutil.Result(service.Cut(ctx, nil))(t)
		asBackup := views.WithCaller(ctx, views.Caller{Backup: true})
		id := testutil.Result(service.OpenView(asBackup, &pb.OpenViewRequest{}))(t).ViewId
		if page := testutil.Result(service.ScanView(asBackup, &pb.ScanViewRequest{ViewId: id, Start: []byte(stalledLog)}))(t); len(page.Rows) != 1 {
			t.Errorf("a backup has the rows %v", page.Rows)
		}
		testutil.Must(t, testutil.Result(db.Snapshot(ctx, db.Prefix([]byte("k002/other/"))))(t).Close())
		testutil.Result(db.All().Batch(ctx, client.NewBatch().Put([]byte("k000/b"), nil).PutStamped([]byte(stalledLog), nil)))(t)
		if took := time.Since(began); took >= shard.MaxPause/2 || len(opened) > 0 {
			t.Errorf("the others took %s, and %d read snapshots of the log have not waited", took, len(opened))
		}
		testutil.Must(t, <-opened)
	})
}
