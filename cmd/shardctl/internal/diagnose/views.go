package diagnose

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func newViews(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "views",
		Short: "Show and close the views that clients read",
		Long: `Show and close the views that clients read. A view is one moment of many shards, which a program has taken with
db.Snapshot. While it is open, nodes cannot delete the files that compactions replace. The node settings "max-views" and
"view-disk-limit" bound that. For the snapshots that bring a replica its data, see "shardctl snapshots".`,
	}
	c.AddCommand(newViewsList(o), newViewsClose(o))
	return c
}

type openViewJSON struct {
	ID        string             `json:"id"`
	Owner     string             `json:"owner"`
	AgeMS     uint64             `json:"age_ms"`
	Shards    uint32             `json:"shards"`
	Ranges    []render.RangeJSON `json:"ranges"`
	KeptBytes uint64             `json:"kept_bytes"` // by all copies
	Copies    []viewCopyJSON     `json:"copies"`
}

type viewCopyJSON struct {
	Node      string `json:"node"`
	KeptBytes uint64 `json:"kept_bytes"`
}

func toOpenViewJSON(v *sharddv1.ViewInfo) openViewJSON {
	out := openViewJSON{ID: v.GetViewId(), Owner: v.GetOwner(), AgeMS: v.GetAgeMs(), Shards: v.GetShards()}
	for _, r := range v.GetRanges() {
		start, end := render.ViewBounds(r)
		out.Ranges = append(out.Ranges, render.RangeJSON{Start: render.UserKey(start), End: render.UserKey(end), Plain: render.PlainRange(start, end)})
	}
	for _, node := range slices.Sorted(maps.Keys(v.GetKeptBytes())) {
		out.Copies = append(out.Copies, viewCopyJSON{Node: render.NodeName(node), KeptBytes: v.KeptBytes[node]})
		out.KeptBytes += v.KeptBytes[node]
	}
	return out
}

func openViewRow(v *sharddv1.ViewInfo) []string {
	const shown = 2
	j := toOpenViewJSON(v)
	ranges := render.ListOf(v.GetRanges()[:min(len(j.Ranges), shown)], func(r *sharddv1.ViewRange) string {
		start, end := render.ViewBounds(r)
		return render.KeyRange(&sharddv1.ShardInfo{Start: start, End: end})
	})
	if len(j.Ranges) > shown {
		ranges = append(ranges, fmt.Sprintf("and %d more", len(j.Ranges)-shown))
	}
	nodes := render.ListOf(j.Copies, func(c viewCopyJSON) string { return c.Node })
	return []string{j.ID, j.Owner, render.Duration(render.Millis(j.AgeMS)), fmt.Sprint(j.Shards), strings.Join(nodes, ","), cli.Bytes(j.KeptBytes),
		strings.Join(ranges, " ")}
}

func newViewsList(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List the open views, with their owners and what they keep on disk",
		Long: `List the open views, the oldest first. KEEPS is the most disk space that a view keeps, on all its nodes together;
-o json has it by node. Views share what they keep, so close the oldest first ("shardctl views close").`,
		RunE: func(c *cobra.Command, _ []string) error {
			asJSON, err := o.JSON()
			if err != nil {
				return err
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				resp, err := a.ListViews(ctx)
				if err != nil {
					return err
				}
				if silent := resp.GetSilentNodes(); len(silent) > 0 {
					fmt.Fprintf(c.ErrOrStderr(), "no answer from %s: copies there are not listed\n", strings.Join(render.ListOf(silent, render.NodeName), ", "))
				}
				return render.Print(c, asJSON, render.ListOf(resp.GetViews(), toOpenViewJSON), nil, func(w io.Writer) error {
					return cli.Table(w, []string{"VIEW", "OWNER", "AGE", "SHARDS", "NODES", "KEEPS", "RANGES"}, render.ListOf(resp.GetViews(), openViewRow))
				})
			})
		},
	}
}

func newViewsClose(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "close VIEW",
		Short: "Close a view and free what it keeps on disk",
		Long: `Close a view and free what it keeps on disk. Its reader gets ErrSnapshotLost and has to begin again. Only admins may
close the views of others.`,
		Example: "  shardctl views close 5f0c2a9be1d47c36",
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			asJSON, err := o.JSON()
			if err != nil {
				return err
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				if err := a.CloseView(ctx, args[0]); err != nil {
					return err
				}
				return render.Print(c, asJSON, map[string]any{"id": args[0], "closed": true}, nil, func(w io.Writer) error {
					_, err := fmt.Fprintf(w, "view %s is closed\n", args[0])
					return err
				})
			})
		},
	}
}
