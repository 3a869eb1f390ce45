package placement

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

// simulateFlags are the changes that a simulation tries.
type simulateFlags struct {
	add      []string
	remove   []string
	lose     string
	loseZone string
	rules    string
}

type simulatedMoveJSON struct {
	AtMS   uint64 `json:"at_ms"`
	Kind   string `json:"kind"`
	Shard  string `json:"shard"`
	From   string `json:"from,omitempty"`
	To     string `json:"to,omitempty"`
	Bytes  uint64 `json:"bytes,omitempty"`
	Reason string `json:"reason,omitempty"`
}

type simulatedNodeJSON struct {
	Node     string    `json:"node"`
	Labels   string    `json:"labels,omitempty"`
	Replicas [2]uint32 `json:"replicas"` // before, after
	Leaders  [2]uint32 `json:"leaders"`
	Bytes    [2]uint64 `json:"bytes"`
	Note     string    `json:"note,omitempty"`
}

func newBalanceSimulate(o *env.Conn) *cobra.Command {
	var f simulateFlags
	var moves int
	c := &cobra.Command{
		Use:   "simulate [--add-node LABELS] [--remove-node NODE] [--lose-zone ZONE] [--lose KEY=VALUE] [--rules FILE]",
		Short: "Simulate adding or losing nodes, or changing the placement rules",
		Long: `Simulate a change on a model of the current cluster. The cluster itself is not changed. The simulation uses the real
planner and the current rate limits. Without flags, it shows the work that the driver still has to do.

The command prints the moves with their size and duration, the replicas and leaders of each node before and after, and
the problems that remain. Added nodes get the next free IDs. A node's zone is its label "zone", which you set with
"shardd start --labels zone=a". --lose accepts any label.`,
		Example: `  shardctl balance simulate --add-node zone=a --add-node zone=b
  shardctl balance simulate --remove-node n3
  shardctl balance simulate --lose-zone b
  shardctl balance simulate --lose rack=r7 --rules rules.yaml`,
		RunE: func(c *cobra.Command, _ []string) error {
			req, err := f.request(c, o)
			if err != nil {
				return err
			}
			// A simulation of a large cluster outlasts the default time-out, so it has MaxSilence unless --timeout is set.
			asked := *o
			if !c.Flags().Changed("timeout") {
				asked.Timeout = env.MaxSilence
			}
			return asked.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				r, err := a.Simulate(ctx, req)
				if err != nil {
					return err
				}
				return render.Print(c, o.JSON(), simulationJSON(r), nil, simulationText(r, moves))
			})
		},
	}
	fl := c.Flags()
	fl.StringArrayVar(&f.add, "add-node", nil, "add a node with these labels, such as zone=a,rack=r1; may be repeated")
	fl.StringSliceVar(&f.remove, "remove-node", nil, "decommission this node; may be repeated")
	fl.StringVar(&f.loseZone, "lose-zone", "", "make all nodes in this zone fail at once")
	fl.StringVar(&f.lose, "lose", "", "make all nodes with this label fail at once, such as rack=r7")
	fl.StringVar(&f.rules, "rules", "", "YAML file with the placement rules to simulate; - reads standard input")
	fl.IntVar(&moves, "moves", 20, "maximum number of moves to print as text; 0 prints all")
	c.MarkFlagsMutuallyExclusive("lose", "lose-zone")
	return c
}

func (f *simulateFlags) request(c *cobra.Command, o *env.Conn) (*sharddv1.SimulateRequest, error) {
	req := &sharddv1.SimulateRequest{AddNodes: f.add, Lose: f.lose}
	if f.loseZone != "" {
		req.Lose = "zone=" + f.loseZone
	}
	if req.Lose != "" && !isLabel(req.Lose) {
		return nil, cli.Usagef("--lose %s: want KEY=VALUE, such as rack=r7", req.Lose)
	}
	for _, labels := range f.add {
		for _, l := range strings.Split(labels, ",") {
			if labels != "" && !isLabel(l) {
				return nil, cli.Usagef("--add-node %s: want KEY=VALUE,..., such as zone=a,rack=r1", labels)
			}
		}
	}
	for _, n := range f.remove {
		id, err := env.NodeID(c, o, n)
		if err != nil {
			return nil, err
		}
		req.RemoveNodes = append(req.RemoveNodes, id)
	}
	if f.rules == "" {
		return req, nil
	}
	yaml, err := input.ReadYAML("--rules", f.rules, c.InOrStdin())
	req.RulesYaml = yaml
	return req, err
}

