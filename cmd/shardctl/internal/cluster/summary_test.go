package cluster

import (
	"fmt"
	"strings"
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/verdict"
)

func TestTheLossOfAZoneOfManyNodesFitsAScreen(t *testing.T) {
	st := &sharddv1.ClusterStatusResponse{Shards: 10, Details: &sharddv1.ShardDetails{}}
	checks := []verdict.Check{{Where: "n2", Name: "space", Detail: "the disk is full"}}
	for id := uint64(1); id <= 999; id++ {
		up := id%3 != 0
		st.Nodes = append(st.Nodes, &sharddv1.NodeInfo{NodeId: id, Alive: up, Labels: map[string]string{"zone": fmt.Sprint(id % 3)}})
		checks = append(checks, verdict.Check{Where: fmt.Sprint("n", id), Name: "answers", OK: up})
	}
	for text, wanted := range map[string][]string{
		statusVerdict(st) + nodeSummary(st.Nodes):                  {"degraded but safe", "n3 ", "and 327 more", "0 of 333"},
		verdictText(verdict.AtRisk, "", mergeAlike(checks), false): {"at risk", "the disk is full", "n3 ", "331 more"},
	} {
		for _, want := range wanted {
			if !strings.HasPrefix(text, wanted[0]) || !strings.Contains(text, want) || strings.Count(text, "\n") > 20 {
				t.Fatalf("want at most 20 lines with %q:\n%s", wanted, text)
			}
		}
	}
}
