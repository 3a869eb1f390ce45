package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

const (
	directFlag = "read the backup storage from this machine, without a cluster"
	directHelp = `

With --direct, no cluster is needed. A directory URL then refers to this machine. For S3, the command reads
AWS_ENDPOINT_URL, AWS_REGION and AWS_CA_BUNDLE, and takes credentials from AWS_SHARED_CREDENTIALS_FILE or from
AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. SHARDD_BACKUP_S3_ADDRESSING, SHARDD_BACKUP_S3_AUTH and
SHARDD_BACKUP_S3_AUTH_ENDPOINT work as they do for a node. For encrypted backups, set SHARDD_BACKUP_KEY_FILE to the
key file.`
)

// backupReader is admin.Client or directReader.
type backupReader interface {
	ListBackups(ctx context.Context, url string) ([]*sharddv1.BackupInfo, error)
	VerifyBackup(ctx context.Context, url, id string, progress func(*sharddv1.VerifyBackupResponse)) (*sharddv1.VerifyBackupResponse, error)
}

func (c backupCall) reader(o *env.Conn, direct bool) backupReader {
	if direct {
		return directReader{o.Getenv}
	}
	return c.admin
}

// directReader reads backups without a cluster.
type directReader struct{ getenv func(string) string }

func (d directReader) open(url string) (backup.Storage, error) {
	if err := backup.CheckURL(url); err != nil {
		return nil, err
	}
	keyFile := d.getenv("SHARDD_BACKUP_KEY_FILE")
	if !strings.HasPrefix(url, "s3://") {
		dir := strings.TrimPrefix(url, "file://")
		if _, err := os.ReadDir(dir); err != nil {
			return nil, err
		}
		return backup.Open(".", backup.Access{Dir: dir, KeyFile: keyFile})
	}
	endpoint := d.getenv("AWS_ENDPOINT_URL")
	if endpoint == "" {
		return nil, cli.Usagef("set AWS_ENDPOINT_URL to the address of the S3 service, as https://HOST[:PORT]")
	}
	access := backup.Access{
		S3Endpoint: endpoint, S3Region: d.getenv("AWS_REGION"), S3Addressing: d.getenv("SHARDD_BACKUP_S3_ADDRESSING"),
		S3Auth: d.getenv("SHARDD_BACKUP_S3_AUTH"), S3AuthEndpoint: d.getenv("SHARDD_BACKUP_S3_AUTH_ENDPOINT"), KeyFile: keyFile,
	}
	if cmp.Or(access.S3Auth, "keys") == "keys" {
		access.S3CredentialsFile = d.getenv("AWS_SHARED_CREDENTIALS_FILE")
	}
	return backup.Open(url, access)
}

// with runs f on a location, and gives errors the exit codes that they have through a node.
func (d directReader) with(url string, f func(backup.Storage) error) error {
	s, err := d.open(url)
	if err == nil {
		err = cmp.Or(f(s), s.Close())
	}
	switch {
	case errors.Is(err, backup.ErrKey):
		return cli.Fail(cli.ExitUsage, "With --direct, the variable SHARDD_BACKUP_KEY_FILE names the key file.", "%w", err)
	case errors.Is(err, backup.ErrLocation):
		return cli.Usagef("%w", err)
	case errors.Is(err, fs.ErrNotExist):
		return cli.Fail(cli.ExitNotFound, "", "%w", err)
	}
	return err
}

func (d directReader) ListBackups(ctx context.Context, url string) (list []*sharddv1.BackupInfo, err error) {
	err = d.with(url, func(s backup.Storage) error {
		list, err = backup.List(ctx, s)
		return err
	})
	return list, err
}

func (d directReader) VerifyBackup(ctx context.Context, url, id string, progress func(*sharddv1.VerifyBackupResponse),
) (*sharddv1.VerifyBackupResponse, error) {
	all := &sharddv1.VerifyBackupResponse{}
	return all, d.with(url, func(s backup.Storage) error {
		for all.Backup == nil || all.NextFile < all.Backup.Files || all.Archive.GetRound() < all.Archive.GetLast() {
			some, err := backup.Verify(ctx, s, &sharddv1.VerifyBackupRequest{Id: cmp.Or(all.Backup.GetId(), id), FirstFile: all.NextFile, Archive: all.Archive})
			if err != nil {
				return err
			}
			all.Backup, all.NextFile, all.Archive, all.Problems = some.Backup, some.NextFile, some.Archive, append(all.Problems, some.Problems...)
			backup.AddWarning(all, some.Warning)
			progress(all)
		}
		return nil
	})
}

