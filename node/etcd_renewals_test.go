package node

import (
	"fmt"
	"sync"
	"testing"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestOneStreamRenewsManyLeasesInAFewRoundTrips(t *testing.T) {
	for _, ttl := range []int64{60, 600} {
		runInVirtualTime(t, fmt.Sprint("TTL ", ttl), func(t *testing.T) {
			const leases, rtt = 500, 20 * time.Millisecond
			sequencer, others := sequencerOf(startEtcd(t, 3, nil))
			ctx := testContext(t)
			var grants sync.WaitGroup
			for id := range int64(leases) {
				grants.Go(func() {
					if _, err := sequencer.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{ID: id + 1, TTL: ttl}); err != nil {
						t.Error(err)
					}
				})
			}
			grants.Wait()
			others[0].renewLease(1)
			sequencer.slowCommits(others, rtt)

			stream, began := testutil.Result(others[0].LeaseKeepAlive(ctx))(t), time.Now()
			for id := range int64(leases) {
				testutil.Must(t, stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: id + 1}))
			}
			for id := range int64(leases) {
				if resp, err := stream.Recv(); err != nil || resp.ID != id+1 || resp.TTL != ttl {
					t.Fatalf("response %d is %v, %v", id+1, resp, err)
				}
			}
			if took := time.Since(began); took > leases/10*rtt {
				t.Errorf("%d renewals took %s, and a round trip takes %s", leases, took, rtt)
			}
		})
	}
}
