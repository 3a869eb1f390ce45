// Package backup has the commands that create, verify, schedule and restore backups. The nodes move the data. Only the flag
// --direct makes shardctl read the backup storage itself.
package backup

import (
	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
)

// Commands returns the top-level commands of this package.
func Commands(o *env.Conn) []*cobra.Command {
	return []*cobra.Command{newBackup(o)}
}
