package main

import (
	"context"
	"fmt"
	"io"
	"slices"
	"sort"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/cli"
)

func newNodes(o *conn) *cobra.Command {
	c := &cobra.Command{Use: "nodes", Short: "Show the nodes of the cluster, empty and remove them"}
	c.AddCommand(&cobra.Command{
		Use:   "list",
		Short: "List every registered node",
		RunE: func(c *cobra.Command, _ []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			return o.withAdmin(c, func(ctx context.Context, a *admin.Client) error {
				nodes, err := a.ListNodes(ctx)
				if err != nil {
					return err
				}
				if asJSON {
					return cli.JSON(c.OutOrStdout(), listOf(nodes, toNodeJSON))
				}
				return nodeTable(c, nodes)
			})
		},
	}, newNodesDrain(o), newNodesUndrain(o), newNodesDecommission(o), newNodesRecommission(o), newNodesRemove(o),
		newNodesLiveness(o), newNodesReclaim(o))
	return c
}

// nodeJSON is a node in JSON output.
type nodeJSON struct {
	ID          string            `json:"id"`
	Name        string            `json:"name,omitempty"`
	Address     string            `json:"address"`
	HTTPAddress string            `json:"http_address,omitempty"`
	Alive       bool              `json:"alive"`
	LastSeenMS  uint64            `json:"last_seen_ms"`
	Replicas    uint32            `json:"replicas"`
	Leaders     uint32            `json:"leaders"`
	MetaLeader  bool              `json:"meta_leader"`
	Incarnation uint64            `json:"incarnation"`
	DiskBytes   uint64            `json:"disk_bytes"`
	DiskFree    uint64            `json:"disk_free_bytes"`
	DiskLevel   string            `json:"disk_level"` // ok, low or critical
	Draining    string            `json:"draining"`   // none, leaders or replicas
	Unhealthy   string            `json:"unhealthy,omitempty"`
	HeapBytes   uint64            `json:"go_heap_bytes"`
	Commission  string            `json:"commission"` // none, decommissioning, decommissioned or removed
	ShardBytes  uint64            `json:"shard_bytes"`
	CPUMillis   uint64            `json:"cpu_millis"` // thousandths of a core
	Load        *loadJSON         `json:"load,omitempty"`
	Labels      map[string]string `json:"labels,omitempty"`
	Version     string            `json:"version"`
	Speaks      *speaksJSON       `json:"cluster_versions,omitempty"` // not known of a node that has not reported
	TLS         *tlsJSON          `json:"tls,omitempty"`
}

func toNodeJSON(n *sharddv1.NodeInfo) nodeJSON {
	var spoken *speaksJSON
	if reported(n) {
		v := toSpeaksJSON(n.GetVersions())
		spoken = &v
	}
	return nodeJSON{ID: nodeName(n.GetNodeId()), Name: n.GetName(), Address: n.GetAddress(), HTTPAddress: n.GetHttpAddress(),
		Alive: n.GetAlive(), LastSeenMS: n.GetLastSeenMs(),
		Replicas: n.GetReplicas(), Leaders: n.GetLeaders(), MetaLeader: n.GetMetaLeader(),
		Incarnation: n.GetIncarnation(), DiskBytes: n.GetDiskBytes(), HeapBytes: n.GetGoHeapBytes(), Labels: n.GetLabels(),
		Version: n.GetVersion(), DiskFree: n.GetDiskFreeBytes(), DiskLevel: orElse(n.GetDiskLevel(), "ok"),
		Draining: orElse(n.GetDraining(), "none"), Unhealthy: n.GetUnhealthy(),
		Commission: orElse(n.GetCommission(), "none"), ShardBytes: n.GetShardBytes(), CPUMillis: n.GetCpuMillis(),
		Load: toLoadJSON(n.GetLoad()), Speaks: spoken, TLS: toTLSJSON(n.GetTls())}
}

func nodeName(id uint64) string {
	if id == 0 {
		return "-"
	}
	return fmt.Sprintf("n%d", id)
}

