package members

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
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

// Ask returns the changes since a digest from the first of the addresses that responds, and that address. It returns nil if none does.
// It looks up the meta shard, for which a node of any release needs no other node.
func Ask(ctx context.Context, known uint64, addrs []string, dial func(string) (grpc.ClientConnInterface, error)) (
	changes *pb.MemberChanges, from string) {
	const mostRefusals = 3
	refusals := 0
	hedge.Call(ctx, len(addrs), hedgeAfter, ctx.Done(), func(ctx context.Context, at int) (*pb.LookupResponse, error) {
		cc, err := dial(addrs[at])
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithTimeout(ctx, askTimeout)
		defer cancel()
		return pb.NewRouteServiceClient(cc).Lookup(ctx, &pb.LookupRequest{Key: base.SystemStart(), KnownMembers: &known})
	}, func(at int, resp *pb.LookupResponse, err error) bool {
		if err == nil {
			changes, from = InLookup(resp), addrs[at]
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
