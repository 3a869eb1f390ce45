package jobs

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

// jobView shows the state of a job. trouble says why the last request failed, and is empty if it succeeded.
type jobView interface {
	show(j *sharddv1.Job, elapsed time.Duration, trouble string) error
}

// follow shows a job until it ends, and returns its last state. last is its state so far, or nil. It fails as env.Poll does.
func follow(ctx context.Context, get func(context.Context) (*sharddv1.Job, error), view jobView, last *sharddv1.Job) (*sharddv1.Job, error) {
	first, base := time.Now(), took(last) // base is how long the job had run at the first look
	err := env.Poll(ctx, get, func(j *sharddv1.Job, trouble string) (bool, error) {
		if trouble == "" {
			if last == nil {
				base = took(j)
			}
			last = j
		}
		switch {
		case last == nil:
			return false, nil
		case admin.Ended(last):
			return true, view.show(last, took(last), trouble)
		}
		return false, view.show(last, base+time.Since(first), trouble)
	})
	return last, err
}

// barsView redraws the job in place on a terminal.
type barsView struct {
	screen *cli.Screen
	drawing
}

func (v *barsView) show(j *sharddv1.Job, elapsed time.Duration, trouble string) error {
	return v.screen.Draw(v.lines(j, elapsed, trouble, v.screen.Width()))
}

// linesView writes a line per change.
type linesView struct {
	w       io.Writer
	last    *sharddv1.Job
	trouble bool
}

func (v *linesView) show(j *sharddv1.Job, elapsed time.Duration, trouble string) error {
	lines := jobLines(v.last, j, elapsed)
	if trouble != "" && !v.trouble { // print this once, not after every request
		lines = append(lines, render.JobName(j.GetJobId())+" "+render.Clock(elapsed)+"  "+trouble)
	}
	v.last, v.trouble = j, trouble != ""
	return render.Write(v.w, strings.Join(append(lines, ""), "\n"))
}

// newView draws bars on a terminal, and prints lines elsewhere.
func newView(w io.Writer) jobView {
	if s := cli.NewScreen(w); s != nil {
		return &barsView{screen: s}
	}
	return &linesView{w: w}
}

// watchJob follows a job, prints the result and returns the error with its exit code.
func watchJob(ctx context.Context, o *env.Conn, c *cobra.Command, a *admin.Client, id uint64, last *sharddv1.Job, asJSON bool) error {
	j, err := awaitJob(ctx, o, c, a, id, last, render.Messages(c, asJSON))
	if err != nil {
		return err
	}
	return PrintResult(c, j, asJSON)
}

// awaitJob shows the progress of a job on w, and returns the job once it has ended.
func awaitJob(ctx context.Context, o *env.Conn, c *cobra.Command, a *admin.Client, id uint64, last *sharddv1.Job, w io.Writer) (
	*sharddv1.Job, error) {
	get := func(ctx context.Context) (*sharddv1.Job, error) { return a.GetJob(ctx, id) }
	j, err := follow(ctx, get, newView(w), last)
	name := render.JobName(id)
	switch {
	case c.Context().Err() != nil:
		return nil, cli.Fail(cli.ExitInterrupted, fmt.Sprintf("The job continues. `shardctl jobs watch %s` shows it, and `shardctl jobs "+
			"cancel %[1]s` cancels it.", name), "no longer watching job %s", name)
	case j == nil && ctx.Err() != nil && len(o.ReachableNodes()) == 0: // no node has confirmed that the job exists
		return nil, o.Unreachable(fmt.Errorf("no node has reported on job %s for %s", name, o.Timeout))
	case errors.Is(err, context.DeadlineExceeded) && ctx.Err() != nil:
		return nil, cli.Fail(cli.ExitTimeout, fmt.Sprintf("The job continues. `shardctl jobs watch %s` shows it. To wait longer, raise "+
			"--timeout.", name), "job %s had not ended after %s", name, o.Timeout)
	case err != nil && env.Retryable(err):
		return nil, cli.Fail(cli.ExitUnreachable, fmt.Sprintf("The job continues when a majority of the nodes is running. Run `shardctl "+
			"health`, and then `shardctl jobs watch %s`.", name), "no node has reported on job %s for %s: %w", name, env.MaxSilence, err)
	}
	return j, err
}

// PrintResult prints a finished job, and returns the same error as Result.
func PrintResult(c *cobra.Command, j *sharddv1.Job, asJSON bool) error {
	if err := Result(j); err != nil {
		return render.Print(c, asJSON, ToJSON(j), err, "")
	}
	return render.Printf(c, asJSON, ToJSON(j), "job %s done in %s: %s\n", render.JobName(j.GetJobId()), render.Clock(took(j)),
		render.JobTitle(j.GetSpec()))
}

// drawing holds the state between two redraws of a job. Some steps report only a replica's lag, and their bar compares the lag
// with the largest lag seen so far.
type drawing struct {
	farthest map[string]uint64 // entries, by step
}