func nodeTable(c *cobra.Command, nodes []*sharddv1.NodeInfo) error {
	header := []string{"NODE", "ADDRESS", "STATE", "REPLICAS", "LEADERS", "DISK", "FREE", "REQ/S", "CPU"}
	upgrade := speakDifferently(nodes)
	if upgrade {
		header = append(header, "SPEAKS")
	}
	named := slices.ContainsFunc(nodes, func(n *sharddv1.NodeInfo) bool { return n.GetName() != "" })
	if named {
		header = slices.Insert(header, 1, "NAME")
	}
	var rows [][]string
	var ill []string
	for _, n := range nodes {
		row := []string{nodeName(n.GetNodeId()), n.GetAddress(), nodeState(n), fmt.Sprint(n.GetReplicas()),
			fmt.Sprint(n.GetLeaders()), cli.Bytes(n.GetDiskBytes()), diskFree(n), requests(n.GetLoad()), nodeCPU(n)}
		if !n.GetAlive() { // its last report says what it holds, and no longer what it does
			row[4], row[7], row[8] = "-", "-", "-"
		}
		spoken := speaks(n.GetVersions())
		if !reported(n) {
			spoken = "-"
			for i := 3; i < len(row); i++ {
				row[i] = "-"
			}
		}
		if upgrade {
			row = append(row, spoken)
		}
		if named {
			row = slices.Insert(row, 1, orElse(n.GetName(), "-"))
		}
		rows = append(rows, append(row, labels(n.GetLabels())))
		if u := n.GetUnhealthy(); len(u) > longReason && !removed(n) {
			ill = append(ill, cli.Wrap(nodeName(n.GetNodeId())+" is unhealthy: "+u, cli.Width)...)
		}
	}
	if err := cli.Table(c.OutOrStdout(), append(header, "LABELS"), rows); err != nil || len(ill) == 0 {
		return err
	}
	_, err := fmt.Fprintf(c.OutOrStdout(), "\n%s\n", strings.Join(ill, "\n"))
	return err
}

// reported reports whether the leader of the meta shard has a report of the node. It has none of a node that has been down
// since the leader changed, only its record.
func reported(n *sharddv1.NodeInfo) bool {
	return n.GetLastSeenMs() > 0 || n.GetDiskBytes() > 0 || n.GetReplicas() > 0 || n.GetVersions() != nil
}

// speakDifferently reports whether nodes of several releases are in the cluster.
func speakDifferently(nodes []*sharddv1.NodeInfo) bool {
	seen := map[string]bool{}
	for _, n := range nodes {
		if reported(n) && !removed(n) {
			seen[speaks(n.GetVersions())] = true
		}
	}
	return len(seen) > 1
}

// A reason of more than longReason bytes is printed below the table of nodes, since it would make the table too wide.
const longReason = 40

// nodeState is whether a node is up, and what is special about it.
func nodeState(n *sharddv1.NodeInfo) string {
	if removed(n) {
		return "removed"
	}
	state := "up"
	if !n.GetAlive() {
		state = "down"
		if n.GetLastSeenMs() > 0 {
			state += ", seen " + ago(n.GetLastSeenMs())
		}
	}
	if n.GetMetaLeader() {
		state += ", leads meta"
	}
	if k := n.GetCommission(); k != "" {
		state += ", " + k
	}
	if d := n.GetDraining(); d != "" && d != "none" {
		state += ", draining of " + d
	}
	if u := n.GetUnhealthy(); len(u) > longReason {
		name, _, _ := strings.Cut(u, ":")
		state += ", UNHEALTHY: " + name[:min(len(name), longReason)]
	} else if u != "" {
		state += ", UNHEALTHY: " + u
	}
	return state
}

// removed reports whether a node was removed from the cluster. Lists still show it, and no count includes it.
func removed(n *sharddv1.NodeInfo) bool { return n.GetCommission() == "removed" }

// nodesUp are how many nodes are up, and how many there are.
func nodesUp(nodes []*sharddv1.NodeInfo) (up, all int) {
	for _, n := range nodes {
		if !removed(n) {
			all++
		}
		if n.GetAlive() && !removed(n) {
			up++
		}
	}
	return up, all
}

// nodeCPU is the load of a node's processor, in per cent of one core.
func nodeCPU(n *sharddv1.NodeInfo) string {
	if n.GetCpuMillis() == 0 {
		return "-" // not reported
	}
	return cores(float64(n.GetCpuMillis()) / 1000)
}