type backupJSON struct {
	ID       string `json:"id"`
	Error    string `json:"error,omitempty"`
	Cluster  string `json:"cluster_id"`
	Schedule string `json:"schedule,omitempty"`
	Branch   string `json:"branch,omitempty"`
	Base     string `json:"base,omitempty"`
	Moment   string `json:"moment"`
	render.RangeJSON
	Rows        uint64 `json:"rows"`
	Bytes       uint64 `json:"bytes"`
	Files       uint32 `json:"files"`
	StoredBytes uint64 `json:"stored_bytes"`
	AddedBytes  uint64 `json:"added_bytes"`
	KeyID       string `json:"key_id,omitempty"`

	HasConfiguration bool             `json:"has_configuration,omitempty"`
	Restorable       []restorableJSON `json:"restorable,omitempty"`
	ArchiveError     string           `json:"archive_error,omitempty"`
}

func toBackupJSON(b *sharddv1.BackupInfo) backupJSON {
	return backupJSON{
		ID: b.Id, Error: b.Error, Cluster: b.ClusterId, Schedule: b.Schedule, Branch: b.Branch, Base: b.Base, Moment: render.RFC3339(b.MomentMs),
		RangeJSON: backupRangeJSON(b), Rows: b.Rows, Bytes: b.Bytes, Files: b.Files, StoredBytes: b.StoredBytes, AddedBytes: b.AddedBytes,
		KeyID: b.KeyId, HasConfiguration: b.HasConfiguration, Restorable: render.ListOf(b.Restorable, toRestorableJSON), ArchiveError: b.ArchiveError,
	}
}

func newBackupList(o *env.Conn) *cobra.Command {
	var direct bool
	c := &cobra.Command{
		Use:   "list URL",
		Short: "List the backups at a URL",
		Long: `List the complete backups at a URL, oldest first. A backup's ID is the time in UTC at which it was requested. IDs
always increase, so an ID may be later than that if a clock was once ahead. SIZE is the size of the backup's keys and
values, and ADDED is the space that the backup added to the storage. If there are encrypted backups, ENCRYPTION shows
the id of the key that each backup needs. If a copy of a cluster has used the URL too, BRANCH tells their backups apart.
If the URL has an archive, the command also lists the times that can be restored.` + directHelp,
		Example: `  shardctl backup list s3://backups/prod`,
		Args:    cobra.ExactArgs(1),
		RunE: runBackupCall(o, func(_ context.Context, c backupCall) error {
			_, erase := c.liveProgress(waitingForStorage)
			list, err := c.reader(o, direct).ListBackups(c.long, c.args[0])
			erase()
			if err != nil {
				return err
			}
			columns := backupColumns
			if slices.ContainsFunc(list, func(b backupInfo) bool { return b.KeyId != "" }) {
				columns = slices.Concat(columns, encryptionColumn)
			}
			if slices.ContainsFunc(list, func(b backupInfo) bool { return b.Branch != "" }) {
				columns = slices.Concat(columns, branchColumn)
			}
			err = printList(c, render.ListOf(list, toBackupJSON), columns, list,
				"no backups at this URL; `shardctl backup status` shows the URLs of recent backups",
				func(b backupInfo) string { return cmp.Or(b.Error, b.ArchiveError) })
			if err != nil || c.asJSON {
				return err
			}
			return render.Write(c.OutOrStdout(), describeRestorable(list))
		}),
	}
	c.Flags().BoolVar(&direct, "direct", false, directFlag)
	return c
}

