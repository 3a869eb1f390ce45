package txn

import (
	"fmt"
	"testing"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// putsOf returns puts of the keys from first on, and of some further keys.
func putsOf(first, n int, further ...int) (steps []byte) {
	for i := range n {
		further = append(further, first+i)
	}
	for _, key := range further {
		put := wire.Sub{Code: wire.OpPut, Key: fmt.Append(nil, key)}
		steps = put.Append(steps)
	}
	return steps
}

func TestOnlyBatchesThatOverlapByChanceClaimAllParticipants(t *testing.T) {
	for name, tc := range map[string]struct {
		other        func(i int) []byte // the steps of 40 other batches; this one has the keys from 0 to 99
		participants int
		claimsAll    bool
	}{
		"no common key":            {func(i int) []byte { return putsOf(100*(i+1), 100) }, 8, false},
		"one hot key":              {func(i int) []byte { return putsOf(100*(i+1), 100, 7) }, 8, false},
		"three hot keys":           {func(i int) []byte { return putsOf(100*(i+1), 100, 7, 8, 9) }, 8, false},
		"the same keys":            {func(int) []byte { return putsOf(0, 100) }, 8, false},
		"some keys":                {func(i int) []byte { return putsOf(100*(i+1), 100, 20*i) }, 8, true},
		"some keys in many shards": {func(i int) []byte { return putsOf(100*(i+1), 100, 20*i) }, 100, false},
	} {
		t.Run(name, func(t *testing.T) {
			b := &batch{c: &Coordinator{}}
			b.c.writers.init()
			var removals []func()
			for i := range 40 {
				removals = append(removals, b.c.writers.add(tc.other(i)))
			}
			a := &attempt{}
			for i := range tc.participants {
				first, end := 100*i/tc.participants, 100*(i+1)/tc.participants
				a.pieces = append(a.pieces, router.Piece{Steps: putsOf(first, end-first)})
			}
			b.predictConflicts(a)
			if all := len(b.contended) == tc.participants; all != tc.claimsAll {
				t.Errorf("the batch claims %d of %d participants", len(b.contended), tc.participants)
			}
			for _, remove := range removals {
				remove()
			}
			if n := len(b.c.writers.mu.counts); n != 0 {
				t.Errorf("%d keys are still counted", n)
			}
		})
	}
}
