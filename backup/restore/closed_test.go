package restore_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testutil"
)

// stopHalfway leaves a restore with the rows of three shards out of four, and returns its request.
func (f *fixture) stopHalfway(prefix string) *pb.RestoreRequest {
	f.Helper()
	path := filepath.Join(f.dir, location, f.manifest.Shards[3].Files[0].Data.Path)
	f.must(os.Rename(path, path+".away"))
	req := under(prefix)
	req.BytesPerSecond = 1 << 20 // one piece after the other
	f.restore(req, codes.DataLoss)
	f.must(os.Rename(path+".away", path))
	return req
}

func (f *fixture) unfinished() []*pb.ReplayState {
	f.Helper()
	return testutil.Result(f.Admin().BackupStatus(f.ctx))(f.T).Restores
}

// finding returns the health check of restores, or nil.
func (f *fixture) finding() *pb.HealthCheck {
	f.Helper()
	for _, check := range testutil.Result(f.Admin().Findings(f.ctx))(f.T).Findings {
		if check.Name == "restores" {
			return check
		}
	}
	return nil
}

func errorOf[T any](_ T, err error) error { return err }

func errorOfScan(rows iter.Seq2[client.Row, error]) error {
	for _, err := range rows {
		if err != nil {
			return err
		}
	}
	return nil
}

// wantClosed tries each way to use a key.
func (f *fixture) wantClosed(name string) {
	f.Helper()
	ctx, all, key, outside := f.ctx, f.db.All(), []byte(name), []byte("zz")
	snapshot := testutil.Result(f.db.Snapshot(ctx))(f.T)
	defer snapshot.Close()
	get := func(tx *client.Txn) error { return errorOf(tx.Get(key)) }
	for way, err := range map[string]error{
		"get":                   errorOf(all.Get(ctx, key)),
		"get at a follower":     errorOf(all.Get(ctx, key, client.AtFollower())),
		"stale get":             errorOf(all.Get(ctx, key, client.Stale(time.Minute))),
		"several gets":          errorOf(all.MultiGet(ctx, [][]byte{key, []byte(name + "x"), outside})),
		"scan":                  errorOfScan(f.db.Prefix(key).Scan(ctx)),
		"scan of all keys":      errorOfScan(all.Scan(ctx, client.Reverse(), client.KeysOnly())),
		"get in a snapshot":     errorOf(snapshot.Get(ctx, key)),
		"scan in a snapshot":    errorOfScan(snapshot.Scan(ctx, f.db.Prefix(key))),
		"read-only transaction": f.db.Read(ctx, get),
		"transaction":           f.db.Update(ctx, get),
		"put":                   errorOf(all.Put(ctx, key, nil)),
		"range deletion":        f.db.Prefix(key).DeleteAll(ctx),
		"condition":             errorOf(all.Batch(ctx, client.NewBatch().IfValue(key, nil).Put(outside, nil))),
	} {
		if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "shardctl backup status") {
			f.Errorf("%s of %s: %v", way, name, err)
		}
	}
}

// Rule G4.
func TestAnUnfinishedRestoreServesNoClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, clienttest.WithNodes(1))
		testutil.Result(f.db.All().Put(f.ctx, []byte("a"), nil))(t)
		req := f.stopHalfway("a/")
		f.Split(t, []byte("a/k050"))
		f.Nodes()[0].Crash(t)
		f.Nodes()[0].Restart(t)
		for _, key := range []string{"a/k000", "a/k070", "a/k399"} {
			f.wantClosed(key)
		}
		snapshot := testutil.Result(f.db.Snapshot(f.ctx))(t)
		defer snapshot.Close()
		f.must(errorOf(snapshot.Get(f.ctx, []byte("a"))))
		f.must(errorOf(f.db.All().Get(f.ctx, []byte("a"))))
		f.must(errorOf(f.db.All().Put(f.ctx, []byte("a0"), nil)))

		watching, stop := context.WithTimeout(f.ctx, 3*time.Second)
		defer stop()
		for ev, err := range f.db.Prefix([]byte("a/")).Watch(watching) {
			if err == nil {
				t.Fatalf("a watch delivers %+v", ev)
			}
		}

		id := f.unfinished()[0].RestoreId
		if check := f.finding(); check == nil || check.Ok || !strings.Contains(check.Detail, "backup abandon "+id) {
			t.Errorf("the health check is %v", check)
		}
		f.restore(&pb.RestoreRequest{Url: location, ToPrefix: []byte("a/x/"), DryRun: true}, codes.FailedPrecondition)
		f.restore(under("b/"), codes.OK)
		f.wantClosed("a/k399")

		if p := f.restore(req, codes.OK); p.ResumedRows != 300 || p.Rows != rows {
			t.Fatal(p)
		}
		f.wantRows("a/", 0, 0, rows)
		if left, check := f.unfinished(), f.finding(); left != nil || check != nil {
			t.Errorf("after the restore, the status has %v, and the health check is %v", left, check)
		}
		if err := errorOf(snapshot.Get(f.ctx, []byte("a/k399"))); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("a snapshot from the time of the restore: %v", err)
		}
	})
}

func TestAbandoningARestoreDeletesOnlyItsRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t)
		f.restore(under("b/"), codes.OK)
		req := under("a/")
		req.BytesPerSecond = 1000
		var id string
		_, err := f.Admin().Restore(f.ctx, req, func(p *pb.RestoreResponse) {
			if id == "" && p.Rows > 0 { // while the restore runs
				id = f.unfinished()[0].RestoreId
				testutil.Result(f.Admin().AbandonRestore(f.ctx, id))(t)
			}
		})
		if !strings.Contains(fmt.Sprint(err), "abandoned") {
			t.Errorf("the restore has ended with %v", err)
		}
		f.wantRows("a/", 0, 0, 0)
		f.wantRows("b/", 0, 0, rows)
		for _, again := range []string{id, ""} {
			if _, err := f.Admin().AbandonRestore(f.ctx, again); !errors.Is(err, admin.ErrNotFound) {
				t.Errorf("abandon %q again: %v", again, err)
			}
		}
		if p := f.restore(under("a/"), codes.OK); p.ResumedRows != 0 {
			t.Errorf("the next restore has resumed: %v", p)
		}
		f.wantRows("a/", 0, 0, rows)
	})
}

func TestHealthFailsOnceTheCoordinatorOfARestoreHasDied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, clienttest.WithNodes(1))
		req := under("a/")
		req.BytesPerSecond = 1000
		ctx, cancel := context.WithCancel(f.ctx)
		defer cancel()
		_, _ = f.Admin().Restore(ctx, req, func(p *pb.RestoreResponse) {
			if p.Rows == 0 || ctx.Err() != nil {
				return
			}
			if check := f.finding(); !check.GetOk() || !strings.Contains(check.Detail, "is running") {
				t.Errorf("during the restore, the health check is %v", check)
			}
			f.Nodes()[0].Crash(t)
			cancel()
		})
		f.Nodes()[0].Restart(t)
		f.wantClosed("a/k000")
		testutil.Poll{Limit: 2 * time.Minute, Every: 5 * time.Second}.Succeeds(t, func() error {
			if check := f.finding(); check == nil || check.Ok {
				return fmt.Errorf("the health check is %v", check)
			}
			return nil
		})
	})
}
