package client_test

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

// takeover is a cluster whose first address can pass to the only node of another cluster.
type takeover struct {
	*clienttest.Cluster
	stranger atomic.Pointer[clienttest.Cluster]
}

func startTakeover(t *testing.T, opts ...clienttest.Option) *takeover {
	c, first := &takeover{}, ""
	c.Cluster = clienttest.Start(t, append(opts, clienttest.WithNodeConfig(func(i int, cfg *node.Config) {
		if i == 0 {
			first = cfg.Advertise
		}
		cfg.Dial = c.redirect(first, cfg.Dial)
	}))...)
	return c
}

// redirect makes dial reach the stranger at an address, once there is a stranger.
func (c *takeover) redirect(taken string, dial dialFunc) dialFunc {
	return func(ctx context.Context, addr string) (net.Conn, error) {
		if s := c.stranger.Load(); s != nil && addr == taken {
			return s.Dial(ctx, s.Endpoints()[0])
		}
		return dial(ctx, addr)
	}
}

func (c *takeover) dialOption() client.Option { return dialling(c.redirect(c.Endpoints()[0], c.Dial)) }

// replaceFirstNode stops the first node, and gives its address to a new cluster. It returns that cluster's id and a client.
func (c *takeover) replaceFirstNode(t *testing.T) (cluster string, own *client.DB) {
	c.Nodes()[0].Stop(t)
	stranger := clienttest.Start(t, clienttest.WithNodes(1))
	c.stranger.Store(stranger)
	cluster = clusterOf(t, stranger)
	return cluster, stranger.Client(t, client.WithCluster(cluster))
}

func clusterOf(t *testing.T, c *clienttest.Cluster) string {
	t.Helper()
	return succeeds(c.Admin().NodeStatus(t.Context()))(t).GetClusterId()
}

// nothingThere fails if a cluster has any key.
func nothingThere(t *testing.T, db *client.DB) {
	t.Helper()
	for row, err := range db.All().Scan(t.Context()) {
		t.Errorf("the other cluster has %q: %v", row.Key, err)
	}
}

// An address passes from a cluster's only node to a node of another cluster while a client of the first is idle.
func TestAClientOfAClusterThatIsGoneDoesNotUseTheNextOneAtItsAddress(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		ours := startTakeover(t, clienttest.WithNodes(1))
		db := ours.Client(t, ours.dialOption())
		if _, err := db.All().Put(t.Context(), []byte("k"), []byte("ours")); err != nil {
			t.Fatal(err)
		}
		us := clusterOf(t, ours.Cluster)
		them, theirs := ours.replaceFirstNode(t)

		short := func() context.Context {
			ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
			t.Cleanup(cancel)
			return ctx
		}
		_, perr := db.All().Put(short(), []byte("k"), []byte("lost"))
		_, gerr := db.All().Get(short(), []byte("k"))
		var serr error
		for _, serr = range db.All().Scan(short()) {
		}
		for what, err := range map[string]error{"put": perr, "get": gerr, "scan": serr} {
			if !errors.Is(err, client.ErrUnavailable) || !errors.Is(err, client.ErrOtherCluster) ||
				errors.Is(err, client.ErrAmbiguous) || errors.Is(err, client.ErrNotFound) {
				t.Errorf("%s: %v", what, err)
			} else if !strings.Contains(err.Error(), us) || !strings.Contains(err.Error(), them) {
				t.Errorf("%s: the text does not name both clusters: %v", what, err)
			}
		}
		nothingThere(t, theirs)

		if _, err := client.Open(short(), ours.Endpoints(), ours.dialOption(), client.WithCluster(us)); !errors.Is(err, client.ErrOtherCluster) {
			t.Errorf("open with the id of another cluster: %v", err)
		}
		if _, err := client.Open(short(), ours.Endpoints(), ours.dialOption(), client.WithCluster("mine")); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("open with an id that is none: %v", err)
		}
	})
}

func TestAClientGoesOnWhereAnAddressWentToAnotherCluster(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		ours := startTakeover(t, splitAt("g", "p"))
		db := ours.Client(t, ours.dialOption())
		keys := []string{"a", "h", "q"}
		for _, k := range keys {
			if _, err := db.All().Put(t.Context(), []byte(k), []byte("1")); err != nil {
				t.Fatal(err)
			}
		}
		_, theirs := ours.replaceFirstNode(t)
		for _, k := range keys {
			if v, err := db.All().Get(t.Context(), []byte(k)); err != nil || string(v.Bytes) != "1" {
				t.Errorf("get %s: %q, %v", k, v.Bytes, err)
			}
			if _, err := db.All().Put(t.Context(), []byte(k), []byte("2")); err != nil {
				t.Errorf("put %s: %v", k, err)
			}
		}
		nothingThere(t, theirs)
	})
}

func TestAnAdminClientStaysWithTheClusterThatItNames(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		ours := clienttest.Start(t, clienttest.WithNodes(1))
		addr, us := ours.Endpoints()[0], clusterOf(t, ours)
		for id, want := range map[string]error{us: nil, "": nil, "000102030405060708090a0b0c0d0e0f": admin.ErrUnreachable} {
			a, err := admin.Open([]string{addr}, admin.WithCluster(id), grpc.WithContextDialer(ours.Dial))
			if err != nil {
				t.Fatal(err)
			}
			if _, err := a.ListNodes(t.Context()); !errors.Is(err, want) {
				t.Errorf("cluster %q: %v, want %v", id, err, want)
			}
			a.Close()
		}
		if _, err := admin.Open([]string{addr}, admin.WithCluster("mine")); !errors.Is(err, admin.ErrInvalid) {
			t.Error(err)
		}
	})
}
