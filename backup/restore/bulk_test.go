package restore_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup/rowsort"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// sorted returns the rows of the backup under a prefix. Their plan claims that they have 600 MiB.
func (f *fixture) sorted(prefix string) (*pb.BulkPlan, admin.BulkRows) {
	f.manifest.MaxVersion = 0 // an import has no versions to exceed
	s := testutil.Result(rowsort.New(f.ctx, f.TempDir(), 4<<10))(f.T)
	f.Cleanup(s.Close)
	for _, i := range rand.New(rand.NewPCG(1, 2)).Perm(rows) {
		f.must(s.Add(i, append([]byte(prefix), keyOf(i)...), keyOf(i), uint64(i%2)*f.expiry))
	}
	plan := testutil.Result(s.Finish(0, func(float64) {}))(f.T)
	for _, part := range plan.Parts {
		part.StoredBytes = part.Rows * 3 << 19
	}
	return plan, s.Rows
}

// beforeRange calls do before the node gets the n-th range that it asks for.
func beforeRange(n int, rows admin.BulkRows, do func() error) admin.BulkRows {
	return func(start, end []byte, send func([]byte) error) error {
		if n--; n == 0 {
			if err := do(); err != nil {
				return err
			}
		}
		return rows(start, end, send)
	}
}

func (f *fixture) bulkImport(plan *pb.BulkPlan, rows admin.BulkRows, want codes.Code) *pb.RestoreResponse {
	f.Helper()
	p, err := f.Admin().BulkImport(f.ctx, plan, rows, nil)
	if e, _ := errors.AsType[*admin.Error](err); (err == nil) != (want == codes.OK) || err != nil && (e == nil || e.Code != want) {
		f.Fatalf("%v, want %s", err, want)
	}
	return p
}

// interruptImport leaves an import with some of its rows, and returns its id.
func (f *fixture) interruptImport(prefix string) string {
	f.Helper()
	plan, rows := f.sorted(prefix)
	broken := errors.New("the source is broken")
	_, err := f.Admin().BulkImport(f.ctx, plan, beforeRange(3, rows, func() error { return broken }), nil)
	if err != broken {
		f.Fatal(err)
	}
	f.until(func() error {
		if check := f.finding(); check == nil || check.Ok || !strings.Contains(check.Detail, "bulk import") {
			return fmt.Errorf("the health check is %v", check)
		}
		return nil
	})
	return f.unfinished()[0].RestoreId
}

func TestAnInterruptedImportServesNoRowUntilItIsContinuedOrAbandoned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, clienttest.WithNodes(1))
		id := f.interruptImport("a/")
		f.wantClosed("a/k000")
		f.wantClosed("a/k399")
		f.must(errorOf(f.db.All().Put(f.ctx, []byte("a/k3990"), nil)))
		f.must(f.db.Key([]byte("a/k3990")).DeleteAll(f.ctx))
		other, otherRows := f.sorted("a/")
		other.Checksum[0]++
		f.bulkImport(other, otherRows, codes.FailedPrecondition)

		testutil.Result(f.Admin().AbandonRestore(f.ctx, id))(t)
		f.wantRows("a/", 0, 0, 0)

		f.interruptImport("a/")
		plan, source := f.sorted("a/")
		f.Nodes()[0].Crash(t) // so that the first call fails
		var restarting sync.WaitGroup
		defer restarting.Wait()
		restarting.Go(func() {
			time.Sleep(15 * time.Second)
			f.Nodes()[0].Restart(t)
		})
		if p := f.bulkImport(plan, source, codes.OK); p.ResumedRows == 0 || p.Rows != rows || p.Bytes != p.TotalBytes {
			t.Error(p)
		}
		f.wantRows("a/", 0, 0, rows)
		if left, check := f.unfinished(), f.finding(); left != nil || check != nil {
			t.Errorf("after the import, the status has %v, and the health check is %v", left, check)
		}
	})
}

