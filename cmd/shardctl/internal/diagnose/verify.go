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
	var shard, rate string
	c := &cobra.Command{
		Use:   "verify",
		Short: "Check that the replicas of each shard hold the same data",
		Long: `Check that the replicas of each shard, or of one shard, hold the same data. Each replica computes a checksum of its
data at the same applied Raft index, and keeps serving meanwhile. If replicas differ, the output names the shard, the
replicas and the first key range that differs.

The exit code is 4 if replicas differ. A replica that is unreachable, stopped or far behind is no difference. If such a
replica could not be compared and the others agree, the job fails and the command exits with 1.` + jobs.Help,
		Example: `  shardctl verify --wait
  shardctl verify --shard s12 --rate 16MiB --wait`,
	}
	c.Flags().StringVar(&shard, "shard", "", "only this shard, such as s12 (default: all)")
	c.Flags().StringVar(&rate, "rate", "", "maximum bytes per second that each node reads, such as 16MiB (default: adapts to the load)")
	return jobs.Command(o, c, func(_ []string) (*sharddv1.JobSpec, error) {
		spec := &sharddv1.JobSpec{Kind: admin.KindVerify}
		var err error
		if shard != "" {
			if spec.ShardId, err = input.ID("shard", "s", shard); err != nil {
				return nil, err
			}
		}
		spec.BytesPerSecond, err = input.RateFlag("rate", rate)
		return spec, err
	})
}
