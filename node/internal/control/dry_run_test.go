package control

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

func TestADryRunCountsTheRoomThatEarlierReplicasTake(t *testing.T) {
	nodes := nodeStatuses{2: {ID: 2, Alive: true, FreeBytes: 250}, 3: {ID: 3, Alive: true, FreeBytes: 100}}
	for i, c := range []struct {
		size uint64
		fits bool
	}{{100, true}, {100, true}, {100, true}, {100, false}, {40, true}} {
		why := placeReplica(&base.Descriptor{}, c.size, nodes, placement.PickTarget)
		if (why == "") != c.fits || !c.fits && !strings.Contains(why, "n2 is low on disk (it would run full)") {
			t.Errorf("replica %d of %d bytes: %q", i, c.size, why)
		}
	}
}
