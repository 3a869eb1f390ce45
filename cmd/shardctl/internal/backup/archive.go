package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/longjob"
)

// This file shows the archive of a continuous schedule and a standby, and promotes a standby.

// pointTime writes the time of a restore point so that --at reads it back.
func pointTime(ms int64) string { return time.UnixMilli(ms).UTC().Format(backup.TimeLayout) }

// continuousJobs returns the archive and the standby of a cluster, as jobs that do not end by themselves.
func continuousJobs(catalog *sharddv1.BackupCatalog, now time.Time) (jobs []backupJobJSON) {
	add := func(j backupJobJSON, timeline, momentMS uint64) {
		j.ID = backup.Timeline(timeline).String()
		if j.State == "starting" {
			momentMS = 0 // nothing can be restored without a base
		}
		if momentMS != 0 {
			j.Moment = pointTime(int64(momentMS))
		}
		if momentMS != 0 && j.State != "promoted" {
			j.LagMS = new(max(now.UnixMilli()-int64(momentMS), 0))
		}
		jobs = append(jobs, j)
	}
	if a := catalog.GetArchive(); a != nil {
		add(backupJobJSON{
			Kind: "archive", State: render.Either(a.Base == "", "starting", "running"), Error: a.Error, URL: a.Target.GetUrl(),
			RangeJSON: backupRangeJSON(a.Target), Schedule: a.Schedule, Base: a.Base, Warning: strings.Join(a.Warnings, "\n"),
			CheckedAt: render.Either(a.CheckedMs == 0, "", pointTime(int64(a.CheckedMs))),
		}, a.Timeline, a.MomentMs)
	}
	if s := catalog.GetStandby(); s.GetUrl() != "" {
		add(backupJobJSON{
			Kind: "standby", State: strings.ToLower(strings.TrimPrefix(s.Phase.String(), "STANDBY_PHASE_")), Error: s.Error, URL: s.Url,
			RangeJSON: backupRangeJSON(s), Base: s.BackupId, Progress: s.Progress,
			ProgressAt:         render.Either(s.ProgressMs == 0, "", pointTime(int64(s.ProgressMs))),
			PromotionRequested: s.Promote && s.Phase != sharddv1.StandbyPhase_STANDBY_PHASE_PROMOTED,
		}, s.Timeline, s.MomentMs)
	}
	return jobs
}

// describeContinuous returns the lines for one of continuousJobs.
func describeContinuous(j backupJobJSON) string {
	point := "no restore point yet"
	if j.LagMS != nil {
		point = fmt.Sprintf("%s, %s ago", j.Moment, render.Duration(render.Millis(uint64(*j.LagMS))))
	}
	var text string
	switch {
	case j.State == "starting":
		text = fmt.Sprintf("archive at %s: waiting for a backup of schedule %s, on which its restore points build", j.URL, j.Schedule)
	case j.Kind == "archive":
		text = fmt.Sprintf("archive at %s: the newest restore point is %s", j.URL, point)
		text += "\n  last complete check for lost files: " + cmp.Or(j.CheckedAt, "none yet")
	case j.State == "seeding":
		text = fmt.Sprintf("standby of %s: restoring backup %s; if that command has ended, run it again", j.URL, j.Base)
	case j.State == "promoted":
		text = fmt.Sprintf("standby of %s: promoted, at %s", j.URL, cmp.Or(j.Moment, "no restore point"))
	default:
		text = fmt.Sprintf("standby of %s: %s, at %s", j.URL, j.State, point)
	}
	if j.PromotionRequested {
		text += "\n  a promotion was requested, and goes on without its command"
	}
	if j.Progress != "" && j.State != "promoted" {
		text += fmt.Sprintf("\n  last progress: %s, at %s", j.Progress, j.ProgressAt)
	}
	if j.Warning != "" {
		text += strings.ReplaceAll("\n"+j.Warning, "\n", "\n  warning: ")
	}
	return text + render.Either(j.Error == "", "", "\n  error: "+j.Error)
}

type restorableJSON struct {
	Timeline   string `json:"timeline"`
	From       string `json:"from"`
	To         string `json:"to"`
	FirstRound uint64 `json:"first_round"`
	LastRound  uint64 `json:"last_round"`
	HasGaps    bool   `json:"has_gaps,omitempty"`
}

func toRestorableJSON(t *sharddv1.RestorableTimes) restorableJSON {
	return restorableJSON{t.Timeline, pointTime(t.FromMs), pointTime(t.ToMs), t.FirstRound, t.LastRound, t.HasGaps}
}

// describeRestorable returns the times that a list of backups can restore. It joins the spans that meet at a backup.
func describeRestorable(list []backupInfo) string {
	var spans []restorableJSON
	for _, b := range list {
		for _, span := range render.ListOf(b.Restorable, toRestorableJSON) {
			if i := slices.IndexFunc(spans, func(s restorableJSON) bool { return s.Timeline == span.Timeline && s.LastRound == span.FirstRound }); i >= 0 {
				spans[i].To, spans[i].LastRound, spans[i].HasGaps = span.To, span.LastRound, spans[i].HasGaps || span.HasGaps
			} else {
				spans = append(spans, span)
			}
		}
	}
	return render.Section("Times for `shardctl backup restore --at`", render.ListOf(spans, func(s restorableJSON) string {
		return fmt.Sprintf("%s to %s%s (timeline %s, rounds %d to %d)", s.From, s.To, render.Either(s.HasGaps, ", with gaps", ""),
			s.Timeline, s.FirstRound, s.LastRound)
	}))
}

