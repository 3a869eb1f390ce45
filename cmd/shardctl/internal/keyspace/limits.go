package keyspace

import (
	"github.com/spf13/cobra"

	"github.com/shardd/shardd/internal/defaults"
)

// AddLimitFlags adds --quota and --history-age to another command that creates a keyspace. The result returns their values.
func AddLimitFlags(c *cobra.Command) (limits func() (quotaBytes, historyAgeMS int64)) {
	f := limitFlags{quota: defaults.KeyspaceQuota, age: ageFlag(defaults.KeyspaceHistoryAge)}
	f.add(c)
	return func() (int64, int64) { return int64(f.quota), f.ageMS() }
}
