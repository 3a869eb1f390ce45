package node

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
	"github.com/shardd/shardd/internal/wire"
)

// fixtureKey is a key of a keyspace, as the JSON gateway of an earlier release has returned it.
type fixtureKey struct {
	Key, Value []byte
	Create     int64 `json:"create_revision,string"`
	Mod        int64 `json:"mod_revision,string"`
	Version    int64 `json:"version,string"`
	Lease      int64 `json:"lease,string"`
}

// keyspaceFixture is what testdata/make-keyspaces.sh has left.
type keyspaceFixture struct {
	dir        string
	putVersion uint64 // of the last write, which had a request id
}

func withEachKeyspaceFixture(t *testing.T, test func(*testing.T, keyspaceFixture)) {
	t.Parallel()
	archives, err := filepath.Glob(filepath.Join("testdata", "*", "keyspaces.tar.gz"))
	if err != nil || len(archives) == 0 {
		t.Fatalf("no fixture found: %v", err)
	}
	for _, archive := range archives {
		runInVirtualTime(t, filepath.Base(filepath.Dir(archive)), func(t *testing.T) {
			f := keyspaceFixture{dir: unpack(t, archive)}
			text, err := os.ReadFile(filepath.Join(f.dir, "put-version.txt"))
			if err == nil {
				f.putVersion, err = strconv.ParseUint(strings.TrimSpace(string(text)), 10, 64)
			}
			if err != nil {
				t.Fatal(err)
			}
			test(t, f)
		})
	}
}

// start starts a node with an etcd port, a minute after the node of the fixture was killed.
func (f keyspaceFixture) start(t *testing.T, p *proc) etcdpb.KVClient {
	addr, tune := clusterOf(t).Net.NewAddr(), p.tune
	p.tune = func(cfg *Config) {
		if tune != nil {
			tune(cfg)
		}
		cfg.Etcd, cfg.Settings.Backup.Dir = Etcd{Listen: addr, Keyspace: testKeyspace}, filepath.Join(f.dir, "backups")
	}
	setWall(wire.TimeOf(f.putVersion).Add(time.Minute), p)
	p.start()
	conn, err := grpc.NewClient("passthrough:///"+addr, inMemory(t), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return etcdpb.NewKVClient(conn)
}

// compare checks that the keys at a revision are those in a file of the fixture.
func (f keyspaceFixture) compare(t *testing.T, kv etcdpb.KVClient, revision int64, file string) {
	t.Helper()
	want := readJSONLines[struct{ Kvs []fixtureKey }](t, filepath.Join(f.dir, file))[0].Kvs
	var resp *etcdpb.RangeResponse
	eventually(t, "the keyspace serves", func(ctx context.Context) (err error) {
		resp, err = kv.Range(ctx, &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys, Revision: revision})
		return err
	})
	if len(want) == 0 || len(resp.Kvs) != len(want) {
		t.Fatalf("%s: got %v, want %v", file, resp.Kvs, want)
	}
	for i, w := range want {
		if k := resp.Kvs[i]; !slices.Equal(k.Key, w.Key) || !slices.Equal(k.Value, w.Value) || k.CreateRevision != w.Create ||
			k.ModRevision != w.Mod || k.Version != w.Version || k.Lease != w.Lease {
			t.Errorf("%s: got %v, want %+v", file, k, w)
		}
	}
}

func TestAKeyspaceAndRequestIDsOfAnEarlierReleaseOpenWhole(t *testing.T) {
	withEachKeyspaceFixture(t, func(t *testing.T, f keyspaceFixture) {
		p, _ := fixtureProc(t, f.dir, 1)
		kv := f.start(t, p)
		f.compare(t, kv, 0, "present.json")
		f.compare(t, kv, 3, "past.json")

		put, err := p.kv().Put(testContext(t), &pb.PutRequest{Key: []byte("once"), Value: []byte("value"), RequestId: "first"})
		if err != nil || put.Version != f.putVersion {
			t.Errorf("the repeated put has version %d, want %d: %v", put.GetVersion(), f.putVersion, err)
		}

		time.Sleep(125 * time.Second)
		left, err := kv.Range(testContext(t), &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys})
		if err != nil || len(left.Kvs) != 2 || string(left.Kvs[0].Key) != "long" {
			t.Errorf("after the short lease has ended, the keys are %v: %v", left.GetKvs(), err)
		}
	})
}

func TestAKeyspaceInABackupOfAnEarlierReleaseIsRestored(t *testing.T) {
	withEachKeyspaceFixture(t, func(t *testing.T, f keyspaceFixture) {
		p := newProc(t, "target")
		kv := f.start(t, p)
		initAll(t, p, []*proc{p}, 1)
		settled(t, p, 1)
		progress, err := pb.NewRestoreServiceClient(p.conn).Restore(testContext(t), &pb.RestoreRequest{Url: "prod"})
		for err == nil {
			_, err = progress.Recv()
		}
		if !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
		f.compare(t, kv, 0, "present.json")
	})
}
