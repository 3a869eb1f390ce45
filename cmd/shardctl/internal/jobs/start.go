package jobs

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/placement"
)

// Flags are the flags of every verb that begins a job.
type Flags struct {
	Wait   bool
	DryRun bool
}

func (f *Flags) Add(c *cobra.Command) {
	c.Flags().BoolVar(&f.Wait, "wait", false, "follow the job to its end; Ctrl-C stops the following, not the job")
	c.Flags().BoolVar(&f.DryRun, "dry-run", false, "only print what would be done")
	c.MarkFlagsMutuallyExclusive("wait", "dry-run")
}

// Help ends the help text of every verb that begins a job.
const Help = `

The work is a job that the cluster goes on with by itself. Its id is printed; --wait follows it and exits with its
result: 0 done, 1 failed, 8 cancelled. A dry run exits with 6 if the job would be refused or would fail at once.`

// Start begins a job and follows it or prints its id; with --dry-run it only prints the plan.
func Start(o *env.Conn, c *cobra.Command, spec *sharddv1.JobSpec, f *Flags) error {
	asJSON := o.JSON()
	var started *sharddv1.Job
	if err := o.WithAdmin(c, func(ctx context.Context, a *admin.Client) (err error) {
		started, err = a.StartJob(ctx, spec, f.DryRun)
		return err
	}); err != nil {
		return err
	}
	out := c.OutOrStdout()
	switch {
	case f.DryRun && asJSON:
		return cmp.Or(cli.JSON(out, ToJSON(started)), planFailure(started))
	case f.DryRun:
		return cmp.Or(printPlan(c, started), planFailure(started))
	case admin.Ended(started): // there was nothing to do, or the job cannot be done
		return PrintResult(c, started, asJSON)
	case f.Wait:
		return Follow(o, c, started.GetJobId(), started, asJSON)
	case asJSON:
		return cli.JSON(out, ToJSON(started))
	}
	name := render.JobName(started.GetJobId())
	return render.Writef(out, "job %s: %s\nIt goes on by itself; `shardctl jobs watch %[1]s` shows it.\n", name,
		render.JobTitle(started.GetSpec()))
}

// Follow follows a job over a client of its own, which is not bound to the time-out of one call.
func Follow(o *env.Conn, c *cobra.Command, id uint64, last *sharddv1.Job, asJSON bool) error {
	a, err := o.OpenAdmin()
	if err != nil {
		return o.Explain(c.Context(), err)
	}
	defer a.Close()
	return o.Explain(c.Context(), watchJob(o, c, a, id, last, asJSON))
}

// planFailure is the error of a dry run whose job would fail at once. What a job would only wait for is no error.
func planFailure(j *sharddv1.Job) error {
	for _, s := range j.GetSteps() {
		if s.GetName() == placement.StepBlocked && s.GetState() == placement.StepFailed.String() {
			return cli.Fail(cli.ExitConflict, "Nothing was started.", "%s would fail: %s", render.JobTitle(j.GetSpec()), s.GetDetail())
		}
	}
	return nil
}

// printPlan prints the steps that a job would take.
func printPlan(c *cobra.Command, j *sharddv1.Job) error {
	out := c.OutOrStdout()
	if len(j.GetSteps()) == 0 {
		return render.Writef(out, "%s: nothing to do\n", render.JobTitle(j.GetSpec()))
	}
	fmt.Fprintf(out, "%s, not started:\n\n", render.JobTitle(j.GetSpec()))
	return planColumns.Print(out, stepsOf(j))
}

var planColumns = render.Columns[numberedStep]{
	{Header: "STEP", Value: func(s numberedStep) string { return fmt.Sprint(s.number) }},
	{Header: "WHAT", Value: numberedStep.GetName},
	{Header: "DETAIL", Value: func(s numberedStep) string { return figures(s.JobStep, true) }},
}