// diskFree is the free space, followed by the disk's level if that is not ok.
func diskFree(n *sharddv1.NodeInfo) string {
	if n.GetDiskFreeBytes() == 0 && n.GetDiskLevel() == "" {
		return "-" // not reported
	}
	free := cli.Bytes(n.GetDiskFreeBytes())
	if l := n.GetDiskLevel(); l != "" && l != "ok" {
		free += " " + strings.ToUpper(l)
	}
	return free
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

func newNodesDrain(o *conn) *cobra.Command {
	var f jobFlags
	var replicas bool
	c := &cobra.Command{
		Use:   "drain NODE",
		Short: "Move leaderships, and with --replicas the replicas too, off a node",
		Long: `Move the leaderships off a node, before it is stopped for a while; with --replicas its replicas too, before
it is stopped for long. The node gets none of them again until "shardctl nodes undrain". Cancelling the job leaves what
was moved where it is now, and the node draining. A node that goes for good is decommissioned instead.` + jobHelp,
		Example: `  shardctl nodes drain n3 --wait
  shardctl nodes drain n3 --replicas`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			node, err := nodeID(c, o, args[0])
			if err != nil {
				return err
			}
			return o.startJob(c, &sharddv1.JobSpec{Kind: admin.KindDrain, FromNode: node, Replicas: replicas}, &f)
		},
	}
	c.Flags().BoolVar(&replicas, "replicas", false, "move replicas away as well as leaderships")
	f.add(c)
	return c
}

func newNodesUndrain(o *conn) *cobra.Command {
	return &cobra.Command{
		Use:     "undrain NODE",
		Short:   "Let a node have leaderships and replicas again; ends a drain that runs",
		Example: "  shardctl nodes undrain n3",
		Args:    cobra.ExactArgs(1),
		RunE: o.about("node", "n", func(ctx context.Context, a *admin.Client, c *cobra.Command, node uint64, asJSON bool) error {
			if err := a.Undrain(ctx, node); err != nil {
				return err
			}
			if asJSON {
				return cli.JSON(c.OutOrStdout(), map[string]string{"node": nodeName(node), "draining": "none"})
			}
			_, err := fmt.Fprintf(c.OutOrStdout(), "%s: may have leaderships and replicas again\n", nodeName(node))
			return err
		}),
	}
}

// decommissionJSON is what a decommission takes; Job is left out of a plan.
type decommissionJSON struct {
	Node     string   `json:"node"`
	Replicas uint32   `json:"replicas"`
	Leaders  uint32   `json:"leaders"`
	Bytes    uint64   `json:"bytes"`
	TookMS   uint64   `json:"estimate_ms"`
	Blocked  []string `json:"blocked"`
	Job      *jobJSON `json:"job,omitempty"`
}

func newNodesDecommission(o *conn) *cobra.Command {
	var f jobFlags
	c := &cobra.Command{
		Use:   "decommission NODE",
		Short: "Have all replicas leave a node for good",
		Long: `Have all replicas leave a node for good; nothing new is placed on it. The placement driver moves them by the
rules, so that each shard keeps as many replicas and as good a spread as before. What is in the way (no room, no other
node in a zone that a rule asks for) is said at once, with --dry-run before anything is begun, and goes on being said by
"shardctl why NODE": the job then waits, and goes on when that is mended.

After it "shardctl nodes remove" strikes the node from the cluster. "shardctl nodes recommission" takes it back at any
time before; replicas that have left do not return by it.

A dry run exits with 6 if something is in the way, even if the job would only wait for it.` + jobHelp,
		Example: `  shardctl nodes decommission n3 --dry-run
  shardctl nodes decommission n3 --wait`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			node, err := nodeID(c, o, args[0])
			if err != nil {
				return err
			}
			var r *sharddv1.DecommissionNodeResponse
			if err := o.withAdmin(c, func(ctx context.Context, a *admin.Client) (err error) {
				r, err = a.Decommission(ctx, node, f.dryRun)
				return err
			}); err != nil {
				return err
			}
			return o.decommission(c, node, r, &f, asJSON)
		},
	}
	f.add(c)
	return c
}

