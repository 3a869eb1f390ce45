// Package transfer has the import and export commands, which copy rows between a cluster and files or etcd. All data passes
// through shardctl. For backups that the nodes write themselves, see package backup.
package transfer

import (
	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
)

// Commands returns the top-level commands of this package.
func Commands(o *env.Conn) []*cobra.Command {
	return []*cobra.Command{newImport(o), newExport(o)}
}
