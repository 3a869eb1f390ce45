package cluster

import (
	"context"
	"fmt"
	"io"
	"sort"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/jobs"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func newNodes(o *env.Conn) *cobra.Command {
	c := &cobra.Command{Use: "nodes", Short: "Show the nodes of the cluster, empty and remove them"}
	c.AddCommand(&cobra.Command{
		Use:   "list",
		Short: "List every registered node",
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			nodes, err := a.ListNodes(ctx)
			if err != nil {
				return err
			}
			if o.JSON() {
				return cli.JSON(c.OutOrStdout(), render.ListOf(nodes, render.ToNodeJSON))
			}
			return nodeTable(c, nodes)
		}),
	}, newNodesDrain(o), newNodesUndrain(o), newNodesDecommission(o), newNodesRecommission(o), newNodesRemove(o),
		newNodesLiveness(o), newNodesReclaim(o))
	return c
}

type node = *sharddv1.NodeInfo

// nodeColumns are the columns of "nodes list" and "status". render.ToNodeJSON has the JSON form.
var nodeColumns = render.Columns[node]{
	{Header: "NODE", Value: func(n node) string { return render.NodeName(n.GetNodeId()) }},
	{Header: "NAME", Value: node.GetName, OnlyIf: named, ShowIf: render.Any(named)},
	{Header: "ADDRESS", Value: node.GetAddress},
	{Header: "STATE", Value: render.NodeState},
	{Header: "REPLICAS", Value: func(n node) string { return fmt.Sprint(n.GetReplicas()) }, OnlyIf: render.Reported},
	{Header: "LEADERS", Value: func(n node) string { return fmt.Sprint(n.GetLeaders()) }, OnlyIf: alive},
	{Header: "DISK", Value: func(n node) string { return cli.Bytes(n.GetDiskBytes()) }, OnlyIf: render.Reported},
	{Header: "FREE", Value: render.DiskFree, OnlyIf: render.Reported},
	{Header: "REQ/S", Value: func(n node) string { return render.Requests(n.GetLoad()) }, OnlyIf: alive},
	{Header: "CPU", Value: render.NodeCPU, OnlyIf: alive},
	{Header: "SPEAKS", Value: func(n node) string {
		return speaks(n.GetVersions())
	}, OnlyIf: render.Reported, ShowIf: speakDifferently},
	{Header: "LABELS", Value: func(n node) string { return labels(n.GetLabels()) }},
}

func named(n node) bool { return n.GetName() != "" }

// alive reports whether the node's last report is current. The report of a node that is down only shows what it stores.
func alive(n node) bool { return n.GetAlive() && render.Reported(n) }

func nodeTable(c *cobra.Command, nodes []node) error {
	var ill []string
	for _, n := range nodes {
		if u := n.GetUnhealthy(); len(u) > render.LongReason && !render.Removed(n) {
			ill = append(ill, cli.Wrap(render.NodeName(n.GetNodeId())+" is unhealthy: "+u, cli.Width)...)
		}
	}
	if err := nodeColumns.Print(c.OutOrStdout(), nodes); err != nil || len(ill) == 0 {
		return err
	}
	return render.Writef(c.OutOrStdout(), "\n%s\n", strings.Join(ill, "\n"))
}

// speakDifferently reports whether nodes of several releases are in the cluster.
func speakDifferently(nodes []*sharddv1.NodeInfo) bool {
	seen := map[string]bool{}
	for _, n := range nodes {
		if render.Reported(n) && !render.Removed(n) {
			seen[speaks(n.GetVersions())] = true
		}
	}
	return len(seen) > 1
}

func labels(m map[string]string) string {
	if len(m) == 0 {
		return "-"
	}
	var l []string
	for k, v := range m {
		l = append(l, k+"="+v)
	}
	sort.Strings(l)
	return strings.Join(l, ",")
}

