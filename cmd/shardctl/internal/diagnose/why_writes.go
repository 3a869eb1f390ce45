package diagnose

import (
	"context"
	"slices"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/cluster"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/verdict"
)

// slowsWrites are the checks of health that make writes slow when they fail.
var slowsWrites = []string{"answers", "engine", "space", "store", "files", "merges", "quorums", "leaders"}

// whyWrites shows what each node says of admission and of its log, and the failed checks that bear on writes. Unlike health it succeeds
// whatever it finds.
func whyWrites(c *cobra.Command, o *env.Conn, asJSON bool) error {
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		checks, err := cluster.Health(ctx, a, o)
		if len(checks) == 0 {
			return err
		}
		return cluster.PrintHealth(c, checksOfWrites(checks), asJSON)
	})
}

func checksOfWrites(checks []verdict.Check) []verdict.Check {
	var out []verdict.Check
	for _, k := range checks {
		ofNode := func(o verdict.Check) bool { return o.Where == k.Where && o.Name == "admission" }
		switch {
		case k.Name == "admission", k.Name == "log", !k.OK && slices.Contains(slowsWrites, k.Name):
			out = append(out, k)
		case k.Name == "answers" && !slices.ContainsFunc(checks, ofNode):
			out = append(out, verdict.Check{Where: k.Where, NodeName: k.NodeName, Name: "admission", OK: true,
				Detail: "says nothing of it: the node is starting, or of an older release, which does not limit writes"})
		}
	}
	return out
}
