package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/placement"
)

func newJobs(o *conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "jobs",
		Short: "Show, follow and cancel long work",
		Long: `Show, follow and cancel long work: moves of replicas, splits, merges, drains, verification; that of people and
that of the placement driver.

A job is kept by the cluster and goes on whoever watches. Jobs are named j1, j2 and so on; the plain number works too.`,
	}
	c.AddCommand(newJobsList(o), newJobsDescribe(o), newJobsWatch(o), newJobsCancel(o))
	return c
}

func newJobsList(o *conn) *cobra.Command {
	var running bool
	var limit uint32
	c := &cobra.Command{
		Use:   "list",
		Short: "List jobs, newest first",
		RunE: func(c *cobra.Command, _ []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			return o.withAdmin(c, func(ctx context.Context, a *admin.Client) error {
				jobs, err := a.ListJobs(ctx, running, limit)
				if err != nil {
					return err
				}
				if asJSON {
					return cli.JSON(c.OutOrStdout(), listOf(jobs, toJobJSON))
				}
				return jobTable(c, jobs)
			})
		},
	}
	c.Flags().BoolVar(&running, "running", false, "only jobs that have not ended")
	c.Flags().Uint32Var(&limit, "limit", 0, "list at most this many; 0 is 100")
	return c
}

func jobTable(c *cobra.Command, jobs []*sharddv1.Job) error {
	var rows [][]string
	for _, j := range jobs {
		state := j.GetState()
		if n := len(j.GetFindings()); n > 0 {
			state += fmt.Sprintf(", %d findings", n)
		}
		rows = append(rows, []string{jobName(j.GetJobId()), jobTitle(j.GetSpec()), askedBy(j.GetSpec()), state, orElse(currentStep(j), "-"),
			localTime(j.GetStartedUnixMs()), clockFace(took(j)), j.GetError()})
	}
	return cli.Table(c.OutOrStdout(), []string{"JOB", "WHAT", "BY", "STATE", "STEP", "STARTED", "TOOK", ""}, rows)
}

// askedBy is who asked for a job. Where that was not recorded it is user or driver; releases without a driver leave that
// empty too, and all their jobs are a user's.
func askedBy(s *sharddv1.JobSpec) string {
	return cli.Cut(orElse(s.GetAskedBy(), orElse(s.GetOrigin(), "user")), 40)
}

func newJobsDescribe(o *conn) *cobra.Command {
	return &cobra.Command{
		Use:   "describe JOB",
		Short: "Show one job with its steps as they stand",
		Args:  cobra.ExactArgs(1),
		RunE: o.about("job", "j", func(ctx context.Context, a *admin.Client, c *cobra.Command, id uint64, asJSON bool) error {
			j, err := a.GetJob(ctx, id)
			if err != nil {
				return err
			}
			if asJSON {
				return cli.JSON(c.OutOrStdout(), toJobJSON(j))
			}
			return describeJob(c, j)
		}),
	}
}

func describeJob(c *cobra.Command, j *sharddv1.Job) error {
	out := c.OutOrStdout()
	ended := ""
	if j.GetEndedUnixMs() != 0 {
		ended = localTime(j.GetEndedUnixMs())
	}
	if err := cli.Fields(out, "job", jobName(j.GetJobId()), "what", jobTitle(j.GetSpec()),
		"by", askedBy(j.GetSpec()), "why", j.GetSpec().GetReason(), "state", j.GetState(),
		"error", strings.TrimSpace(j.GetError()), "started", localTime(j.GetStartedUnixMs()), "ended", ended,
		"took", clockFace(took(j))); err != nil {
		return err
	}
	var rows [][]string
	for i, s := range j.GetSteps() {
		part := ""
		if p, ok := progress(s); ok {
			part = fmt.Sprintf("%d %%", int(p*100))
		}
		rows = append(rows, []string{fmt.Sprint(i + 1), s.GetName(), s.GetState(), part, figures(s, true)})
	}
	if len(rows) > 0 {
		fmt.Fprintln(out)
		if err := cli.Table(out, []string{"STEP", "WHAT", "STATE", "DONE", "DETAIL"}, rows); err != nil {
			return err
		}
	}
	if len(j.GetFindings()) > 0 {
		fmt.Fprintln(out, "\nfindings")
		for _, f := range j.GetFindings() {
			fmt.Fprintln(out, "  "+cli.Cut(f, 1<<16))
		}
	}
	return nil
}

