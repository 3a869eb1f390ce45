package cluster

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
)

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

func newNodesLiveness(o *env.Conn) *cobra.Command {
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
			out := []livenessJSON{}
			err := o.EachNode(c, node, func(ctx context.Context, _ *sharddv1.NodeInfo, a *admin.Client) error {
				r, err := a.Liveness(ctx)
				if err != nil {
					return err
				}
				out = append(out, toLivenessJSON(r))
				return nil
			})
			if len(out) == 0 && err != nil {
				return err
			}
			return render.Print(c, o.JSON(), out, err, func(w io.Writer) error { return livenessText(w, out) })
		},
	}
	c.Flags().StringVar(&node, "node", "", "only this node, such as n3 (default: all)")
	return c
}

func livenessText(w io.Writer, nodes []livenessJSON) error {
	var rows []peerRow
	for _, n := range nodes {
		rows = append(rows, render.ListOf(n.Peers, func(p peerLivenessJSON) peerRow { return peerRow{n.Node, p} })...)
	}
	if err := peerColumns.Print(w, rows); err != nil {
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
	out := livenessJSON{Node: render.NodeName(r.GetNodeId()), Incarnation: r.GetIncarnation(), SupportMS: r.GetSupportMs(),
		QuietMS: r.GetQuietMs(), Peers: []peerLivenessJSON{}}
	for _, p := range r.GetPeers() {
		out.Peers = append(out.Peers, peerLivenessJSON{Peer: render.NodeName(p.GetNodeId()), Incarnation: p.GetIncarnation(),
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

type peerRow struct {
	node string
	peerLivenessJSON
}

var peerColumns = render.Columns[peerRow]{
	{Header: "NODE", Value: func(p peerRow) string { return p.node }},
	{Header: "PEER", Value: func(p peerRow) string { return p.Peer }},
	{Header: "HEARD", Value: peerRow.heard},
	{Header: "GIVES", Value: func(p peerRow) string { return p.Gives.name() }},
	{Header: "LEFT", Value: func(p peerRow) string { return fmt.Sprint(p.Gives.LeftMS, "ms") },
		OnlyIf: func(p peerRow) bool { return p.Gives != nil }},
	{Header: "HAS", Value: func(p peerRow) string { return p.Has.name() }},
	{Header: "LEFT", Value: func(p peerRow) string { return fmt.Sprint(p.Has.LeftMS, "ms") },
		OnlyIf: func(p peerRow) bool { return p.Has != nil }},
	{Header: "HINTS", Value: func(p peerRow) string { return fmt.Sprint(p.PendingHints) }},
}

func (p peerRow) heard() string {
	if p.HeardMSAgo == nil {
		return "never"
	}
	return fmt.Sprint(*p.HeardMSAgo, "ms ago")
}

func (s *supportJSON) name() string {
	if s == nil {
		return "none"
	}
	return fmt.Sprintf("%d.%d", s.Incarnation, s.Epoch)
}
