package keyspace

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

type checkJSON struct {
	Revision     int64    `json:"revision"`
	Keys         int64    `json:"keys"`
	Versions     int64    `json:"versions"`
	Leases       int64    `json:"leases"`
	Bytes        int64    `json:"bytes"`
	ProblemCount int64    `json:"problem_count"`
	Problems     []string `json:"problems"`
}

func toCheckJSON(r *sharddv1.KeyspaceCheck) *checkJSON {
	if r == nil {
		return nil
	}
	return &checkJSON{r.Revision, r.Keys, r.Versions, r.Leases, r.Bytes, r.ProblemCount, append([]string{}, r.Problems...)}
}

func checkText(r *sharddv1.KeyspaceCheck) string {
	if r == nil {
		return ""
	}
	var b strings.Builder
	fmt.Fprintf(&b, "checked revision %d: %s, %s, %s, %s; %s\n", r.Revision, base.Count(r.Keys, "key"), base.Count(r.Versions, "version"),
		base.Count(r.Leases, "lease"), cli.Bytes(uint64(r.Bytes)), render.Either(r.ProblemCount == 0, "no problems", base.Count(r.ProblemCount, "problem")))
	b.WriteString(render.Indent(r.Problems))
	if more := r.ProblemCount - int64(len(r.Problems)); more > 0 {
		fmt.Fprintf(&b, "  and %d more\n", more)
	}
	return b.String()
}

func newCheck(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "check KEYSPACE",
		Short: "Verify that the rows of a keyspace agree with each other",
		Long: `Verify that the rows of a keyspace agree with each other: every key has its value, the history has no gap, every lease has
its keys, and the size is right. A node reads the whole keyspace. Clients may read and write meanwhile. The command
changes no key, and exits with 4 if it finds a problem.`,
		Example: "  shardctl keyspace check prod",
		Args:    oneName,
		RunE: func(c *cobra.Command, args []string) error {
			return withoutTimeout(o, c, func(ctx context.Context, a *admin.Client) error {
				r, err := a.CheckKeyspace(ctx, args[0])
				if err != nil {
					return err
				}
				if r.ProblemCount > 0 {
					err = cli.Fail(cli.ExitUnhealthy, "Restore it from a backup, or keep what is left with `shardctl keyspace activate "+args[0]+" --repair`.",
						"keyspace %s is damaged", args[0])
				}
				return render.Print(c, o.JSON(), toCheckJSON(r), err, checkText(r))
			})
		},
	}
}

func newActivate(o *env.Conn) *cobra.Command {
	var repair, yes bool
	c := &cobra.Command{
		Use:   "activate KEYSPACE",
		Short: "Make a keyspace serve requests after a restore or a quorum recovery",
		Long: `Make a keyspace serve requests after a restore or a quorum recovery. Clients may have seen revisions that the keyspace no
longer has. So it continues at a much higher revision and without its history, and every watcher has to list its keys
again. The command does not change an intact keyspace that is active already.

The command checks the keyspace first. If it finds a problem, it changes nothing and exits with 4. With --repair, it
keeps the newest complete version of each key instead, and drops all other rows. Writes may then be missing, and
transactions may be applied in part. The keyspace serves no requests during a repair.`,
		Example: `  shardctl keyspace activate prod
  shardctl keyspace activate prod --repair`,
		Args: oneName,
		RunE: func(c *cobra.Command, args []string) error {
			if repair && !yes {
				question := "A repair may leave writes missing and transactions applied in part. Repair keyspace " + args[0] + " if it is damaged?"
				if err := env.AskYesNo(c, question, "--yes"); err != nil {
					return err
				}
			}
			return withoutTimeout(o, c, func(ctx context.Context, a *admin.Client) error {
				resp, err := a.ActivateKeyspace(ctx, &sharddv1.ActivateKeyspaceRequest{Name: args[0], Repair: repair})
				if e, ok := errors.AsType[*admin.Error](err); ok && e.Code.String() == "DataLoss" {
					return cli.Fail(cli.ExitUnhealthy, "", "%w", e.Err)
				} else if err != nil {
					return err
				}
				out := struct {
					keyspaceJSON
					Activated bool       `json:"activated"`
					Check     *checkJSON `json:"check,omitempty"`
				}{toJSON(resp.Keyspace), resp.Activated, toCheckJSON(resp.Check)}
				for _, note := range resp.Notes {
					fmt.Fprintln(c.ErrOrStderr(), "warning:", note)
				}
				outcome := "is active already"
				if resp.Activated {
					outcome = render.Either(resp.Check.GetProblemCount() > 0, "is repaired and active", "is active")
				}
				return render.Printf(c, o.JSON(), out, "%skeyspace %s %s, at revision %d\n", checkText(resp.Check), args[0], outcome, out.Revision)
			})
		},
	}
	c.Flags().BoolVar(&repair, "repair", false, "if the check finds problems, keep the newest complete version of each key")
	c.Flags().BoolVar(&yes, "yes", false, "do not ask for confirmation of a repair")
	return c
}
