package txn

import (
	"hash/maphash"
	"sync/atomic"

	"github.com/shardd/shardd/internal/wire"
)

// writers counts, by key, the batches that this node is coordinating and that write the key. It predicts lock conflicts, so that
// a batch can wait for a hot key before it locks any other key. The counts are hints: keys may share a counter, and only the
// first steps of a batch are counted.
type writers struct {
	seed   maphash.Seed
	counts [1 << 14]atomic.Int32
}

const maxCountedSteps = 64

func (w *writers) counter(key []byte) *atomic.Int32 {
	return &w.counts[maphash.Bytes(w.seed, key)%uint64(len(w.counts))]
}

// add counts the writes of a batch, until the caller calls remove.
func (w *writers) add(steps []byte) (remove func()) {
	var counted []*atomic.Int32
	for i, s := range wire.Steps(steps) {
		if i == maxCountedSteps {
			break
		}
		if s.IsWrite() {
			counted = append(counted, w.counter(s.Key))
		}
	}
	for _, c := range counted {
		c.Add(1)
	}
	return func() {
		for _, c := range counted {
			c.Add(-1)
		}
	}
}

// most returns the highest count among the keys of some steps.
func (w *writers) most(steps []byte) (n int32) {
	for i, s := range wire.Steps(steps) {
		if i == maxCountedSteps {
			break
		}
		n = max(n, w.counter(s.Key).Load())
	}
	return n
}
