package backup

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

func newBackupRestore(o *env.Conn) *cobra.Command {
	var prefix, toPrefix, rate, keyspace, toKeyspace string
	var enc input.Encoding
	req := &sharddv1.RestoreRequest{}
	c := &cobra.Command{
		Use:   "restore URL [ID] [KEY --prefix]",
		Short: "Restore a backup into an empty cluster or under another prefix",
		Long: `Restore a backup into an empty cluster, or under another prefix of a cluster that has data. Without an ID, the command
restores the newest backup. If an archive at the URL has newer rows, it asks for --at or an ID instead. The nodes read the
backup directly. Rows keep their expiry times and get new, higher versions.

The target range must be empty, because a restore never overwrites a row. Clients can neither read nor write it
until the restore has finished. If the restore is interrupted, run the command again, and it resumes where it stopped. To
give it up, run "shardctl backup abandon".

At its end, the restore activates the keyspaces that it has restored. They continue at a much higher revision and
without their history. With --keyspace, it restores one keyspace from a backup of the cluster or of that keyspace.

If a keyspace of the backup exists already, the restore needs --replace-keyspaces or --keep-keyspaces. A keyspace that
is replaced serves its clients until the restored rows have passed a check, and then switches to them in one step. It
loses all writes since the backup. If the restore fails or is interrupted before that step, the keyspace stays as it is.

A backup of all keys also has the cluster's access document, placement rules and settings. --with-configuration applies
them. It fails before any change if the nodes cannot satisfy the rules, or if you would no longer be an admin. To get
the documents as text, use --dry-run -o json.

If the URL has an archive (see "shardctl backup schedule set --continuous"), --at restores the last restore point up to
a time. With --follow, the cluster becomes a standby: it goes on replaying the archive after the command has ended, and
rejects writes to the target until "shardctl backup promote".`,
		Example: `  shardctl backup restore s3://backups/prod --with-configuration
  shardctl backup restore nightly orders/ --prefix --to-prefix orders-monday/ --rate 32MiB
  shardctl backup restore nightly --keyspace prod --to-keyspace prod-monday
  shardctl backup restore nightly --keyspace prod --replace-keyspaces
  shardctl backup restore s3://backups/prod --at 2030-01-31T11:58:00Z --keyspace prod --replace-keyspaces
  shardctl backup restore s3://backups/prod --follow --endpoints standby1:7400`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(c *cobra.Command, args []string) (err error) {
			if req.Url = args[0]; len(args) > 1 {
				req.BackupId = args[1]
			}
			if err := backup.CheckURL(req.Url); err != nil {
				return cli.Usagef("%w", err)
			}
			if _, err := backup.ParseAt(req.At); err != nil && c.Flags().Changed("at") {
				return cli.Usagef("--at: %w", err)
			}
			if _, err := backup.ParseAt(req.BackupId); err == nil {
				return cli.Usagef("%s is not the ID of a backup: to restore that point of the archive, give it with --at", req.BackupId)
			}
			if req.Follow && req.At != "" && !regexp.MustCompile(`^(latest|[[:xdigit:]]{16})$`).MatchString(req.At) {
				return cli.Usagef("a standby follows the newest restore point, so with --follow, --at can only choose a timeline")
			}
			if req.Prefix, err = enc.Read(prefix); err != nil {
				return err
			}
			if to, err := enc.Read(toPrefix); err != nil {
				return err
			} else if c.Flags().Changed("to-prefix") {
				req.ToPrefix = append([]byte{}, to...)
			}
			if err := chooseKeyspace(c, req, keyspace, toKeyspace); err != nil {
				return err
			}
			if rate != "0" {
				if req.BytesPerSecond, err = input.RateFlag("rate", rate); err != nil {
					return err
				}
			}
			return runBackupCall(o, func(_ context.Context, c backupCall) error { return runRestore(c, o, req) })(c, args)
		},
	}
	fl := c.Flags()
	input.AddPrefix(c, &prefix, 1)
	fl.StringVar(&toPrefix, "to-prefix", "", "replace the prefix KEY with this text; without --prefix, prepend this text to each key")
	fl.StringVar(&req.At, "at", "", `restore the archive to a time such as 2030-01-31T11:58:00Z, to "latest", or to TIMELINE/ROUND`)
	fl.BoolVar(&req.Resume, "resume", false, "with --at, finish an interrupted replay even if its target is open; the target must not have been changed since")
	fl.BoolVar(&req.Follow, "follow", false, "make the cluster a standby that goes on replaying the archive")
	fl.StringVar(&keyspace, "keyspace", "", "restore only this keyspace")
	fl.StringVar(&toKeyspace, "to-keyspace", "", "give the keyspace of --keyspace this name (default: the name in the backup)")
	fl.BoolVar(&req.ReplaceKeyspaces, "replace-keyspaces", false, "replace the keyspaces that exist with those of the backup")
	fl.BoolVar(&req.KeepKeyspaces, "keep-keyspaces", false, "leave the keyspaces that exist as they are, and restore the rest")
	fl.BoolVar(&req.WithConfiguration, "with-configuration", false, "also apply the backup's access document, placement rules and cluster settings")
	fl.StringVar(&rate, "rate", "", "maximum bytes of rows per second, such as 32MiB (default: no limit)")
	fl.BoolVar(&req.DryRun, "dry-run", false, "check the target, and that the nodes find the files, but restore nothing")
	enc.Add(c)
	return c
}

