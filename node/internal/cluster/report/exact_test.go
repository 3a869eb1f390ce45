package report

import (
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

func TestSmallChangesOfManySizesAreReadOnlyWhenDueAndInBatches(t *testing.T) {
	const shards = 4 * exactBatch
	s, d, _ := newTeller(shards)
	grow := func(by uint64) {
		s.news = make(map[base.ShardID]bool)
		for id, sum := range s.sums {
			sum.SizeBytes += by
			s.sums[id], s.news[id] = sum, true
		}
	}
	report := func(now time.Duration) (sent int) {
		req := &pb.ReportRequest{}
		s.looks = 0
		d.addReplicas(t.Context(), s, req, now)()
		d.full = false
		return len(req.Replicas)
	}
	grow(1 << 20)
	report(0)
	grow(1)
	if sent := report(time.Second) + report(2*time.Second); sent != 0 || s.looks > recheckBatch {
		t.Fatalf("before the changes are due, %d replicas are sent and %d are read", sent, s.looks)
	}
	sent := 0
	for range shards / exactBatch {
		sent += report(exactSizeAfter)
		if s.looks > exactBatch+recheckBatch {
			t.Fatalf("a report reads %d replicas", s.looks)
		}
	}
	if sent != shards || len(d.open) != 0 {
		t.Errorf("%d of %d sizes are sent, and %d remain open", sent, shards, len(d.open))
	}
}
