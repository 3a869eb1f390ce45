package shardops

import (
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestTheResultsOfLargeShardsAreBoundedByTheirSize(t *testing.T) {
	v := NewChecksums(1, nil, nil, nil)
	large := make([]*pb.SpanSum, maxKeptSpans/4)
	for i := range 20 {
		sum := &checksum{state: "done", at: time.Duration(i)}
		if i >= 10 {
			sum.spans = large
		}
		v.mu.sums[sumKey{2, uint64(i)}] = sum
	}
	v.expireLocked(time.Second)
	if len(v.mu.sums) != 4 || v.mu.sums[sumKey{2, 16}] == nil {
		t.Errorf("%d results are kept, want the newest 4", len(v.mu.sums))
	}
}
