package keyspace

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

type info = *sharddv1.KeyspaceInfo

type keyspaceJSON struct {
	Name              string `json:"name"`
	State             string `json:"state"`
	Problem           string `json:"problem,omitempty"`
	Prefix            string `json:"prefix"`
	Revision          int64  `json:"revision"`
	CompactedRevision int64  `json:"compacted_revision"`
	Bytes             int64  `json:"bytes"`
	QuotaBytes        int64  `json:"quota_bytes"`
	HistoryAgeMS      int64  `json:"history_age_ms"`
	MaxTxnOps         int64  `json:"max_txn_ops"`
	MaxRequestBytes   int64  `json:"max_request_bytes"`
	Sequencer         string `json:"sequencer,omitempty"`
}

func toJSON(k info) keyspaceJSON {
	return keyspaceJSON{
		Name: k.Name, State: k.State, Problem: k.Problem, Prefix: k.Prefix, Revision: k.Revision, CompactedRevision: k.CompactedRevision,
		Bytes: k.Bytes, QuotaBytes: k.QuotaBytes, HistoryAgeMS: k.HistoryAgeMs, Sequencer: sequencerText(k),
		MaxTxnOps: k.MaxTxnOps, MaxRequestBytes: k.MaxRequestBytes,
	}
}

func sequencerText(k info) string { return render.Optional(k.SequencerNode, render.NodeName) }

func quotaText(k info) string {
	return render.Either(k.QuotaBytes == 0, "none", cli.Bytes(uint64(k.QuotaBytes)))
}

func ageText(k info) string {
	return render.Either(k.HistoryAgeMs == 0, "none", render.Duration(render.Millis(uint64(k.HistoryAgeMs))))
}

func requestsText(k info) string {
	return fmt.Sprintf("up to %s and %s", cli.Bytes(uint64(k.MaxRequestBytes)), base.Count(k.MaxTxnOps, "operation"))
}

func sizeText(k info) string {
	if k.QuotaBytes == 0 {
		return cli.Bytes(uint64(k.Bytes)) + ", no quota"
	}
	return fmt.Sprintf("%s (%s)", render.PartOf(uint64(k.Bytes), uint64(k.QuotaBytes)), render.Percent(float64(k.Bytes)/float64(k.QuotaBytes)))
}

// problemLine returns the problem of a keyspace as a line of text, or "".
func problemLine(k info) string {
	return render.Either(k.Problem == "", "", render.Printable(k.Problem)+"\n")
}

// hasHead reports whether the node could read the figures of a keyspace.
func hasHead(k info) bool { return k.Revision != 0 }

var columns = render.Columns[info]{
	{Header: "NAME", Value: info.GetName},
	{Header: "STATE", Value: info.GetState},
	{Header: "REVISION", OnlyIf: hasHead, Value: func(k info) string { return strconv.FormatInt(k.Revision, 10) }},
	{Header: "SIZE", OnlyIf: hasHead, Value: func(k info) string { return cli.Bytes(uint64(k.Bytes)) }},
	{Header: "QUOTA", OnlyIf: hasHead, Value: quotaText},
	{Header: "HISTORY AGE", OnlyIf: hasHead, Value: ageText},
	{Header: "SEQUENCER", OnlyIf: func(k info) bool { return k.SequencerNode != 0 }, Value: sequencerText},
}

func newList(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Short:   "List the keyspaces, with their state, size and limits",
		Example: `  shardctl keyspace list`,
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			all, err := a.ListKeyspaces(ctx)
			if err != nil {
				return err
			}
			text := columns.Text(all) + strings.Join(render.ListOf(all, problemLine), "")
			if len(all) == 0 {
				text = "no keyspaces; `shardctl keyspace create NAME` creates one\n"
			}
			return render.Print(c, o.JSON(), render.ListOf(all, toJSON), nil, text)
		}),
	}
}

func newShow(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "show KEYSPACE",
		Aliases: []string{"describe"},
		Short:   "Show the state, size, limits and shards of a keyspace",
		Long: `Show the state, size, limits and shards of a keyspace. The size covers the keys and their history. The sequencer is the node
that orders the writes. The grant is what a principal needs in the access document to use the keyspace.`,
		Example: "  shardctl keyspace show prod",
		Args:    oneName,
		RunE: func(c *cobra.Command, args []string) error {
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				resp, err := a.DescribeKeyspace(ctx, args[0])
				if err != nil {
					return err
				}
				out := struct {
					keyspaceJSON
					Shards []string `json:"shards"`
				}{toJSON(resp.Keyspace), render.ListOf(resp.ShardIds, render.ShardName)}
				return render.Print(c, o.JSON(), out, nil, describe(resp.Keyspace, out.Shards))
			})
		},
	}
}

func describe(k info, shards []string) string {
	shardsText := strings.Join(render.Abridge(shards, render.MaxNames), " ")
	fields := []string{"keyspace", k.Name, "state", k.State}
	if hasHead(k) {
		fields = append(fields, "revision", strconv.FormatInt(k.Revision, 10),
			"compacted", render.Either(k.CompactedRevision == 0, "never", "at revision "+strconv.FormatInt(k.CompactedRevision, 10)),
			"size", sizeText(k), "history age", ageText(k), "requests", requestsText(k))
	}
	fields = append(fields, "shards", shardsText, "sequencer", sequencerText(k), "prefix", k.Prefix,
		"grant", fmt.Sprintf("{on: {prefix: %s}, may: [read, write]}", k.Prefix))
	return cli.Fields(fields...) + problemLine(k)
}
