package admin

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestStartingNodesShareCensusesThatBeganAfterTheyAsked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shared := NewSharedStatus()
		var asked, censuses atomic.Uint32
		take := func(context.Context, *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error) {
			defer time.Sleep(time.Second)
			censuses.Add(1)
			return &pb.ClusterStatusResponse{Shards: asked.Load()}, nil
		}
		var nodes sync.WaitGroup
		for range 1000 {
			nodes.Go(func() {
				own := asked.Add(1)
				if st, err := shared.get(t.Context(), take); st.GetShards() < own {
					t.Errorf("caller %d gets the result from the time of caller %d: %v", own, st.GetShards(), err)
				}
			})
			synctest.Wait()
		}
		nodes.Wait()
		if censuses.Load() > 2*censusesAtOnce {
			t.Errorf("%d censuses", censuses.Load())
		}
	})
}
