package node

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/placement"
)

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
