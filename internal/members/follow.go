package members

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/hedge"
)

const (
	// A client asks for changes after pauses of followEvery. They grow to longestPause while no node responds.
	followEvery, longestPause = 5 * time.Second, time.Minute
	// askTimeout bounds the request to one node, and hedgeAfter is the time after which the next node is asked too.
	askTimeout, hedgeAfter = 2 * time.Second, 500 * time.Millisecond
)

// Follow calls refresh every few seconds, until stop is called. refresh reports whether a node has responded.
func Follow(refresh func(context.Context) bool) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var loop sync.WaitGroup
	loop.Go(func() {
		for pause := followEvery; ctxutil.Sleep(ctx, pause); {
			pause = min(2*pause, longestPause)
			if refresh(ctx) {
				pause = followEvery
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
		}
		return err == nil
	})
	return changes, from
}
