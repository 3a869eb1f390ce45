package etcd

import (
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// TestUsersMoveBetweenEtcdAndAKeyspace imports a snapshot of etcd into a keyspace, and restores a snapshot of that keyspace into a
// second etcd. The keyspace must treat its users as each etcd does.
func TestUsersMoveBetweenEtcdAndAKeyspace(t *testing.T) {
	c := startSteadyCluster(t)
	source := newPair(t, c, 1)
	source.addRole("blue", permission(authpb.Permission_READWRITE, "blue/", "blue0"), permission(authpb.Permission_READ, "shared", ""))
	source.addRole("writer", permission(authpb.Permission_WRITE, "m", "\x00"))
	source.addRole("unused")
	source.addUser("root", "root")
	source.addUser(keeper)
	source.addUser("blue", "blue", "writer")
	source.mustCall(&pb.AuthUserAddRequest{Name: "certified", Options: &authpb.UserAddOptions{NoPassword: true}})
	source.mustCall(&pb.PutRequest{Key: []byte("shared"), Value: []byte("1")})
	source.switchAuth(&pb.AuthEnableRequest{})
	source.actAs(source.root)

	imported := &pair{t: t, gen: source.gen, cluster: c, name: "imported", etcd: source.etcd, imported: true}
	c.MustCtl("import", "etcd", saveSnapshot(t, source.reference.conn), "--keyspace", imported.name)
	imported.connect()
	compareMovedUsers(imported)
	// The keyspace hashes this password itself.
	imported.mustCall(&pb.AuthUserAddRequest{Name: "new", Password: "new"})

	restored := &pair{t: t, gen: source.gen, cluster: c, name: imported.name}
	restored.etcd = restoreEtcd(t, saveSnapshot(t, imported.nodes[0].conn))
	restored.connect()
	compareMovedUsers(restored)
	restored.mustLogIn("new", "new")
}

// compareMovedUsers compares users, roles, passwords and what they allow. Afterwards the caller is the keeper.
func compareMovedUsers(p *pair) {
	if p.call(&pb.RangeRequest{Key: []byte("shared")}) != nil {
		p.t.Fatal("both servers serve a caller without credentials")
	}
	p.logIn("blue", "wrong")
	p.logIn("certified", "")
	p.actAs(p.mustLogIn("blue", "blue"))
	for _, key := range []string{"amber", "blue/a", "shared", "zinc"} {
		p.call(&pb.RangeRequest{Key: []byte(key)})
		p.call(&pb.PutRequest{Key: []byte(key)})
	}
	p.actAs(p.mustLogIn(keeper, keeper))
	for _, req := range []proto.Message{
		&pb.AuthStatusRequest{}, &pb.AuthUserListRequest{}, &pb.AuthRoleListRequest{}, &pb.AuthUserGetRequest{Name: "blue"},
		&pb.AuthRoleGetRequest{Role: "blue"}, &pb.AuthRoleGetRequest{Role: "writer"}, &pb.AuthRoleGetRequest{Role: "unused"},
	} {
		p.mustCall(req)
	}
}

// saveSnapshot returns the name of a file with the response to Snapshot.
func saveSnapshot(t *testing.T, conn *grpc.ClientConn) string {
	file := must(os.Create(filepath.Join(t.TempDir(), "snapshot.db")))(t)
	defer file.Close()
	if err := copySnapshot(t.Context(), file, conn); err != nil {
		t.Fatalf("save a snapshot: %v", err)
	}
	return file.Name()
}

// restoreEtcd does what `etcdutl snapshot restore` does, and starts the member.
func restoreEtcd(t *testing.T, file string) *embed.Etcd {
	cfg := etcdConfig(t)
	if err := snapshot.NewV3(zap.NewNop()).Restore(snapshot.RestoreConfig{
		SnapshotPath: file, Name: cfg.Name, OutputDataDir: cfg.Dir, PeerURLs: []string{cfg.AdvertisePeerUrls[0].String()},
		InitialCluster: cfg.InitialCluster, InitialClusterToken: cfg.InitialClusterToken,
	}); err != nil {
		t.Fatalf("restore %s: %v", file, err)
	}
	return startEtcd(t, cfg)
}
