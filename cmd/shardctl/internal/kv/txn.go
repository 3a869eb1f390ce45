package kv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func newTxn(o *env.Conn) *cobra.Command {
	var p stepParser
	var file string
	var dryRun bool
	c := &cobra.Command{
		Use:   "txn [STEP...]",
		Short: "Check conditions and write several keys atomically",
		Long: `Check conditions and write any keys in one atomic transaction. The steps run in order, and each step sees the writes of
earlier steps. If a condition fails, the command writes nothing, names the condition and exits with 6.

` + stepHelp + `

"shardctl get -o json" shows the version of a key, and version 0 means that the key does not exist. An empty PREFIX,
START or END leaves the range unbounded, and needs --yes. All steps together may have at most 4 MiB.

Pass the steps as arguments, one after the other. One VALUE may be -, which reads standard input. Without arguments, the
command reads one step per line from --file or standard input. In such a line, put double quotes around a key or value
that contains spaces. A line that begins with # is a comment.`,
		Example: `  shardctl txn if-absent mail/ada put mail/ada 7 put user/7 'Ada Lovelace'
  shardctl txn -f steps.txt --dry-run
  printf '%s\n' 'if-value stock/pen 1' 'del stock/pen' 'put order/9 "one pen"' | shardctl txn`,
		Args: cobra.ArbitraryArgs,
		RunE: func(c *cobra.Command, args []string) error {
			asJSON := o.JSON()
			var err error
			switch {
			case len(args) > 0 && file != "":
				err = errors.New("give steps as arguments or --file, not both")
			case len(args) > 0:
				err = p.arguments(args, c.InOrStdin())
			case file != "" || !env.CanAsk(c.InOrStdin()):
				err = p.file(cmp.Or(file, "-"), c.InOrStdin())
			}
			if err == nil && len(p.steps) == 0 {
				err = errors.New("no steps")
			}
			if err != nil {
				return cli.Fail(cli.ExitUsage, "Nothing was written. `shardctl txn --help` describes the syntax of the steps.", "%w", err)
			}
			if dryRun {
				return printSteps(c, p.steps, asJSON)
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				return runSteps(ctx, c, db, p.steps, asJSON)
			})
		},
	}
	p.enc.Add(c)
	c.Flags().StringVarP(&file, "file", "f", "", "read the steps from this file; - is standard input")
	c.Flags().BoolVar(&dryRun, "dry-run", false, "parse and print the steps without running them")
	cli.RenamedFlag(c, "check", "dry-run")
	c.Flags().BoolVar(&p.openEnds, "yes", false, "allow range deletes that have no lower or no upper bound")
	return c
}

func printSteps(c *cobra.Command, steps []txnStep, asJSON bool) error {
	return render.Printf(c, asJSON, render.ListOf(steps, txnStep.json), "%s\n", strings.Join(render.ListOf(steps, txnStep.String), "\n"))
}

func runSteps(ctx context.Context, c *cobra.Command, db *client.DB, steps []txnStep, asJSON bool) error {
	b := client.NewBatch()
	for _, s := range steps {
		s.addTo(b)
	}
	version, err := db.All().Batch(ctx, b)
	if e, ok := errors.AsType[*client.ConflictError](err); ok && e.Step < len(steps) {
		s, found := steps[e.Step], "is absent"
		if e.Version != 0 && s.verb == "put-if-greater" {
			found = fmt.Sprintf("has this value or a greater one, with version %d", e.Version)
		} else if e.Version != 0 && s.verb == "if-value" {
			found = fmt.Sprintf("has another value, with version %d", e.Version)
		} else if e.Version != 0 {
			found = fmt.Sprintf("has version %d", e.Version)
		}
		err = cli.Fail(cli.ExitConflict, "Nothing was written.", "%s: %s does not hold: the key %s", s.place(),
			cli.Cut(s.String(), 2*render.KeyWidth), found)
		out := map[string]any{"committed": false, "failed": s.json(), "found": render.WithVersion(e.Version)}
		return render.Print(c, asJSON, out, err, func(io.Writer) error { return nil })
	}
	if err != nil {
		return err
	}
	out, text := map[string]any{}, "all conditions hold; there was nothing to write"
	if slices.ContainsFunc(steps, txnStep.writes) {
		out, text = render.WithVersion(version), fmt.Sprintf("committed %s: version %d", cli.Count(len(steps), "step"), version)
	}
	out["committed"], out["steps"] = true, len(steps)
	return render.Printf(c, asJSON, out, "%s\n", text)
}
