package cluster

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
)

func newUpgrade(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "upgrade",
		Short: "Show, finalize or pause a rolling upgrade",
		Long: `Show, finalize or pause a rolling upgrade.

To upgrade, you replace the binary on one node at a time while the cluster serves. During that time the cluster writes
only formats that the older release can read, so you can roll any node back. When all nodes have run the new release for
the time in the setting "upgrade-settle" (10 minutes), the cluster raises its version automatically. It then uses the
new features, and you can no longer roll back. See docs/howto/upgrade.md.`,
	}
	c.AddCommand(&cobra.Command{
		Use:     "status",
		Short:   "Show the cluster version, and what blocks the next version",
		Example: `  shardctl upgrade status`,
		RunE: runVersion(o, func(ctx context.Context, a *admin.Client) (*sharddv1.ClusterVersionResponse, error) {
			return a.ClusterVersion(ctx)
		}),
	}, &cobra.Command{
		Use:   "finalize",
		Short: "Raise the cluster version now; you cannot roll back afterwards",
		Long: `Raise the cluster version now, even if the upgrade is paused. Afterwards you cannot roll a node back: the older release
would reject its data directory with exit code 15. The command fails if a node is down or still runs the older release.
It is safe to repeat.`,
		Example: `  shardctl upgrade finalize`,
		RunE:    runVersion(o, finalize),
	}, &cobra.Command{
		Use:   "pause",
		Short: "Prevent the cluster from raising its version automatically",
		Long: `Prevent the cluster from raising its version automatically, until you run "shardctl upgrade resume". During the pause
you can roll nodes back to the previous release. The pause persists across restarts.`,
		Example: `  shardctl upgrade pause`,
		RunE:    setPaused(o, true),
	}, &cobra.Command{
		Use:     "resume",
		Short:   "Let the cluster raise its version automatically again",
		Example: `  shardctl upgrade resume`,
		RunE:    setPaused(o, false),
	})
	return c
}

func setPaused(o *env.Conn, paused bool) func(*cobra.Command, []string) error {
	return runVersion(o, func(ctx context.Context, a *admin.Client) (*sharddv1.ClusterVersionResponse, error) {
		return a.SetClusterVersion(ctx, &sharddv1.SetClusterVersionRequest{Paused: &paused})
	})
}

// finalize asks for the next version and waits until the cluster is there.
func finalize(ctx context.Context, a *admin.Client) (*sharddv1.ClusterVersionResponse, error) {
	v, err := a.SetClusterVersion(ctx, &sharddv1.SetClusterVersionRequest{Finalize: true})
	for err == nil && v.GetAccepted() > v.GetCluster() {
		if !ctxutil.Sleep(ctx, 200*time.Millisecond) {
			return nil, cli.Fail(cli.ExitTimeout, "The upgrade continues in the background. `shardctl upgrade status` shows the progress.",
				"not all nodes have accepted version %d yet: %s", v.GetAccepted(), strings.Join(v.GetWaiting(), "; "))
		}
		next, aerr := a.ClusterVersion(ctx)
		if aerr == nil {
			v = next
		} else if ctx.Err() == nil {
			err = aerr
		}
	}
	return v, err
}

// runVersion returns the RunE function of a command that calls f and prints the cluster version in its response.
func runVersion(o *env.Conn, f func(context.Context, *admin.Client) (*sharddv1.ClusterVersionResponse, error),
) func(*cobra.Command, []string) error {
	return o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
		v, err := f(ctx, a)
		if err != nil {
			return err
		}
		text := cli.Fields("version", fmt.Sprint(v.GetCluster()), "next", nextVersion(v), "waiting", strings.Join(v.GetWaiting(), "; "))
		return render.Print(c, o.JSON(), toClusterVersionJSON(v), nil, text)
	})
}

type clusterVersionJSON struct {
	Version   uint32   `json:"version"`
	Accepted  uint32   `json:"accepted"`
	Next      uint32   `json:"next"` // 0: not known
	Paused    bool     `json:"paused"`
	Waiting   []string `json:"waiting"`
	RaiseInMS uint64   `json:"raise_in_ms"`
}

func toClusterVersionJSON(v *sharddv1.ClusterVersionResponse) *clusterVersionJSON {
	return &clusterVersionJSON{Version: v.GetCluster(), Accepted: v.GetAccepted(), Next: v.GetNext(), Paused: v.GetPaused(),
		Waiting: append([]string{}, v.GetWaiting()...), RaiseInMS: v.GetRaiseInMs()}
}

// nextVersion says what comes after the cluster's version, and when.
func nextVersion(v *sharddv1.ClusterVersionResponse) string {
	paused := ""
	if v.GetPaused() {
		paused = "; paused: run `shardctl upgrade finalize` or `shardctl upgrade resume` to continue"
	}
	switch {
	case v.GetAccepted() > v.GetCluster():
		return fmt.Sprintf("%d, being finalized", v.GetAccepted())
	case v.GetNext() <= v.GetCluster():
		return "none yet" + render.Either(v.GetPaused(), "; later upgrades are paused until `shardctl upgrade resume`", "")
	case paused != "":
		return fmt.Sprintf("%d%s", v.GetNext(), paused)
	}
	in := (time.Duration(v.GetRaiseInMs()) * time.Millisecond).Round(time.Second)
	return fmt.Sprintf("%d, in %s; `shardctl upgrade finalize` raises the version now", v.GetNext(), in)
}

// supportedVersions returns the range of cluster versions that a node supports.
func supportedVersions(v *sharddv1.Versions) string {
	least, greatest := v.GetLeast(), v.GetGreatest()
	if least == greatest {
		return fmt.Sprint(least)
	}
	return fmt.Sprintf("%d-%d", least, greatest)
}
