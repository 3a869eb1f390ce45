package rules

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

func TestRemovingReplicasIsWarnedAbout(t *testing.T) {
	const five = "rules: [{name: a, prefix: a/, replicas: 5}]"
	for _, tc := range []struct{ from, to, want string }{
		{"rules: []", five, ""},
		{five, five, ""},
		{five, "rules: [{name: renamed, prefix: a, replicas: 5}]", ""},
		{five, "rules: []", "warning: defaults: shards go from 5 replicas to 3, and the other copies are deleted"},
		{five, "rules: [{name: a, prefix: a/b/, replicas: 5}]", "defaults: shards go from 5 replicas to 3"},
		{"rules: []", "rules: [{name: b, prefix: b/, replicas: 1}]", "line 1: b: shards go from 3 replicas to 1, and the other copies are deleted: the loss"},
	} {
		from, err := Parse("old", []byte(tc.from))
		testutil.Must(t, err)
		to, err := Parse("new", []byte(tc.to))
		testutil.Must(t, err)
		got := to.FewerReplicas(from)
		if len(got) != min(len(tc.want), 1) || len(got) == 1 && !strings.Contains(got[0].String(), tc.want) {
			t.Errorf("from %s to %s: %v, want %q", tc.from, tc.to, got, tc.want)
		}
	}
}