// lines returns the job as a block for a terminal of width columns: a title, a line per step with its bar and figures,
// and trouble, if there is any.
func (d *drawing) lines(j *sharddv1.Job, elapsed time.Duration, trouble string, width int) []string {
	head := fmt.Sprintf("%s  %s: %s", render.JobName(j.GetJobId()), render.JobTitle(j.GetSpec()), j.GetState())
	lines := []string{head + "  " + render.Clock(elapsed)}
	nameWidth, stateWidth := 0, 0
	for _, s := range j.GetSteps() {
		nameWidth = max(nameWidth, utf8.RuneCountInString(s.GetName()))
		stateWidth = max(stateWidth, len(s.GetState()))
	}
	nameWidth = min(nameWidth, max(10, width/2-stateWidth))
	for _, s := range j.GetSteps() {
		line := fmt.Sprintf("  %s  %-*s", render.Pad(s.GetName(), nameWidth), stateWidth, s.GetState())
		if part, ok := d.progress(s); ok {
			if cells := barCells(width - len(line)); cells > 0 {
				line += "  " + render.Bar(part, cells)
			}
			line += fmt.Sprintf("  %3d %%", int(part*100))
		}
		text := figures(s, true)
		if utf8.RuneCountInString(line+"  "+text) > width {
			text = figures(s, false)
		}
		lines = append(lines, line+"  "+text)
	}
	for _, f := range j.GetFindings() {
		lines = append(lines, "  "+f)
	}
	if trouble != "" {
		lines = append(lines, "  "+trouble)
	}
	for i, l := range lines {
		lines[i] = cli.Truncate(l, width)
	}
	return lines
}

func (d *drawing) progress(s *sharddv1.JobStep) (part float64, ok bool) {
	lag := s.GetLag()
	if part, ok = progress(s); ok || lag == 0 || s.GetState() != stepRunning {
		return part, ok
	}
	if d.farthest == nil {
		d.farthest = map[string]uint64{}
	}
	d.farthest[s.GetName()] = max(d.farthest[s.GetName()], lag)
	return 1 - float64(lag)/float64(d.farthest[s.GetName()]), true
}

// progress is the part of a step that is done, if the step says so. A total that was an estimate may be exceeded.
func progress(s *sharddv1.JobStep) (part float64, ok bool) {
	if s.GetState() == stepWaiting {
		return 0, false
	}
	done, total := s.GetBytesDone(), s.GetBytesTotal()
	if total == 0 {
		done, total = s.GetDone(), s.GetTotal()
	}
	if total == 0 {
		return 0, false
	}
	return min(float64(done)/float64(total), 1), true
}

// barCells returns the length of a progress bar if left columns are free. The numbers beside the bar have priority.
func barCells(left int) int {
	const figuresWidth = 50
	switch {
	case left >= figuresWidth+24:
		return 20
	case left >= figuresWidth:
		return 10
	}
	return 0
}

// figures returns the numbers and the detail of a step. With timeLeft they include the time that the remaining bytes take
// at the present rate.
func figures(s *sharddv1.JobStep, timeLeft bool) string {
	var parts []string
	running := s.GetState() == stepRunning
	switch done, total, rate := s.GetBytesDone(), s.GetBytesTotal(), s.GetBytesPerSecond(); {
	case s.GetState() == stepWaiting && total > 0:
		parts = append(parts, "about "+cli.Bytes(total))
	case running && total > 0:
		parts = append(parts, render.PartOf(done, total))
		if rate > 0 {
			parts = append(parts, cli.Bytes(rate)+"/s")
		}
		if rate > 0 && total > done && timeLeft {
			parts = append(parts, render.Clock(time.Duration(float64(total-done)/float64(rate)*float64(time.Second)))+" left")
		}
	case done > 0:
		parts = append(parts, cli.Bytes(done))
		if rate > 0 {
			parts = append(parts, cli.Bytes(rate)+"/s")
		}
	}
	if s.GetTotal() > 0 {
		parts = append(parts, fmt.Sprintf("%d of %d", s.GetDone(), s.GetTotal()))
	}
	if running && s.GetLag() > 0 {
		parts = append(parts, fmt.Sprintf("%d entries behind", s.GetLag()))
	}
	if d := strings.TrimSpace(s.GetDetail()); d != "" {
		parts = append(parts, d)
	}
	return strings.Join(parts, ", ")
}

// jobLines returns a line for each change between two states of a job. Within a step, it reports only every 10 % of progress, to
// keep logs short.
func jobLines(before, now *sharddv1.Job, elapsed time.Duration) []string {
	var lines []string
	add := func(format string, args ...any) {
		text := fmt.Sprintf("%s %s  ", render.JobName(now.GetJobId()), render.Clock(elapsed)) + fmt.Sprintf(format, args...)
		lines = append(lines, render.Printable(text))
	}
	if before == nil {
		add("%s: %s", render.JobTitle(now.GetSpec()), now.GetState())
	}
	for i, s := range now.GetSteps() {
		var last *sharddv1.JobStep
		if before != nil && i < len(before.GetSteps()) && before.GetSteps()[i].GetName() == s.GetName() {
			last = before.GetSteps()[i]
		}
		if !worthALine(last, s) {
			continue
		}
		text := s.GetName() + ": " + s.GetState()
		if f := figures(s, true); f != "" {
			text += ", " + f
		}
		add("%s", text)
	}
	known := len(before.GetFindings())
	for _, f := range now.GetFindings()[min(known, len(now.GetFindings())):] {
		add("%s", f)
	}
	if before != nil && before.GetState() != now.GetState() && !admin.Ended(now) {
		add("%s: %s", render.JobTitle(now.GetSpec()), now.GetState())
	}
	return lines
}

func worthALine(last, s *sharddv1.JobStep) bool {
	if last == nil {
		return s.GetState() != stepWaiting
	}
	if last.GetState() != s.GetState() || last.GetDetail() != s.GetDetail() {
		return true
	}
	a, _ := progress(last)
	b, _ := progress(s)
	return int(a*10) != int(b*10)
}
