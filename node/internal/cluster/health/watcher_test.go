package health

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestAHealthyClusterIsRarelyReadUnlessItChanges(t *testing.T) {
	type step struct {
		name, fingerprint string
		follows           bool
		leaderless        uint32
		err               error
		reads             int // in three intervals
	}
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var now step
		current := func() step {
			mu.Lock()
			defer mu.Unlock()
			return now
		}
		w := &Watcher{
			LeadsMeta:   func() bool { return !current().follows },
			Fingerprint: func() string { return current().fingerprint },
			Failed:      prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "failed"}, []string{"check"}),
			Status: func(context.Context, *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error) {
				mu.Lock()
				defer mu.Unlock()
				now.reads++
				return &pb.ClusterStatusResponse{ShardsWithoutLeader: now.leaderless}, now.err
			},
		}
		go w.Measure(t.Context())
		for _, s := range []step{
			{name: "healthy", fingerprint: "a", reads: 1},
			{name: "changed", fingerprint: "b", reads: 1},
			{name: "another meta leader", fingerprint: "b", follows: true},
			{name: "meta leader again", fingerprint: "b", reads: 1},
			{name: "a failed check", fingerprint: "c", leaderless: 1, reads: 3},
			{name: "as before the failure", fingerprint: "b", reads: 1},
			{name: "a failed read", fingerprint: "d", err: errors.New("no quorum"), reads: 3},
			{name: "no fingerprint", reads: 3},
		} {
			mu.Lock()
			now = s
			now.reads = 0
			mu.Unlock()
			synctest.Sleep(3 * metricInterval)
			if got := current().reads; got != s.reads {
				t.Errorf("%s: %d reads, want %d", s.name, got, s.reads)
			}
			if exported := w.Failed.DeleteLabelValues(unreadCheck); exported != (s.err != nil) {
				t.Errorf("%s: a failed read is exported: %t", s.name, exported)
			}
		}
		mu.Lock()
		now = step{fingerprint: "e"}
		mu.Unlock()
		time.Sleep(2 * mostSkips * metricInterval)
		if got := current().reads; got != 2 {
			t.Errorf("%d reads in %d intervals without a change, want 2", got, 2*mostSkips)
		}
	})
}
