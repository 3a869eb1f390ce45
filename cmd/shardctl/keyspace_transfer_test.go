package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/etcd"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/etcdtest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

// etcdClient is a client of a keyspace or of etcd. Its methods fail the test after an error.
type etcdClient struct {
	t     *testing.T
	kv    etcdpb.KVClient
	lease etcdpb.LeaseClient
	watch etcdpb.WatchClient
	maint etcdpb.MaintenanceClient
	auth  etcdpb.AuthClient
}

func dialEtcd(t *testing.T, addr string, options ...grpc.DialOption) etcdClient {
	// With a fixed window, a client that does not read stalls a stream after a few bytes.
	conn, err := grpc.NewClient("passthrough:///"+addr, append(options, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(256<<10), grpc.WithStaticConnWindowSize(4<<20), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return etcdClient{
		t, etcdpb.NewKVClient(conn), etcdpb.NewLeaseClient(conn), etcdpb.NewWatchClient(conn), etcdpb.NewMaintenanceClient(conn),
		etcdpb.NewAuthClient(conn),
	}
}

func (c etcdClient) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c etcdClient) put(key, value string, lease int64) (revision int64) {
	c.t.Helper()
	resp, err := c.kv.Put(c.t.Context(), &etcdpb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease})
	c.must(err)
	return resp.Header.Revision
}

// putAll puts keys with one value in one revision.
func (c etcdClient) putAll(keys []string, value string) {
	c.t.Helper()
	txn := &etcdpb.TxnRequest{}
	for _, key := range keys {
		put := &etcdpb.PutRequest{Key: []byte(key), Value: []byte(value)}
		txn.Success = append(txn.Success, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: put}})
	}
	_, err := c.kv.Txn(c.t.Context(), txn)
	c.must(err)
}

// putLongKeys puts so many keys of 3 KB, whose order differs from that of their revisions.
func (c etcdClient) putLongKeys(count int, value string) {
	c.t.Helper()
	var keys []string
	for i := range count {
		keys = append(keys, fmt.Sprintf("%04d%s", i*7919%count, strings.Repeat("k", 3000)))
	}
	for some := range slices.Chunk(keys, 100) {
		c.putAll(some, value)
	}
}

