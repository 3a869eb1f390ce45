package backup

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/defaults"
)

func newBackupSchedule(o *env.Conn) *cobra.Command {
	c := &cobra.Command{Use: "schedule", Short: "Schedule regular backups and the deletion of old ones"}
	c.AddCommand(newScheduleSet(o), newScheduleList(o), newScheduleRemove(o))
	return c
}

type scheduleJSON struct {
	Name string `json:"name"`
	URL  string `json:"url"`
	render.RangeJSON
	Cron        string `json:"cron"`
	Rate        uint64 `json:"rate"`
	Incremental bool   `json:"incremental"`
	Continuous  bool   `json:"continuous,omitempty"`
	Encrypted   bool   `json:"encrypted,omitempty"`
	FullEveryMS uint64 `json:"full_every_ms"`
	Keep        uint32 `json:"keep"`
	KeepForMS   uint64 `json:"keep_for_ms"`
	Next        string `json:"next"`
	LastGood    string `json:"last_good,omitempty"`
	LastError   string `json:"last_error,omitempty"`
}

func toScheduleJSON(s *sharddv1.BackupSchedule) scheduleJSON {
	return scheduleJSON{
		Name: s.Name, URL: s.Spec.GetUrl(), RangeJSON: backupRangeJSON(s.Spec), Cron: s.Cron, Rate: s.Spec.GetRate(),
		Incremental: s.Spec.GetIncremental(), Continuous: s.Continuous, FullEveryMS: s.FullEveryMs, Keep: s.Keep, KeepForMS: s.KeepMs,
		Next: render.RFC3339(s.NextMs), LastGood: render.RFC3339(s.LastGoodMs), LastError: s.LastError, Encrypted: s.Spec.GetEncrypted(),
	}
}

func scheduleKeeps(s *sharddv1.BackupSchedule) string {
	if s.KeepMs == 0 {
		return fmt.Sprintf("newest %d", s.Keep)
	}
	return fmt.Sprintf("newest %d and last %s", s.Keep, render.Duration(render.Millis(s.KeepMs)))
}

// endsArchive reports whether a schedule replaces a continuous one whose timeline it does not continue.
func endsArchive(before *sharddv1.BackupCatalog, s *sharddv1.BackupSchedule) bool {
	return slices.ContainsFunc(before.GetSchedules(), func(old *sharddv1.BackupSchedule) bool {
		return old.Name == s.Name && old.Continuous && (!s.Continuous || old.Spec.Url != s.Spec.Url ||
			!slices.Equal(old.Spec.StartKey, s.Spec.StartKey) || !slices.Equal(old.Spec.EndKey, s.Spec.EndKey))
	})
}

func scheduleNext(s *sharddv1.BackupSchedule) string {
	if left := time.Until(time.UnixMilli(int64(s.NextMs))); left > 0 {
		return "in " + render.Duration(left)
	}
	return "now"
}

// keepForFlag is a Lifetime that may be 0.
type keepForFlag struct{ input.Lifetime }

// Set implements pflag.Value.
func (f *keepForFlag) Set(s string) error {
	if d, err := config.ParseDuration(s); err == nil && d == 0 {
		f.Lifetime = 0
		return nil
	}
	return f.Lifetime.Set(s)
}

func lifetimeMS(l input.Lifetime) uint64 { return uint64(time.Duration(l).Milliseconds()) }

// keepUnnamed gives a schedule the values of its old version for all flags that are not named.
func keepUnnamed(s, old *sharddv1.BackupSchedule, named func(flag string) bool) {
	for flag, keep := range map[string]func(){
		"cron":        func() { s.Cron = old.Cron },
		"continuous":  func() { s.Continuous = old.Continuous },
		"keep":        func() { s.Keep = old.Keep },
		"keep-for":    func() { s.KeepMs = old.KeepMs },
		"full-every":  func() { s.FullEveryMs = old.FullEveryMs },
		"incremental": func() { s.Spec.Incremental = old.Spec.Incremental },
		"rate":        func() { s.Spec.Rate = old.Spec.Rate },
	} {
		if !named(flag) {
			keep()
		}
	}
	if !slices.ContainsFunc([]string{"prefix", "start", "end", "keyspace"}, named) {
		s.Spec.StartKey, s.Spec.EndKey = old.Spec.StartKey, old.Spec.EndKey
	}
}

