package e2e

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/testutil"
)

// The first cluster versions that had these features.
const (
	hadBatchesAndTTLs = 2
	hadKeyspaces      = 4
	hadStandbys       = 5
)

// All nodes of a release are killed under load, and started with this one. The short run takes only the release before the last, to save
// the compiler's time. Package node opens the data of all releases in every run.
func TestAKilledClusterOfAnEarlierReleaseIsUpgradedWhole(t *testing.T) {
	today, commits, releases := binaries(t), harness.Releases(t), map[string]harness.Binaries{}
	if !long() {
		commits = commits[1:2]
	}
	for _, commit := range commits {
		releases[commit] = harness.Release(t, commit) // the compiler runs while no other test does
	}
	parallel(t)
	for commit, old := range releases {
		t.Run(commit, func(t *testing.T) { upgradeWhole(t, old, today) })
	}
}

func upgradeWhole(t *testing.T, old, today harness.Binaries) {
	help, _, _ := harness.Run(t, "", old.Shardd, "start", "--help")
	backups := t.TempDir()
	start := func(nodes int, splits [][]byte) *harness.Cluster {
		c := harness.New(t, old, nodes)
		for i, n := range c.Nodes {
			n.Args = []string{"--disk-low", "256MiB"} // some releases want a share of the whole disk to be free
			if strings.Contains(help, "--etcd-listen") {
				c.ServeEtcd(i, "main")
			}
			if strings.Contains(help, "--archive-interval") {
				n.Args = append(n.Args, "--backup-dir", backups, "--archive-interval", "1s")
			}
		}
		c.StartAll()
		c.Init(splits)
		return c
	}
	c := start(3, [][]byte{[]byte("b"), []byte("c")})
	version := max(1, testutil.Result(c.Admin.NodeStatus(t.Context()))(t).GetVersions().GetCluster()) // the first release names none
	if version < uint32(clusterversion.Oldest) {
		checkThatOneNewNodeRefuses(t, c, old, today)
	}
	if version >= hadKeyspaces {
		c.MustCtl("keyspace", "create", "main")
	}
	load := startOldLoad(t, c, version)
	clusters := []*harness.Cluster{c}
	if version >= hadStandbys {
		c.MustCtl("backup", "schedule", "set", "prod", "prod", "--continuous")
		c.AwaitRestorePoint(time.Time{})
		standby := start(1, nil)
		standby.MustCtl("backup", "restore", "prod", "--follow")
		clusters = []*harness.Cluster{standby, c}
	}
	load.awaitWrites()
	for _, c := range clusters {
		c.KillAll()
	}
	load.stop()

	for _, c := range clusters {
		c.UseCtl(today)
		for i := range c.Nodes {
			c.Use(i, today)
		}
		c.StartAll()
		c.WaitHealthy()
	}
	load.check(c)
	for _, c := range clusters {
		c.MustCtl("upgrade", "finalize")
		c.Verify()
	}
	if standby := clusters[0]; standby != c {
		c.MustCtl("put", "after the upgrade", "x")
		c.AwaitRestorePoint(time.Now())
		c.KillAll()
		standby.MustCtl("backup", "promote", "--yes")
		standby.MustCtl("get", "after the upgrade")
		load.check(standby)
	}
}

// checkThatOneNewNodeRefuses tries to upgrade one node, as people will by habit.
func checkThatOneNewNodeRefuses(t *testing.T, c *harness.Cluster, old, today harness.Binaries) {
	n := c.Nodes[0]
	c.Stop(0)
	before := hashFiles(t, n.Dir)
	c.Use(0, today)
	c.Launch(0)
	code, err := n.Proc.Wait(harness.WaitTimeout)
	if log := harness.Tail(n.LogPath, 3); err != nil || code != engine.ExitNewerFormat || !strings.Contains(log, "stop all nodes") {
		t.Fatalf("a new node among older ones: exit code %d, %v\n%s", code, err, log)
	}
	if after := hashFiles(t, n.Dir); !maps.Equal(after, before) {
		t.Errorf("it has changed its files from %v to %v", before, after)
	}
	c.Use(0, old)
	c.Start(0)
	c.WaitHealthy()
}

func hashFiles(t *testing.T, dir string) map[string]string {
	hashes := map[string]string{}
	testutil.Must(t, filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		hashes[path[len(dir):]] = fmt.Sprintf("%.4x", sha256.Sum256(content))
		return err
	}))
	return hashes
}

// oldLoad writes through gRPC, which every release serves. Each writer stores rising numbers under its own keys.
type oldLoad struct {
	t       *testing.T
	c       *harness.Cluster
	writers []*numberWriter
	stop    func()
}

type numberWriter struct {
	write func(ctx context.Context, number []byte) error
	read  func(ctx context.Context, c *harness.Cluster, db *client.DB) (number []byte, _ error)
	acked atomic.Int64
}

const oldTTL = time.Hour

