package diagnose

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
)

type openWatchJSON struct {
	Node   string `json:"node"`
	Owner  string `json:"owner"`
	AgeMS  uint64 `json:"age_ms"`
	State  string `json:"state"`
	Events uint64 `json:"events"`
	render.RangeJSON
}

func toOpenWatchJSON(w *sharddv1.WatchInfo) openWatchJSON {
	return openWatchJSON{render.NodeName(w.NodeId), w.Owner, w.AgeMs, w.State, w.Events, render.ToRangeJSON(w.Start, w.End)}
}

func newWatches(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "watches",
		Short: "List the watches that clients have open",
		Long: `List the open watches, oldest first. AGE and EVENTS are counted from the time at which the client connected to that
node. STATE is one of:

  starting   the initial rows are being sent
  following  changes are sent as they happen
  searching  some keys have no up-to-date replica; if this lasts, run "shardctl health"
  feeding    it is a feed from the archive; see "shardctl changes"
  blocked    the client is not reading; it must start over once it is behind by more than "watch-history"`,
		Example: `  shardctl watches`,
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			resp, err := a.ListWatches(ctx)
			if err != nil {
				return err
			}
			if silent := resp.GetSilentNodes(); len(silent) > 0 {
				fmt.Fprintf(c.ErrOrStderr(), "no response from %s: the watches there are not listed\n", strings.Join(render.ListOf(silent, render.NodeName), ", "))
			}
			return render.PrintList(c, o.JSON(), resp.GetWatches(), toOpenWatchJSON, watchColumns)
		}),
	}
}

var watchColumns = render.Columns[*sharddv1.WatchInfo]{
	{Header: "NODE", Value: func(w *sharddv1.WatchInfo) string { return render.NodeName(w.NodeId) }},
	{Header: "OWNER", Value: (*sharddv1.WatchInfo).GetOwner},
	{Header: "AGE", Value: func(w *sharddv1.WatchInfo) string { return render.Duration(render.Millis(w.AgeMs)) }},
	{Header: "STATE", Value: (*sharddv1.WatchInfo).GetState},
	{Header: "EVENTS", Value: func(w *sharddv1.WatchInfo) string { return fmt.Sprint(w.Events) }},
	{Header: "RANGE", Value: func(w *sharddv1.WatchInfo) string { return render.UserRange(w.Start, w.End) }},
}
