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
		Short: "List, follow and cancel long-running jobs",
		Long: `List, follow and cancel jobs. A job is a long-running operation such as a replica move, split, merge, drain or
verification. Both users and the placement driver start jobs.

A job runs in the cluster and continues when shardctl exits. Jobs are named j1, j2 and so on, and you may omit the
letter.`,
	}
	c.AddCommand(newJobsList(o), newJobsShow(o), newJobsWatch(o), newJobsCancel(o))
	return c
}

func newJobsList(o *env.Conn) *cobra.Command {
	var running bool
	var limit uint32
	c := &cobra.Command{
		Use:     "list",
		Short:   "List jobs, newest first",
		Example: `  shardctl jobs list --running`,
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			jobs, err := a.ListJobs(ctx, running, limit)
			if err != nil {
				return err
			}
			return render.PrintList(c, o.JSON(), jobs, ToJSON, Columns)
		}),
	}
	c.Flags().BoolVar(&running, "running", false, "list only jobs that have not ended")
	c.Flags().Uint32Var(&limit, "limit", 0, "maximum number of jobs to list; 0 means 100")
	return c
}

// askedBy returns who started a job. If no name was recorded, it returns "user" or "driver". A stored job that has
// neither came from a user.
func askedBy(s *sharddv1.JobSpec) string {
	return cli.Truncate(cmp.Or(s.GetAskedBy(), s.GetOrigin(), "user"), 40)
}

func newJobsShow(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "show JOB",
		Short:   "Show a job and the state of its steps",
		Example: `  shardctl jobs show j9`,
		Args:    cobra.ExactArgs(1),
		RunE: o.RunOnID("job", "j", func(ctx context.Context, a *admin.Client, c *cobra.Command, id uint64, asJSON bool) error {
			j, err := a.GetJob(ctx, id)
			if err != nil {
				return err
			}
			return render.Print(c, asJSON, ToJSON(j), nil, describeJob(j))
		}),
	}
}

func describeJob(j *sharddv1.Job) string {
	ended := render.Either(j.GetEndedUnixMs() == 0, "", render.LocalTime(j.GetEndedUnixMs()))
	return cli.Fields("job", render.JobName(j.GetJobId()), "what", render.JobTitle(j.GetSpec()),
		"by", askedBy(j.GetSpec()), "why", j.GetSpec().GetReason(), "state", j.GetState(),
		"error", strings.TrimSpace(j.GetError()), "started", render.LocalTime(j.GetStartedUnixMs()), "ended", ended,
		"took", render.Clock(took(j))) + stepColumns.Section(stepsOf(j)) + render.Section("findings", j.GetFindings())
}

func newJobsWatch(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "watch JOB",
		Short: "Follow a job until it ends",
		Long: `Follow a job until it ends. On a terminal the command draws progress bars. Otherwise it prints a line for each change.
With -o json it prints only the finished job.

If nodes stop responding, the command retries for a minute, or until --timeout if you pass it. Ctrl-C stops the command
but not the job. The exit code is 0 if the job is done, 1 if it failed, 4 if a verification found differences, and 8 if
the job was cancelled.`,
		Example: `  shardctl jobs watch j9`,
		Args:    cobra.ExactArgs(1),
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
		Short: "Cancel a job at its next safe point",
		Long: `Cancel a job at its next safe point. The job removes any replica that it has started to create. If the job has already
changed the voters, it is too late to cancel and the job finishes. In both cases its shards stay intact. If you cancel a
job of the placement driver, the driver may start the same job again unless you run "shardctl balance pause".

The exit code is 0 if the job is or will be cancelled, and 6 if it had already ended in another way.`,
		Example: `  shardctl jobs cancel j9 --wait`,
		Args:    cobra.ExactArgs(1),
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
			if admin.Ended(j) && j.GetState() != admin.JobCancelled {
				err := cli.Fail(cli.ExitConflict, "", "job %s has already ended: %s", render.JobName(id), j.GetState())
				return render.Print(c, asJSON, ToJSON(j), err, "")
			}
			return render.Printf(c, asJSON, ToJSON(j), "job %s: %s\n", render.JobName(id), j.GetState())
		},
	}
	c.Flags().BoolVar(&wait, "wait", false, "wait until the job has stopped")
	return c
}

// tooLate is the error for a job that ended by itself before the request to stop it took effect.
func tooLate(id uint64, err error) error {
	if err == nil {
		return cli.Fail(cli.ExitConflict, "", "job %s was done before it could be cancelled", render.JobName(id))
	}
	return err
}

// currentStep returns the name of the job's current step, or "" if the job has ended.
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

// took returns how long a job ran. For a running job, that is the time until the node's last response.
func took(j *sharddv1.Job) time.Duration {
	end := cmp.Or(j.GetEndedUnixMs(), j.GetUpdatedUnixMs())
	if end <= j.GetStartedUnixMs() || j.GetStartedUnixMs() == 0 {
		return 0
	}
	return time.Duration(end-j.GetStartedUnixMs()) * time.Millisecond
}

