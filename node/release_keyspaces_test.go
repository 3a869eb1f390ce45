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

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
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
func (f keyspaceFixture) start(t *testing.T, p *proc) userClient {
	addr, tune := clusterOf(t).Net.NewAddr(), p.tune
	p.tune = func(cfg *Config) {
		if tune != nil {
			tune(cfg)
		}
		cfg.Etcd, cfg.Settings.Backup.Dir = Etcd{Listen: addr, Keyspace: testKeyspace}, filepath.Join(f.dir, "backups")
		if f.has("backup.keys") {
			cfg.Settings.Backup.KeyFile = filepath.Join(f.dir, "backup.keys")
		}
	}
	setWall(wire.TimeOf(f.putVersion).Add(time.Minute), p)
	p.start()
	return usersAt(dialPort(t, addr, nil), t)
}

// has reports whether the release has written a file. Older releases have no users, no archive and no encryption.
func (f keyspaceFixture) has(name string) bool {
	_, err := os.Stat(filepath.Join(f.dir, name))
	return err == nil
}

// checkUsers checks the passwords and permissions, and returns a client that may read all keys.
func (f keyspaceFixture) checkUsers(t *testing.T, nobody userClient) userClient {
	t.Helper()
	if !f.has("root-token.txt") {
		return nobody
	}
	reader := nobody.logIn("reader", "reader")
	reader.must(nil, reader.get("long", false))
	wantEtcdError(t, "another key", reader.get("short", false), etcdpb.ErrPermissionDenied)
	return nobody.logIn("root", "root")
}

// compare checks that the keys at a revision are those in a file of the fixture.
func (f keyspaceFixture) compare(t *testing.T, kv userClient, revision int64, file string) {
	t.Helper()
	want := readJSONLines[struct{ Kvs []fixtureKey }](t, filepath.Join(f.dir, file))[0].Kvs
	var resp *etcdpb.RangeResponse
	eventually(t, "the keyspace serves", func(ctx context.Context) (err error) {
		resp, err = kv.Range(withEtcdToken(ctx, kv.token), &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys, Revision: revision})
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
		if token, err := os.ReadFile(filepath.Join(f.dir, "root-token.txt")); err == nil {
			kv.token = string(token) // a token outlives the upgrade
		}
		f.compare(t, kv, 0, "present.json")
		f.compare(t, f.checkUsers(t, kv), 3, "past.json")

		put, err := p.kv().Put(testContext(t), &pb.PutRequest{Key: []byte("once"), Value: []byte("value"), RequestId: "first"})
		if err != nil || put.Version != f.putVersion {
			t.Errorf("the repeated put has version %d, want %d: %v", put.GetVersion(), f.putVersion, err)
		}

		time.Sleep(125 * time.Second)
		left, err := kv.Range(kv.ctx(), &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys})
		if err != nil || len(left.Kvs) != 2 || string(left.Kvs[0].Key) != "long" {
			t.Errorf("after the short lease has ended, the keys are %v: %v", left.GetKvs(), err)
		}
	})
}

func TestAKeyspaceInABackupOfAnEarlierReleaseIsRestored(t *testing.T) {
	withEachKeyspaceFixture(t, func(t *testing.T, f keyspaceFixture) { f.restore(t, &pb.RestoreRequest{Url: "prod"}) })
}

func TestTheArchiveOfAnEarlierReleaseIsReplayed(t *testing.T) {
	withEachKeyspaceFixture(t, func(t *testing.T, f keyspaceFixture) {
		if !f.has("backups/continuous") {
			t.Skip("this release has no continuous backups")
		}
		f.restore(t, &pb.RestoreRequest{Url: "continuous", At: "latest"})
	})
}

// restore restores into a new cluster, and checks its keys and users.
func (f keyspaceFixture) restore(t *testing.T, req *pb.RestoreRequest) {
	p := newProc(t, "target")
	kv := f.start(t, p)
	initAll(t, p, []*proc{p}, 1)
	settled(t, p, 1)
	progress, err := pb.NewRestoreServiceClient(p.conn).Restore(testContext(t), req)
	for err == nil {
		_, err = progress.Recv()
	}
	if !errors.Is(err, io.EOF) {
		t.Fatal(err)
	}
	f.compare(t, f.checkUsers(t, kv), 0, "present.json")
}