func (c etcdClient) delete(key, end string) (revision int64) {
	c.t.Helper()
	resp, err := c.kv.DeleteRange(c.t.Context(), &etcdpb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
	c.must(err)
	return resp.Header.Revision
}

func (c etcdClient) grant(id, ttl int64) {
	c.t.Helper()
	_, err := c.lease.LeaseGrant(c.t.Context(), &etcdpb.LeaseGrantRequest{ID: id, TTL: ttl})
	c.must(err)
}

func (c etcdClient) compact(revision int64) {
	c.t.Helper()
	_, err := c.kv.Compact(c.t.Context(), &etcdpb.CompactionRequest{Revision: revision, Physical: true})
	c.must(err)
}

func describeKey(key, value []byte, create, mod, version, lease int64) string {
	return fmt.Sprintf("%.20q (%d bytes) = %.20q (%d bytes, %x), revisions %d and %d, version %d, lease %x",
		key, len(key), value, len(value), crc32.ChecksumIEEE(value), create, mod, version, lease)
}

// state describes all keys and leases, in sorted lines.
func (c etcdClient) state() (lines []string, revision int64) {
	c.t.Helper()
	resp, err := c.kv.Range(c.t.Context(), &etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	c.must(err)
	for _, kv := range resp.Kvs {
		lines = append(lines, describeKey(kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease))
	}
	list, err := c.lease.LeaseLeases(c.t.Context(), &etcdpb.LeaseLeasesRequest{})
	c.must(err)
	for _, l := range list.Leases {
		ttl, err := c.lease.LeaseTimeToLive(c.t.Context(), &etcdpb.LeaseTimeToLiveRequest{ID: l.ID, Keys: true})
		c.must(err)
		lines = append(lines, fmt.Sprintf("lease %x: %d s, %d keys", l.ID, ttl.GrantedTTL, len(ttl.Keys)))
	}
	slices.Sort(lines)
	return lines, resp.Header.Revision
}

// stateOfFile is state for a snapshot file.
func (c etcdClient) stateOfFile(name, prefix string) (lines []string, revision int64) {
	c.t.Helper()
	s, err := etcd.OpenSnapshot(c.t.Context(), name, []byte(prefix))
	c.must(err)
	defer s.Close()
	attached := map[int64]int{}
	c.must(s.Scan(c.t.Context(), nil, func(r etcd.Row) error {
		lines = append(lines, describeKey(r.Key, r.Value, r.CreateRevision, r.ModRevision, r.Version, r.Lease))
		attached[r.Lease]++
		return nil
	}))
	leases, err := s.Leases(c.t.Context())
	c.must(err)
	for id, l := range leases {
		if prefix == "" || attached[id] > 0 {
			lines = append(lines, fmt.Sprintf("lease %x: %d s, %d keys", id, l.TTL, attached[id]))
		}
	}
	if slices.Sort(lines); !s.Hashed {
		c.t.Errorf("%s has no hash", name)
	}
	return lines, s.Revision()
}

// beginSnapshot receives the first part of a snapshot. The result receives the rest, and returns the name of the file.
func (c etcdClient) beginSnapshot() (finish func() (string, error)) {
	c.t.Helper()
	return c.beginSnapshotIn(c.t.Context())
}

func (c etcdClient) beginSnapshotIn(ctx context.Context) (finish func() (string, error)) {
	c.t.Helper()
	stream, err := c.maint.Snapshot(ctx, &etcdpb.SnapshotRequest{})
	c.must(err)
	part, err := stream.Recv()
	return func() (string, error) {
		var file bytes.Buffer
		for ; err == nil; part, err = stream.Recv() {
			file.Write(part.Blob)
		}
		if !errors.Is(err, io.EOF) {
			return "", err
		}
		name := filepath.Join(c.t.TempDir(), "snapshot.db")
		return name, os.WriteFile(name, file.Bytes(), 0o600)
	}
}

func (c etcdClient) snapshot() string {
	c.t.Helper()
	name, err := c.beginSnapshot()()
	c.must(err)
	return name
}

func requireSame(t *testing.T, what string, got, want []string) {
	t.Helper()
	if len(want) == 0 || !slices.Equal(got, want) {
		t.Fatalf("%s has %d lines, want %d:\n%.2000s\nwant:\n%.2000s", what, len(got), len(want), strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

// keyspaceUser runs shardctl against a cluster whose first node has an etcd port.
type keyspaceUser struct {
	backupUser
	port string
}

func newKeyspaceUser(t *testing.T, nodes int, tune ...func(*node.Config)) keyspaceUser {
	s, dir := newSite(t), t.TempDir()
	var ports []string
	endpoints := strings.Join(s.startNodes(nodes, append(tune, func(cfg *node.Config) {
		lis, err := s.Clients.Listen(s.Net.NewAddr()) // the node closes it
		if err != nil {
			t.Fatal(err)
		}
		cfg.Etcd.Listener, cfg.Settings.Backup.Dir = lis, dir
		cfg.Settings.MemoryBytes = 256 << 20 // a snapshot sorts 4 MiB of keys at once
		ports = append(ports, cfg.Etcd.Listener.Addr().String())
	})...), ",")
	u := keyspaceUser{backupUser{t, s, endpoints}, ports[0]}
	u.run("init "+endpoints, 0, "")
	u.run("health --wait --timeout 60s", 0, "")
	return u
}

// client returns a client that chooses a keyspace by the host name.
func (u keyspaceUser) client(name string) etcdClient {
	return dialEtcd(u.T, u.port, grpc.WithContextDialer(u.site.Dial), grpc.WithAuthority(name+".etcd.example"))
}

func (u keyspaceUser) create(name string) etcdClient {
	u.run("keyspace create "+name, 0, "")
	return u.client(name)
}

// writeOddKeys writes a history with leases, deletions, zero bytes and a value above 1 MiB.
func (c etcdClient) writeOddKeys() {
	c.grant(0x10, 3600)
	c.grant(-5, 250)
	c.grant(0x11, 7200)
	c.put("a", "1", 0)
	c.put("a\x00", "zero", 0x10)
	c.put("a\x00\x00b", "zeros", -5)
	c.put("large", strings.Repeat("0123456789", 130_000), 0x10)
	c.putAll([]string{"t3", "t1", "t2"}, "")
	c.put("a", "2", 0)
	c.delete("t1", "")
	c.put("t1", "again", 0)
	c.delete("t2", "t4")
}

// hashes changes a history that writeOddKeys has begun, and returns its hashes at several points.
func (c etcdClient) hashes() (all []string) {
	hash := func(revision int64) {
		resp, err := c.maint.HashKV(c.t.Context(), &etcdpb.HashKVRequest{Revision: revision})
		all = append(all, cmp.Or(status.Convert(err).Message(), fmt.Sprintf("%d/%d", resp.GetHash(), resp.GetCompactRevision())))
	}
	hash(0)
	hash(4)
	c.compact(7)
	hash(0)
	hash(8)
	hash(3)
	hash(99)
	c.delete("\x00", "\x00")
	hash(0)
	return all
}

// hashesOfEtcd are the results of etcd 3.7.
var hashesOfEtcd = []string{
	"1722923379/-1", "9868589/-1", "1190492525/7", "1214908913/7", "etcdserver: mvcc: required revision has been compacted",
	"etcdserver: mvcc: required revision is a future revision", "3446463311/7",
}

func TestHashKVIsThatOfEtcd(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		c := newKeyspaceUser(t, 1).create("a")
		c.writeOddKeys()
		requireSame(t, "the list of hashes", c.hashes(), hashesOfEtcd)
		if _, err := c.maint.Hash(t.Context(), &etcdpb.HashRequest{}); status.Code(err) != codes.Unimplemented || !strings.Contains(err.Error(), "use HashKV") {
			t.Errorf("Hash: %v", err)
		}
	})
}

// The test uses the real clock, because etcd is a process.
func TestKeysGoFromEtcdToAKeyspaceAndBack(t *testing.T) {
	if _, err := exec.LookPath("etcdutl"); err != nil {
		t.Skip("NOT TESTED against etcd: etcdutl is not on PATH")
	}
	first := etcdtest.Start(t)
	source := dialEtcd(t, strings.TrimPrefix(first.URL, "http://"))
	source.writeOddKeys()
	want, _ := source.state()
	u := newKeyspaceUser(t, 1)
	for name, from := range map[string]string{"live": first.URL, "file": source.snapshot()} {
		u.run("import etcd --keyspace "+name, 0, "keyspace "+name+" is active at revision", from)
		got, _ := u.client(name).state()
		requireSame(t, "keyspace "+name, got, want)
	}
	requireSame(t, "the list of hashes", source.hashes(), hashesOfEtcd)

	_, revision := u.client("live").state()
	dir := filepath.Join(t.TempDir(), "data")
	if out, err := exec.Command("etcdutl", "snapshot", "restore", u.client("live").snapshot(), "--data-dir", dir).CombinedOutput(); err != nil {
		t.Fatalf("etcdutl: %v\n%s", err, out)
	}
	restored := dialEtcd(t, strings.TrimPrefix(etcdtest.Start(t, "--data-dir", dir).URL, "http://"))
	got, _ := restored.state()
	requireSame(t, "the restored etcd", got, want)
	var hashes []string // the import has left the keyspace compacted at its revision, as the restored etcd is
	for _, c := range []etcdClient{u.client("live"), restored} {
		resp, err := c.maint.HashKV(t.Context(), &etcdpb.HashKVRequest{})
		c.must(err)
		hashes = append(hashes, fmt.Sprint(resp.Hash, resp.CompactRevision, resp.HashRevision))
	}
	requireSame(t, "the hash of the restored etcd", hashes[1:], hashes[:1])
	if next := restored.put("a", "3", 0); next != revision+1 {
		t.Errorf("etcd continues at revision %d, want %d", next, revision+1)
	}
}

func TestASnapshotOfAKeyspaceIsImportedAsAnother(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		c := u.create("a")
		if lines, revision := c.stateOfFile(c.snapshot(), ""); len(lines) != 0 || revision != 1 {
			t.Errorf("the snapshot of a new keyspace has revision %d and %q", revision, lines)
		}
		c.writeOddKeys()
		want, revision := c.state()
		file := c.snapshot()
		got, fileRevision := c.stateOfFile(file, "")
		if requireSame(t, "the file", got, want); fileRevision != revision {
			t.Errorf("the file has revision %d, want %d", fileRevision, revision)
		}
		u.run("import etcd --keyspace b --quota 1MiB", cli.ExitUsage, "but the quota is 1(.0)? MiB; nothing was written", file)
		u.run("import etcd --keyspace a", cli.ExitConflict, "exists already", file)
		u.run("import etcd --keyspace b --history-age 1h", 0, `(?s)imported 5 rows.*leases: 3.*keyspace b is active`, file)
		u.run("keyspace check b", 0, "")
		b := u.client("b")
		got, _ = b.state()
		requireSame(t, "the imported keyspace", got, want)

		// The revision of this file is close to the clock, so the clock alone does not keep two imports apart.
		file, last := b.snapshot(), b.put("a", "3", 0)
		for _, name := range []string{"c", "d"} {
			time.Sleep(time.Second)
			u.run("import etcd --keyspace "+name, 0, "", file)
			next := u.client(name).put("a", "4", 0)
			if next <= last+1000 {
				t.Errorf("keyspace %s continues at revision %d, too close to %d", name, next, last)
			}
			last = next
		}
		time.Sleep(251 * time.Second)
		if got, _ := b.state(); len(got) != len(want)-2 {
			t.Errorf("after the end of a lease: %q", got)
		}
	})
}

// limitedConn calls cut once so many bytes were written, and fails from then on.
type limitedConn struct {
	net.Conn
	left *atomic.Int64
	cut  func()
}

func (c limitedConn) Write(p []byte) (int, error) {
	if c.left.Add(-int64(len(p))) < 0 {
		c.cut()
		return 0, errors.Join(net.ErrClosed, c.Close())
	}
	return c.Conn.Write(p)
}

func TestAnInterruptedImportServesNothingAndCanBeRepeated(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1, func(cfg *node.Config) { cfg.Fatal = func(error) {} }) // the node may notice the power cut
		source, machine := u.create("source"), u.site.Machines()[0]
		source.grant(1, 3600)
		for i := range 4 {
			source.put(fmt.Sprint("k", i), strings.Repeat(fmt.Sprint(i), 800<<10), int64(i%2))
		}
		want, _ := source.state()
		file := source.snapshot()
		for _, name := range []string{"client-dies", "node-dies"} {
			// The calls of an import follow each other, and have two of these keys each. The cut comes during the second call.
			var left atomic.Int64
			left.Store(2 << 20)
			cut := sync.OnceFunc(func() {
				if name == "node-dies" {
					_ = machine.Crash(50, 1) // the node may have noticed that its disk is gone
				}
			})
			code, _, errOut := executeOn(t, networkOf(func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := u.site.Dial(ctx, addr)
				if err != nil {
					return nil, err
				}
				return limitedConn{conn, &left, cut}, nil
			}), u.endpoints, "import", "etcd", file, "--keyspace", name)
			if code == 0 || !strings.Contains(errOut, "repeat the command") {
				t.Fatalf("%s: the import ends with code %d and %q", name, code, errOut)
			}
			if name == "node-dies" {
				lis, err := u.site.Clients.Listen(u.site.Net.NewAddr()) // the node closes it
				source.must(err)
				u.port = lis.Addr().String()
				u.site.start(machine, func(cfg *node.Config) { cfg.Etcd.Listener = lis })
				u.run("get nothing", cli.ExitNotFound, "")
			}
			u.run("keyspace show "+name, 0, `(?s)loading.*1\.6 MiB`)
			c := u.client(name)
			if _, err := c.kv.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte("k0")}); status.Code(err) != codes.FailedPrecondition {
				t.Errorf("%s: a read after the interruption: %v", name, err)
			}
			u.run("import etcd --keyspace "+name, 0, "is active", file)
			u.run("keyspace check "+name, 0, "")
			got, _ := c.state()
			requireSame(t, "keyspace "+name, got, want)
		}
	})
}

