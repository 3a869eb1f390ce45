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
		Short: "Check and write any keys, all or nothing",
		Long: `Run conditions and writes on any keys, all or nothing. Steps run in order, and see what earlier ones have written. If a
condition does not hold, nothing is written, the condition is named, and the exit code is 6.

` + stepHelp + `

"shardctl get -o json" shows versions; 0 means absent. An empty PREFIX, START or END reaches to the end of all keys, and
needs --yes. All steps together take at most 4 MiB.

In arguments the steps follow each other, and one VALUE may be -, which reads standard input. Without arguments the steps
come from --file or standard input, one a line. There keys and values are written as shardctl prints them, so those with
blanks in double quotes, and a line that begins with # is a comment.`,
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
				return cli.Fail(cli.ExitUsage, "Nothing was written. `shardctl txn --help` shows how steps are written.", "%w", err)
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
	c.Flags().BoolVar(&dryRun, "dry-run", false, "only read the steps, and print them as they are understood")
	cli.RenamedFlag(c, "check", "dry-run")
	c.Flags().BoolVar(&p.openEnds, "yes", false, "allow deletes that reach to the first or last of all keys")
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