// checkEarlierBackups fails if the default limits of a new schedule could delete backups that an earlier one of its name has left.
func checkEarlierBackups(ctx context.Context, c backupCall, s *sharddv1.BackupSchedule) error {
	list, err := c.admin.ListBackups(ctx, s.Spec.Url)
	if err != nil {
		return err
	}
	list = slices.DeleteFunc(list, func(b backupInfo) bool { return b.Schedule != s.Name })
	if len(list) <= int(s.Keep) {
		return nil
	}
	return cli.Fail(cli.ExitUsage, "Give the limits with --keep or --keep-for.",
		"an earlier schedule %s has left %d backups at the URL, and the default limits could delete some: nothing was changed", s.Name, len(list))
}

func newScheduleSet(o *env.Conn) *cobra.Command {
	var f backupFlags
	var keepFor keepForFlag
	fullEvery := input.Lifetime(7 * 24 * time.Hour)
	s := &sharddv1.BackupSchedule{}
	c := &cobra.Command{
		Use:   "set NAME URL [KEY --prefix]",
		Short: "Add a schedule, or change the schedule with that name",
		Long: `Add a schedule, or change the schedule with that name. The defaults apply to a new schedule, and an existing one keeps
whatever you do not name. --continuous=false and --incremental=false turn those off, and --start= selects all keys again.

A backup starts at once if the schedule is new or its last backup failed. If neither day field of --cron is a plain *, a
day that matches either field counts. For example, "0 0 */2 * 1" runs on odd days and also on Mondays.

Hourly and after each backup, the schedule deletes its older backups, except for the newest --keep and any that are
younger than --keep-for. Without --keep-for, a backup with over twice the rows of every later one stays for seven days.
The schedule never deletes files that a retained backup needs, or backups that it did not create. After a failed or
cancelled backup, no backup expires until one succeeds, unless the destination is full.

With --continuous, the nodes also copy all changes to an archive at the URL, every few seconds. Any time since the oldest
retained backup can then be restored, and a second cluster can follow as a standby. A restore replays the changes since
the last backup before its time, so frequent backups make it faster. Only one schedule of a cluster can be continuous.`,
		Example: `  shardctl backup schedule set nightly s3://backups/prod --cron "30 2 * * *" --keep 14
  shardctl backup schedule set hourly s3://backups/prod --cron @hourly --incremental --keep-for 3d
  shardctl backup schedule set prod s3://backups/prod --cron @hourly --incremental --keep-for 7d --continuous`,
		Args: cobra.ExactArgs(2),
		RunE: runBackupCall(o, func(ctx context.Context, c backupCall) (err error) {
			s.Name, s.KeepMs, s.FullEveryMs = c.args[0], lifetimeMS(keepFor.Lifetime), lifetimeMS(fullEvery)
			if s.Spec, err = f.spec(c.args[1]); err != nil {
				return err
			}
			if err := f.checkKeyspace(ctx, c); err != nil {
				return err
			}
			before, err := c.admin.BackupStatus(ctx)
			if err != nil {
				return err
			}
			named := c.Flags().Changed
			old := slices.IndexFunc(before.GetSchedules(), func(old schedule) bool { return old.Name == s.Name })
			if old >= 0 {
				keepUnnamed(s, before.Schedules[old], named)
			} else if !named("keep") && !named("keep-for") {
				s.KeepMs = uint64(defaults.BackupKeepFor.Milliseconds())
				if err := checkEarlierBackups(ctx, c, s); err != nil {
					return err
				}
			}
			set, err := c.admin.SetBackupSchedule(ctx, s)
			if err != nil {
				return err
			}
			return c.print(toScheduleJSON(set), "schedule %s is set and keeps the %s; a backup begins %s\nkeys: %s%s\nNext: shardctl backup status",
				set.Name, scheduleKeeps(set), scheduleNext(set), backupRangeText(set.Spec), render.Either(endsArchive(before, set),
					"\nwarning: this ends the schedule's archive, so a standby that follows it must be built again", ""))
		}),
	}
	f.add(c, 2)
	fl := c.Flags()
	fl.StringVar(&s.Cron, "cron", "@daily", `backup times in UTC: five fields as in crontab, @hourly, @daily, @weekly or "@every 6h"`)
	fl.BoolVar(&s.Continuous, "continuous", false, "also copy all changes to the URL, so that any time between the backups can be restored")
	fl.Uint32Var(&s.Keep, "keep", 7, "keep this many backups, regardless of their age")
	fl.Var(&keepFor, "keep-for", "also keep all backups younger than this, such as 30d; 0 turns that off (default 7d, unless --keep is given)")
	fl.Lookup("keep-for").DefValue = "0" // the text above names the default
	fl.Var(&fullEvery, "full-every", "with --incremental, create a full backup when the last full backup is this old")
	return c
}

