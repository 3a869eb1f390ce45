// Package security has the commands for the access document, certificates and tokens. The certs commands work on local files
// and never contact a cluster.
package security

import (
	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
)

// Commands returns the top-level commands of this package.
func Commands(o *env.Conn) []*cobra.Command {
	return []*cobra.Command{newAccess(o), newCerts(o)}
}