// chooseKeyspace sets the prefixes of a request from --keyspace and --to-keyspace.
func chooseKeyspace(c *cobra.Command, req *sharddv1.RestoreRequest, from, to string) (err error) {
	renames := c.Flags().Changed("to-keyspace")
	switch chooses := c.Flags().Changed("keyspace"); {
	case !chooses && renames:
		return cli.Usagef("--to-keyspace needs --keyspace, which names the keyspace in the backup")
	case req.KeepKeyspaces && (chooses || req.ReplaceKeyspaces):
		return cli.Usagef("--keep-keyspaces cannot be combined with --keyspace or --replace-keyspaces")
	case !chooses:
		return nil
	case len(req.Prefix) > 0 || req.ToPrefix != nil:
		return cli.Usagef("give --keyspace, or --prefix and --to-prefix, but not both")
	}
	req.OnlyKeyspaces = true
	if req.Prefix, err = keyspacePrefix("keyspace", from); err == nil && renames {
		req.ToPrefix, err = keyspacePrefix("to-keyspace", to)
	}
	return err
}

type restoredKeyspaceJSON struct {
	Name     string `json:"name"`
	Active   bool   `json:"active"`
	Revision int64  `json:"revision,omitempty"`
	Problem  string `json:"problem,omitempty"`
}

type restoreJSON struct {
	Backup      string    `json:"backup"`
	Moment      time.Time `json:"moment"`
	DryRun      bool      `json:"dry_run"`
	Rows        uint64    `json:"rows"` // of a dry run: at most
	Bytes       uint64    `json:"bytes"`
	ResumedRows uint64    `json:"resumed_rows"`
	TookMS      int64     `json:"took_ms"`
	At          string    `json:"at,omitempty"` // the restore point; Moment is then its time
	Replayed    uint64    `json:"replayed_changes,omitempty"`
	Plan        []string  `json:"plan,omitempty"`
	render.RangeJSON
	Keyspaces []restoredKeyspaceJSON `json:"keyspaces,omitempty"`
	Replaced  []string               `json:"replaced_keyspaces,omitempty"`
	Kept      []string               `json:"kept_keyspaces,omitempty"`
	Notes     []string               `json:"notes,omitempty"`

	Changes       []string           `json:"configuration_changes,omitempty"`
	Configuration *configurationJSON `json:"configuration,omitempty"` // only of a dry run
}

type configurationJSON struct {
	Access   string                  `json:"access_document,omitempty"`
	Rules    string                  `json:"placement_rules,omitempty"`
	Settings *sharddv1.BalanceLimits `json:"settings,omitempty"`
}