func TestImportOfAnEtcdSnapshotIntoAKeyspace(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		u.run("import etcd --keyspace a "+etcdFixture, cli.ExitUsage, `(?s)the key has 4097 bytes.*nothing was written`)
		u.run("import etcd --keyspace A "+etcdFixture, cli.ExitUsage, "not a keyspace name")
		u.run("import etcd --quota 1GiB "+etcdFixture, cli.ExitUsage, "--quota needs --keyspace")
		u.run("import etcd --keyspace a --from file17:2f "+etcdFixture, cli.ExitUsage, "--from does not apply")
		u.run("import etcd --keyspace a --skip-bad --dry-run "+etcdFixture, 0, "checked 8 rows")
		u.run("keyspace show a", cli.ExitNotFound, "")
		u.run("import etcd --keyspace a -o json "+etcdFixture+" /app/ --prefix", 0, `"name": "a"`)
		c := u.client("a")
		want, _ := c.stateOfFile(etcdFixture, "/app/")
		got, revision := c.state()
		if requireSame(t, "the keyspace", got, want); revision < 1e9 {
			t.Errorf("the revision is %d", revision)
		}
		c.requireCompacted(17)
	})
}

// requireCompacted checks that a read and a watch of a revision fail.
func (c etcdClient) requireCompacted(revision int64) {
	c.t.Helper()
	ctx, cancel := context.WithCancel(c.t.Context())
	defer cancel()
	if _, err := c.kv.Range(ctx, &etcdpb.RangeRequest{Key: []byte("a"), Revision: revision}); !errors.Is(err, etcdpb.ErrCompacted) {
		c.t.Errorf("a read at revision %d: %v", revision, err)
	}
	w, err := c.watch.Watch(ctx)
	c.must(err)
	create := &etcdpb.WatchCreateRequest{Key: []byte("a"), StartRevision: revision}
	c.must(w.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}}))
	resp, err := w.Recv()
	if err == nil && !resp.Canceled {
		resp, err = w.Recv()
	}
	if err != nil || !resp.Canceled || resp.CompactRevision <= revision {
		c.t.Errorf("a watch from revision %d: %v, %v", revision, resp, err)
	}
}

