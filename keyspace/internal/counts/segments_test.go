package counts

import (
	"fmt"
	"testing"
)

func TestSegmentsStayWithinTheirBytes(t *testing.T) {
	const limit, count = 4 << 10, 1000
	adjacent, apart := segments{grain: finestGrain}, segments{grain: finestGrain}
	for i := range count {
		from := fmt.Sprintf("%04d", i)
		adjacent.insert(segment{span{from, fmt.Sprintf("%04d", i+1)}, finestGrain})
		apart.insert(segment{span{from, from + "x"}, finestGrain})
		for _, s := range []*segments{&adjacent, &apart} {
			s.shrinkTo(limit)
			if len(s.list)*itemBytes > limit {
				t.Fatalf("the list has %d segments", len(s.list))
			}
		}
	}
	if adjacent.keys != count*finestGrain {
		t.Errorf("the joined segments have %d keys, want %d", adjacent.keys, count*finestGrain)
	}
}