func newJobsWatch(o *conn) *cobra.Command {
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
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			id, err := number("job", "j", args[0])
			if err != nil {
				return err
			}
			return o.withWatch(c, id, nil, asJSON)
		},
	}
}

func newJobsCancel(o *conn) *cobra.Command {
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
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			id, err := number("job", "j", args[0])
			if err != nil {
				return err
			}
			var j *sharddv1.Job
			if err := o.withAdmin(c, func(ctx context.Context, a *admin.Client) (err error) {
				j, err = a.CancelJob(ctx, id)
				return err
			}); err != nil {
				return err
			}
			if wait && !admin.Ended(j) {
				err := o.withWatch(c, id, j, asJSON)
				if cli.ExitCode(err) != cli.ExitCancelled {
					return tooLate(id, err)
				}
				_, err = fmt.Fprintf(messages(c, asJSON), "job %s was cancelled\n", jobName(id))
				return err
			}
			if asJSON {
				if err := cli.JSON(c.OutOrStdout(), toJobJSON(j)); err != nil {
					return err
				}
			}
			if admin.Ended(j) && j.GetState() != admin.JobCancelled {
				return cli.Fail(cli.ExitConflict, "", "job %s has ended before: %s", jobName(id), j.GetState())
			}
			_, err = fmt.Fprintf(messages(c, asJSON), "job %s: %s\n", jobName(id), j.GetState())
			return err
		},
	}
	c.Flags().BoolVar(&wait, "wait", false, "follow the job until it has stopped")
	return c
}

// tooLate is the error for a job that ended by itself before the request to stop it took effect.
func tooLate(id uint64, err error) error {
	if err == nil {
		return cli.Fail(cli.ExitConflict, "", "job %s was done before it could be cancelled", jobName(id))
	}
	return err
}

// messages returns the writer of text for people. It discards the text if the output is JSON, which must stay parsable.
func messages(c *cobra.Command, asJSON bool) io.Writer {
	if asJSON {
		return io.Discard
	}
	return c.OutOrStdout()
}

// jobFlags are the flags of every verb that begins a job.
type jobFlags struct {
	wait   bool
	dryRun bool
}

func (f *jobFlags) add(c *cobra.Command) {
	c.Flags().BoolVar(&f.wait, "wait", false, "follow the job to its end; Ctrl-C stops the following, not the job")
	c.Flags().BoolVar(&f.dryRun, "dry-run", false, "only print what would be done")
	c.MarkFlagsMutuallyExclusive("wait", "dry-run")
}

// jobHelp ends the help text of every verb that begins a job.
const jobHelp = `

The work is a job that the cluster goes on with by itself. Its id is printed; --wait follows it and exits with its
result: 0 done, 1 failed, 8 cancelled. A dry run exits with 6 if the job would be refused or would fail at once.`

// startJob begins a job and follows it or prints its id; with --dry-run it only prints the plan.
func (o *conn) startJob(c *cobra.Command, spec *sharddv1.JobSpec, f *jobFlags) error {
	asJSON, err := o.json()
	if err != nil {
		return err
	}
	var started *sharddv1.Job
	if err := o.withAdmin(c, func(ctx context.Context, a *admin.Client) (err error) {
		started, err = a.StartJob(ctx, spec, f.dryRun)
		return err
	}); err != nil {
		return err
	}
	out := c.OutOrStdout()
	switch {
	case f.dryRun && asJSON:
		return cmp.Or(cli.JSON(out, toJobJSON(started)), planFailure(started))
	case f.dryRun:
		return cmp.Or(printPlan(c, started), planFailure(started))
	case admin.Ended(started): // there was nothing to do, or the job cannot be done
		return endJob(c, started, asJSON)
	case f.wait:
		return o.withWatch(c, started.GetJobId(), started, asJSON)
	case asJSON:
		return cli.JSON(out, toJobJSON(started))
	}
	name := jobName(started.GetJobId())
	_, err = fmt.Fprintf(out, "job %s: %s\nIt goes on by itself; `shardctl jobs watch %[1]s` shows it.\n", name,
		jobTitle(started.GetSpec()))
	return err
}

// withWatch follows a job over a client of its own, which is not bound to the time-out of one call.
func (o *conn) withWatch(c *cobra.Command, id uint64, last *sharddv1.Job, asJSON bool) error {
	a, err := o.openAdmin()
	if err != nil {
		return o.explain(c.Context(), err)
	}
	defer a.Close()
	return o.explain(c.Context(), o.watchJob(c, a, id, last, asJSON))
}