func runRestore(c backupCall, o *env.Conn, req *sharddv1.RestoreRequest) error {
	var meter restoreMeter
	began := time.Now()
	show, erase := c.liveProgress(waitingForStorage)
	activating := false
	p, err := c.admin.Restore(c.long, req, func(p *sharddv1.RestoreResponse) {
		activating = activating || p.Phase == "activating"
		if p.Phase == "replaying" {
			show(uint32(p.Rounds), uint32(p.TotalRounds), meter.describe(p))
			return
		}
		show(uint32(100*p.Bytes/max(p.TotalBytes, 1)), 100, meter.describe(p))
	})
	if erase(); err != nil {
		return explainRestore(c, o, req, p, activating, err)
	}
	keyspace, _ := c.Flags().GetString("keyspace")
	empty := p.TotalRows == 0 || !req.DryRun && p.Rows == 0
	if p.At != "" { // the rows may have been written after the backup
		empty = !req.DryRun && !req.Follow && p.Rows+p.Changes == 0
	}
	if p.At != "" && len(req.Prefix) > 0 && !req.KeepKeyspaces && empty {
		return cli.Fail(cli.ExitNotFound, "Check --prefix and --at.", "no row begins with %s at that time", cli.Quote(req.Prefix))
	}
	if keyspace != "" && empty {
		return cli.Fail(cli.ExitNotFound, "Check --keyspace, and the ID of the backup.", "backup %s has no keyspace %s", p.BackupId, keyspace)
	}
	if len(req.Prefix) > 0 && !req.KeepKeyspaces && empty {
		return cli.Fail(cli.ExitNotFound, "Check --prefix, and the ID of the backup.", "backup %s has no row that begins with %s",
			p.BackupId, cli.Quote(req.Prefix))
	}
	took := time.Since(began)
	out := restoreJSON{
		Backup: p.BackupId, Moment: time.UnixMilli(p.MomentMs).UTC(), DryRun: req.DryRun, Rows: p.Rows, Bytes: p.Bytes,
		ResumedRows: p.ResumedRows, TookMS: took.Milliseconds(), RangeJSON: render.ToRangeJSON(p.Start, p.End),
		Kept: p.KeptKeyspaces, Notes: p.Notes, Changes: p.ConfigurationChanges, At: p.At, Replayed: p.Changes, Plan: p.Plan,
	}
	if saved := p.Configuration; saved != nil {
		out.Configuration = &configurationJSON{saved.AccessYaml, saved.RulesYaml, saved.Limits}
	}
	verb, rest := "restored", " in "+render.Duration(took)
	if req.DryRun {
		verb, rest, out.Rows, out.Bytes = "would restore up to", "", p.TotalRows, p.TotalBytes
	}
	if p.ResumedRows > 0 {
		rest += fmt.Sprintf("; an earlier run has restored %d of them", p.ResumedRows)
	}
	switch moment := pointTime(p.MomentMs); {
	case p.At == "":
	case req.DryRun:
		rest += fmt.Sprintf("\nwould replay %s of the archive, up to %s", base.Count(p.TotalRounds, "round"), moment)
		for _, line := range p.Plan {
			rest += "\nfound " + line
		}
	case req.Follow:
		rest += "\nthe cluster is a standby, and has the data of " + moment
	default:
		rest += fmt.Sprintf("\nreplayed %s of the archive; the data is that of %s", base.Count(p.Changes, "change"), moment)
	}
	for _, k := range p.ReplacedKeyspaces {
		out.Replaced = append(out.Replaced, k.Name)
		rest += fmt.Sprintf("\nkeyspace %s %s replaced at revision %d", k.Name, render.Either(req.DryRun, "would be", "was"), k.Revision)
	}
	for _, name := range p.KeptKeyspaces {
		rest += "\nkeyspace " + name + " is left as it is"
	}
	keyspaces, lines, inactive := describeKeyspaces(p.Keyspaces)
	out.Keyspaces, rest = keyspaces, rest+lines
	if req.WithConfiguration && len(p.ConfigurationChanges) == 0 {
		rest += "\nthe cluster has the configuration of the backup"
	} else if req.WithConfiguration {
		rest += "\nthe configuration " + render.Either(req.DryRun, "would change", "has changed") + ":\n  " +
			strings.Join(p.ConfigurationChanges, "\n  ")
	}
	rest += describeNotes(p.Notes)
	if req.Follow && !req.DryRun {
		rest += "\nNext: shardctl backup status"
	}
	err = c.print(out, "%s %s (%s) of backup %s into %s%s", verb, base.Count(out.Rows, "row"), cli.Bytes(out.Bytes), out.Backup,
		render.UserRange(p.Start, p.End), rest)
	switch {
	case inactive != nil:
		return inactive
	case keyspace != "" && !req.DryRun && !req.Follow && len(p.Keyspaces) == 0:
		return cli.Fail(cli.ExitFailed, "Run `shardctl keyspace delete NAME`, and restore a backup that covers the whole keyspace.",
			"keyspace %s was not activated: the backup covers only a part of it", keyspace)
	}
	return err
}

