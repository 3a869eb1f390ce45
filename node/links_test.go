package node

import (
	"context"
	"fmt"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestALinkOnWhichRequestsFailIsWatched(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 1)
		for i := range 7 {
			ps = append(ps, joinProc(t, fmt.Sprint("empty", i), ps[0]))
		}
		// Among ten nodes without common shards, each watches all but the one before it.
		leader, gateway := ps[4], ps[5]
		ps[0].add(2, leader.store())
		testutil.Result(ps[0].admin().TransferLeader(testContext(t), &pb.TransferLeaderRequest{ShardId: 2, ToNode: uint64(leader.store())}))(t)
		setCut := func(cut bool) {
			clusterOf(t).Net.ChangeLink(gateway.Host, leader.Host, func(l *memnet.Link) { l.Firewalled = cut })
		}
		put := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			return putRandom(ctx, gateway, "k", 1)
		}
		await := func(watched bool) {
			t.Helper()
			eventually(t, fmt.Sprint("the link is watched: ", watched), func(context.Context) error {
				_, has := gateway.member().peers.Watched()[leader.store()]
				if reaches, _ := gateway.member().reachability.ReachesOthers(); has != watched || reaches == watched {
					return fmt.Errorf("watched %t, reaches others %t", has, reaches)
				}
				return nil
			})
		}
		wantReported := func(when string) {
			t.Helper()
			bad := failedChecks(surveyAt(t.Context(), ps[0]))
			if len(bad) != 1 || bad[0].Where != gateway.store().String() || bad[0].Name != "reaches "+leader.store().String() {
				t.Errorf("%s, health finds %v", when, bad)
			}
		}
		awaitMembers(t, ps...)
		await(false)

		for _, stream := range []string{"a new stream", "an open stream"} {
			setCut(true)
			if put() == nil {
				t.Fatalf("a put passes the cut on %s", stream)
			}
			if stream == "a new stream" {
				time.Sleep(3 * time.Second) // the attempt to open it outlasts the put
			}
			wantReported("on " + stream)
			await(true)
			time.Sleep(20 * time.Second) // until the stream has broken, and mux.Mux has stopped dialing
			wantReported("without further requests")
			setCut(false)
			await(false)
			eventually(t, "a put succeeds", func(context.Context) error { return put() })
		}

		// No link is to blame for a node that is down.
		setCut(true)
		_ = put() // as above
		await(true)
		leader.halt()
		await(false)
	})
}
