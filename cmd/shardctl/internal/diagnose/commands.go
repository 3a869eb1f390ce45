// Package diagnose has the commands that find the cause of a problem, show load and measure a cluster.
package diagnose

import (
	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
)

// Commands returns the top-level commands of this package.
func Commands(o *env.Conn) []*cobra.Command {
	return []*cobra.Command{
		newDoctor(o), newWhy(o), newTop(o), newHot(o), newLocks(o), newViews(o), newWatches(o), newVerify(o), newDebug(o), newBench(o),
	}
}
