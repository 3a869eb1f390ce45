package placement

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// settleTime is long enough for a change to reach the driver in the nodes' reports, and for a round that acts on it.
const settleTime = 5 * time.Second

func newBalanceWait(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "wait",
		Short: "Wait until the placement driver has nothing left to do",
		Long: `Wait until the placement driver has nothing left to do, and show the bytes and the time that remain. The estimate comes
from "shardctl balance simulate". The command does not wait for shards to reach the age at which they merge.

It exits with 4 if the driver is paused, or if problems remain that it cannot solve. It exits with 5 after --timeout.`,
		Example: `  shardctl balance wait --timeout 2h`,
		RunE: func(c *cobra.Command, _ []string) error {
			return o.WithAdminNoDeadline(c, func(ctx context.Context, a *admin.Client) error {
				out := render.Messages(c, o.JSON())
				w := &balanceWatch{admin: a, out: out, screen: cli.NewScreen(out), began: time.Now()}
				err := env.Poll(ctx, w.look, w.show)
				timedOut := errors.Is(err, context.DeadlineExceeded) && ctx.Err() != nil
				if timedOut && w.status == nil {
					return o.Unreachable(fmt.Errorf("no node has reported on the driver for %s", o.Timeout))
				}
				if timedOut {
					return cli.Fail(cli.ExitTimeout, "The driver continues. To wait longer, raise --timeout.",
						"the driver had not finished after %s: %s", o.Timeout, w.progress())
				}
				if err != nil {
					return err
				}
				text, err := w.result()
				return render.Print(c, o.JSON(), toBalanceJSON(w.status), err, text)
			})
		},
	}
}

// balanceWatch follows the driver until it rests.
//
// A driver that proposes nothing may only be waiting, for a node to count as lost or for a shard's cool-down to end. A simulation tells
// when it would act next. It can also be wrong, since loads change. So the watch ends once that time has passed without an operator.
type balanceWatch struct {
	admin  *admin.Client
	out    io.Writer
	screen *cli.Screen // nil unless out is a terminal
	began  time.Time
	shown  string

	status       *sharddv1.BalanceStatusResponse
	estimate     *sharddv1.SimulateResponse // nil if the last simulation has failed
	nextEstimate time.Time
	restsAt      time.Time // zero unless the driver is quiet, and has been simulated since
}

func (w *balanceWatch) look(ctx context.Context) (*sharddv1.BalanceStatusResponse, error) {
	b, err := w.admin.BalanceStatus(ctx)
	if err != nil {
		return nil, err
	}
	quiet := b.GetState() == "running" && len(b.GetRunning()) == 0 && min(render.Millis(b.GetQuietMs()), time.Since(w.began)) >= settleTime
	becameQuiet := quiet && w.restsAt.IsZero()
	if becameQuiet || time.Now().After(w.nextEstimate) {
		w.simulate(ctx, b)
	}
	if !quiet {
		w.restsAt = time.Time{}
	} else if moves := w.estimate.GetMoves(); w.estimate != nil && len(moves) == 0 || len(b.GetPaused()) > 0 {
		w.restsAt = time.Now()
	} else if becameQuiet && len(moves) > 0 {
		w.restsAt = time.Now().Add(render.Millis(moves[0].GetAtMs()) + settleTime)
	}
	return b, nil
}

// simulate renews the estimate. It leaves the meta leader alone for nine tenths of the time.
func (w *balanceWatch) simulate(ctx context.Context, b *sharddv1.BalanceStatusResponse) {
	if len(b.GetPaused()) > 0 { // a simulation would include the paused work
		w.estimate = nil
		return
	}
	began := time.Now()
	w.estimate, _ = w.admin.Simulate(ctx, &sharddv1.SimulateRequest{}) // progress says that there is none
	w.nextEstimate = time.Now().Add(max(settleTime, 9*time.Since(began)))
}

func (w *balanceWatch) show(b *sharddv1.BalanceStatusResponse, line string) (ended bool, _ error) {
	if line == "" {
		w.status = b
		if b.GetState() == "paused" || !w.restsAt.IsZero() && !time.Now().Before(w.restsAt) {
			return true, nil
		}
		line = w.progress()
	}
	changed, elapsed := line != w.shown, render.Clock(time.Since(w.began))
	w.shown = line
	switch {
	case w.screen != nil:
		return false, w.screen.Draw([]string{elapsed + "  " + line})
	case changed:
		return false, render.Write(w.out, elapsed+"  "+line+"\n")
	}
	return false, nil
}

// progress is "2 operators running; 14 changes and 3.2 GiB remain, about 2m".
func (w *balanceWatch) progress() string {
	doing := base.Count(len(w.status.GetRunning()), "operator") + " running"
	if w.status.GetState() != "running" {
		doing = render.DriverState(w.status)
	}
	switch e := w.estimate; {
	case e == nil:
		return doing + "; no estimate"
	case e.GetMovesTotal() == 0:
		return doing + "; no further change is planned"
	default:
		return fmt.Sprintf("%s; %s and %s remain, %s %s", doing, base.Count(e.GetMovesTotal(), "change"), cli.Bytes(e.GetBytes()),
			render.Either(e.GetUnfinished(), "more than", "about"), render.Duration(render.Millis(e.GetTookMs())))
	}
}

func (w *balanceWatch) result() (string, error) {
	if w.status.GetState() == "paused" {
		return "", cli.Fail(cli.ExitUnhealthy, "", "the driver is %s", render.DriverState(w.status))
	}
	paused := ""
	if parts := w.status.GetPaused(); len(parts) > 0 {
		paused = ", except in the paused parts: " + strings.Join(parts, " ")
	}
	_, problems := render.DriverNeeds(w.status)
	if problems = cmp.Or(problems, render.Printable(strings.Join(w.estimate.GetProblems(), "; "))); problems != "" {
		return "", cli.Fail(cli.ExitUnhealthy, "`shardctl health` and `shardctl why` explain them.",
			"the driver can do no more%s; problems remain: %s", paused, problems)
	}
	return "the driver has nothing left to do" + paused + "\n", nil
}