func newScheduleList(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Short:   "List the schedules, with the age of each one's last successful backup",
		Example: `  shardctl backup schedule list`,
		RunE: runBackupCall(o, func(ctx context.Context, c backupCall) error {
			catalog, err := c.admin.BackupStatus(ctx)
			if err != nil {
				return err
			}
			columns := scheduleColumns
			if slices.ContainsFunc(catalog.GetSchedules(), func(s schedule) bool { return s.Spec.GetEncrypted() }) {
				columns = slices.Concat(columns, encryptedColumn)
			}
			return printList(c, render.ListOf(catalog.GetSchedules(), toScheduleJSON), columns, catalog.GetSchedules(),
				"no schedules; `shardctl backup schedule set NAME URL` adds one",
				func(s schedule) string { return render.Either(s.LastError == "", "", s.Name+": "+s.LastError) })
		}),
	}
}

func newScheduleRemove(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "remove NAME",
		Short:   "Remove a schedule and keep its backups",
		Example: `  shardctl backup schedule remove nightly`,
		Args:    cobra.ExactArgs(1),
		RunE: runBackupCall(o, func(ctx context.Context, c backupCall) error {
			if err := c.admin.RemoveBackupSchedule(ctx, c.args[0]); err != nil {
				return err
			}
			return c.print(map[string]any{"name": c.args[0], "removed": true}, "schedule %s is removed; its backups are kept", c.args[0])
		}),
	}
}

type schedule = *sharddv1.BackupSchedule

var scheduleColumns = render.Columns[schedule]{
	{Header: "NAME", Value: schedule.GetName},
	{Header: "WHEN", Value: schedule.GetCron},
	{Header: "KIND", Value: func(s schedule) string {
		return backupKind(s.Spec.GetIncremental()) + render.Either(s.Continuous, ", continuous", "")
	}},
	{Header: "KEEPS", Value: scheduleKeeps},
	{Header: "LAST GOOD", Value: func(s schedule) string {
		return render.Either(s.LastGoodMs == 0, "never", render.Age(s.LastGoodMs, time.Now()))
	}},
	{Header: "NEXT", Value: scheduleNext},
	{Header: "KEYS", Value: func(s schedule) string { return backupRangeText(s.Spec) }},
	{Header: "URL", Value: func(s schedule) string { return s.Spec.GetUrl() }},
}

var encryptedColumn = render.Columns[schedule]{
	{Header: "ENCRYPTED", Value: func(s schedule) string { return render.Either(s.Spec.GetEncrypted(), "yes", "no") }},
}
