package node

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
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

func TestADryRunRefusesRulesThatAreTooLongToStore(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startProcs(t, 1)
		initAll(t, ps[0], ps, 1)
		yaml := "rules: []\n" + strings.Repeat("# a comment\n", placement.MaxRules/10)
		_, err := ps[0].admin().ApplyZones(testContext(t), &pb.ApplyZonesRequest{Yaml: yaml, DryRun: true})
		if status.Code(err) != codes.InvalidArgument {
			t.Error(err)
		}
	})
}
