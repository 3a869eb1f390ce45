package diagnose

import (
	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/jobs"
)

func newVerify(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	var shard, rate string
	c := &cobra.Command{
		Use:   "verify",
		Short: "Compare the replicas of every shard, byte by byte, while they serve",
		Long: `Compare the replicas of every shard, or of one: each computes a checksum over its data as of one and the same
applied entry, while it serves. A difference names the shard, the replicas and the first span of keys that
differs.` + jobs.Help + `
Exits with 4 if a difference was found.`,
		Example: `  shardctl verify --wait
  shardctl verify --shard s12 --rate 16MiB --wait`,
		RunE: func(c *cobra.Command, _ []string) error {
			spec := &sharddv1.JobSpec{Kind: admin.KindVerify}
			var err error
			if shard != "" {
				if spec.ShardId, err = input.ID("shard", "s", shard); err != nil {
					return err
				}
			}
			if spec.BytesPerSecond, err = input.BytesFlag("rate", rate); err != nil {
				return err
			}
			return jobs.Start(o, c, spec, &f)
		},
	}
	c.Flags().StringVar(&shard, "shard", "", "only this shard, such as s12 (default: all)")
	c.Flags().StringVar(&rate, "rate", "", "most bytes per second that each replica reads, such as 16MiB "+
		"(default: the nodes' own)")
	f.Add(c)
	return c
}
