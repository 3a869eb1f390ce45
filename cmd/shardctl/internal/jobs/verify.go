package jobs

import (
	"regexp"
	"slices"

	"github.com/shardd/shardd/internal/cli"
)

// verifyResult returns the error for a verification that has findings.
func verifyResult(job string, findings []string) error {
	// The stored jobs of early releases also list the replicas and shards that could not be compared.
	notCompared := regexp.MustCompile(`^s\d+(: replica \S+ on \S+ cannot| could not) be compared: `)
	differences := slices.DeleteFunc(slices.Clone(findings), notCompared.MatchString)
	if len(differences) == 0 {
		return cli.Fail(cli.ExitFailed, "Verify again when `shardctl health` passes.",
			"job %s found no difference, but could not compare all replicas", job)
	}
	return cli.Fail(cli.ExitUnhealthy, "Replace the replica that differs from the majority: run `shardctl shards remove-replica` and "+
		"then `shardctl shards add-replica`. If there is no majority, replace nothing before you know which replica is right.",
		"job %s found differences: %d", job, len(differences))
}
