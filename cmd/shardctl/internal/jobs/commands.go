// Package jobs starts jobs and shows their progress for the commands that take --wait and --dry-run, and has the "jobs"
// command. A job runs in the cluster, so it continues when shardctl exits.
package jobs

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func NewCommand(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "jobs",
		Short: "Show, follow and cancel long work",
		Long: `Show, follow and cancel long work: moves of replicas, splits, merges, drains, verification; that of people and
that of the placement driver.

A job is kept by the cluster and goes on whoever watches. Jobs are named j1, j2 and so on; the plain number works too.`,
	}
	c.AddCommand(newJobsList(o), newJobsShow(o), newJobsWatch(o), newJobsCancel(o),
		cli.OlderCommand(newJobsShow(o), "describe", "jobs show"))
	return c
}

func newJobsList(o *env.Conn) *cobra.Command {
	var running bool
	var limit uint32
	c := &cobra.Command{
		Use:   "list",
		Short: "List jobs, newest first",
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			jobs, err := a.ListJobs(ctx, running, limit)
			if err != nil {
				return err
			}
			if o.JSON() {
				return cli.JSON(c.OutOrStdout(), render.ListOf(jobs, ToJSON))
			}
			return Columns.Print(c.OutOrStdout(), jobs)
		}),
	}
	c.Flags().BoolVar(&running, "running", false, "only jobs that have not ended")
	c.Flags().Uint32Var(&limit, "limit", 0, "list at most this many; 0 is 100")
	return c
}

// askedBy is who asked for a job. Where that was not recorded it is user or driver; releases without a driver leave that
// empty too, and all their jobs are a user's.
func askedBy(s *sharddv1.JobSpec) string {
	return cli.Cut(cmp.Or(s.GetAskedBy(), cmp.Or(s.GetOrigin(), "user")), 40)
}

func newJobsShow(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "show JOB",
		Short: "Show one job with its steps as they stand",
		Args:  cobra.ExactArgs(1),
		RunE: o.RunOnID("job", "j", func(ctx context.Context, a *admin.Client, c *cobra.Command, id uint64, asJSON bool) error {
			j, err := a.GetJob(ctx, id)
			if err != nil {
				return err
			}
			if asJSON {
				return cli.JSON(c.OutOrStdout(), ToJSON(j))
			}
			return describeJob(c, j)
		}),
	}
}

func describeJob(c *cobra.Command, j *sharddv1.Job) error {
	out := c.OutOrStdout()
	ended := render.Either(j.GetEndedUnixMs() == 0, "", render.LocalTime(j.GetEndedUnixMs()))
	if err := cli.Fields(out, "job", render.JobName(j.GetJobId()), "what", render.JobTitle(j.GetSpec()),
		"by", askedBy(j.GetSpec()), "why", j.GetSpec().GetReason(), "state", j.GetState(),
		"error", strings.TrimSpace(j.GetError()), "started", render.LocalTime(j.GetStartedUnixMs()), "ended", ended,
		"took", render.Clock(took(j))); err != nil {
		return err
	}
	if len(j.GetSteps()) > 0 {
		fmt.Fprintln(out)
		if err := stepColumns.Print(out, stepsOf(j)); err != nil {
			return err
		}
	}
	return render.Section(out, "findings", j.GetFindings())
}

func newJobsWatch(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "watch JOB",
		Short: "Follow a job to its end",
		Long: `Follow a job to its end: with bars that are redrawn in place on a terminal, with a line per change elsewhere,
with -o json silently, printing the job once it has ended.

Nodes that stop answering and a change of the leader of the cluster's own shard only mean that shardctl asks again. It
gives up after a minute of silence, or after --timeout if that is given. Ctrl-C ends the watching; the job goes on.

Exits with the job's result: 0 done, 1 failed, 4 done with findings (verify), 8 cancelled.`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			id, err := input.ID("job", "j", args[0])
			if err != nil {
				return err
			}
			return Follow(o, c, id, nil, o.JSON())
		},
	}
}

func newJobsCancel(o *env.Conn) *cobra.Command {
	var wait bool
	c := &cobra.Command{
		Use:   "cancel JOB",
		Short: "Ask a job to stop at its next safe point",
		Long: `Ask a job to stop at its next safe point. A replica that it has begun to make is removed again; once voters
have been exchanged it is too late, and the job goes on to its end. Its shards are whole either way. An operator of the
placement driver can be cancelled too; the driver may decide the same again, unless that part of it is paused
("shardctl balance pause").

With --wait it is followed until it has stopped. Exits with 0 if the job is or will be cancelled, 6 if it has ended in
another way before.`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			asJSON := o.JSON()
			id, err := input.ID("job", "j", args[0])
			if err != nil {
				return err
			}
			var j *sharddv1.Job
			if err := o.WithAdmin(c, func(ctx context.Context, a *admin.Client) (err error) {
				j, err = a.CancelJob(ctx, id)
				return err
			}); err != nil {
				return err
			}
			if wait && !admin.Ended(j) {
				err := Follow(o, c, id, j, asJSON)
				if cli.ExitCode(err) != cli.ExitCancelled {
					return tooLate(id, err)
				}
				return render.Writef(render.Messages(c, asJSON), "job %s was cancelled\n", render.JobName(id))
			}
			if asJSON {
				if err := cli.JSON(c.OutOrStdout(), ToJSON(j)); err != nil {
					return err
				}
			}
			if admin.Ended(j) && j.GetState() != admin.JobCancelled {
				return cli.Fail(cli.ExitConflict, "", "job %s has ended before: %s", render.JobName(id), j.GetState())
			}
			return render.Writef(render.Messages(c, asJSON), "job %s: %s\n", render.JobName(id), j.GetState())
		},
	}
	c.Flags().BoolVar(&wait, "wait", false, "follow the job until it has stopped")
	return c
}