func startOldLoad(t *testing.T, c *harness.Cluster, version uint32) *oldLoad {
	l := &oldLoad{t: t, c: c}
	for i, n := range c.Nodes {
		kv := pb.NewKVServiceClient(dialPlain(t, n.Addr))
		l.writers = append(l.writers, putWriter(kv, fmt.Append(nil, "a/put", i)))
		if version >= hadBatchesAndTTLs {
			l.writers = append(l.writers, batchWriter(kv, fmt.Append(nil, "b/batch", i), fmt.Append(nil, "c/batch", i)))
		}
		if version >= hadKeyspaces {
			l.writers = append(l.writers, keyspaceWriter(t, n.Etcd, fmt.Append(nil, "key", i)))
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for _, w := range l.writers {
		running.Go(func() {
			for ctx.Err() == nil { // a number is written again until it is acknowledged
				if w.write(ctx, fmt.Append(nil, w.acked.Load()+1)) == nil {
					w.acked.Add(1)
				}
				time.Sleep(pause(len(l.writers)))
			}
		})
	}
	l.stop = func() {
		cancel()
		running.Wait()
	}
	t.Cleanup(l.stop)
	return l
}

func dialPlain(t *testing.T, addr string) *grpc.ClientConn {
	conn := testutil.Result(grpc.NewClient(addr, grpc.WithTransportCredentials(insecure.NewCredentials())))(t)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func putWriter(kv pb.KVServiceClient, key []byte) *numberWriter {
	return &numberWriter{
		write: func(ctx context.Context, number []byte) error {
			_, err := kv.Put(ctx, &pb.PutRequest{Key: key, Value: number})
			return err
		},
		read: func(ctx context.Context, _ *harness.Cluster, db *client.DB) ([]byte, error) {
			v, err := db.All().Get(ctx, key)
			return v.Bytes, err
		},
	}
}

// batchWriter writes a plain row and one with a TTL, which lie in two shards.
func batchWriter(kv pb.KVServiceClient, plain, expiring []byte) *numberWriter {
	return &numberWriter{
		write: func(ctx context.Context, number []byte) error {
			timed := &pb.ModifyStep{Key: expiring, TtlMs: uint64(oldTTL.Milliseconds()), Operation: &pb.ModifyStep_Put{Put: number}}
			_, err := kv.Batch(ctx, &pb.BatchRequest{Steps: []*pb.BatchStep{
				{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: plain, Value: number}}}, {Step: &pb.BatchStep_Modify{Modify: timed}},
			}})
			return err
		},
		read: func(ctx context.Context, _ *harness.Cluster, db *client.DB) ([]byte, error) {
			v, err := db.All().MultiGet(ctx, [][]byte{plain, expiring}, client.WithExpiry())
			if err != nil {
				return nil, err
			}
			if left := time.Until(v[1].Expires); string(v[0].Bytes) != string(v[1].Bytes) || left < oldTTL/2 || left > oldTTL+time.Minute {
				return nil, fmt.Errorf("the rows of a batch are %+v", v)
			}
			return v[0].Bytes, nil
		},
	}
}

func keyspaceWriter(t *testing.T, addr string, key []byte) *numberWriter {
	kv, revision := etcdpb.NewKVClient(dialPlain(t, addr)), int64(0)
	return &numberWriter{
		write: func(ctx context.Context, number []byte) error {
			resp, err := kv.Put(ctx, &etcdpb.PutRequest{Key: key, Value: number})
			revision = max(revision, resp.GetHeader().GetRevision())
			return err
		},
		read: func(ctx context.Context, c *harness.Cluster, _ *client.DB) ([]byte, error) {
			resp, err := etcdpb.NewKVClient(dialPlain(t, c.Nodes[0].Etcd)).Range(ctx, &etcdpb.RangeRequest{Key: key}, grpc.WaitForReady(true))
			if err != nil || len(resp.Kvs) != 1 || resp.Kvs[0].ModRevision < revision {
				return nil, fmt.Errorf("the keyspace has %v after a put at revision %d: %v", resp, revision, err)
			}
			return resp.Kvs[0].Value, nil
		},
	}
}

// awaitWrites waits until every writer has got further.
func (l *oldLoad) awaitWrites() {
	for i, w := range l.writers {
		from := w.acked.Load()
		l.c.Until("further writes", func(context.Context) error {
			if now := w.acked.Load(); now < from+5 {
				return fmt.Errorf("writer %d has come from %d to %d", i, from, now)
			}
			return nil
		})
	}
}

// check compares a cluster with what the stopped load was told. The write that was in flight may have happened.
func (l *oldLoad) check(c *harness.Cluster) {
	db := c.DB(client.WithTimeout(harness.WaitTimeout))
	for i, w := range l.writers {
		text, err := w.read(l.t.Context(), c, db)
		if got, _ := strconv.ParseInt(string(text), 10, 64); err != nil || got < w.acked.Load() || got > w.acked.Load()+1 {
			l.t.Errorf("writer %d has stored %d, but its keys have %q: %v", i, w.acked.Load(), text, err)
		}
	}
}