// Result returns the error with the exit code for a finished job. It returns nil only if the job is done and has no findings.
func Result(j *sharddv1.Job) error {
	name := render.JobName(j.GetJobId())
	switch {
	case j.GetState() == admin.JobCancelled:
		return cli.Fail(cli.ExitCancelled, "The job's shards are intact. Repeat the command to start again.",
			"job %s was cancelled%s", name, because(j.GetError()))
	case j.GetState() == admin.JobFailed:
		return cli.Fail(cli.ExitFailed, fmt.Sprintf("`shardctl jobs show %s` shows which step failed.", name),
			"job %s failed%s", name, because(j.GetError()))
	case j.GetState() == admin.JobDone && len(j.GetFindings()) > 0:
		return verifyResult(name, j.GetFindings())
	case j.GetState() == admin.JobDone:
		return nil
	}
	return cli.Fail(cli.ExitFailed, "The cluster may run a newer release. Upgrade shardctl.", "job %s has the unknown state %q", name,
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

// JSON is a job in JSON output. Fields that its kind does not use are omitted.
type JSON struct {
	ID             string           `json:"id,omitempty"` // none: a plan
	Kind           string           `json:"kind"`
	Shard          string           `json:"shard,omitempty"`
	From           string           `json:"from,omitempty"`
	To             string           `json:"to,omitempty"`
	Learner        bool             `json:"learner,omitempty"`
	Replicas       bool             `json:"replicas,omitempty"`
	BytesPerSecond uint64           `json:"bytes_per_second,omitempty"`
	Keys           []string         `json:"keys,omitempty"`
	Parts          uint32           `json:"parts,omitempty"`
	SplitBy        string           `json:"split_by,omitempty"`
	Start          string           `json:"start,omitempty"`
	End            string           `json:"end,omitempty"`
	Right          string           `json:"right,omitempty"`  // shard
	Origin         string           `json:"origin,omitempty"` // user or driver
	AskedBy        string           `json:"asked_by,omitempty"`
	Reason         string           `json:"reason,omitempty"`
	State          string           `json:"state,omitempty"`
	Error          string           `json:"error,omitempty"`
	Steps          []stepJSON       `json:"steps"`
	Findings       []string         `json:"findings,omitempty"`
	Started        string           `json:"started,omitempty"` // RFC 3339, the clock of the node that runs the job
	Updated        string           `json:"updated,omitempty"`
	Ended          string           `json:"ended,omitempty"`
	Plain          render.PlainJSON `json:"plain,omitempty"`
}

type stepJSON struct {
	Name           string `json:"name"`
	State          string `json:"state,omitempty"`
	Detail         string `json:"detail,omitempty"`
	BytesDone      uint64 `json:"bytes_done,omitempty"`
	BytesTotal     uint64 `json:"bytes_total,omitempty"`
	BytesPerSecond uint64 `json:"bytes_per_second,omitempty"`
	Lag            uint64 `json:"lag,omitempty"` // entries
	Done           uint64 `json:"done,omitempty"`
	Total          uint64 `json:"total,omitempty"`
}

func ToJSON(j *sharddv1.Job) JSON {
	s := j.GetSpec()
	out := JSON{Kind: s.GetKind(), Learner: s.GetLearner(), Replicas: s.GetReplicas(),
		BytesPerSecond: s.GetBytesPerSecond(), Parts: s.GetParts(), SplitBy: s.GetSplitBy(), Start: render.UserKey(s.GetStart()),
		End: render.UserKey(s.GetEnd()), Origin: s.GetOrigin(), AskedBy: s.GetAskedBy(), Reason: s.GetReason(),
		State: j.GetState(), Error: j.GetError(), Steps: []stepJSON{},
		Findings: j.GetFindings(), Started: render.RFC3339(j.GetStartedUnixMs()), Updated: render.RFC3339(j.GetUpdatedUnixMs()),
		Ended: render.RFC3339(j.GetEndedUnixMs()), Plain: render.PlainRange(s.GetStart(), s.GetEnd()).WithList("keys", s.GetKeys())}
	out.ID = render.Optional(j.GetJobId(), render.JobName)
	out.Shard = render.Optional(s.GetShardId(), render.ShardName)
	out.From = render.Optional(s.GetFromNode(), render.NodeName)
	out.To = render.Optional(s.GetToNode(), render.NodeName)
	out.Right = render.Optional(s.GetRightShardId(), render.ShardName)
	out.Keys = render.ListOf(s.GetKeys(), render.UserKey)
	for _, p := range j.GetSteps() {
		out.Steps = append(out.Steps, stepJSON{Name: p.GetName(), State: p.GetState(), Detail: p.GetDetail(),
			BytesDone: p.GetBytesDone(), BytesTotal: p.GetBytesTotal(), BytesPerSecond: p.GetBytesPerSecond(),
			Lag: p.GetLag(), Done: p.GetDone(), Total: p.GetTotal()})
	}
	return out
}