const abandonHint = "If `shardctl backup status` lists it, its keys stay closed until then, or until `shardctl backup abandon`."

const replacedOrNot = "Each keyspace is either replaced or as it was. " +
	"In `shardctl keyspace list`, a replaced one has a much higher revision."

// explainRestore says how to go on from the last progress, which may be nil. That progress does not show that no keyspace was
// replaced: the node may have gone on after it, and the client repeats a call whose stream has broken.
func explainRestore(c backupCall, o *env.Conn, req *sharddv1.RestoreRequest, p *sharddv1.RestoreResponse, activating bool, err error) error {
	err = o.Explain(c.long, err)
	switch e, ok := errors.AsType[*cli.Error](err); {
	case !ok || p == nil:
	case activating && req.ReplaceKeyspaces:
		e.Next = replacedOrNot + " Restore the others with --keyspace."
	case req.ReplaceKeyspaces && !req.DryRun && (p.Phase != "checking" || e.Code != cli.ExitConflict && e.Code != cli.ExitUsage):
		e.Next = strings.TrimSpace(e.Next + " " + replacedOrNot + " If none is replaced, run the same command with the ID " + p.BackupId +
			". Otherwise restore the others with --keyspace.")
	case activating:
		e.Next = "All rows are restored. Run `shardctl keyspace activate NAME` for each restored keyspace."
	case p.Phase == "checking" && e.Code == cli.ExitConflict && req.OnlyKeyspaces && !req.ReplaceKeyspaces:
		e.Next = "Replace the keyspace with --replace-keyspaces, or choose another name with --to-keyspace. " +
			"If an earlier restore of it was interrupted at its end, run `shardctl keyspace activate NAME`."
	case req.Follow && p.Phase == "replaying":
		e.Next = strings.TrimSpace(e.Next + " The standby goes on without this command: see `shardctl backup status`.")
	case req.Follow && p.Phase != "checking":
		e.Next = strings.TrimSpace(e.Next + " The standby is incomplete, and serves no clients. Run the same command to resume it, or " +
			"`shardctl backup promote --force` to give it up.")
	case p.Phase != "checking" && p.At != "":
		e.Next = strings.TrimSpace(fmt.Sprintf("%s The restore is incomplete. To resume it, run the same command with the ID %s and "+
			"--at %s --resume. %s", e.Next, p.BackupId, p.At, abandonHint))
	case p.Phase != "checking":
		e.Next = strings.TrimSpace(fmt.Sprintf("%s The restore is incomplete (%d of %d rows). To resume it, run the same command with "+
			"the ID %s. %s", e.Next, p.Rows, p.TotalRows, p.BackupId, abandonHint))
	}
	return err
}

// restoreMeter works out the rate of a restore.
type restoreMeter struct {
	since time.Time // of the first report of ingestion
	first uint64    // the bytes then
}

func (m *restoreMeter) describe(p *sharddv1.RestoreResponse) string {
	line := fmt.Sprintf("backup %s: %s, %s of %s", p.BackupId, p.Phase, cli.Bytes(p.Bytes), cli.Bytes(p.TotalBytes))
	switch {
	case p.Phase == "replaying":
		line = fmt.Sprintf("archive: replaying, %d of %s", p.Rounds, base.Count(p.TotalRounds, "round"))
	case p.Phase != "ingesting":
	case m.since.IsZero():
		m.since, m.first = time.Now(), p.Bytes
	case p.Bytes > m.first+1<<20 && p.Bytes < p.TotalBytes: // a tiny shard tells nothing of the rate
		rate := float64(p.Bytes-m.first) / time.Since(m.since).Seconds()
		line += fmt.Sprintf(", %s/s, %s left", cli.Bytes(uint64(rate)), render.Duration(time.Duration(float64(p.TotalBytes-p.Bytes)/rate+1)*time.Second))
	}
	if p.Detail != "" {
		line += "\ntrying again: " + p.Detail
	}
	return line
}
