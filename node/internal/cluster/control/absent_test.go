package control

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/stores"
)

// slowKV delays its first scan.
type slowKV struct {
	memKV
	delay func()
}

func (kv slowKV) Scan(ctx context.Context, lo, hi []byte, limit int, reverse bool) ([]placement.Row, error) {
	kv.delay()
	return kv.memKV.Scan(ctx, lo, hi, limit, reverse)
}

// distantNode responds after a part of the time that a call may take.
type distantNode struct {
	pb.UnimplementedInternalServiceServer
}

func (distantNode) Ping(context.Context, *pb.PingRequest) (*pb.PingResponse, error) {
	time.Sleep(absentInterval / 2)
	return &pb.PingResponse{}, nil
}

func TestASlowMetaShardMakesNoNodeCountAsDown(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	eng := testutil.Result(engine.Open(engine.Options{Dir: "d", FS: engine.NewMemFS(), Logger: log}))(t)
	defer eng.Close()
	testutil.Must(t, eng.WriteIdent(engine.Ident{Cluster: base.ClusterID{1}, Store: 1, Peers: []engine.PeerRecord{{Store: 2, Addr: "b:1"}}}))
	book := cluster.NewAddressBook(eng, log)
	synctest.Test(t, func(t *testing.T) {
		lis, server := bufconn.Listen(1<<16), grpc.NewServer(grpc.WaitForHandlers(true))
		pb.RegisterInternalServiceServer(server, distantNode{})
		go server.Serve(lis)
		defer server.Stop()
		conns := cluster.NewConnPool([]grpc.DialOption{
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return lis.DialContext(ctx) }),
		})
		defer conns.Close()
		wall, responded := &skewedClock{Clock: clock.System()}, false
		ro := &Roster{
			Reports: stores.NewReports(wall), Jobs: new(jobs.Runner), Clock: wall, ReportInterval: time.Second,
			Dir:     placement.NewDirectory(slowKV{memKV{}, sync.OnceFunc(func() { time.Sleep(absentInterval / 2) })}),
			Peers:   cluster.NewPeers(cluster.PeersConfig{Self: cluster.Self{Store: 1}, Book: book, Conns: conns}),
			Recheck: func(cluster.NodeAddr) { responded = true },
		}
		testutil.Must(t, ro.Reports.Add(&stores.Report{Node: placement.Node{ID: 2}}))
		wall.passed = 3 * ro.ReportInterval
		ro.callAbsent(t.Context())
		if alive := ro.Reports.Alive(2); !responded || !alive {
			t.Errorf("the node has responded: %t, and is alive: %t", responded, alive)
		}
	})
}
