package main

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/etcdtest"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// enableUsers adds root, and a user blue with the keys below blue/. Each has its name as its password.
func (c etcdClient) enableUsers() {
	ctx, must := c.t.Context(), func(_ interface{ ProtoMessage() }, err error) { c.must(err) }
	c.put("blue/k", "v", 0)
	must(c.auth.RoleAdd(ctx, &etcdpb.AuthRoleAddRequest{Name: "blue"}))
	must(c.auth.RoleGrantPermission(ctx, &etcdpb.AuthRoleGrantPermissionRequest{
		Name: "blue", Perm: &etcdpb.Permission{PermType: etcdpb.Permission_READWRITE, Key: []byte("blue/"), RangeEnd: []byte("blue0")},
	}))
	for _, name := range []string{"root", "blue"} {
		must(c.auth.UserAdd(ctx, &etcdpb.AuthUserAddRequest{Name: name, Password: name}))
		must(c.auth.UserGrantRole(ctx, &etcdpb.AuthUserGrantRoleRequest{User: name, Role: name}))
	}
	must(c.auth.AuthEnable(ctx, &etcdpb.AuthEnableRequest{}))
}

// addReaderOfAllKeys adds a user who may read every key, but lacks the role root.
func (c etcdClient) addReaderOfAllKeys(name, password string) {
	ctx, must := c.t.Context(), func(_ interface{ ProtoMessage() }, err error) { c.must(err) }
	must(c.auth.RoleAdd(ctx, &etcdpb.AuthRoleAddRequest{Name: name}))
	must(c.auth.RoleGrantPermission(ctx, &etcdpb.AuthRoleGrantPermissionRequest{
		Name: name, Perm: &etcdpb.Permission{PermType: etcdpb.Permission_READ, Key: []byte{0}, RangeEnd: []byte{0}},
	}))
	must(c.auth.UserAdd(ctx, &etcdpb.AuthUserAddRequest{Name: name, Password: password}))
	must(c.auth.UserGrantRole(ctx, &etcdpb.AuthUserGrantRoleRequest{User: name, Role: name}))
}

func (c etcdClient) logIn(name string) context.Context {
	c.t.Helper()
	resp, err := c.auth.Authenticate(c.t.Context(), &etcdpb.AuthenticateRequest{Name: name, Password: name})
	c.must(err)
	return metadata.AppendToOutgoingContext(c.t.Context(), etcdpb.TokenKey, resp.Token)
}

func (c etcdClient) wantPut(ctx context.Context, key string, want error) {
	c.t.Helper()
	if _, err := c.kv.Put(ctx, &etcdpb.PutRequest{Key: []byte(key)}); !errors.Is(err, want) {
		c.t.Errorf("put %s: got %v, want %v", key, err, want)
	}
}

// wantUsers checks that the users of enableUsers are in force.
func (c etcdClient) wantUsers() {
	c.t.Helper()
	blue := c.logIn("blue")
	c.wantPut(blue, "blue/k", nil)
	c.wantPut(blue, "red/k", etcdpb.ErrPermissionDenied)
	c.wantPut(c.t.Context(), "blue/k", etcdpb.ErrUserEmpty)
}

func (c etcdClient) snapshotAsRoot() string {
	c.t.Helper()
	name, err := c.beginSnapshotIn(c.logIn("root"))()
	c.must(err)
	return name
}

func TestSnapshotsImportsAndBackupsKeepTheUsers(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		c := u.create("a")
		c.enableUsers()
		file := c.snapshotAsRoot()
		u.run("import etcd --keyspace b", 0, `(?s)authentication is enabled.*users: 2.*roles: 1`, file)
		u.run("keyspace check b", 0, "")
		u.client("b").wantUsers()

		u.run("import etcd --keyspace c --skip-users", 0, "only the access document will protect", file)
		u.client("c").wantPut(t.Context(), "k", nil)

		old := c.logIn("blue")
		u.run("backup create b1 --keyspace a", 0, "")
		u.run("backup restore b1 --keyspace a --to-keyspace e", 0, "")
		u.client("e").wantUsers()
		u.client("e").wantPut(old, "blue/k", etcdpb.ErrInvalidAuthToken)
	})
}

// The test uses the real clock, because etcd is a process.
func TestUsersGoFromEtcdToAKeyspaceAndBack(t *testing.T) {
	if _, err := exec.LookPath("etcdutl"); err != nil {
		t.Skip("NOT TESTED against etcd: etcdutl is not on PATH")
	}
	first := etcdtest.Start(t)
	source := dialEtcd(t, strings.TrimPrefix(first.URL, "http://"))
	source.enableUsers()
	password := filepath.Join(t.TempDir(), "password")
	source.must(os.WriteFile(password, []byte("root\n  \n"), 0o600))
	u := newKeyspaceUser(t, 1)
	u.run("import etcd --keyspace file", 0, "users: 2", source.snapshotAsRoot())
	u.run("import etcd --keyspace live --etcd-user root", 0, "users: 2", "--etcd-password-file", password, first.URL)
	u.client("file").wantUsers()
	u.client("live").wantUsers()

	dir := filepath.Join(t.TempDir(), "data")
	if out, err := exec.Command("etcdutl", "snapshot", "restore", u.client("live").snapshotAsRoot(), "--data-dir", dir).CombinedOutput(); err != nil {
		t.Fatalf("etcdutl: %v\n%s", err, out)
	}
	dialEtcd(t, strings.TrimPrefix(etcdtest.Start(t, "--data-dir", dir).URL, "http://")).wantUsers()
}
