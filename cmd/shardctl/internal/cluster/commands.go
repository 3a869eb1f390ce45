// Package cluster has the commands that create a cluster, report its state, and manage its nodes, jobs and upgrades.
package cluster

import (
	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/jobs"
)

// Commands returns the top-level commands of this package.
func Commands(o *env.Conn) []*cobra.Command {
	return []*cobra.Command{
		newInit(o), newStatus(o), newHealth(o), newNodes(o), newUpgrade(o), newVersion(o), newUnsafe(o), jobs.NewCommand(o),
	}
}