// decommission shows the work of a decommission. If the decommission has begun and --wait is set, it follows the job.
func (o *conn) decommission(c *cobra.Command, node uint64, r *sharddv1.DecommissionNodeResponse, f *jobFlags,
	asJSON bool) error {
	job := r.GetJob()
	if asJSON && !f.wait {
		out := decommissionJSON{Node: nodeName(node), Replicas: r.GetReplicas(), Leaders: r.GetLeaders(),
			Bytes: r.GetBytes(), TookMS: r.GetTookMs(), Blocked: append([]string{}, r.GetBlocked()...)}
		if !f.dryRun {
			j := toJobJSON(job)
			out.Job = &j
		}
		if err := cli.JSON(c.OutOrStdout(), out); err != nil {
			return err
		}
	}
	if err := decommissionText(messages(c, asJSON), node, r, f.dryRun); err != nil {
		return err
	}
	switch {
	case f.dryRun && len(r.GetBlocked()) > 0:
		return cli.Fail(cli.ExitConflict, "Mend what is listed, or begin it all the same: what can move moves, the rest waits.",
			"%s cannot be emptied as things are", nodeName(node))
	case f.dryRun:
		return nil
	case admin.Ended(job) && asJSON:
		return jobEnd(job)
	case admin.Ended(job):
		return endJob(c, job, false)
	case f.wait:
		return o.withWatch(c, job.GetJobId(), job, asJSON)
	}
	_, err := fmt.Fprintf(messages(c, asJSON), "\njob %s: %s\nIt goes on by itself; `shardctl jobs watch %[1]s` shows it.\n",
		jobName(job.GetJobId()), jobTitle(job.GetSpec()))
	return err
}

func decommissionText(w io.Writer, node uint64, r *sharddv1.DecommissionNodeResponse, plan bool) error {
	verb := "move"
	if plan {
		verb = "would move"
	}
	took := ""
	if r.GetTookMs() > 0 {
		took = "about " + span(millis(r.GetTookMs()))
	}
	if err := cli.Fields(w, "node", nodeName(node),
		verb, fmt.Sprintf("%s, %d of them leaders, %s", cli.Count(r.GetReplicas(), "replica"), r.GetLeaders(), cli.Bytes(r.GetBytes())),
		"takes", took); err != nil {
		return err
	}
	return listed(w, "in the way", r.GetBlocked())
}

func newNodesRecommission(o *conn) *cobra.Command {
	return &cobra.Command{
		Use:   "recommission NODE",
		Short: "Take a decommission back, under way or done",
		Long: `Take a decommission back, under way or done: its job is cancelled and the node may have replicas and leaderships
again. Replicas that have left return only as the placement driver balances the cluster.`,
		Example: "  shardctl nodes recommission n3",
		Args:    cobra.ExactArgs(1),
		RunE: o.about("node", "n", func(ctx context.Context, a *admin.Client, c *cobra.Command, node uint64, asJSON bool) error {
			if err := a.Recommission(ctx, node); err != nil {
				return err
			}
			if asJSON {
				return cli.JSON(c.OutOrStdout(), map[string]string{"node": nodeName(node), "commission": "none"})
			}
			_, err := fmt.Fprintf(c.OutOrStdout(), "%s: in commission, may have replicas and leaderships again\n",
				nodeName(node))
			return err
		}),
	}
}