type promotionJSON struct {
	URL        string `json:"url"`
	Moment     string `json:"moment,omitempty"`
	Consistent bool   `json:"consistent"`
	render.RangeJSON
	Keyspaces []restoredKeyspaceJSON `json:"keyspaces,omitempty"`
	Notes     []string               `json:"notes,omitempty"`
}

func newBackupPromote(o *env.Conn) *cobra.Command {
	var force, yes bool
	c := &cobra.Command{
		Use:   "promote",
		Short: "End a standby, and let clients write to it",
		Long: `End a standby, and let clients write to it. The standby first replays the newest restore point of its archive. It then
opens its keys for writes, and activates its keyspaces. A promotion cannot be undone, and goes on if you interrupt the
command.

Stop the source cluster or its clients first. The standby never gets the writes that the source takes afterwards.

If the archive cannot be read, or has newer rows in a timeline that the standby cannot follow, the command fails and says
which data the standby has. --force then promotes it with that data.

--force also gives up a standby whose restore has not finished. Transactions are torn if the standby is between
two restore points at that moment, and the command says so.`,
		Example: "  shardctl backup promote --endpoints standby1:7400",
		RunE: runBackupCall(o, func(ctx context.Context, c backupCall) error {
			catalog, err := c.admin.BackupStatus(ctx)
			if s := catalog.GetStandby(); s != nil && s.Phase != sharddv1.StandbyPhase_STANDBY_PHASE_PROMOTED && !yes {
				err = env.AskYesNo(c.Command, "Stop following "+s.Url+" for good, and let clients write?", "--yes")
			} else if s == nil && force && !yes && err == nil {
				err = env.AskYesNo(c.Command, "The cluster has no record of a standby. Open all its keys for writes anyway?", "--yes")
			}
			if err != nil {
				return err
			}
			s, err := promote(c, o, force)
			if err != nil {
				return err
			}
			out := promotionJSON{URL: s.Url, Consistent: s.Cut != 0 && s.Cut == s.Goal, RangeJSON: backupRangeJSON(s), Notes: s.Notes}
			text := "the keys are open for writes, but they are not a consistent state of the source"
			if out.Consistent {
				out.Moment = pointTime(int64(s.MomentMs))
				text = "the standby is promoted, and has the data of " + out.Moment
			}
			var lines string
			var inactive error
			out.Keyspaces, lines, inactive = describeKeyspaces(s.Keyspaces)
			return cmp.Or(c.print(out, "%s%s%s", text, lines, describeNotes(s.Notes)), inactive)
		}),
	}
	c.Flags().BoolVar(&force, "force", false, "do not read the archive, and promote the standby with the data that it has")
	c.Flags().BoolVar(&yes, "yes", false, "do not ask")
	return c
}

// promote shows the standby's progress while it waits.
func promote(c backupCall, o *env.Conn, force bool) (*sharddv1.ReplayState, error) {
	show, erase := c.liveProgress("promoting: waiting for the cluster")
	defer erase()
	defer longjob.Every(c.long, time.Second, func(ctx context.Context) {
		catalog, _ := c.admin.BackupStatus(ctx) // the last text stays
		if s := catalog.GetStandby(); s.GetProgress() != "" {
			show(0, 1, "promoting: the standby has "+s.Progress+render.Either(s.Error == "", "", "\nlast error: "+s.Error))
		}
	})()
	s, err := c.admin.Promote(c.long, force)
	err = o.Explain(c.long, err)
	if e, ok := errors.AsType[*cli.Error](err); ok && (e.Code == cli.ExitInterrupted || e.Code == cli.ExitTimeout) {
		e.Next = "The promotion goes on without this command, unless the archive cannot be read. " +
			"Keep clients away from the source until `shardctl backup status` shows the outcome."
	}
	return s, err
}

// describeKeyspaces returns a line for each restored keyspace, and an error if some are not active.
func describeKeyspaces(keyspaces []*sharddv1.KeyspaceInfo) (out []restoredKeyspaceJSON, lines string, _ error) {
	var inactive []string
	for _, k := range keyspaces {
		j := restoredKeyspaceJSON{Name: k.Name, Active: k.State == "active", Revision: k.Revision, Problem: k.Problem}
		if out = append(out, j); j.Active {
			lines += fmt.Sprintf("\nkeyspace %s is active at revision %d", k.Name, k.Revision)
		} else {
			lines, inactive = lines+fmt.Sprintf("\nkeyspace %s could not be activated: %s", k.Name, k.Problem), append(inactive, k.Name)
		}
	}
	if len(inactive) == 0 {
		return out, lines, nil
	}
	return out, lines, cli.Fail(cli.ExitFailed, "Do not repeat the restore. Fix the cause, and run `shardctl keyspace activate NAME`.",
		"all rows are restored, but these keyspaces could not be activated: %s", strings.Join(inactive, ", "))
}

func describeNotes(notes []string) (lines string) {
	for _, note := range notes {
		lines += "\nnote: " + note
	}
	return lines
}
