package serve

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
)

func TestNoLocalReadWaitsForAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const reads = 100
		var q readQueue
		var begun atomic.Int64
		disk := make(chan struct{})
		for i := range reads {
			q.add(runFunc(func() {
				if begun.Add(1); i%3 == 0 {
					<-disk
				}
			}))
		}
		if synctest.Wait(); begun.Load() != reads {
			t.Errorf("%d of %d reads have begun while some wait for the disk", begun.Load(), reads)
		}
		close(disk)
		q.running.Wait()
	})
}
