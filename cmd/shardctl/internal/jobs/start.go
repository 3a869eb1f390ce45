package jobs

import (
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

// Flags holds --wait and --dry-run, which every command that starts a job has.
type Flags struct {
	Wait   bool
	DryRun bool
}

func (f *Flags) Add(c *cobra.Command) {
	c.Flags().BoolVar(&f.Wait, "wait", false, "wait until the job ends; Ctrl-C stops the waiting but not the job")
	c.Flags().BoolVar(&f.DryRun, "dry-run", false, "print the plan without starting the job")
	c.MarkFlagsMutuallyExclusive("wait", "dry-run")
}

// Help is the last paragraph of the help text of every command that starts a job.
const Help = `

This command starts a job and prints its ID. With --wait, the exit code is 0 if the job is done, 1 if it failed, and 8
if it was cancelled. With --dry-run, the exit code is 6 if the job would be rejected or would fail at once.`

// Command makes c a command that starts a job, and returns c. spec builds the job from the arguments and the flags of c.
func Command(o *env.Conn, c *cobra.Command, spec func(args []string) (*sharddv1.JobSpec, error)) *cobra.Command {
	var f Flags
	f.Add(c)
	c.RunE = func(c *cobra.Command, args []string) error {
		job, err := spec(args)
		if err != nil {
			return err
		}
		return start(o, c, job, &f)
	}
	return c
}

// start begins a job and follows it or prints its id; with --dry-run it only prints the plan.
func start(o *env.Conn, c *cobra.Command, spec *sharddv1.JobSpec, f *Flags) error {
	asJSON := o.JSON()
	var started *sharddv1.Job
	if err := o.WithAdmin(c, func(ctx context.Context, a *admin.Client) (err error) {
		started, err = a.StartJob(ctx, spec, f.DryRun)
		return err
	}); err != nil {
		return err
	}
	PrintWarning(c, started)
	switch {
	case f.DryRun:
		return render.Print(c, asJSON, ToJSON(started), planFailure(started), planText(started))
	case admin.Ended(started): // there was nothing to do, or the job cannot be done
		return PrintResult(c, started, asJSON)
	case f.Wait:
		return Follow(o, c, started.GetJobId(), started, asJSON)
	}
	return render.Printf(c, asJSON, ToJSON(started), "job %s: %s\nThe job runs in the background; `shardctl jobs watch %[1]s` shows its progress.\n",
		render.JobName(started.GetJobId()), render.JobTitle(started.GetSpec()))
}

// PrintWarning prints the cluster's objection to a job that a person has asked for, if there is one.
func PrintWarning(c *cobra.Command, j *sharddv1.Job) {
	if warning := j.GetSpec().GetReason(); warning != "" {
		c.PrintErrln(render.Printable(warning))
	}
}

// Follow shows the progress of a job until it ends. It opens its own client, so that the timeout for one call does not apply.
func Follow(o *env.Conn, c *cobra.Command, id uint64, last *sharddv1.Job, asJSON bool) error {
	return o.WithAdminNoDeadline(c, func(ctx context.Context, a *admin.Client) error { return watchJob(ctx, o, c, a, id, last, asJSON) })
}

// Await is Follow for a job that is one step of a command. It writes only to standard error.
func Await(o *env.Conn, c *cobra.Command, j *sharddv1.Job) error {
	return o.WithAdminNoDeadline(c, func(ctx context.Context, a *admin.Client) error {
		ended, err := awaitJob(ctx, o, c, a, j.GetJobId(), j, c.ErrOrStderr())
		if err != nil {
			return err
		}
		return Result(ended)
	})
}

// planFailure returns an error if the job of a dry run would fail at once. An obstacle that the job would wait for is no error.
func planFailure(j *sharddv1.Job) error {
	for _, s := range j.GetSteps() {
		if s.GetName() == placement.StepBlocked && s.GetState() == placement.StepFailed.String() {
			return cli.Fail(cli.ExitConflict, "Nothing was started.", "%s would fail: %s", render.JobTitle(j.GetSpec()), s.GetDetail())
		}
	}
	return nil
}

// planText lists the steps that a job would take.
func planText(j *sharddv1.Job) string {
	if len(j.GetSteps()) == 0 {
		return render.JobTitle(j.GetSpec()) + ": nothing to do\n"
	}
	return render.JobTitle(j.GetSpec()) + ", not started:\n" + planColumns.Section(stepsOf(j))
}

var planColumns = render.Columns[numberedStep]{
	{Header: "STEP", Value: func(s numberedStep) string { return fmt.Sprint(s.number) }},
	{Header: "WHAT", Value: numberedStep.GetName},
	{Header: "DETAIL", Value: func(s numberedStep) string { return figures(s.JobStep, true) }},
}
