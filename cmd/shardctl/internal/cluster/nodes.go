package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/jobs"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/verdict"
)

func newNodes(o *env.Conn) *cobra.Command {
	c := &cobra.Command{Use: "nodes", Short: "List, drain and remove nodes"}
	c.AddCommand(newNodesList(o), newNodesDrain(o), newNodesUndrain(o), newNodesDecommission(o), newNodesRecommission(o),
		newNodesRemove(o), newNodesShrink(o), newNodesHelmHook(o), newNodesLiveness(o), newNodesReclaim(o), newNodesEncryption(o))
	return c
}

func newNodesList(o *env.Conn) *cobra.Command {
	var all bool
	c := &cobra.Command{
		Use:     "list",
		Short:   "List all nodes except retired ones, which another node has replaced",
		Example: "  shardctl nodes list\n  shardctl nodes list --all",
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			resp, err := admin.Read(ctx, a, "list nodes", sharddv1.AdminServiceClient.ListNodes, &sharddv1.ListNodesRequest{})
			if err != nil {
				return err
			}
			nodes, text := nodeList(resp, all, env.IsTerminal(c.OutOrStdout()))
			return render.Print(c, o.JSON(), render.ListOf(nodes, render.ToNodeJSON), nil, text)
		}),
	}
	c.Flags().BoolVar(&all, "all", false, "list the retired nodes too")
	return c
}

// nodeList returns the nodes to list, and their table. Scripts count its rows, so only a terminal gets the note about retired nodes.
func nodeList(resp *sharddv1.ListNodesResponse, all, terminal bool) (nodes []node, text string) {
	nodes = resp.GetNodes()
	if all {
		nodes = slices.Concat(nodes, resp.GetRetiredNodes())
	}
	return nodes, nodeTable(nodes) + retiredNote(resp.GetRetiredNodes(), terminal)
}

// retiredNote is not wrapped, so that its command can be copied.
func retiredNote(retired []node, terminal bool) string {
	return render.Either(terminal && len(retired) > 0, "\n"+verdict.Retired(retired)+"\n", "")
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
		return supportedVersions(n.GetVersions())
	}, OnlyIf: render.Reported, ShowIf: mixedVersions},
	{Header: "LABELS", Value: func(n node) string { return labels(n.GetLabels()) }},
}

func named(n node) bool { return n.GetName() != "" }

// alive reports whether the node's last report is current. The report of a node that is down only shows what it stores.
func alive(n node) bool { return n.GetAlive() && render.Reported(n) }

func nodeTable(nodes []node) string {
	var ill []string
	for _, n := range nodes {
		if u := n.GetUnhealthy(); len(u) > render.LongReason && !render.Removed(n) {
			ill = append(ill, cli.Wrap(render.NodeName(n.GetNodeId())+" is unhealthy: "+u, cli.Width)...)
		}
	}
	up, all := render.NodesUp(nodes)
	if at := slices.IndexFunc(nodes, node.GetMetaLeader); up < all && at >= 0 {
		ill = append(ill, fmt.Sprintf("A node is down if it does not report to %s, the meta leader. It may be running, but cut off.",
			render.NodeName(nodes[at].GetNodeId())))
	}
	return nodeColumns.Text(nodes) + render.Either(len(ill) == 0, "", "\n"+strings.Join(ill, "\n")+"\n")
}

// mixedVersions reports whether the nodes support different cluster versions, as they do during an upgrade.
func mixedVersions(nodes []*sharddv1.NodeInfo) bool {
	seen := map[string]bool{}
	for _, n := range nodes {
		if render.Reported(n) && !render.Removed(n) {
			seen[supportedVersions(n.GetVersions())] = true
		}
	}
	return len(seen) > 1
}

func labels(m map[string]string) string {
	var pairs []string
	for k, v := range m {
		pairs = append(pairs, k+"="+v)
	}
	slices.Sort(pairs)
	return cmp.Or(strings.Join(pairs, ","), "-")
}

func newNodesDrain(o *env.Conn) *cobra.Command {
	var replicas bool
	c := &cobra.Command{
		Use:   "drain NODE",
		Short: "Move shard leaders, and optionally replicas, off a node",
		Long: `Move all shard leaders off a node before you stop it briefly. With --replicas, move its replicas too, before you stop it
for longer. The node receives no new leaders or replicas until you run "shardctl nodes undrain". If you cancel the job,
the node stays marked as draining and nothing moves back. To remove a node permanently, use "shardctl nodes
decommission".` + jobs.Help,
		Example: `  shardctl nodes drain n3 --wait
  shardctl nodes drain n3 --replicas`,
		Args: cobra.ExactArgs(1),
	}
	c.Flags().BoolVar(&replicas, "replicas", false, "move the replicas as well as the leaders")
	c.PostRun = func(c *cobra.Command, _ []string) {
		if !replicas && !o.JSON() {
			warnIfNoNodeToSpare(o, c)
		}
	}
	return jobs.Command(o, c, func(args []string) (*sharddv1.JobSpec, error) {
		node, err := env.NodeID(c, o, args[0])
		if err != nil {
			return nil, err
		}
		return &sharddv1.JobSpec{Kind: admin.KindDrain, FromNode: node, Replicas: replicas}, nil
	})
}

