package jobs

import (
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

func TestAVerifyWaitsForSizesOnlyNearLargeShards(t *testing.T) {
	v := &verifyTask{task: &task{job: &placement.Job{}}}
	roomAfter := func(shards int, size uint64) bool {
		v.window = nil
		for range shards {
			c := &verifying{desc: &base.Descriptor{}, got: &verified{}}
			c.total.Store(size)
			v.window = append(v.window, c)
		}
		v.collect()
		v.window = []*verifying{{}} // its size is not known yet
		return v.mayBegin()
	}
	if roomAfter(verifyAtOnce-1, 1<<10) || !roomAfter(1, 1<<10) || roomAfter(1, 1<<30) {
		t.Errorf("wrong after %d small shards in a row", v.small)
	}
}
