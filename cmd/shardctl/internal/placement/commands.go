// Package placement has the commands that inspect and change where data is stored: shards, placement rules, the placement
// driver and Raft snapshots. The cluster makes every placement decision; the commands only send requests.
package placement

import (
	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
)

// Commands returns the top-level commands of this package.
func Commands(o *env.Conn) []*cobra.Command {
	return []*cobra.Command{newShards(o), newZones(o), newBalance(o), newSnapshots(o)}
}