func newNodesRemove(o *conn) *cobra.Command {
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
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			node, err := nodeID(c, o, args[0])
			if err != nil {
				return err
			}
			name := nodeName(node)
			if dead && !yes {
				if err := confirm(c, fmt.Sprintf("%s is given up for ever: its replicas are replaced from others, and it can never "+
					"come back with its data.", name), name, "--yes"); err != nil {
					return err
				}
			}
			return o.withAdmin(c, func(ctx context.Context, a *admin.Client) error {
				shards, err := a.RemoveNode(ctx, node, dead)
				if err != nil {
					return err
				}
				if asJSON {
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

// livenessJSON is what one node says of itself and the others.
type livenessJSON struct {
	Node        string             `json:"node"`
	Incarnation uint64             `json:"incarnation"`
	SupportMS   uint64             `json:"support_ms"` // 0: takes no part in leases
	QuietMS     uint64             `json:"quiet_ms"`
	Peers       []peerLivenessJSON `json:"peers"`
}

type peerLivenessJSON struct {
	Peer         string       `json:"peer"`
	Incarnation  uint64       `json:"incarnation"`
	HeardMSAgo   *uint64      `json:"heard_ms_ago"` // null: never
	SharesShards bool         `json:"shares_shards"`
	Gives        *supportJSON `json:"gives"` // null: none
	Has          *supportJSON `json:"has"`
	PendingHints uint64       `json:"pending_hints"`
}

type supportJSON struct {
	Incarnation uint64 `json:"incarnation"` // of the node that gives it
	Epoch       uint64 `json:"epoch"`
	LeftMS      uint64 `json:"left_ms"`
}

func newNodesLiveness(o *conn) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use:   "liveness",
		Short: "Show which nodes support each other's leaders",
		Long: `Show which nodes support each other's leaders. A node that gives another one support will not elect leaders
in place of those there until the time left is over; it renews that as long as it hears from it. A leader with the
support of a quorum answers reads alone, and an idle shard sleeps under it.

GIVES is the support that the node gives the peer, HAS the support of the peer that it counts on; 7.2 is the second
promise that the supporter has begun since its seventh start. Nodes that are down are left out.`,
		RunE: func(c *cobra.Command, _ []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			var rows [][]string
			out := []livenessJSON{}
			err = o.eachNode(c, node, func(ctx context.Context, n *sharddv1.NodeInfo, a *admin.Client) error {
				r, err := a.Liveness(ctx)
				if err != nil {
					return err
				}
				out = append(out, toLivenessJSON(r))
				for _, p := range r.GetPeers() {
					rows = append(rows, livenessRow(n.GetNodeId(), p))
				}
				return nil
			})
			if len(out) == 0 && err != nil {
				return err
			}
			return printAnswers(c, asJSON, out, err, func(w io.Writer) error { return livenessText(w, rows, out) })
		},
	}
	c.Flags().StringVar(&node, "node", "", "only this node, such as n3 (default: all)")
	return c
}

func livenessText(w io.Writer, rows [][]string, nodes []livenessJSON) error {
	header := []string{"NODE", "PEER", "HEARD", "GIVES", "LEFT", "HAS", "LEFT", "HINTS"}
	if err := cli.Table(w, header, rows); err != nil {
		return err
	}
	for _, n := range nodes {
		switch {
		case n.SupportMS == 0:
			fmt.Fprintf(w, "%s takes no part in leases.\n", n.Node)
		case n.QuietMS > 0:
			fmt.Fprintf(w, "%s was started and keeps out of elections for another %d ms.\n", n.Node, n.QuietMS)
		}
	}
	return nil
}

func toLivenessJSON(r *sharddv1.LivenessResponse) livenessJSON {
	out := livenessJSON{Node: nodeName(r.GetNodeId()), Incarnation: r.GetIncarnation(), SupportMS: r.GetSupportMs(),
		QuietMS: r.GetQuietMs(), Peers: []peerLivenessJSON{}}
	for _, p := range r.GetPeers() {
		out.Peers = append(out.Peers, peerLivenessJSON{Peer: nodeName(p.GetNodeId()), Incarnation: p.GetIncarnation(),
			HeardMSAgo: p.HeardMsAgo, SharesShards: p.GetSharesShards(), Gives: toSupportJSON(p.GetGives()),
			Has: toSupportJSON(p.GetHas()), PendingHints: p.GetPendingHints()})
	}
	return out
}

func toSupportJSON(s *sharddv1.Support) *supportJSON {
	if s == nil {
		return nil
	}
	return &supportJSON{Incarnation: s.GetIncarnation(), Epoch: s.GetEpoch(), LeftMS: s.GetLeftMs()}
}

func livenessRow(node uint64, p *sharddv1.PeerLiveness) []string {
	heard := "never"
	if p.HeardMsAgo != nil {
		heard = strconv.FormatUint(p.GetHeardMsAgo(), 10) + "ms ago"
	}
	gives, givesLeft := supportCells(p.GetGives())
	has, hasLeft := supportCells(p.GetHas())
	return []string{nodeName(node), nodeName(p.GetNodeId()), heard, gives, givesLeft, has, hasLeft,
		strconv.FormatUint(p.GetPendingHints(), 10)}
}

func supportCells(s *sharddv1.Support) (epoch, left string) {
	if s == nil {
		return "none", "-"
	}
	return fmt.Sprintf("%d.%d", s.GetIncarnation(), s.GetEpoch()), fmt.Sprintf("%dms", s.GetLeftMs())
}
