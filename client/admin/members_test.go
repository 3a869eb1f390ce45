package admin_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/test/testutil"
)

// The client has asked for the members while the node was away, as it does when `shardctl init` waits for a slow start.
func TestTheFirstCallReachesANodeThatHasJustStarted(t *testing.T) {
	for _, away := range []time.Duration{500 * time.Millisecond, 1010 * time.Millisecond, 3 * time.Second, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			nw := newNetwork()
			addr := nw.NewAddr()
			c := nw.open(t, addr)
			for _, event := range []string{"start", "restart"} {
				time.Sleep(away)
				server := nw.startAt(t, addr, &fake{})
				if _, err := c.NodeStatus(t.Context()); err != nil {
					t.Errorf("%s after %s: %v", event, away, err)
				}
				synctest.Wait()
				server.Stop()
			}
		})
	}
}

// countedConn takes itself off a count when it is closed.
type countedConn struct {
	net.Conn
	closed atomic.Bool
	open   *atomic.Int32
}

func (c *countedConn) Close() error {
	if !c.closed.Swap(true) {
		c.open.Add(-1)
	}
	return c.Conn.Close()
}

func TestAClientInUseKeepsOneConnectionToANode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := newNetwork()
		var open atomic.Int32
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := nw.host.Dial(ctx, addr)
			if err != nil {
				return nil, err
			}
			open.Add(1)
			return &countedConn{Conn: conn, open: &open}, nil
		}
		c := testutil.Result(admin.Open([]string{nw.start(t, &fake{})}, grpc.WithContextDialer(dial)))(t)
		defer c.Close()
		time.Sleep(2 * time.Second) // the background request connects first
		testutil.Result(c.NodeStatus(t.Context()))(t)
		synctest.Sleep(time.Minute)
		if n := open.Load(); n != 1 {
			t.Errorf("%d connections are open", n)
		}
	})
}