// warnIfNoNodeToSpare follows a drain.
func warnIfNoNodeToSpare(o *env.Conn, c *cobra.Command) {
	_ = o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error { // the drain has succeeded in any case
		st, err := a.ClusterStatus(ctx)
		if warning := verdict.DrainWarning(st); warning != "" {
			c.PrintErrln(render.Printable(warning))
		}
		return err
	})
}

func newNodesUndrain(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "undrain NODE",
		Short:   "End a drain, so that a node can receive leaders and replicas again",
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

// decommissionJSON describes the work of a decommission. A dry run has no Job.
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
		Short: "Move all replicas off a node permanently",
		Long: `Move all replicas off a node permanently, and place no new replicas on it. The placement driver follows the placement
rules, so each shard keeps its number of replicas. The command warns if a shard cannot keep its spread.

The command reports obstacles at once, such as too little disk space or no other node in a required zone. The job waits
until you resolve them, and "shardctl why NODE" shows them meanwhile. A dry run exits with 6 if there is any obstacle.

The job also waits for the transactions and scans that were open when the node's last shard left. "shardctl views list"
shows them, and "shardctl views close" ends one.

When the job is done, run "shardctl nodes remove". Until then, "shardctl nodes recommission" undoes the decommission,
but does not move replicas back.` + jobs.Help,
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
	jobs.PrintWarning(c, job)
	out := decommissionJSON{Node: render.NodeName(node), Replicas: r.GetReplicas(), Leaders: r.GetLeaders(),
		Bytes: r.GetBytes(), TookMS: r.GetTookMs(), Blocked: append([]string{}, r.GetBlocked()...)}
	if !f.DryRun {
		out.Job = new(jobs.ToJSON(job))
	}
	text := render.Either(asJSON, "", decommissionText(node, r, f.DryRun))
	if err := render.Print(c, asJSON && !f.Wait, out, nil, text); err != nil {
		return err
	}
	switch {
	case f.DryRun && len(r.GetBlocked()) > 0:
		return cli.Fail(cli.ExitConflict, "Resolve the listed obstacles. You can also start anyway: the job moves the replicas "+
			"that it can, and waits for the others.",
			"%s cannot be emptied at the moment", render.NodeName(node))
	case f.DryRun:
		return nil
	case admin.Ended(job) && asJSON:
		return jobs.Result(job)
	case admin.Ended(job):
		return jobs.PrintResult(c, job, false)
	case f.Wait:
		return jobs.Follow(o, c, job.GetJobId(), job, asJSON)
	}
	return render.Writef(render.Messages(c, asJSON), "\njob %s: %s\nThe job runs in the background; `shardctl jobs watch %[1]s` "+
		"shows its progress.\n",
		render.JobName(job.GetJobId()), render.JobTitle(job.GetSpec()))
}

func decommissionText(node uint64, r *sharddv1.DecommissionNodeResponse, plan bool) string {
	verb := render.Either(plan, "would move", "move")
	took := render.Either(r.GetTookMs() > 0, "about "+render.Duration(render.Millis(r.GetTookMs()))+" if the nodes are idle", "")
	return cli.Fields("node", render.NodeName(node),
		verb, fmt.Sprintf("%s, %d of them leaders, %s", base.Count(r.GetReplicas(), "replica"), r.GetLeaders(), cli.Bytes(r.GetBytes())),
		"takes", took) + render.Section("obstacles", r.GetBlocked())
}

func newNodesRecommission(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "recommission NODE",
		Short: "Undo the decommission of a node",
		Long: `Undo a running or finished decommission. The command cancels the job, and the node can receive replicas and leaders
again. Replicas return to the node only when the placement driver rebalances the cluster.`,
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
		Short: "Remove a decommissioned or dead node from the cluster",
		Long: `Remove a node from the cluster. Without --dead, the node must be decommissioned, and its process must be stopped or
about to stop.

Use --dead for a node that is permanently lost, for example with its disk. The cluster replaces the node's replicas at
once, and rejects the node if it ever returns. You cannot undo this, so the command asks you to type the node's ID
unless you pass --yes.

If a shard has lost a majority of its replicas, use "shardctl unsafe recover-quorum" instead.`,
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
				if err := env.AskPhrase(c, fmt.Sprintf("This removes %s permanently. The cluster will replace its replicas, and the "+
					"node can never rejoin with its data.", name), name, "--yes"); err != nil {
					return err
				}
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				shards, err := a.RemoveNode(ctx, node, dead)
				if err != nil {
					return err
				}
				text := name + ": removed\n"
				if shards > 0 {
					text = fmt.Sprintf("%s: removed; %s had a replica there, and the cluster will create replacements on the other "+
						"nodes\n`shardctl balance status` shows the progress.\n", name, base.Count(shards, "shard"))
				}
				return render.Print(c, o.JSON(), map[string]any{"node": name, "commission": "removed", "shards": shards}, nil, text)
			})
		},
	}
	c.Flags().BoolVar(&dead, "dead", false, "the node is permanently lost: replace its replicas at once, and never let it rejoin")
	c.Flags().BoolVar(&yes, "yes", false, "do not ask for confirmation")
	return c
}
