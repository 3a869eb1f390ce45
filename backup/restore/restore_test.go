package restore_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node"
)

// The backup has the rows k000 to k399 in four shards. Odd ones expire in an hour, and versions are ahead of the clock. The first three
// shards have lists, and so many empty shards follow that the stored manifest has pages.
const (
	rows     = 400
	location = "nightly"
	lowSpace = 4 << 30
)

type fixture struct {
	*clienttest.Cluster
	*testing.T
	ctx      context.Context
	db       *client.DB
	dir      string
	disk     *engine.FS       // of the node that was started last
	manifest *backup.Manifest // without pages
	files    []backup.File
	expiry   uint64
}

func keyOf(i int) []byte { return fmt.Appendf(nil, "k%03d", i) }

func start(t *testing.T, opts ...clienttest.Option) *fixture {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	t.Cleanup(cancel)
	now := time.Now()
	f := &fixture{T: t, ctx: ctx, dir: t.TempDir(), expiry: wire.TimestampAt(now.Add(time.Hour))}
	f.manifest = &backup.Manifest{ID: backup.NewID(now), Moment: now}
	storage, err := backup.Open(location, backup.Access{Dir: f.dir})
	f.must(err)
	defer storage.Close()
	w, bounds := backup.Writer{Storage: storage, ID: f.manifest.ID, FileBytes: 2000}, [][]byte{nil, keyOf(100), keyOf(200), keyOf(300), keyOf(400)}
	for s := range 4 {
		sh := backup.Shard{Span: backup.Span{Start: bounds[s], End: bounds[s+1]}}
		w.Lists = s < 3
		f.must(w.WriteShard(ctx, &sh, func(_ backup.Span, visit func(backup.Row) error) (err error) {
			for i := s * 100; i < s*100+100 && err == nil; i++ {
				err = visit(backup.Row{Key: keyOf(i), Value: keyOf(i), Version: wire.TimestampAt(now.Add(time.Minute)), Expiry: uint64(i%2) * f.expiry})
			}
			return err
		}, nil))
		f.manifest.Shards = append(f.manifest.Shards, sh)
	}
	for i := rows; i < 999; i++ {
		f.manifest.Shards = append(f.manifest.Shards, backup.Shard{Span: backup.Span{Start: keyOf(i), End: keyOf(i + 1)}})
	}
	f.manifest.Shards = append(f.manifest.Shards, backup.Shard{Span: backup.Span{Start: keyOf(999)}})
	stored := *f.manifest
	stored.MayPage = true
	f.must(backup.WriteManifest(ctx, storage, &stored))
	if len(stored.Pages) == 0 || len(f.manifest.Shards[0].Lists) == 0 {
		t.Fatal("the backup lacks pages or lists")
	}
	f.manifest.Totals = stored.Totals
	for file, err := range stored.Files(ctx, storage, backup.Span{}) {
		f.must(err)
		f.files = append(f.files, file)
	}
	f.Cluster = clienttest.Start(t, append(opts, clienttest.WithNodeConfig(func(_ int, c *node.Config) {
		c.Settings.Backup.Dir, c.Settings.LowSpaceBytes, f.disk = f.dir, lowSpace, c.FS
	}))...)
	f.db = f.Client(t)
	return f
}

func (f *fixture) must(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) until(try func() error) {
	f.Helper()
	end, _ := f.ctx.Deadline()
	testutil.Poll{Limit: time.Until(end), Every: 10 * time.Millisecond}.Succeeds(f.T, try)
}

func under(prefix string) *pb.RestoreRequest {
	return &pb.RestoreRequest{Url: location, ToPrefix: []byte(prefix)}
}

func (f *fixture) restore(req *pb.RestoreRequest, want codes.Code) *pb.RestoreResponse {
	f.Helper()
	p, err := f.Admin().Restore(f.ctx, req, nil)
	if e, _ := errors.AsType[*admin.Error](err); (err == nil) != (want == codes.OK) || e != nil && e.Code != want {
		f.Fatalf("%.200v: %v, want %s", req, err, want)
	}
	return p
}

// wantRows checks that a prefix has exactly the rows [from, to), without the first cut bytes of their keys.
func (f *fixture) wantRows(prefix string, cut, from, to int) {
	f.Helper()
	i := from
	for row, err := range f.db.Prefix([]byte(prefix)).Scan(f.ctx, client.WithExpiry()) {
		f.must(err)
		if string(row.Key) != prefix+string(keyOf(i)[cut:]) || string(row.Value) != string(keyOf(i)) ||
			uint64(row.Version) <= f.manifest.MaxVersion || wire.TimestampAt(row.Expires) != uint64(i%2)*f.expiry {
			f.Fatalf("row %d is %q: %+v", i, row.Key, row)
		}
		i++
	}
	if i != to {
		f.Fatalf("the rows end at %d, want %d", i, to)
	}
}

func TestRestoresIntoALiveCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, clienttest.WithNodes(1), clienttest.WithSplits([]byte("a/k150"), []byte("a/z")))
		neighbour, stop := context.WithCancel(f.ctx)
		var wg sync.WaitGroup
		defer wg.Wait()
		defer stop()
		wg.Go(func() {
			for ; neighbour.Err() == nil; time.Sleep(10 * time.Millisecond) {
				_, _ = f.db.All().Put(neighbour, []byte("a0"), nil)
			}
		})
		f.restore(&pb.RestoreRequest{Url: location, ToPrefix: []byte("a/"), DryRun: true}, codes.OK)
		f.wantRows("a/", 0, 0, 0)
		if p := f.restore(under("a/"), codes.OK); p.Rows != rows || p.Bytes != p.TotalBytes {
			t.Fatal(p)
		}
		f.wantRows("a/", 0, 0, rows)
		f.restore(under("a/"), codes.AlreadyExists)

		f.restore(&pb.RestoreRequest{Url: location, Prefix: []byte("k12"), ToPrefix: []byte("\xff")}, codes.OK)
		f.wantRows("\xff", 3, 120, 130)
		restore := sync.OnceFunc(func() { f.restore(&pb.RestoreRequest{Url: location, Prefix: []byte("k2")}, codes.OK) })
		for ev, err := range f.db.Prefix([]byte("k")).Watch(f.ctx, client.ResetIfLost()) {
			if f.must(err); ev.Kind == client.EventMark {
				restore()
			} else if ev.Kind == client.EventRow {
				break
			}
		}
		f.wantRows("k", 1, 200, 300)

		f.restore(&pb.RestoreRequest{Url: location}, codes.AlreadyExists)
		f.restore(&pb.RestoreRequest{Url: "other"}, codes.NotFound)
		f.restore(&pb.RestoreRequest{}, codes.InvalidArgument)
		f.restore(&pb.RestoreRequest{Url: location, BackupId: "yesterday"}, codes.InvalidArgument)
		f.restore(under(strings.Repeat("x", 4094)), codes.InvalidArgument)

		f.disk.SetFree(lowSpace + 10)
		f.restore(under("b/"), codes.ResourceExhausted)
		f.wantRows("b/", 0, 0, 0) // a restore that fails before its first row leaves the target open

		storage, err := backup.Open(location, backup.Access{Dir: f.dir})
		f.must(err)
		defer storage.Close()
		newer := &backup.Manifest{ID: backup.NewID(time.Now().Add(time.Hour)), Span: f.manifest.Shards[0].Span, Shards: f.manifest.Shards[:1]}
		f.must(backup.WriteManifest(f.ctx, storage, newer))
		f.restore(under("c/"), codes.InvalidArgument)
	})
}

func TestARestoreDuringReadsStagesItsRowsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t, clienttest.WithSplits([]byte("m")))
		time.Sleep(time.Minute) // until the clock has passed the versions of the backup
		f.wantRows("", 0, 0, 0) // a scan of two shards raises the ceiling
		time.Sleep(2 * time.Second)
		p := f.restore(under("a/"), codes.OK)
		for _, n := range f.Nodes() {
			if staged := testutil.Sum(t, n.Metrics(), "shardd_restore_staged_bytes_total"); staged != float64(p.Bytes) {
				t.Errorf("%s has staged %v bytes to restore %d", n, staged, p.Bytes)
			}
		}
	})
}

func TestARestoreOutlivesItsCoordinator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := start(t)
		req := under("a/")
		req.BytesPerSecond = 3000
		var crashed *clienttest.Node
		_, err := f.Admin().Restore(f.ctx, req, func(p *pb.RestoreResponse) {
			for _, n := range f.Nodes() {
				// Not near the end, whose report may be on its way.
				if crashed == nil && p.Rows > 0 && p.Rows < rows && testutil.Sum(t, n.Metrics(), "shardd_restore_running") > 0 {
					crashed = n
					n.Crash(t)
				}
			}
		})
		f.must(err)
		f.must(os.RemoveAll(filepath.Join(f.dir, location)))
		if crashed == nil {
			t.Fatal("the restore ended before its coordinator could be crashed")
		}
		crashed.Restart(t)
		f.TransferLeader(t, []byte("a/k399"), crashed)
		f.wantRows("a/", 0, 0, rows)
	})
}

func TestReplicasCopyTablesThatOnlyOneHas(t *testing.T) {
	t.Run("the leader", func(t *testing.T) { synctest.Test(t, func(t *testing.T) { stageOnOne(t, true) }) })
	t.Run("a follower", func(t *testing.T) { synctest.Test(t, func(t *testing.T) { stageOnOne(t, false) }) })
}

func stageOnOne(t *testing.T, onLeader bool) {
	f := start(t)
	cmd := wire.Ingest{Version: wire.TimestampAt(time.Now().Add(10 * time.Minute)), Rows: rows, Span: wire.Span{Start: []byte{2}, End: []byte{3}}}
	files, err := json.Marshal(f.files)
	f.must(err)
	peer := func(n *clienttest.Node) pb.RestorePeerServiceClient {
		cc, err := grpc.NewClient(n.Addr(), append(rpc.DialOptions(), grpc.WithContextDialer(f.Dial))...)
		f.must(err)
		t.Cleanup(func() { cc.Close() })
		return pb.NewRestorePeerServiceClient(cc)
	}
	f.until(func() error { // the leader may change
		if _, err := f.db.All().Get(f.ctx, keyOf(0)); err == nil {
			return nil
		}
		leader, holder := f.Leader(t, keyOf(0)), f.Nodes()[0]
		if onLeader {
			holder = leader
		} else if holder == leader {
			holder = f.Nodes()[1]
		}
		cmd.ID++
		_, err := peer(holder).StageRows(f.ctx, &pb.StageRowsRequest{ShardId: 2, Command: cmd.Append(nil), Url: location, Files: files})
		if err == nil {
			_, err = peer(leader).IngestRows(f.ctx, &pb.IngestRowsRequest{ShardId: 2, Command: cmd.Append(nil), Holder: holder.ID()})
		}
		return err
	})
	f.Leader(t, keyOf(0)).Stop(t)
	f.wantRows("", 0, 0, rows)
}
