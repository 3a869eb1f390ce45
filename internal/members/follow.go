package members

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/hedge"
	"github.com/shardd/shardd/internal/rpc"
)

const (
	// A client asks for changes after pauses of Interval. They grow to longestPause while no node responds.
	Interval, longestPause = 5 * time.Second, time.Minute
	// askTimeout bounds the request to one node, and hedgeAfter is the time after which the next node is asked too.
	askTimeout, hedgeAfter = 2 * time.Second, 500 * time.Millisecond
)

// Follow calls refresh after the pause first, and then every few seconds, until stop is called.
// refresh reports whether a node has responded.
func Follow(first time.Duration, refresh func(context.Context) bool) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var loop sync.WaitGroup
	loop.Go(func() {
		for pause := first; ctxutil.Sleep(ctx, pause); {
			pause = ctxutil.Backoff{Most: longestPause}.After(pause)
			if refresh(ctx) {
				pause = Interval
			}
		}
	})
	return func() {
		cancel()
		loop.Wait()
	}
}

// Asker asks the nodes of a client for the members.
//
// Its requests never dial the client's connections. After a failed dial, gRPC fails every call until its next attempt, so a dial that
// the user has not asked for would fail their first call to a node that has returned. Unless a connection is ready, a request
// therefore gets one of its own. Only a response makes the client's connection dial, which the later requests then share.
type Asker struct {
	Conn        func(addr string) (*rpc.Conn, error) // returns the client's connection
	DialOptions []grpc.DialOption
	Caller      *rpc.Caller
}

// Ask returns the changes since a digest from the first of the addresses that responds, and that address. It returns nil if none does.
func (a Asker) Ask(ctx context.Context, known uint64, addrs []string) (changes *pb.MemberChanges, from string) {
	const mostRefusals = 3
	refusals := 0
	hedge.Call(ctx, len(addrs), hedgeAfter, ctx.Done(), func(ctx context.Context, at int) (*pb.LookupResponse, error) {
		return a.askAt(ctx, known, addrs[at])
	}, func(at int, resp *pb.LookupResponse, err error) bool {
		if err == nil {
			changes, from = resp.Members, addrs[at]
			return true
		}
		if rpc.CertificateRefused(err) {
			refusals++
		}
		denied := status.Code(err) == codes.PermissionDenied || status.Code(err) == codes.Unauthenticated
		return denied || refusals == mostRefusals // the other nodes would do the same
	})
	return changes, from
}

func (a Asker) askAt(ctx context.Context, known uint64, addr string) (*pb.LookupResponse, error) {
	shared, err := a.Conn(addr)
	if err != nil {
		return nil, err
	}
	if shared.GetState() == connectivity.Ready {
		return a.lookUpMeta(ctx, known, shared)
	}
	own, err := grpc.NewClient(addr, a.DialOptions...) // rpc.NewClient would make it the relay of the client's tunnels
	if err != nil {
		return nil, err
	}
	defer own.Close()
	resp, err := a.lookUpMeta(ctx, known, rpc.NewConn(addr, own))
	if err == nil {
		shared.Connect() // if it is idle
		shared.Redial()  // if it has failed
	}
	return resp, err
}

// lookUpMeta looks up the meta shard, for which a node of any release needs no other node.
func (a Asker) lookUpMeta(ctx context.Context, known uint64, cc *rpc.Conn) (*pb.LookupResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	return pb.NewRouteServiceClient(a.Caller.To(cc, 0)).Lookup(ctx, &pb.LookupRequest{Key: base.SystemStart(), KnownMembers: &known})
}
