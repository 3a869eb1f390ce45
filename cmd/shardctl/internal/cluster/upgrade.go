package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
)

func newUpgrade(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "upgrade",
		Short: "See how far an upgrade is, finalize it, or keep that from happening by itself",
		Long: `See how far an upgrade is, finalize it, or keep that from happening by itself.

An upgrade replaces the binary node by node, while the cluster serves. Nothing that the older release would not
understand is written meanwhile, so that each node can go back to it. Once all nodes have run the new release for a while
("upgrade-settle", 10 minutes), the cluster goes to its next version by itself: it uses what is new, and no node can go
back any more. See docs/howto/upgrade.md.`,
	}
	yes, no := true, false
	c.AddCommand(&cobra.Command{
		Use:   "status",
		Short: "Show the cluster's version, and what the next one waits for",
		RunE: func(c *cobra.Command, _ []string) error {
			return withVersion(o, c, func(ctx context.Context, a *admin.Client) (*sharddv1.ClusterVersionResponse, error) {
				v, err := orAtMetaLeader(ctx, a, func(a *admin.Client) (*sharddv1.ClusterVersionResponse, error) { return a.ClusterVersion(ctx) })
				if errors.Is(err, admin.ErrUnsupported) {
					return firstVersion(), nil
				}
				return v, err
			})
		},
	}, &cobra.Command{
		Use:   "finalize",
		Short: "Have the cluster use what is new in the release now; no node can go back then",
		Long: `Have the cluster use what is new in the release that all nodes run, now, paused or not. No node can go back to the
release before then: it would refuse its data directory with exit code 15. It fails if a node is down or still runs the
older release, and may be repeated.`,
		RunE: func(c *cobra.Command, _ []string) error {
			return withVersion(o, c, finalize)
		},
	}, &cobra.Command{
		Use:   "pause",
		Short: "Keep the cluster from going to its next version by itself",
		Long: `Keep the cluster from going to its next version by itself, until "shardctl upgrade resume". Nodes can go back to the
release before for as long. The pause is kept by the cluster over restarts.

The first release cannot keep a pause. When upgrading from it, upgrade one node, move the leadership of the meta shard there
("shardctl shards transfer-leader s1 --to NODE"), and pause then. No clock runs before the last node is upgraded.`,
		RunE: func(c *cobra.Command, _ []string) error { return setPaused(o, c, &yes) },
	}, &cobra.Command{
		Use:   "resume",
		Short: "Let the cluster go to its next version by itself",
		RunE:  func(c *cobra.Command, _ []string) error { return setPaused(o, c, &no) },
	})
	return c
}

// firstVersion stands for the answer of nodes that do not know cluster versions.
func firstVersion() *sharddv1.ClusterVersionResponse {
	return &sharddv1.ClusterVersionResponse{Cluster: 1, Accepted: 1, Waiting: []string{
		"the node that leads the meta shard runs the first release: start the newer one there"}}
}

// orAtMetaLeader makes a call, and repeats it at the leader of the meta shard if the endpoint does not know it. During an
// upgrade the leader may run the new release while the endpoint does not.
func orAtMetaLeader(ctx context.Context, a *admin.Client, call func(*admin.Client) (*sharddv1.ClusterVersionResponse, error)) (
	*sharddv1.ClusterVersionResponse, error) {
	v, err := call(a)
	if !errors.Is(err, admin.ErrUnsupported) {
		return v, err
	}
	nodes, _ := a.ListNodes(ctx) // without them the first error stands
	if at := slices.IndexFunc(nodes, (*sharddv1.NodeInfo).GetMetaLeader); at >= 0 {
		if v, lerr := call(a.At(nodes[at].GetAddress())); !errors.Is(lerr, admin.ErrUnreachable) {
			return v, lerr
		}
	}
	return nil, err
}

func setPaused(o *env.Conn, c *cobra.Command, paused *bool) error {
	return withVersion(o, c, func(ctx context.Context, a *admin.Client) (*sharddv1.ClusterVersionResponse, error) {
		return setVersion(ctx, a, &sharddv1.SetClusterVersionRequest{Paused: paused})
	})
}

func setVersion(ctx context.Context, a *admin.Client, req *sharddv1.SetClusterVersionRequest) (
	*sharddv1.ClusterVersionResponse, error) {
	v, err := orAtMetaLeader(ctx, a, func(a *admin.Client) (*sharddv1.ClusterVersionResponse, error) { return a.SetClusterVersion(ctx, req) })
	if !errors.Is(err, admin.ErrUnsupported) {
		return v, err
	}
	next := "Start the newer release on all nodes first; `shardctl nodes list` shows which speak version 1 only."
	if req.GetPaused() {
		next = "No clock runs yet. Upgrade one node, run `shardctl shards transfer-leader s1 --to NODE` with it, and pause then."
	}
	return nil, cli.Fail(cli.ExitConflict, next, "the node that leads the meta shard runs the first release, which knows no cluster version")
}

// finalize asks for the next version and waits until the cluster is there.
func finalize(ctx context.Context, a *admin.Client) (*sharddv1.ClusterVersionResponse, error) {
	v, err := setVersion(ctx, a, &sharddv1.SetClusterVersionRequest{Finalize: true})
	for err == nil && v.GetAccepted() > v.GetCluster() {
		if !ctxutil.Sleep(ctx, 200*time.Millisecond) {
			return nil, cli.Fail(cli.ExitTimeout, "It goes on by itself; `shardctl upgrade status` shows how far it is.",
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

// WithVersion makes a call and shows the state that it returns.
func withVersion(o *env.Conn, c *cobra.Command,
	f func(context.Context, *admin.Client) (*sharddv1.ClusterVersionResponse, error)) error {
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		v, err := f(ctx, a)
		if err != nil {
			return err
		}
		if o.JSON() {
			return cli.JSON(c.OutOrStdout(), toClusterVersionJSON(v))
		}
		return cli.Fields(c.OutOrStdout(), "version", fmt.Sprint(v.GetCluster()), "next", nextVersion(v),
			"waiting", strings.Join(v.GetWaiting(), "; "))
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
		paused = "; paused: `shardctl upgrade finalize` or `resume` goes on"
	}
	switch {
	case v.GetAccepted() > v.GetCluster():
		return fmt.Sprintf("%d, being finalized", v.GetAccepted())
	case v.GetNext() <= v.GetCluster():
		return "none yet" + paused
	case paused != "":
		return fmt.Sprintf("%d%s", v.GetNext(), paused)
	}
	in := (time.Duration(v.GetRaiseInMs()) * time.Millisecond).Round(time.Second)
	return fmt.Sprintf("%d, in %s; `shardctl upgrade finalize` goes there now", v.GetNext(), in)
}

// speaks is the range of cluster versions of a node.
func speaks(v *sharddv1.Versions) string {
	least, greatest := max(v.GetLeast(), 1), max(v.GetGreatest(), 1)
	if least == greatest {
		return fmt.Sprint(least)
	}
	return fmt.Sprintf("%d-%d", least, greatest)
}
