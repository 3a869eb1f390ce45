package env

import (
	"log/slog"
	"strings"
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
)

func TestANameMeansOneMember(t *testing.T) {
	nodes := []*sharddv1.NodeInfo{
		{NodeId: 1, Name: "replaced", Commission: "removed"}, {NodeId: 2, Name: "replaced"}, {NodeId: 3, Name: "twin"},
		{NodeId: 4, Name: "Twin", Alive: true}, {NodeId: 5, Name: "gone", Commission: "removed"},
	}
	for name, want := range map[string][2]int{"REPLACED": {2, 0}, "gone": {5, 0}, "twin": {0, cli.ExitUsage}, "other": {0, cli.ExitUsage}} {
		if id, err := nodeNamed(nodes, name); [2]int{int(id), cli.ExitCode(err)} != want {
			t.Errorf("%s is n%d, %v; want id and exit code %v", name, id, err, want)
		}
	}
}

func TestWarningsOfTheClientAreShownAtOnceOrKeptForJSON(t *testing.T) {
	var out strings.Builder
	text, asJSON := &notices{w: &out}, &notices{}
	for _, n := range []*notices{text, asJSON} {
		slog.New(n).Warn("stream broke", "err", "EOF")
		slog.New(n).Warn("cannot reach n2", "remedy", "open the way")
	}
	if out.String() != "shardctl: cannot reach n2: open the way\n" || text.unshown() != "" || asJSON.unshown() != "\ncannot reach n2: open the way" {
		t.Errorf("shown %q, kept %q", out.String(), asJSON.unshown())
	}
}
