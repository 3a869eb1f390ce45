package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/wire"
)

// This file shows and abandons unfinished restores and bulk imports.

func toRestoreJobJSON(s *sharddv1.ReplayState) backupJobJSON {
	return backupJobJSON{
		ID: s.RestoreId, Kind: render.Either(s.BulkImport, "import", "restore"), State: render.Either(s.Error == "", "running", "stopped"), Error: s.Error, URL: s.Url,
		RangeJSON: backupRangeJSON(s), Base: s.BackupId, At: s.At, Progress: s.Progress,
		ProgressAt: render.Either(s.ProgressMs == 0, "", pointTime(int64(s.ProgressMs))),
	}
}

// describeRestore returns the lines for an unfinished restore.
func describeRestore(s *sharddv1.ReplayState) string {
	j := toRestoreJobJSON(s)
	what := fmt.Sprintf("restore %s of backup %s at %s", j.ID, j.Base, j.URL)
	same := "the ID " + j.Base + render.Either(j.At == "", "", " and --at "+j.At)
	if s.BulkImport {
		what, same = "bulk import "+j.ID, "the same rows"
	}
	text := fmt.Sprintf("%s: %s; clients cannot use %s", what, j.State, render.UserRange(s.StartKey, s.EndKey))
	if j.Progress != "" {
		text += fmt.Sprintf("\n  last progress: %s, at %s", j.Progress, j.ProgressAt)
	}
	if j.Error == "" {
		return text
	}
	text += "\n  error: " + j.Error
	if s.Stage != sharddv1.RestoreStage_RESTORE_STAGE_DISCARDING {
		text += "\n  to finish it, repeat its command with " + same
	}
	return text + "\n  to give it up, run `shardctl backup abandon " + j.ID + "`"
}

type abandonedJSON struct {
	ID       string `json:"id"`
	Backup   string `json:"backup"`
	KeptRows bool   `json:"kept_rows"`
	render.RangeJSON
}

func newBackupAbandon(o *env.Conn) *cobra.Command {
	var yes bool
	c := &cobra.Command{
		Use:   "abandon [RESTORE]",
		Short: "Give up an unfinished restore or bulk import, and open its keys again",
		Long: `Give up an unfinished restore or bulk import. The command deletes its rows, and lets clients use its target again.
One that was interrupted after its last row keeps its rows. If several are unfinished, name one from
"shardctl backup status".

Keyspaces that were partly restored stay, and serve nothing. Remove them with "shardctl keyspace delete".

A recovery of lost quorums may leave keys closed without a restore in the status. The command then opens them as they are.`,
		Example: "  shardctl backup abandon",
		Args:    cobra.MaximumNArgs(1),
		RunE:    runBackupCall(o, func(ctx context.Context, c backupCall) error { return abandon(ctx, c, yes) }),
	}
	c.Flags().BoolVar(&yes, "yes", false, "do not ask")
	return c
}

func abandon(ctx context.Context, c backupCall, yes bool) error {
	catalog, err := c.admin.BackupStatus(ctx)
	if err != nil {
		return err
	}
	restores := slices.DeleteFunc(catalog.GetRestores(), func(s *sharddv1.ReplayState) bool { return len(c.args) > 0 && s.RestoreId != c.args[0] })
	id, question := "", "The cluster has no record of an unfinished restore. Open any keys that one has left closed?"
	switch {
	case len(restores) > 1:
		ids := render.ListOf(restores, (*sharddv1.ReplayState).GetRestoreId)
		return cli.Usagef("several restores are unfinished: name one of %s, which `shardctl backup status` describes", strings.Join(ids, ", "))
	case len(restores) == 1:
		s := restores[0]
		source := render.Either(s.BulkImport, "a bulk import", "backup "+s.BackupId)
		id, question = s.RestoreId, fmt.Sprintf("Delete the rows that %s has brought to %s?", source, render.UserRange(s.StartKey, s.EndKey))
	case len(c.args) > 0:
		return cli.Fail(cli.ExitNotFound, "See `shardctl backup status`.", "there is no unfinished restore %s", c.args[0])
	}
	if !yes {
		if err := env.AskYesNo(c.Command, question, "--yes"); err != nil {
			return err
		}
	}
	s, err := c.admin.AbandonRestore(c.long, id)
	if errors.Is(err, admin.ErrNotFound) {
		return cli.Fail(cli.ExitNotFound, "See `shardctl backup status`.", "there is no unfinished restore")
	} else if err != nil {
		return err
	}
	out := abandonedJSON{s.RestoreId, s.BackupId, s.Stage == sharddv1.RestoreStage_RESTORE_STAGE_COMPLETE, backupRangeJSON(s)}
	if s.BackupId == "" && !s.BulkImport {
		return c.print(out, "opened the keys that were left closed; their rows may be only a part of a backup")
	}
	text := render.Either(out.KeptRows, "kept its rows, which were complete", "deleted its rows")
	if s.BulkImport {
		return c.print(out, "abandoned the bulk import into %s, and %s", render.UserRange(s.StartKey, s.EndKey), text)
	}
	if wire.UserSpan(s.StartKey, s.EndKey).MeetsKeyspaceRoot() {
		text += "\nnote: rows below " + base.KeyspaceRoot + " stay: see `shardctl keyspace list`"
	}
	return c.print(out, "abandoned the restore of backup %s into %s, and %s", s.BackupId, render.UserRange(s.StartKey, s.EndKey), text)
}