func TestAnImportIsRefusedBeforeItsFirstRow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, clienttest.WithNodes(1))
		plan, source := f.sorted("a/")
		notAsked := beforeRange(1, source, func() error { return errors.New("the node has asked for rows") })
		f.disk.SetFree(lowSpace + 500<<20) // room for each ingestion, but not for all
		f.bulkImport(plan, notAsked, codes.ResourceExhausted)
		f.disk.SetFree(2 * lowSpace)

		f.bulkImport(plan, func(_, _ []byte, send func([]byte) error) error { return source(nil, nil, send) }, codes.InvalidArgument)
		f.bulkImport(plan, func(_, _ []byte, send func([]byte) error) error { return send([]byte("not a block")) }, codes.DataLoss)
		f.bulkImport(&pb.BulkPlan{StartKey: plan.StartKey, Parts: append(plan.Parts[:2:2], plan.Parts[1])}, notAsked, codes.InvalidArgument)
		f.wantRows("a/", 0, 0, 0)

		f.must(errorOf(f.db.All().Put(f.ctx, []byte("a/k2000"), nil)))
		f.bulkImport(plan, notAsked, codes.AlreadyExists)
	})
}

func TestAnImportLeavesOutKeyspacesAndResetsWatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, clienttest.WithNodes(1))
		f.must(errorOf(f.db.All().Put(f.ctx, []byte(base.KeyspaceRoot+"row"), nil)))
		s := testutil.Result(rowsort.New(f.ctx, t.TempDir(), 4<<10))(t)
		defer s.Close()
		f.must(errors.Join(s.Add(1, []byte("z"), nil, 0), s.Add(2, []byte("A"), nil, 0)))
		plan := testutil.Result(s.Finish(0, func(float64) {}))(t)
		load := sync.OnceFunc(func() { f.bulkImport(plan, s.Rows, codes.OK) })
		for ev, err := range f.db.Prefix([]byte("z")).Watch(f.ctx, client.ResetIfLost()) {
			if f.must(err); ev.Kind == client.EventMark {
				load()
			} else if ev.Kind == client.EventRow {
				break
			}
		}
		for _, key := range []string{"A", base.KeyspaceRoot + "row", "z"} {
			f.must(errorOf(f.db.All().Get(f.ctx, []byte(key))))
		}
	})
}

func TestAnImportSpreadsItsShardsAndOutlivesItsCoordinator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, clienttest.WithNodes(4), clienttest.WithNodeConfig(func(_ int, c *node.Config) { c.Settings.SplitBytes = 256 << 20 }))
		plan, source := f.sorted("a/")
		var crashed *clienttest.Node
		p := f.bulkImport(plan, beforeRange(3, source, func() error {
			for _, n := range f.Nodes() {
				if testutil.Sum(t, n.Metrics(), "shardd_restore_running") > 0 {
					crashed = n
				}
			}
			crashed.Crash(t)
			return nil
		}), codes.OK)
		if p.ResumedRows == 0 {
			t.Errorf("the second coordinator has begun again: %v", p)
		}
		for _, n := range f.Nodes() {
			if n != crashed && testutil.Sum(t, n.Metrics(), "shardd_restore_staged_bytes_total") == 0 {
				t.Errorf("%s has got no rows", n)
			}
		}
		crashed.Restart(t)
		f.wantRows("a/", 0, 0, rows)
	})
}

func TestAnImportGoesOnWithoutAReplicaThatStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t)
		plan, source := f.sorted("a/")
		var stalled *clienttest.Node
		rowByRow := func(start, end []byte, send func([]byte) error) error { // so that the replica falls many messages behind
			for i := range rows {
				key := append([]byte("a/"), keyOf(i)...)
				if string(key) >= string(start) && string(key) < string(end) {
					if err := source(key, append(key, 0), send); err != nil {
						return err
					}
				}
			}
			return nil
		}
		f.bulkImport(plan, beforeRange(2, rowByRow, func() error {
			for _, n := range f.Nodes() {
				if testutil.Sum(t, n.Metrics(), "shardd_restore_running") == 0 {
					stalled = n
				}
			}
			f.Isolate(stalled)
			return nil
		}), codes.OK)
		f.Heal()
		f.TransferLeader(t, []byte("a/k399"), stalled)
		f.wantRows("a/", 0, 0, rows)
	})
}

func TestAnImportStopsIfItsCallerSendsNoRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, clienttest.WithNodes(1))
		plan, source := f.sorted("a/")
		_, err := f.Admin().BulkImport(f.ctx, plan, beforeRange(3, source, func() error {
			time.Sleep(70 * time.Second)
			return errors.New(f.unfinished()[0].Error)
		}), nil)
		if !strings.Contains(fmt.Sprint(err), "stopped sending rows") {
			t.Error(err)
		}
	})
}