func TestTheCallsOfAnImportMayBeRepeated(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u, ctx := newKeyspaceUser(t, 1), t.Context()
		c := u.client("a")
		conn, err := grpc.NewClient("passthrough:///"+u.endpoints, grpc.WithContextDialer(u.site.Dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
		c.must(err)
		defer conn.Close()
		service := sharddv1.NewKeyspaceImportServiceClient(conn)
		begin := func() uint64 {
			resp, err := service.BeginKeyspaceImport(ctx, &sharddv1.BeginKeyspaceImportRequest{Name: "a", Revision: 10})
			c.must(err)
			return resp.ImportId
		}
		load := func(id, offset uint64, key string, revision, lease int64, want string) {
			t.Helper()
			keys := []*sharddv1.ImportedKey{{Key: []byte(key), Value: []byte(key), CreateRevision: 2, ModRevision: revision, Version: 1, Lease: lease}}
			_, err := service.LoadKeyspace(ctx, &sharddv1.LoadKeyspaceRequest{Name: "a", ImportId: id, Offset: offset, Keys: keys})
			if (err == nil) != (want == "") || !strings.Contains(status.Convert(err).Message(), want) {
				t.Fatalf("key %s at offset %d: %v, want %q", key, offset, err, want)
			}
		}
		interrupted := begin()
		load(interrupted, 0, "old", 2, 0, "")
		if _, err := c.kv.Range(ctx, &etcdpb.RangeRequest{Key: []byte("old")}); status.Code(err) != codes.FailedPrecondition {
			t.Errorf("a read during the import: %v", err)
		}
		id := begin()
		load(interrupted, 1, "late", 2, 0, "another import has replaced it")
		load(id, 0, "x", 2, 0, "")
		load(id, 0, "x", 2, 0, "")
		load(id, 2, "y", 2, 0, "begins at offset 2")
		load(id, 1, "x", 3, 0, "a key twice")
		load(id, 1, "y", 11, 0, "in a source at revision 10")
		load(id, 1, "y", 2, 7, "lease 7, which was not imported")
		load(id, 1, "y", 2, 0, "")
		for _, total := range []uint64{3, 2, 2} {
			_, err := service.FinishKeyspaceImport(ctx, &sharddv1.FinishKeyspaceImportRequest{Name: "a", ImportId: id, Total: total})
			if (err == nil) != (total == 2) {
				t.Fatalf("finish with %d keys: %v", total, err)
			}
		}
		load(id, 2, "z", 2, 0, "has ended")
		for range 2 { // the second read comes from the cache, which knows a version only by its position
			got, _ := c.state()
			requireSame(t, "the keyspace", got, []string{describeKey([]byte("x"), []byte("x"), 2, 2, 1, 0), describeKey([]byte("y"), []byte("y"), 2, 2, 1, 0)})
		}
		u.run("keyspace check a", 0, "")
	})
}

func TestASnapshotIsOfOneRevisionOrFails(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		const keys = 1500 // more than a snapshot sorts at once
		c := newKeyspaceUser(t, 1).create("a")
		c.putLongKeys(keys, "old")
		want, revision := c.state()
		first, second := c.beginSnapshot(), c.beginSnapshot()
		if _, err := c.beginSnapshot()(); status.Code(err) != codes.ResourceExhausted {
			t.Errorf("a third snapshot: %v", err)
		}
		c.compact(revision)
		c.delete("0100", "0300")
		c.putAll([]string{"0199" + strings.Repeat("k", 3000), "1499" + strings.Repeat("k", 3000), "new"}, "new")
		file, err := first()
		c.must(err)
		got, fileRevision := c.stateOfFile(file, "")
		if requireSame(t, "the file", got, want); fileRevision != revision {
			t.Errorf("the file has revision %d, want %d", fileRevision, revision)
		}

		c.compact(c.put("new", "newer", 0))
		time.Sleep(5 * time.Second) // for the sweep
		if _, err := second(); status.Code(err) != codes.Aborted {
			t.Errorf("a snapshot that the sweep has overtaken: %v", err)
		}
	})
}