// planFailure is the error of a dry run whose job would fail at once. What a job would only wait for is no error.
func planFailure(j *sharddv1.Job) error {
	for _, s := range j.GetSteps() {
		if s.GetName() == placement.StepBlocked && s.GetState() == placement.StepFailed.String() {
			return cli.Fail(cli.ExitConflict, "Nothing was started.", "%s would fail: %s", jobTitle(j.GetSpec()), s.GetDetail())
		}
	}
	return nil
}

// printPlan prints the steps that a job would take.
func printPlan(c *cobra.Command, j *sharddv1.Job) error {
	out := c.OutOrStdout()
	if len(j.GetSteps()) == 0 {
		_, err := fmt.Fprintf(out, "%s: nothing to do\n", jobTitle(j.GetSpec()))
		return err
	}
	if _, err := fmt.Fprintf(out, "%s, not started:\n\n", jobTitle(j.GetSpec())); err != nil {
		return err
	}
	var rows [][]string
	for i, s := range j.GetSteps() {
		rows = append(rows, []string{fmt.Sprint(i + 1), s.GetName(), figures(s, true)})
	}
	return cli.Table(out, []string{"STEP", "WHAT", "DETAIL"}, rows)
}

// jobJSON is a job in JSON output. Fields that its kind does not use are left out.
type jobJSON struct {
	ID             string     `json:"id,omitempty"` // none: a plan
	Kind           string     `json:"kind"`
	Shard          string     `json:"shard,omitempty"`
	From           string     `json:"from,omitempty"`
	To             string     `json:"to,omitempty"`
	Learner        bool       `json:"learner,omitempty"`
	Replicas       bool       `json:"replicas,omitempty"`
	BytesPerSecond uint64     `json:"bytes_per_second,omitempty"`
	Keys           []string   `json:"keys,omitempty"`
	Parts          uint32     `json:"parts,omitempty"`
	SplitBy        string     `json:"split_by,omitempty"`
	Start          string     `json:"start,omitempty"`
	End            string     `json:"end,omitempty"`
	Right          string     `json:"right,omitempty"`  // shard
	Origin         string     `json:"origin,omitempty"` // user or driver
	AskedBy        string     `json:"asked_by,omitempty"`
	Reason         string     `json:"reason,omitempty"`
	State          string     `json:"state,omitempty"`
	Error          string     `json:"error,omitempty"`
	Steps          []stepJSON `json:"steps"`
	Findings       []string   `json:"findings,omitempty"`
	Started        string     `json:"started,omitempty"` // RFC 3339, the clock of the node that runs the job
	Updated        string     `json:"updated,omitempty"`
	Ended          string     `json:"ended,omitempty"`
	Plain          plainJSON  `json:"plain,omitempty"`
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

func toJobJSON(j *sharddv1.Job) jobJSON {
	s := j.GetSpec()
	out := jobJSON{Kind: s.GetKind(), Learner: s.GetLearner(), Replicas: s.GetReplicas(),
		BytesPerSecond: s.GetBytesPerSecond(), Parts: s.GetParts(), SplitBy: s.GetSplitBy(), Start: userKey(s.GetStart()),
		End: userKey(s.GetEnd()), Origin: s.GetOrigin(), AskedBy: s.GetAskedBy(), Reason: s.GetReason(),
		State: j.GetState(), Error: j.GetError(), Steps: []stepJSON{},
		Findings: j.GetFindings(), Started: rfc3339(j.GetStartedUnixMs()), Updated: rfc3339(j.GetUpdatedUnixMs()),
		Ended: rfc3339(j.GetEndedUnixMs()), Plain: plainRange(s.GetStart(), s.GetEnd()).withList("keys", s.GetKeys())}
	if j.GetJobId() != 0 {
		out.ID = jobName(j.GetJobId())
	}
	if s.GetShardId() != 0 {
		out.Shard = shardName(s.GetShardId())
	}
	if s.GetFromNode() != 0 {
		out.From = nodeName(s.GetFromNode())
	}
	if s.GetToNode() != 0 {
		out.To = nodeName(s.GetToNode())
	}
	if s.GetRightShardId() != 0 {
		out.Right = shardName(s.GetRightShardId())
	}
	for _, k := range s.GetKeys() {
		out.Keys = append(out.Keys, userKey(k))
	}
	for _, p := range j.GetSteps() {
		out.Steps = append(out.Steps, stepJSON{Name: p.GetName(), State: p.GetState(), Detail: p.GetDetail(),
			BytesDone: p.GetBytesDone(), BytesTotal: p.GetBytesTotal(), BytesPerSecond: p.GetBytesPerSecond(),
			Lag: p.GetLag(), Done: p.GetDone(), Total: p.GetTotal()})
	}
	return out
}

func jobName(id uint64) string { return fmt.Sprintf("j%d", id) }

// jobTitle is what a job does, in a few words: "move s12 from n1 to n4".
func jobTitle(s *sharddv1.JobSpec) string {
	shard, from, to := shardName(s.GetShardId()), nodeName(s.GetFromNode()), nodeName(s.GetToNode())
	switch s.GetKind() {
	case admin.KindMove:
		return fmt.Sprintf("move %s from %s to %s", shard, from, to)
	case admin.KindAddReplica:
		if s.GetLearner() {
			return fmt.Sprintf("add a learner of %s on %s", shard, to)
		}
		return fmt.Sprintf("add a replica of %s on %s", shard, to)
	case admin.KindRemoveReplica:
		return fmt.Sprintf("remove the replica of %s from %s", shard, from)
	case admin.KindPromote:
		return fmt.Sprintf("promote the learner of %s on %s", shard, to)
	case admin.KindDrain:
		if s.GetReplicas() {
			return fmt.Sprintf("drain %s of leaderships and replicas", from)
		}
		return fmt.Sprintf("drain %s of leaderships", from)
	case admin.KindVerify:
		if s.GetShardId() == 0 {
			return "verify all shards"
		}
		return "verify " + shard
	case admin.KindSplit:
		return splitTitle(s)
	case admin.KindMerge:
		if s.GetRightShardId() == 0 {
			return "merge " + shard + " with its right neighbour"
		}
		return fmt.Sprintf("merge %s into %s", shardName(s.GetRightShardId()), shard)
	case admin.KindScatter:
		if s.GetShardId() != 0 {
			return "scatter " + shard
		}
		start, end := userKey(s.GetStart()), userEnd(s.GetEnd())
		if start == "" && end == "" {
			return "scatter all shards"
		}
		return fmt.Sprintf("scatter %s .. %s", orElse(start, "first"), orElse(end, "last"))
	case admin.KindDecommission:
		return "decommission " + from
	}
	return s.GetKind() // of a newer node
}

func splitTitle(s *sharddv1.JobSpec) string {
	title := "split"
	if s.GetShardId() != 0 {
		title += " " + shardName(s.GetShardId())
	}
	switch keys := s.GetKeys(); {
	case len(keys) == 1:
		return title + " at " + userKey(keys[0])
	case len(keys) > 1:
		return fmt.Sprintf("%s at %d keys, %s to %s", title, len(keys), userKey(keys[0]), userKey(keys[len(keys)-1]))
	}
	title += fmt.Sprintf(" in %d", max(s.GetParts(), 2))
	if by := s.GetSplitBy(); by != "" {
		title += " by " + by
	}
	return title
}

// currentStep is the name of the step that a job is at, "" once it has ended.
func currentStep(j *sharddv1.Job) string {
	if admin.Ended(j) {
		return ""
	}
	for _, s := range j.GetSteps() {
		if s.GetState() == stepRunning {
			return s.GetName()
		}
	}
	for _, s := range j.GetSteps() {
		if s.GetState() == stepWaiting {
			return s.GetName()
		}
	}
	return ""
}

// States of a step.
const (
	stepWaiting = "waiting"
	stepRunning = "running"
	stepFailed  = "failed"
)

// took is the time that a job ran; of a running job, the time until the node's answer.
func took(j *sharddv1.Job) time.Duration {
	end := j.GetEndedUnixMs()
	if end == 0 {
		end = j.GetUpdatedUnixMs()
	}
	if end <= j.GetStartedUnixMs() || j.GetStartedUnixMs() == 0 {
		return 0
	}
	return time.Duration(end-j.GetStartedUnixMs()) * time.Millisecond
}

// jobEnd is the error that the end of a job means for the exit code, nil only if the job is done and found nothing wrong.
func jobEnd(j *sharddv1.Job) error {
	name := jobName(j.GetJobId())
	switch {
	case j.GetState() == admin.JobCancelled:
		return cli.Fail(cli.ExitCancelled, "Its shards are whole; the same command begins again.",
			"job %s was cancelled%s", name, because(j.GetError()))
	case j.GetState() == admin.JobFailed:
		return cli.Fail(cli.ExitFailed, fmt.Sprintf("`shardctl jobs describe %s` shows how far it came.", name),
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

func because(text string) string {
	if text == "" {
		return ""
	}
	return ": " + strings.TrimSpace(text)
}
