package client

import (
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

// The first stream that is opened to a node after its return opens, however often that has failed before: what gRPC
// remembers of its last try is not a response.
func TestTheFirstStreamToANodeThatIsBackOpens(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		network := memnet.New(1)
		host, addr := network.NewHost("test"), network.NewAddr()
		n, err := newNodes([]string{addr}, []grpc.DialOption{grpc.WithContextDialer(host.Dial)}, nil, base.ClusterID{})
		if err != nil {
			t.Fatal(err)
		}
		defer func() {
			if err := n.close(); err != nil {
				t.Error(err)
			}
		}()
		n.mu.addrs[1] = addr
		pace := time.NewTicker(25 * time.Millisecond)
		defer pace.Stop()
		for range 40 { // until gRPC takes its longest pauses
			<-pace.C
			if _, err := n.open(t.Context(), 1); err == nil {
				t.Fatal("a stream to nobody")
			}
			if _, err := n.Lookup(t.Context(), base.UserStart(), false); err == nil {
				t.Fatal("a response of nobody")
			}
		}
		lis, err := host.Listen(addr)
		if err != nil {
			t.Fatal(err)
		}
		server := grpc.NewServer(rpcserver.Options()...)
		rpcserver.RegisterBatch(server, func(_ rpc.Class, s *rpc.Stream) error {
			_, err := s.Recv()
			return err
		})
		served := make(chan error, 1)
		go func() { served <- server.Serve(lis) }()
		defer func() {
			server.Stop()
			if err := <-served; err != nil {
				t.Errorf("serve: %v", err)
			}
		}()
		s, err := n.open(t.Context(), base.StoreID(1))
		if err != nil {
			t.Fatal(err)
		}
		if err := s.CloseSend(); err != nil {
			t.Error(err)
		}
	})
}

// The client asks for the members while the node is away. That must leave nothing behind for a call to fail on.
func TestTheFirstCallOfAnIdleClientReachesANodeThatIsBack(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		network := memnet.New(1)
		host, addr := network.NewHost("test"), network.NewAddr()
		n := testutil.Result(newNodes([]string{addr}, []grpc.DialOption{grpc.WithContextDialer(host.Dial)}, nil, base.ClusterID{}))(t)
		defer func() { testutil.Must(t, n.close()) }()
		for _, away := range []time.Duration{6 * time.Second, 15 * time.Second, 2 * time.Minute} {
			time.Sleep(away)
			server, lis := grpc.NewServer(rpcserver.Options()...), testutil.Result(host.Listen(addr))(t)
			go func() { _ = server.Serve(lis) }() // the call shows whether it serves
			_, err := n.Lookup(t.Context(), base.UserStart(), false)
			if status.Code(err) != codes.Unimplemented {
				t.Errorf("after %s, the server without services has not responded: %v", away, err)
			}
			server.Stop()
		}
	})
}
