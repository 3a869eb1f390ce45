package placement

import (
	"strings"
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
)

func TestRulesThatWereShownAndAppliedHaveOneTrueHeader(t *testing.T) {
	const rules = "  defaults: {replicas: 5}\n# revision 2 needs review\n  rules: []\n"
	for name, stored := range map[string]string{
		"written by hand":      rules,
		"added to no rules":    rulesText(0, "") + rules,
		"added above no rules": rules + noRules,
		"edited twice":         "# revision 2\n# revision 1\n" + rules,
		"saved with CR and LF": "# revision 2\r\n" + rules,
	} {
		if got, want := rulesText(3, stored), "# revision 3\n"+rules; got != want {
			t.Errorf("%s: got %q, want %q", name, got, want)
		}
	}
}

func TestALongSpreadIsWrapped(t *testing.T) {
	const long = "zone: the voters are in as many different zones as the nodes allow"
	text := explainText(2, &sharddv1.ExplainZonesResponse{Spread: []string{long, long, long}})
	if n := strings.Count(text, "zone:"); n != 3 {
		t.Errorf("%d of 3 parts of the spread are shown:\n%s", n, text)
	}
	for line := range strings.SplitSeq(text, "\n") {
		if len(line) > cli.Width {
			t.Errorf("a line has %d columns: %s", len(line), line)
		}
	}
}