func newBackupVerify(o *env.Conn) *cobra.Command {
	var direct bool
	c := &cobra.Command{
		Use:   "verify URL [ID]",
		Short: "Read a whole backup and verify it (default: the newest backup)",
		Long: `Read a whole backup as a restore would, and verify its checksums and the order and number of its rows. Without an ID,
the command verifies the newest backup. If an archive builds on the backup, the command also verifies its rounds up to
the next backup. The exit code is 1 if anything is damaged or missing.` + directHelp,
		Example: `  shardctl backup verify s3://backups/prod
  shardctl backup verify file:///mnt/backups/prod 20300101-023000.000 --direct`,
		Args: cobra.RangeArgs(1, 2),
		RunE: runBackupCall(o, func(_ context.Context, c backupCall) error {
			id := ""
			if len(c.args) > 1 {
				id = c.args[1]
			}
			show, erase := c.liveProgress(waitingForStorage)
			resp, err := c.reader(o, direct).VerifyBackup(c.long, c.args[0], id, func(r *sharddv1.VerifyBackupResponse) {
				if a := r.Archive; a != nil {
					done, of := uint32(a.Round-a.Start), uint32(a.Last-a.Start)
					show(done, of, fmt.Sprintf("%d/%d rounds of the archive, %d files damaged", done, of, len(r.Problems)))
					return
				}
				show(r.NextFile, r.Backup.Files, fmt.Sprintf("%d/%d files, %d damaged", r.NextFile, r.Backup.Files, len(r.Problems)))
			})
			if erase(); err != nil {
				return err
			}
			out := struct {
				backupJSON
				OK       bool     `json:"ok"`
				Problems []string `json:"problems,omitempty"`
				Warning  string   `json:"warning,omitempty"`
				Rounds   uint64   `json:"archive_rounds,omitempty"`
			}{toBackupJSON(resp.Backup), len(resp.Problems) == 0, resp.Problems, resp.Warning, resp.Archive.GetLast() - resp.Archive.GetStart()}
			archive := render.Either(out.Rounds == 0, "", ", and "+base.Count(out.Rounds, "round")+" of the archive")
			if out.OK {
				return c.print(out, "backup %s is intact: %s, %s in %s%s%s", out.ID, base.Count(out.Rows, "row"), cli.Bytes(out.Bytes),
					base.Count(out.Files, "file"), archive, render.Either(out.Warning == "", "", "\nwarning: "+out.Warning))
			}
			err = cli.Fail(cli.ExitFailed, "Create a new backup without --incremental. Other backups may share these files, so verify them too.",
				"backup %s is damaged in %d of %s", out.ID, len(out.Problems), base.Count(out.Files, "file"))
			if out.Rounds > 0 {
				err = cli.Fail(cli.ExitFailed, "Create a new backup without --incremental. A damaged file of the archive affects only the times after it.",
					"backup %s and its %s of the archive have %s", out.ID, base.Count(out.Rounds, "round"), base.Count(len(out.Problems), "damaged file"))
			} else if resp.Archive != nil {
				err = cli.Fail(cli.ExitFailed, "Put the directory archive back, or remove the schedule and set it again.",
					"the archive of backup %s is lost, so no later time can be restored", out.ID)
			}
			return render.Print(c.Command, c.asJSON, out, err, strings.Join(out.Problems, "\n")+"\n")
		}),
	}
	c.Flags().BoolVar(&direct, "direct", false, directFlag)
	return c
}

type backupInfo = *sharddv1.BackupInfo

var backupColumns = render.Columns[backupInfo]{
	{Header: "ID", Value: backupInfo.GetId},
	{Header: "KIND", Value: func(b backupInfo) string { return render.Either(usable(b), backupKind(b.Base != ""), "unusable") }},
	{Header: "TAKEN", Value: func(b backupInfo) string { return render.Age(b.MomentMs, time.Now()) }, OnlyIf: usable},
	{Header: "ROWS", Value: func(b backupInfo) string { return fmt.Sprint(b.Rows) }, OnlyIf: usable},
	{Header: "SIZE", Value: func(b backupInfo) string { return cli.Bytes(b.Bytes) }, OnlyIf: usable},
	{Header: "ADDED", Value: func(b backupInfo) string { return cli.Bytes(b.AddedBytes) }, OnlyIf: usable},
	{Header: "CLUSTER", Value: func(b backupInfo) string { return fmt.Sprintf("%.8s", b.ClusterId) }, OnlyIf: usable},
	{Header: "SCHEDULE", Value: func(b backupInfo) string { return cmp.Or(b.Schedule, "-") }, OnlyIf: usable},
	{Header: "KEYS", Value: func(b backupInfo) string { return backupRangeText(b) }, OnlyIf: usable},
}

var encryptionColumn = render.Columns[backupInfo]{
	{Header: "ENCRYPTION", Value: func(b backupInfo) string { return cmp.Or(b.KeyId, "none") }, OnlyIf: usable},
}

var branchColumn = render.Columns[backupInfo]{
	{Header: "BRANCH", Value: func(b backupInfo) string { return cmp.Or(b.Branch, "-") }, OnlyIf: usable},
}

func usable(b backupInfo) bool { return b.Error == "" }