func newNodesDrain(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	var replicas bool
	c := &cobra.Command{
		Use:   "drain NODE",
		Short: "Move leaderships, and with --replicas the replicas too, off a node",
		Long: `Move the leaderships off a node, before it is stopped for a while; with --replicas its replicas too, before
it is stopped for long. The node gets none of them again until "shardctl nodes undrain". Cancelling the job leaves what
was moved where it is now, and the node draining. A node that goes for good is decommissioned instead.` + jobs.Help,
		Example: `  shardctl nodes drain n3 --wait
  shardctl nodes drain n3 --replicas`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			node, err := env.NodeID(c, o, args[0])
			if err != nil {
				return err
			}
			return jobs.Start(o, c, &sharddv1.JobSpec{Kind: admin.KindDrain, FromNode: node, Replicas: replicas}, &f)
		},
	}
	c.Flags().BoolVar(&replicas, "replicas", false, "move replicas away as well as leaderships")
	f.Add(c)
	return c
}

func newNodesUndrain(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "undrain NODE",
		Short:   "Let a node have leaderships and replicas again; ends a drain that runs",
		Example: "  shardctl nodes undrain n3",
		Args:    cobra.ExactArgs(1),
		RunE: o.RunOnID("node", "n", func(ctx context.Context, a *admin.Client, c *cobra.Command, node uint64, asJSON bool) error {
			if err := a.Undrain(ctx, node); err != nil {
				return err
			}
			return render.Printf(c, asJSON, map[string]string{"node": render.NodeName(node), "draining": "none"},
				"%s: may have leaderships and replicas again\n", render.NodeName(node))
		}),
	}
}

// decommissionJSON is what a decommission takes; Job is left out of a plan.
type decommissionJSON struct {
	Node     string     `json:"node"`
	Replicas uint32     `json:"replicas"`
	Leaders  uint32     `json:"leaders"`
	Bytes    uint64     `json:"bytes"`
	TookMS   uint64     `json:"estimate_ms"`
	Blocked  []string   `json:"blocked"`
	Job      *jobs.JSON `json:"job,omitempty"`
}

func newNodesDecommission(o *env.Conn) *cobra.Command {
	var f jobs.Flags
	c := &cobra.Command{
		Use:   "decommission NODE",
		Short: "Have all replicas leave a node for good",
		Long: `Have all replicas leave a node for good; nothing new is placed on it. The placement driver moves them by the
rules, so that each shard keeps as many replicas and as good a spread as before. What is in the way (no room, no other
node in a zone that a rule asks for) is said at once, with --dry-run before anything is begun, and goes on being said by
"shardctl why NODE": the job then waits, and goes on when that is mended.

After it "shardctl nodes remove" strikes the node from the cluster. "shardctl nodes recommission" takes it back at any
time before; replicas that have left do not return by it.

A dry run exits with 6 if something is in the way, even if the job would only wait for it.` + jobs.Help,
		Example: `  shardctl nodes decommission n3 --dry-run
  shardctl nodes decommission n3 --wait`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			node, err := env.NodeID(c, o, args[0])
			if err != nil {
				return err
			}
			var r *sharddv1.DecommissionNodeResponse
			if err := o.WithAdmin(c, func(ctx context.Context, a *admin.Client) (err error) {
				r, err = a.Decommission(ctx, node, f.DryRun)
				return err
			}); err != nil {
				return err
			}
			return decommission(o, c, node, r, &f, o.JSON())
		},
	}
	f.Add(c)
	return c
}

// decommission shows the work of a decommission. If the decommission has begun and --wait is set, it follows the job.
func decommission(o *env.Conn, c *cobra.Command, node uint64, r *sharddv1.DecommissionNodeResponse, f *jobs.Flags,
	asJSON bool) error {
	job := r.GetJob()
	if asJSON && !f.Wait {
		out := decommissionJSON{Node: render.NodeName(node), Replicas: r.GetReplicas(), Leaders: r.GetLeaders(),
			Bytes: r.GetBytes(), TookMS: r.GetTookMs(), Blocked: append([]string{}, r.GetBlocked()...)}
		if !f.DryRun {
			j := jobs.ToJSON(job)
			out.Job = &j
		}
		if err := cli.JSON(c.OutOrStdout(), out); err != nil {
			return err
		}
	}
	if err := decommissionText(render.Messages(c, asJSON), node, r, f.DryRun); err != nil {
		return err
	}
	switch {
	case f.DryRun && len(r.GetBlocked()) > 0:
		return cli.Fail(cli.ExitConflict, "Mend what is listed, or begin it all the same: what can move moves, the rest waits.",
			"%s cannot be emptied as things are", render.NodeName(node))
	case f.DryRun:
		return nil
	case admin.Ended(job) && asJSON:
		return jobs.Result(job)
	case admin.Ended(job):
		return jobs.PrintResult(c, job, false)
	case f.Wait:
		return jobs.Follow(o, c, job.GetJobId(), job, asJSON)
	}
	return render.Writef(render.Messages(c, asJSON), "\njob %s: %s\nIt goes on by itself; `shardctl jobs watch %[1]s` shows it.\n",
		render.JobName(job.GetJobId()), render.JobTitle(job.GetSpec()))
}

