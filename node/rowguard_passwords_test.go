package node

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
)

// startWithPasswords starts one node without TLS whose keyspace has a root user, but has not enabled authentication yet. Its admin is
// a caller without credentials.
func startWithPasswords(t *testing.T) (*guardedCluster, userClient) {
	backups := t.TempDir()
	p := startEtcd(t, 1, func(c *Config) { c.HTTP, c.HTTPData, c.Settings.Backup.Dir = "127.0.0.1:0", "open", backups })[0]
	anyone := &guardedClient{visitor: &visitor{name: "anyone", plain: true}}
	anyone.connect(t, p.proc)
	var err error
	if anyone.db, err = openDB(testContext(t), t, []string{p.Addr()}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = anyone.db.Close() })
	port := usersAt(dialPort(t, p.etcdAddr, nil), t)
	port.addUser("root", "root", "root")
	return &guardedCluster{etcdProc: p, admin: anyone}, port
}

func TestPasswordsCloseEveryWayToTheRowsOfAKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, port := startWithPasswords(t)
		port.enable()
		mustCreateKeyspace(c.etcdProc, "open")
		open, err := c.keyspaces().Catalog().Describe(testContext(t), "open")
		if err != nil {
			t.Fatal(err)
		}
		// A restore has not reached the head of this copy yet.
		active, copied := string(c.keyspaceInfo().Prefix), "_etcd/copy/0000beef/"
		c.putRows(wire.Row{Key: []byte(copied + "ckey"), Value: currentRow()},
			wire.Row{Key: []byte(copied + "u"), Value: []byte(c.stored(active)[active+"u"])})
		closed := []protectedRows{{key: active + "d2", prefix: "_etcd/test/"}, {key: copied + "d2", prefix: "_etcd/copy/"}}
		allowed := string(open.Prefix) + "d2"
		c.protected = append(closed, protectedRows{key: allowed})
		for _, w := range ways() {
			if w.fromArchive {
				c.reset()
				c.startArchive()
			}
			if w.ignoresNames {
				continue
			}
			for _, p := range closed {
				if w.onRange {
					c.try(t, w, c.admin, p.prefix, string(base.PrefixEnd([]byte(p.prefix))), nil)
				} else {
					c.try(t, w, c.admin, p.key, "", nil)
				}
			}
			c.try(t, w, c.admin, allowed, allowed+"x", []string{allowed})
			if w.writes && !w.stamps {
				c.try(t, w, c.admin, "_etcd/-/test", "_etcd/-/u", nil)
			}
			if w.stores {
				c.try(t, w, c.admin, "_etcd/test/extra", "", nil)
			}
		}
	})
}

func TestAuthEnableEndsAWatchOfTheRowsOfAKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, port := startWithPasswords(t)
		enabled := false
		for e, err := range c.admin.db.Prefix(base.KeyspacePrefix(testKeyspace)).Watch(testContext(t)) {
			switch {
			case err != nil && enabled && isDenied(err):
				return
			case err != nil || strings.Contains(string(e.Key), "secret"):
				t.Fatalf("the watch gets %q, %v", e.Key, err)
			case e.Kind == client.EventMark && !enabled:
				enabled = true
				port.enable()
				port.must(nil, port.logIn("root", "root").put("secret", 0))
			}
		}
		t.Fatal("the watch has ended without a denial")
	})
}

func TestOnlyItsRootLetsAKeyspaceWithPasswordsBeReplacedOrDeleted(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, port := startWithPasswords(t)
		port.must(nil, port.put("secret", 0))
		port.enable()
		c.backUpAll("all")
		keyspaces := pb.NewKeyspaceServiceClient(c.conn)
		remove := func(ctx context.Context, name string) error {
			_, err := keyspaces.DeleteKeyspace(ctx, &pb.DeleteKeyspaceRequest{Name: name})
			return err
		}
		const remedy = "auth disable"
		wantPortError(t, "a deletion", remove(testContext(t), testKeyspace), codes.PermissionDenied, remedy)
		prefix := base.KeyspacePrefix(testKeyspace)
		for what, req := range map[string]*pb.RestoreRequest{
			"a replacement":                  {Prefix: prefix, ReplaceKeyspaces: true},
			"a dry run for all keyspaces":    {OnlyKeyspaces: true, ReplaceKeyspaces: true, DryRun: true},
			"a restore among the rows of it": {Prefix: []byte("own/"), ToPrefix: append(c.keyspaceInfo().Prefix, 'd')},
		} {
			req.Url = "all"
			_, err := c.tryRestore(req)
			wantPortError(t, what, err, codes.PermissionDenied, remedy)
		}
		if _, err := c.tryRestore(&pb.RestoreRequest{Url: "all", Prefix: prefix, ToPrefix: []byte("shown/")}); len(c.stored("shown/")) > 0 {
			t.Errorf("a restore has made ordinary keys of the rows: %v", err)
		}

		c.mustRestore(&pb.RestoreRequest{Url: "all", Prefix: prefix, ToPrefix: base.KeyspacePrefix("copy"), OnlyKeyspaces: true})
		wantHTTP(t, sendHTTP(t, c.admin.web, "http://"+c.n.HTTPAddr()+"/v1/kv?prefix=_etcd/copy/", nil), http.StatusForbidden, remedy)

		root := port.logIn("root", "root")
		root.must(root.AuthDisable(root.ctx(), &etcdpb.AuthDisableRequest{}))
		if err := remove(testContext(t), testKeyspace); err != nil {
			t.Errorf("a deletion after AuthDisable: %v", err)
		}
	})
}
