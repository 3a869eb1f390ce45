package e2e

import (
	"archive/zip"
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/engine"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/testutil"
)

const secretMarker = "Qz7-marker-of-a-secret"

// The first node has no key, so it shows that the search finds the marker. Where the machine allows it, each node has a new volume,
// and the search also reads its raw image.
func TestNoRowReachesTheVolumeOfAnEncryptedNodeInClear(t *testing.T) {
	c, backups := harness.New(t, binaries(t), 4), t.TempDir()
	disks := make([]*harness.Disk, len(c.Nodes))
	for i, n := range c.Nodes {
		n.Args = []string{
			"--backup-dir", backups, "--backup-key-file", "none", "--memory-limit", "256MiB", "--memtable", "4MiB", "--disk-low", "32MiB",
			"--disk-reserve", "-1",
		}
		keyFile := "none"
		if i > 0 {
			keyFile = testutil.WriteFile(t, filepath.Join(t.TempDir(), "keys"), strings.Repeat(fmt.Sprint(i), 64))
		}
		n.Args = append(n.Args, "--store-key-file", keyFile)
		c.ServeEtcd(i, "secrets")
		var err error
		if disks[i], err = c.PutOnFile(i, 512<<20); err != nil {
			t.Logf("only the files of node %d are searched: %v", i, err)
		}
	}
	for i := range 3 {
		c.Start(i)
	}
	c.InitOn(nil, 0, 1, 2)
	db, key := c.DB(), func(i int) string { return fmt.Sprintf("%s/%05d", secretMarker, i) }
	for round := range 3 {
		inParallel(t, 2000, func(i int) error {
			_, err := db.All().Put(t.Context(), []byte(key(3*i+round)), secretValue(i%2*2000))
			return err
		})
		c.MustCtl("shards", "split", "--at", key(1500*(round+1)), "--wait")
		c.Kill(round)
		c.Start(round)
		c.WaitHealthy()
	}
	c.Backup("create", "all")
	c.Backup("restore", "all", "--to-prefix", "copy/")
	c.MustCtl("import", "--bulk", testutil.WriteFile(t, filepath.Join(t.TempDir(), "rows"),
		fmt.Sprintf(`{"key":"bulk/%s","value":"%[1]s"}`, secretMarker)))
	newcomer := c.Join(3)
	for _, s := range c.Shards() {
		c.Do(harness.Add(s.GetShardId(), newcomer))
	}
	holdSpooledResponses(t, c)

	for i, n := range c.Nodes {
		c.Pause(i)
		found := filesWithMarker(t, n.Dir)
		if disks[i] != nil && hasMarker(t, disks[i].Image()) {
			found = append(found, "the raw image")
		}
		c.Resume(i)
		text := strings.Join(found, " ")
		t.Logf("node %d has the marker in %d places", i, len(found))
		for _, place := range []string{".wal", ".sst", ".blob", "MANIFEST-", "scratch-", "image"} {
			if i == 0 && !strings.Contains(text, place) && (place != "image" || disks[i] != nil) {
				t.Errorf("the node without a key does not have the marker in %s, but only in %s", place, text)
			}
		}
		if i > 0 && len(found) > 0 {
			t.Errorf("node %d has the marker in %s", i, text)
		}
	}
	c.WaitHealthy()
	c.Verify()
	if v, err := db.All().Get(t.Context(), []byte("copy/"+key(0))); err != nil || !bytes.Contains(v.Bytes, []byte(secretMarker)) {
		t.Errorf("a restored row is %q: %v", v.Bytes, err)
	}

	wantNoKeyInDiagnostics(t, c, strings.Repeat("1", 64))

	c.Kill(1)
	for _, command := range []string{"store", "salvage"} {
		if _, stderr, code := harness.Run(t, "", binaries(t).Shardd, "debug", command, c.Nodes[1].Dir); code != engine.ExitKey {
			t.Errorf("debug %s without the key: exit code %d, %s", command, code, stderr)
		}
	}
}

// wantNoKeyInDiagnostics searches the log of the second node, and a debug archive, which has the settings, metrics and checks of all nodes.
func wantNoKeyInDiagnostics(t *testing.T, c *harness.Cluster, key string) {
	path := filepath.Join(t.TempDir(), "debug.zip")
	c.MustCtl("debug", "zip", path)
	archive := testutil.Result(zip.OpenReader(path))(t)
	defer archive.Close()
	text := testutil.ReadFile(t, c.Nodes[1].LogPath)
	for _, f := range archive.File {
		text += string(testutil.Result(fs.ReadFile(archive, f.Name))(t))
	}
	if !strings.Contains(text, "shardd_engine_encryption_key_bytes") || strings.Contains(text, key) {
		t.Error("the log or the archive has the key, or the archive lacks the metrics")
	}
}

// secretValue does not compress, so the marker stays as it is in a table.
func secretValue(padding int) []byte {
	value := make([]byte, padding)
	_, _ = rand.Read(value) // it never fails
	return append(value, secretMarker...)
}

func inParallel(t *testing.T, n int, do func(i int) error) {
	var all errgroup.Group
	all.SetLimit(16)
	for i := range n {
		all.Go(func() error { return do(i) })
	}
	testutil.Must(t, all.Wait())
}

// holdSpooledResponses asks each node for a large range of a keyspace, and does not read the response. It then waits in a file.
func holdSpooledResponses(t *testing.T, c *harness.Cluster) {
	c.MustCtl("keyspace", "create", "secrets")
	for i, n := range c.Nodes {
		conn := testutil.Result(grpc.NewClient(n.Etcd, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithStaticStreamWindowSize(64<<10)))(t)
		t.Cleanup(func() { _ = conn.Close() })
		for row := 0; i == 0 && row < 48; row++ {
			put := &etcdpb.PutRequest{Key: fmt.Append(nil, secretMarker, row), Value: secretValue(512 << 10)}
			testutil.Result(etcdpb.NewKVClient(conn).Put(t.Context(), put))(t)
		}
		stream := testutil.Result(conn.NewStream(t.Context(), &grpc.StreamDesc{}, "/etcdserverpb.KV/Range"))(t)
		testutil.Must(t, stream.SendMsg(&etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))
		c.Until("the response is spilled", func(context.Context) error {
			for _, path := range testutil.Result(filepath.Glob(n.Dir + "/staging/scratch-*"))(t) {
				if info, err := os.Stat(path); err == nil && info.Size() > 20<<20 {
					return nil
				}
			}
			return fmt.Errorf("node %d has no large temporary file", i)
		})
	}
}

func filesWithMarker(t *testing.T, dir string) (names []string) {
	testutil.Must(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() && hasMarker(t, path) {
			names = append(names, d.Name())
		}
		return err
	}))
	return names
}

func hasMarker(t *testing.T, path string) bool {
	file := testutil.Result(os.Open(path))(t)
	defer file.Close()
	buf := make([]byte, 4<<20)
	for at := int64(0); ; at += int64(len(buf) - len(secretMarker)) {
		n, err := file.ReadAt(buf, at)
		if found := bytes.Contains(buf[:n], []byte(secretMarker)); found || errors.Is(err, io.EOF) {
			return found
		}
		testutil.Must(t, err)
	}
}