func isLabel(s string) bool {
	k, v, ok := strings.Cut(s, "=")
	return ok && k != "" && v != ""
}

func simulationJSON(r *sharddv1.SimulateResponse) map[string]any {
	moves, nodes := []simulatedMoveJSON{}, []simulatedNodeJSON{}
	for _, m := range r.GetMoves() {
		j := simulatedMoveJSON{AtMS: m.GetAtMs(), Kind: m.GetKind(), Shard: render.ShardName(m.GetShardId()), Bytes: m.GetBytes(),
			Reason: m.GetReason()}
		j.From = render.Optional(m.GetFromNode(), render.NodeName)
		j.To = render.Optional(m.GetToNode(), render.NodeName)
		moves = append(moves, j)
	}
	for _, n := range r.GetNodes() {
		nodes = append(nodes, simulatedNodeJSON{Node: render.NodeName(n.GetNodeId()), Labels: n.GetLabels(),
			Replicas: [2]uint32{n.GetReplicasBefore(), n.GetReplicasAfter()},
			Leaders:  [2]uint32{n.GetLeadersBefore(), n.GetLeadersAfter()},
			Bytes:    [2]uint64{n.GetBytesBefore(), n.GetBytesAfter()}, Note: n.GetNote()})
	}
	return map[string]any{"moves": moves, "moves_total": r.GetMovesTotal(), "bytes": r.GetBytes(), "took_ms": r.GetTookMs(),
		"nodes": nodes, "problems": append([]string{}, r.GetProblems()...), "unfinished": r.GetUnfinished()}
}

func simulationText(r *sharddv1.SimulateResponse, most int) string {
	total := max(r.GetMovesTotal(), uint64(len(r.GetMoves())))
	took := render.Duration(render.Millis(r.GetTookMs()))
	if r.GetUnfinished() {
		took = "not finished after " + took
	}
	if total == 0 {
		took = "" // nothing to wait for
	}
	moves := r.GetMoves()
	if most > 0 && len(moves) > most {
		moves = moves[:most]
	}
	text := cli.Fields("moves", fmt.Sprint(total), "bytes", cli.Bytes(r.GetBytes()), "time", took) + moveColumns.Section(moves)
	if more := total - uint64(len(moves)); len(moves) > 0 && more > 0 {
		text += fmt.Sprintf("and %d more\n", more)
	}
	return text + simulatedNodeColumns.Section(r.GetNodes()) + render.Section("remaining problems", r.GetProblems())
}

// change returns "12 -> 9", or one number if both are equal.
func change(before, after uint32) string {
	return render.Either(before == after, fmt.Sprint(after), fmt.Sprintf("%d -> %d", before, after))
}

type move = *sharddv1.SimulatedMove
type simulatedNode = *sharddv1.SimulatedNode

var moveColumns = render.Columns[move]{
	{Header: "AT", Value: func(m move) string { return render.Clock(render.Millis(m.GetAtMs())) }},
	{Header: "WHAT", Value: move.GetKind},
	{Header: "SHARD", Value: func(m move) string { return render.ShardName(m.GetShardId()) }},
	{Header: "FROM", Value: func(m move) string { return render.NodeName(m.GetFromNode()) }},
	{Header: "TO", Value: func(m move) string { return render.NodeName(m.GetToNode()) }},
	{Header: "BYTES", Value: func(m move) string { return bytesIfAny(m.GetBytes()) }},
	{Header: "REASON", Value: func(m move) string { return render.Printable(m.GetReason()) }},
}

var simulatedNodeColumns = render.Columns[simulatedNode]{
	{Header: "NODE", Value: func(n simulatedNode) string { return render.NodeName(n.GetNodeId()) }},
	{Header: "LABELS", Value: func(n simulatedNode) string { return cmp.Or(n.GetLabels(), "-") }},
	{Header: "REPLICAS", Value: func(n simulatedNode) string { return change(n.GetReplicasBefore(), n.GetReplicasAfter()) }},
	{Header: "LEADERS", Value: func(n simulatedNode) string { return change(n.GetLeadersBefore(), n.GetLeadersAfter()) }},
	{Header: "BYTES", Value: func(n simulatedNode) string { return cli.Bytes(n.BytesBefore) + " -> " + cli.Bytes(n.BytesAfter) }},
	{Header: "", Value: simulatedNode.GetNote},
}