// tooLate is the error for a job that ended by itself before the request to stop it took effect.
func tooLate(id uint64, err error) error {
	if err == nil {
		return cli.Fail(cli.ExitConflict, "", "job %s was done before it could be cancelled", render.JobName(id))
	}
	return err
}

// currentStep is the name of the step that a job is at, "" once it has ended.
func currentStep(j *sharddv1.Job) string {
	if admin.Ended(j) {
		return ""
	}
	for _, state := range []string{stepRunning, stepWaiting} {
		if i := slices.IndexFunc(j.GetSteps(), func(s *sharddv1.JobStep) bool { return s.GetState() == state }); i >= 0 {
			return j.GetSteps()[i].GetName()
		}
	}
	return ""
}

// States of a step.
const (
	stepWaiting = "waiting"
	stepRunning = "running"
)

// took is the time that a job ran; of a running job, the time until the node's answer.
func took(j *sharddv1.Job) time.Duration {
	end := cmp.Or(j.GetEndedUnixMs(), j.GetUpdatedUnixMs())
	if end <= j.GetStartedUnixMs() || j.GetStartedUnixMs() == 0 {
		return 0
	}
	return time.Duration(end-j.GetStartedUnixMs()) * time.Millisecond
}

// Result is the error that the end of a job means for the exit code, nil only if the job is done and found nothing wrong.
func Result(j *sharddv1.Job) error {
	name := render.JobName(j.GetJobId())
	switch {
	case j.GetState() == admin.JobCancelled:
		return cli.Fail(cli.ExitCancelled, "Its shards are whole; the same command begins again.",
			"job %s was cancelled%s", name, because(j.GetError()))
	case j.GetState() == admin.JobFailed:
		return cli.Fail(cli.ExitFailed, fmt.Sprintf("`shardctl jobs show %s` shows how far it came.", name),
			"job %s failed%s", name, because(j.GetError()))
	case j.GetState() == admin.JobDone && len(j.GetFindings()) > 0:
		return cli.Fail(cli.ExitUnhealthy, "Replace the replica that is wrong: `shardctl shards remove-replica`, then "+
			"`shardctl shards add-replica`.", "job %s found differences: %d", name, len(j.GetFindings()))
	case j.GetState() == admin.JobDone:
		return nil
	}
	return cli.Fail(cli.ExitFailed, "A newer shardctl may know it.", "job %s is in a state unknown here: %q", name,
		j.GetState())
}

func because(text string) string { return render.Either(text == "", "", ": "+strings.TrimSpace(text)) }

// Columns are the columns of "jobs list", and of the running jobs in "status".
var Columns = render.Columns[*sharddv1.Job]{
	{Header: "JOB", Value: func(j *sharddv1.Job) string { return render.JobName(j.GetJobId()) }},
	{Header: "WHAT", Value: func(j *sharddv1.Job) string { return render.JobTitle(j.GetSpec()) }},
	{Header: "BY", Value: func(j *sharddv1.Job) string { return askedBy(j.GetSpec()) }},
	{Header: "STATE", Value: jobState},
	{Header: "STEP", Value: func(j *sharddv1.Job) string { return cmp.Or(currentStep(j), "-") }},
	{Header: "STARTED", Value: func(j *sharddv1.Job) string { return render.LocalTime(j.GetStartedUnixMs()) }},
	{Header: "TOOK", Value: func(j *sharddv1.Job) string { return render.Clock(took(j)) }},
	{Header: "", Value: (*sharddv1.Job).GetError},
}

func jobState(j *sharddv1.Job) string {
	return j.GetState() + render.Either(len(j.GetFindings()) > 0, fmt.Sprintf(", %d findings", len(j.GetFindings())), "")
}

type numberedStep struct {
	*sharddv1.JobStep
	number int
}

func stepsOf(j *sharddv1.Job) (steps []numberedStep) {
	for i, s := range j.GetSteps() {
		steps = append(steps, numberedStep{s, i + 1})
	}
	return steps
}

func (s numberedStep) percentDone() string {
	p, ok := progress(s.JobStep)
	return render.Either(ok, fmt.Sprintf("%d %%", int(p*100)), "")
}

var stepColumns = render.Columns[numberedStep]{
	{Header: "STEP", Value: func(s numberedStep) string { return fmt.Sprint(s.number) }},
	{Header: "WHAT", Value: numberedStep.GetName},
	{Header: "STATE", Value: numberedStep.GetState},
	{Header: "DONE", Value: numberedStep.percentDone},
	{Header: "DETAIL", Value: func(s numberedStep) string { return figures(s.JobStep, true) }},
}
