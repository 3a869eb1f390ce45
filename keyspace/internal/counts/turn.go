package counts

import (
	"context"
	"sync/atomic"
	"time"
)

// stallTimeout is how long requests wait for a builder that makes no progress. It may need a shard without a quorum, which they do not.
const stallTimeout = time.Second

// turn is a lock for which a request waits only while its holders make progress.
type turn struct {
	taken chan struct{} // capacity 1
	steps atomic.Uint64 // the holder adds to it as it works
}

func (t *turn) try() bool {
	select {
	case t.taken <- struct{}{}:
		return true
	default:
		return false
	}
}

// await reports whether the caller has got the turn.
func (t *turn) await(ctx context.Context) bool {
	for {
		before := t.steps.Load()
		select {
		case t.taken <- struct{}{}:
			return true
		case <-ctx.Done():
			return false
		case <-time.After(stallTimeout):
			if t.steps.Load() == before {
				return false
			}
		}
	}
}

func (t *turn) end() {
	t.steps.Add(1)
	<-t.taken
}
