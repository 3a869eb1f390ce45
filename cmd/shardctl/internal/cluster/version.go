package cluster

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/clusterversion"
)

func newVersion(o *env.Conn) *cobra.Command {
	var clientOnly bool
	c := &cobra.Command{
		Use:     "version",
		Short:   "Print the version of shardctl and of the endpoints",
		Example: `  shardctl version --client`,
		RunE: func(c *cobra.Command, _ []string) (err error) {
			v := cli.ReadVersion()
			servers, supported := map[string]string{}, map[string]render.VersionsJSON{}
			cluster := uint32(0)
			if !clientOnly {
				err = o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
					var first error
					for _, e := range o.Endpoints {
						st, err := a.At(e).NodeStatus(ctx)
						if err != nil {
							first = err
							continue
						}
						servers[e], supported[e] = st.GetVersion(), render.ToVersionsJSON(st.GetVersions())
						if st.GetClusterId() != "" {
							cluster = max(cluster, st.GetVersions().GetCluster())
						}
					}
					if len(servers) == 0 {
						return first
					}
					return nil
				})
			}
			pairs := []string{"shardctl", v.String()}
			for _, e := range o.Endpoints {
				pairs = append(pairs, e, servers[e])
			}
			if cluster > 0 {
				pairs = append(pairs, "cluster version", versionsLine(cluster, o.Endpoints, supported))
			}
			out := map[string]any{"client": v, "servers": servers, "cluster_version": cluster, "speaks": supported}
			return render.Print(c, o.JSON(), out, err, cli.Fields(pairs...))
		},
	}
	c.Flags().BoolVar(&clientOnly, "client", false, "print only the version of shardctl, without contacting a node")
	return c
}

// versionsLine returns "7; 127.0.0.1:7401 supports 7 to 8, 127.0.0.1:7402 supports 8".
func versionsLine(cluster uint32, endpoints []string, supported map[string]render.VersionsJSON) string {
	var each []string
	for _, e := range endpoints {
		if s, ok := supported[e]; ok {
			r := clusterversion.Range{Least: clusterversion.Version(s.Least), Greatest: clusterversion.Version(s.Greatest)}
			each = append(each, e+" supports "+r.String())
		}
	}
	return fmt.Sprintf("%d; %s", cluster, strings.Join(each, ", "))
}
