package placement

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func newSnapshots(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "snapshots",
		Short: "List Raft snapshots in flight, and limit their rate",
		Long: `List the Raft snapshots in flight, and limit their transfer rate. A Raft snapshot copies a shard to a new replica, or to
a replica that has fallen too far behind to catch up from the Raft log. For the read snapshots of clients, see "shardctl
views".`,
	}
	c.AddCommand(newSnapshotsList(o), newSnapshotsLimits(o))
	return c
}

// snapshotJSON is one Raft snapshot in flight, as its sender or its receiver reports it.
type snapshotJSON struct {
	SeenBy         string `json:"seen_by"`
	Sending        bool   `json:"sending"`
	Shard          string `json:"shard"`
	From           string `json:"from"`
	To             string `json:"to"`
	ToReplica      uint64 `json:"to_replica"`
	Phase          string `json:"phase"`
	BytesDone      uint64 `json:"bytes_done"`
	BytesTotal     uint64 `json:"bytes_total"` // an estimate while the stream runs
	BytesPerSecond uint64 `json:"bytes_per_second"`
	ElapsedMS      uint64 `json:"elapsed_ms"`
	Priority       string `json:"priority"`
	Declined       string `json:"declined,omitempty"` // why the receiver postponed the snapshot
}

func newSnapshotsList(o *env.Conn) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use:   "list",
		Short: "List the Raft snapshots that the nodes are sending and receiving",
		Long: `List the Raft snapshots that the nodes are sending and receiving. Each snapshot appears twice, for its sender and for
its receiver. Nodes that are down are omitted.`,
		Example: `  shardctl snapshots list --node n3`,
		RunE: func(c *cobra.Command, _ []string) error {
			out := []snapshotJSON{}
			err := o.EachNode(c, node, func(ctx context.Context, n *sharddv1.NodeInfo, a *admin.Client) error {
				list, err := a.ListSnapshots(ctx)
				for _, s := range list {
					out = append(out, snapshotJSON{SeenBy: render.NodeName(n.GetNodeId()), Sending: s.GetSending(),
						Shard: render.ShardName(s.GetShardId()), From: render.NodeName(s.GetFromNode()), To: render.NodeName(s.GetToNode()),
						ToReplica: s.GetToReplicaId(), Phase: s.GetPhase(), BytesDone: s.GetBytesDone(), BytesTotal: s.GetBytesTotal(),
						BytesPerSecond: s.GetBytesPerSecond(), ElapsedMS: s.GetElapsedMs(), Priority: s.GetPriority(),
						Declined: s.GetDeclined()})
				}
				return err
			})
			if len(out) == 0 && err != nil {
				return err
			}
			return render.Print(c, o.JSON(), out, err, snapshotColumns.Text(out))
		},
	}
	c.Flags().StringVar(&node, "node", "", "only this node, such as n3 (default: all)")
	return c
}

// limitsJSON is how fast one node sends and receives snapshots.
type limitsJSON struct {
	Node    string `json:"node"`
	Send    uint64 `json:"send_bytes_per_second"`
	Receive uint64 `json:"receive_bytes_per_second"`
}

func newSnapshotsLimits(o *env.Conn) *cobra.Command {
	var node, send, receive string
	c := &cobra.Command{
		Use:   "limits",
		Short: "Show or set the transfer rate of Raft snapshots",
		Long: `Show the rates at which nodes send and receive Raft snapshots, or set them with --send and --receive. A new rate applies
at once, also to snapshots in flight, and lasts until the node restarts. To change a rate permanently, use the settings
of "shardd start".

Unless it is set, a rate adapts to the node's load, and this command shows its current value.`,
		Example: `  shardctl snapshots limits
  shardctl snapshots limits --send 16MiB --receive 16MiB
  shardctl snapshots limits --node n3 --receive 128MiB`,
		RunE: func(c *cobra.Command, _ []string) error {
			sendRate, err := input.RateFlag("send", send)
			if err != nil {
				return err
			}
			receiveRate, err := input.RateFlag("receive", receive)
			if err != nil {
				return err
			}
			out := []limitsJSON{}
			err = o.EachNode(c, node, func(ctx context.Context, n *sharddv1.NodeInfo, a *admin.Client) error {
				s, r, err := a.SetSnapshotLimits(ctx, sendRate, receiveRate)
				if err != nil {
					return err
				}
				out = append(out, limitsJSON{Node: render.NodeName(n.GetNodeId()), Send: s, Receive: r})
				return nil
			})
			if len(out) == 0 && err != nil {
				return err
			}
			return render.Print(c, o.JSON(), out, err, rateColumns.Text(out))
		},
	}
	c.Flags().StringVar(&node, "node", "", "only this node, such as n3 (default: all)")
	c.Flags().StringVar(&send, "send", "", "maximum bytes per second that the node sends, such as 16MiB")
	c.Flags().StringVar(&receive, "receive", "", "maximum bytes per second that the node receives")
	return c
}

var snapshotColumns = render.Columns[snapshotJSON]{
	{Header: "NODE", Value: func(s snapshotJSON) string { return s.SeenBy }},
	{Header: "DIRECTION", Value: func(s snapshotJSON) string { return render.Either(s.Sending, "sends", "receives") }},
	{Header: "SHARD", Value: func(s snapshotJSON) string { return fmt.Sprintf("%s/%d", s.Shard, s.ToReplica) }},
	{Header: "FROM", Value: func(s snapshotJSON) string { return s.From }},
	{Header: "TO", Value: func(s snapshotJSON) string { return s.To }},
	{Header: "PHASE", Value: func(s snapshotJSON) string { return s.Phase + render.Either(s.Declined == "", "", ": "+s.Declined) }},
	{Header: "BYTES", Value: func(s snapshotJSON) string {
		return render.Either(s.BytesTotal > 0, render.PartOf(s.BytesDone, s.BytesTotal), cli.Bytes(s.BytesDone))
	}},
	{Header: "RATE", Value: func(s snapshotJSON) string { return cli.Bytes(s.BytesPerSecond) + "/s" }},
	{Header: "TOOK", Value: func(s snapshotJSON) string { return render.Clock(render.Millis(s.ElapsedMS)) }},
	{Header: "PRIORITY", Value: func(s snapshotJSON) string { return s.Priority }},
}

var rateColumns = render.Columns[limitsJSON]{
	{Header: "NODE", Value: func(l limitsJSON) string { return l.Node }},
	{Header: "SEND", Value: func(l limitsJSON) string { return cli.Bytes(l.Send) + "/s" }},
	{Header: "RECEIVE", Value: func(l limitsJSON) string { return cli.Bytes(l.Receive) + "/s" }},
}
