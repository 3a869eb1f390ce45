package backup

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/internal/cli"
)

func newBackupRestore(o *env.Conn) *cobra.Command {
	var prefix, toPrefix, rate string
	var enc input.Encoding
	req := &sharddv1.RestoreRequest{}
	c := &cobra.Command{
		Use:   "restore URL [ID] [KEY --prefix]",
		Short: "Restore a backup into an empty cluster or under another prefix",
		Long: `Restore a backup into an empty cluster, or under another prefix of a cluster that has data. Without an ID, the command
restores the newest backup. The nodes read the backup directly. Rows keep their expiry times and get new, higher
versions.

The target range must be empty, because a restore never overwrites a row. Rows appear shard by shard, so programs
should not use the target range until the command has finished. If the restore is interrupted, run the command again,
and it resumes where it stopped.`,
		Example: `  shardctl backup restore s3://backups/prod
  shardctl backup restore nightly orders/ --prefix --to-prefix orders-monday/ --rate 32MiB`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(c *cobra.Command, args []string) (err error) {
			if req.Url = args[0]; len(args) > 1 {
				req.BackupId = args[1]
			}
			if err := backup.CheckURL(req.Url); err != nil {
				return cli.Usagef("%w", err)
			}
			if req.Prefix, err = enc.Read(prefix); err != nil {
				return err
			}
			if to, err := enc.Read(toPrefix); err != nil {
				return err
			} else if c.Flags().Changed("to-prefix") {
				req.ToPrefix = append([]byte{}, to...)
			}
			if rate != "0" {
				if req.BytesPerSecond, err = input.BytesFlag("rate", strings.TrimSuffix(rate, "/s")); err != nil {
					return err
				}
			}
			return runBackupCall(o, func(_ context.Context, c backupCall) error { return runRestore(c, o, req) })(c, args)
		},
	}
	fl := c.Flags()
	input.AddPrefix(c, &prefix, 1)
	fl.StringVar(&toPrefix, "to-prefix", "", "replace the prefix KEY with this text; without --prefix, prepend this text to each key")
	fl.StringVar(&rate, "rate", "", "maximum bytes of rows per second, such as 32MiB (default: no limit)")
	fl.BoolVar(&req.DryRun, "dry-run", false, "check the manifest and that the target is empty, but restore nothing")
	enc.Add(c)
	return c
}

type restoreJSON struct {
	Backup      string    `json:"backup"`
	Moment      time.Time `json:"moment"`
	DryRun      bool      `json:"dry_run"`
	Rows        uint64    `json:"rows"` // of a dry run: at most
	Bytes       uint64    `json:"bytes"`
	ResumedRows uint64    `json:"resumed_rows"`
	TookMS      int64     `json:"took_ms"`
	render.RangeJSON
}

func runRestore(c backupCall, o *env.Conn, req *sharddv1.RestoreRequest) error {
	var meter restoreMeter
	began := time.Now()
	show, erase := c.progress()
	p, err := c.admin.Restore(c.long, req, func(p *sharddv1.RestoreResponse) {
		show(uint32(100*p.Bytes/max(p.TotalBytes, 1)), 100, meter.describe(p))
	})
	if erase(); err != nil {
		return explainRestore(c.long, o, p, err)
	}
	if len(req.Prefix) > 0 && (p.TotalRows == 0 || !req.DryRun && p.Rows == 0) {
		return cli.Fail(cli.ExitNotFound, "Check --prefix, and the ID of the backup.", "backup %s has no row that begins with %s",
			p.BackupId, cli.Quote(req.Prefix))
	}
	took := time.Since(began)
	out := restoreJSON{
		Backup: p.BackupId, Moment: time.UnixMilli(p.MomentMs).UTC(), DryRun: req.DryRun, Rows: p.Rows, Bytes: p.Bytes,
		ResumedRows: p.ResumedRows, TookMS: took.Milliseconds(), RangeJSON: render.ToRangeJSON(p.Start, p.End),
	}
	verb, rest := "restored", " in "+render.Duration(took)
	if req.DryRun {
		verb, rest, out.Rows, out.Bytes = "would restore up to", "", p.TotalRows, p.TotalBytes
	}
	if p.ResumedRows > 0 {
		rest += fmt.Sprintf("; an earlier run has restored %d of them", p.ResumedRows)
	}
	return c.print(out, "%s %s (%s) of backup %s into %s%s", verb, cli.Count(out.Rows, "row"), cli.Bytes(out.Bytes), out.Backup,
		render.UserRange(p.Start, p.End), rest)
}

// explainRestore says how to go on from the last progress, which may be nil.
func explainRestore(ctx context.Context, o *env.Conn, p *sharddv1.RestoreResponse, err error) error {
	err = o.Explain(ctx, err)
	if e, ok := errors.AsType[*cli.Error](err); ok && p != nil && p.Phase != "checking" {
		e.Next = strings.TrimSpace(fmt.Sprintf("%s The restore is incomplete (%d of %d rows). To resume it, run the same command with "+
			"the ID %s.",
			e.Next, p.Rows, p.TotalRows, p.BackupId))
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
