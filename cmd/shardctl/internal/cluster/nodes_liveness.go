package cluster

import (
	"fmt"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
)

// livenessJSON is one node's view of the lease support between itself and its peers.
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
		Short: "Show the lease support that nodes give each other",
		Long: `Show the lease support that nodes give each other. A node that supports a peer promises not to vote against the peer's
leaders for a limited time. It renews the promise while it receives the peer's heartbeats. A leader with support from a
quorum serves reads locally, and lets an idle shard sleep.

GIVES is the support that NODE gives to PEER, and HAS is the support that NODE has from PEER. The value 7.2 means the
second promise in the supporter's seventh process run. Nodes that are down are omitted.`,
		Example: `  shardctl nodes liveness --node n2`,
		RunE: func(c *cobra.Command, _ []string) error {
			responses, err := env.AskNodes(o, c, node, (*admin.Client).Liveness)
			out := render.ListOf(responses, toLivenessJSON)
			if len(out) == 0 && err != nil {
				return err
			}
			return render.Print(c, o.JSON(), out, err, livenessText(out))
		},
	}
	c.Flags().StringVar(&node, "node", "", "only this node, such as n3 (default: all)")
	return c
}

func livenessText(nodes []livenessJSON) string {
	var rows []peerRow
	for _, n := range nodes {
		rows = append(rows, render.ListOf(n.Peers, func(p peerLivenessJSON) peerRow { return peerRow{n.Node, p} })...)
	}
	text := peerColumns.Text(rows)
	for _, n := range nodes {
		switch {
		case n.SupportMS == 0:
			text += fmt.Sprintf("%s takes no part in leases.\n", n.Node)
		case n.QuietMS > 0:
			text += fmt.Sprintf("%s has just started, and will not take part in elections for another %d ms.\n", n.Node, n.QuietMS)
		}
	}
	return text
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
