package keyspace

import (
	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// LimitFlagNames returns the names of the flags that set the limits of a keyspace.
func LimitFlagNames() []string {
	return []string{"quota", "history-age", "max-txn-ops", "max-request-bytes"}
}

// AddLimitFlags adds those flags to another command that creates a keyspace. The result returns their values, without a name.
func AddLimitFlags(c *cobra.Command) (limits func() *sharddv1.CreateKeyspaceRequest) {
	f := defaultLimits()
	f.add(c)
	return func() *sharddv1.CreateKeyspaceRequest { return f.creation("") }
}
