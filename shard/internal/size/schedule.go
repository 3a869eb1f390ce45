package size

import (
	"container/heap"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Schedule lists the next measurements of idle shards. It holds no pointers to replicas, which may be removed or replaced in the
// meantime. It is not safe for concurrent use.
type Schedule struct{ items laterHeap }

// Add schedules a shard.
func (s *Schedule) Add(shard base.ShardID, due time.Duration) {
	heap.Push(&s.items, laterItem{shard, due})
}

// TakeDue removes and returns the shard that has been due for the longest time, if there is one.
func (s *Schedule) TakeDue(now time.Duration) (shard base.ShardID, ok bool) {
	if len(s.items) == 0 || s.items[0].due > now {
		return 0, false
	}
	return heap.Pop(&s.items).(laterItem).shard, true
}

type laterItem struct {
	shard base.ShardID
	due   time.Duration
}

// laterHeap is a heap with the earliest item on top.
type laterHeap []laterItem

func (h laterHeap) Len() int           { return len(h) }
func (h laterHeap) Less(i, j int) bool { return h[i].due < h[j].due }
func (h laterHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *laterHeap) Push(x any)        { *h = append(*h, x.(laterItem)) }
func (h *laterHeap) Pop() any {
	last := len(*h) - 1
	x := (*h)[last]
	(*h)[last] = laterItem{}
	*h = (*h)[:last]
	return x
}
