package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
)

// reclaimPoll is the time between two requests for the progress, and reclaimLineEvery the least time between two lines about one
// step where there is no terminal.
const reclaimPoll, reclaimLineEvery = 250 * time.Millisecond, 5 * time.Second

func newNodesReclaim(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "reclaim [NODE]",
		Short: "Free the disk space of deleted and overwritten rows now",
		Long: `Free the disk space of deleted and overwritten rows now, on one node or on all nodes, and show the progress.

Nodes free this space automatically within ten minutes, or within a minute if their disk is nearly full. This command
starts at once and leaves less garbage, about 2 % of the rows. The nodes keep serving, and the command works on a full
disk. Rows that an open view, a backup or a Raft snapshot still reads keep their space. A node with little garbage may
use slightly more space afterwards, because its latest writes move from memory to files.

The command waits until the nodes finish, unless you pass --timeout. The nodes continue after Ctrl-C.`,
		Example: `  shardctl nodes reclaim
  shardctl nodes reclaim n2 -o json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			nodes, err := startReclaims(c, o, args)
			if err != nil {
				return err
			}
			progress := c.ErrOrStderr()
			if o.JSON() {
				progress = io.Discard
			}
			err = o.WithAdminNoDeadline(c, func(ctx context.Context, a *admin.Client) error { return followReclaims(ctx, c, o, a, nodes, progress) })
			if err != nil {
				return err
			}
			return render.Print(c, o.JSON(), render.ListOf(nodes, (*reclaiming).toJSON), reclaimFailure(nodes), reclaimColumns.Text(nodes))
		},
	}
}

// reclaiming is a node that was asked to reclaim space.
type reclaiming struct {
	id    uint64
	last  *sharddv1.ReclaimResponse // nil if it has never answered
	heard time.Time
	err   error // why shardctl stopped following the node

	shown   string // the last line printed for the node, if there is no terminal
	shownAt time.Time
}

func (n *reclaiming) ended() bool { return n.err != nil || n.last.GetStep() == "done" }

// take records the response or error of a call.
func (n *reclaiming) take(r *sharddv1.ReclaimResponse, err error) {
	switch {
	case err != nil && (n.last == nil || !env.Retryable(err) || time.Since(n.heard) > env.MaxSilence):
		n.err = err
	case err != nil:
	case r.GetStep() == "":
		n.err = errors.New("the node restarted before it finished")
	default:
		n.last, n.heard = r, time.Now()
		if r.GetError() != "" {
			n.err = errors.New(strings.ReplaceAll(r.GetError(), "\n", "; "))
		}
	}
}

// startReclaims starts the work on the node that args name, or on all members.
func startReclaims(c *cobra.Command, o *env.Conn, args []string) (nodes []*reclaiming, err error) {
	if len(args) > 0 {
		id, err := env.NodeID(c, o, args[0])
		if err != nil {
			return nil, err
		}
		n := &reclaiming{id: id}
		return []*reclaiming{n}, o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
			r, err := a.StartReclaim(ctx, id)
			n.take(r, err)
			return err
		})
	}
	err = o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		members, err := a.ListNodes(ctx)
		var wg sync.WaitGroup
		for _, m := range slices.DeleteFunc(members, render.Removed) {
			n := &reclaiming{id: m.GetNodeId()}
			nodes = append(nodes, n)
			wg.Go(func() { n.take(a.StartReclaim(ctx, n.id)) })
		}
		wg.Wait()
		if i := slices.IndexFunc(nodes, func(n *reclaiming) bool { return env.DeniedByRules(n.err) }); i >= 0 {
			return nodes[i].err
		}
		return err
	})
	return nodes, err
}

// followReclaims shows the progress until all nodes have ended.
func followReclaims(ctx context.Context, c *cobra.Command, o *env.Conn, a *admin.Client, nodes []*reclaiming, w io.Writer) error {
	const goesOn = "The nodes continue to reclaim space. `shardctl nodes list` shows their disk usage."
	screen := cli.NewScreen(w)
	for {
		running := slices.DeleteFunc(slices.Clone(nodes), (*reclaiming).ended)
		showReclaims(w, screen, running)
		if len(running) == 0 {
			return nil
		}
		ctxutil.Sleep(ctx, reclaimPoll)
		var wg sync.WaitGroup
		for _, n := range running {
			wg.Go(func() { n.take(a.ReclaimStatus(ctx, n.id)) })
		}
		switch wg.Wait(); {
		case c.Context().Err() != nil:
			return cli.Fail(cli.ExitInterrupted, goesOn, "no longer watching the nodes reclaim space")
		case ctx.Err() != nil:
			return cli.Fail(cli.ExitTimeout, goesOn, "the nodes had not finished after %s", o.Timeout)
		}
	}
}

// showReclaims draws a line for each node that is still working. Without a screen, it prints only the lines that changed.
func showReclaims(w io.Writer, screen *cli.Screen, running []*reclaiming) {
	var lines []string
	for _, n := range running {
		r := n.last
		step := map[string]string{
			"waiting": "waiting to begin", "keys": "compacting tables", "values": "rewriting values", "files": "deleting old files",
		}[r.GetStep()]
		line := fmt.Sprintf("%s: %s", render.NodeName(n.id), cmp.Or(step, r.GetStep()))
		news := line != n.shown || time.Since(n.shownAt) >= reclaimLineEvery
		if news {
			n.shown, n.shownAt = line, time.Now()
		}
		if total := r.GetTotalBytes(); total > 0 {
			line += fmt.Sprintf(", %d %% of %s", 100*r.GetDoneBytes()/total, cli.Bytes(total))
		}
		line += "; the node uses " + cli.Bytes(r.GetUsedBytes())
		if lines = append(lines, line); screen == nil && news {
			fmt.Fprintln(w, line)
		}
	}
	if screen != nil {
		_ = screen.Draw(lines) // a failed progress display must not fail the command
	}
}

// reclaimJSON is the outcome on one node in JSON output.
type reclaimJSON struct {
	Node        string `json:"node"`
	BytesBefore uint64 `json:"disk_bytes_before"`
	Bytes       uint64 `json:"disk_bytes"`
	Reclaimed   uint64 `json:"reclaimed_bytes"`
	Free        uint64 `json:"disk_free_bytes"`
	Error       string `json:"error,omitempty"`
}

func (n *reclaiming) toJSON() reclaimJSON {
	before, now := n.last.GetUsedBytesBefore(), n.last.GetUsedBytes()
	out := reclaimJSON{Node: render.NodeName(n.id), BytesBefore: before, Bytes: now, Reclaimed: before - min(now, before), Free: n.last.GetFreeBytes()}
	if n.err != nil {
		out.Error = n.err.Error()
	}
	return out
}

// reclaimFailure names the nodes that have not finished, or returns nil.
func reclaimFailure(nodes []*reclaiming) error {
	var says []string
	code := cli.ExitUnreachable
	for _, n := range nodes {
		if n.err == nil {
			continue
		}
		says = append(says, fmt.Sprintf("%s: %v", render.NodeName(n.id), n.err))
		if !errors.Is(n.err, admin.ErrUnreachable) && !errors.Is(n.err, admin.ErrTimedOut) {
			code = cli.ExitFailed
		}
	}
	if says == nil {
		return nil
	}
	return cli.Fail(code, "`shardctl health` shows what is wrong with a node. The command can be repeated.",
		"%d of %d nodes have not finished: %s", len(says), len(nodes), strings.Join(says, "; "))
}

var reclaimColumns = render.Columns[*reclaiming]{
	{Header: "NODE", Value: func(n *reclaiming) string { return render.NodeName(n.id) }},
	{Header: "STATE", Value: func(n *reclaiming) string { return render.Either(n.err == nil, "done", "failed") }},
	{Header: "BEFORE", Value: func(n *reclaiming) string { return cli.Bytes(n.toJSON().BytesBefore) }, OnlyIf: responded},
	{Header: "NOW", Value: func(n *reclaiming) string { return cli.Bytes(n.toJSON().Bytes) }, OnlyIf: responded},
	{Header: "RECLAIMED", Value: func(n *reclaiming) string { return cli.Bytes(n.toJSON().Reclaimed) }, OnlyIf: responded},
}

func responded(n *reclaiming) bool { return n.last != nil }