func decommissionText(w io.Writer, node uint64, r *sharddv1.DecommissionNodeResponse, plan bool) error {
	verb := render.Either(plan, "would move", "move")
	took := render.Either(r.GetTookMs() > 0, "about "+render.Duration(render.Millis(r.GetTookMs())), "")
	if err := cli.Fields(w, "node", render.NodeName(node),
		verb, fmt.Sprintf("%s, %d of them leaders, %s", cli.Count(r.GetReplicas(), "replica"), r.GetLeaders(), cli.Bytes(r.GetBytes())),
		"takes", took); err != nil {
		return err
	}
	return render.Section(w, "in the way", r.GetBlocked())
}

func newNodesRecommission(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "recommission NODE",
		Short: "Take a decommission back, under way or done",
		Long: `Take a decommission back, under way or done: its job is cancelled and the node may have replicas and leaderships
again. Replicas that have left return only as the placement driver balances the cluster.`,
		Example: "  shardctl nodes recommission n3",
		Args:    cobra.ExactArgs(1),
		RunE: o.RunOnID("node", "n", func(ctx context.Context, a *admin.Client, c *cobra.Command, node uint64, asJSON bool) error {
			if err := a.Recommission(ctx, node); err != nil {
				return err
			}
			return render.Printf(c, asJSON, map[string]string{"node": render.NodeName(node), "commission": "none"},
				"%s: in commission, may have replicas and leaderships again\n",
				render.NodeName(node))
		}),
	}
}

func newNodesRemove(o *env.Conn) *cobra.Command {
	var dead, yes bool
	c := &cobra.Command{
		Use:   "remove NODE",
		Short: "Strike a decommissioned node, or with --dead a lost one, from the cluster",
		Long: `Strike a node from the cluster. Without --dead it must be empty: decommissioned, its process stopped or about to
be. With --dead it is a node that is gone for good, such as one whose disk is lost: its replicas are replaced at once,
and if its process ever comes back it is refused. That cannot be taken back, so the id of the node must be typed; in
scripts --yes stands for that.

Shards that have lost most of their replicas are not helped by this: see "shardctl unsafe recover-quorum".`,
		Example: `  shardctl nodes remove n3
  shardctl nodes remove n3 --dead`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			node, err := env.NodeID(c, o, args[0])
			if err != nil {
				return err
			}
			name := render.NodeName(node)
			if dead && !yes {
				if err := env.AskPhrase(c, fmt.Sprintf("%s is given up for ever: its replicas are replaced from others, and it can never "+
					"come back with its data.", name), name, "--yes"); err != nil {
					return err
				}
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				shards, err := a.RemoveNode(ctx, node, dead)
				if err != nil {
					return err
				}
				if o.JSON() {
					return cli.JSON(c.OutOrStdout(), map[string]any{"node": name, "commission": "removed", "shards": shards})
				}
				text := name + ": removed\n"
				if shards > 0 {
					text = fmt.Sprintf("%s: removed; %s had a replica there and will get another one where a node can take it\n"+
						"`shardctl balance status` shows how far that is.\n", name, cli.Count(shards, "shard"))
				}
				_, err = fmt.Fprint(c.OutOrStdout(), text)
				return err
			})
		},
	}
	c.Flags().BoolVar(&dead, "dead", false, "the node is gone for good: replace its replicas at once, never let it back")
	c.Flags().BoolVar(&yes, "yes", false, "do not ask for confirmation")
	return c
}
