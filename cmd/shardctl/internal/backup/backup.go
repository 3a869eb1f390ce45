package backup

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/longjob"
)

func newBackup(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "backup",
		Short: "Create, verify, schedule and restore backups",
		Long: `Create, verify, schedule and restore backups. A backup is a consistent snapshot of the rows. The nodes write it
directly to a URL, which can hold any number of backups:

  s3://BUCKET/PATH    a path in the S3 service that the nodes' setting backup-s3-endpoint names
  file:///DIR         a directory within the nodes' backup-dir, which all nodes must share
  NAME                the directory NAME in backup-dir

If the nodes have the setting backup-key-file, they encrypt all backups. With an encrypted store, or at a URL whose newest
backup is encrypted, they write clear backups only if that setting is "none".

Start with "shardctl backup create URL". These commands require admin rights.`,
	}
	c.AddCommand(newBackupCreate(o), newBackupStatus(o), newBackupWatch(o), newBackupCancel(o), newBackupList(o), newBackupVerify(o),
		newBackupRestore(o), newBackupAbandon(o), newBackupPromote(o), newBackupDelete(o), newBackupSchedule(o))
	return c
}

// backupFlags say what is backed up, and how.
type backupFlags struct {
	prefix, start, end, rate string
	keyspace                 string
	incremental              bool
	enc                      input.Encoding
}

// add adds the flags to a command that takes args arguments before the optional KEY.
func (f *backupFlags) add(c *cobra.Command, args int) {
	fl := c.Flags()
	input.AddPrefix(c, &f.prefix, args)
	fl.StringVar(&f.keyspace, "keyspace", "", "back up only this keyspace")
	fl.StringVar(&f.start, "start", "", "first key of the range")
	fl.StringVar(&f.end, "end", "", "end of the range, exclusive")
	fl.StringVar(&f.rate, "rate", "0", "bytes per second that each node may read; 0 means as fast as client requests allow")
	fl.BoolVar(&f.incremental, "incremental", false, "build on the newest backup of the same key range at the URL")
	f.enc.Add(c)
}

func (f *backupFlags) spec(url string) (_ *sharddv1.BackupSpec, err error) {
	if err := backup.CheckURL(url); err != nil { // before a secret in it leaves this machine
		return nil, cli.Usagef("%w", err)
	}
	if f.prefix != "" && f.start+f.end != "" {
		return nil, cli.Usagef("give --prefix, or --start and --end, but not both")
	}
	spec := &sharddv1.BackupSpec{Url: url, Incremental: f.incremental}
	if spec.StartKey, err = f.enc.Read(cmp.Or(f.prefix, f.start)); err != nil {
		return nil, err
	}
	if f.keyspace != "" {
		if f.prefix+f.start+f.end != "" {
			return nil, cli.Usagef("give --keyspace or a range of keys, but not both")
		}
		if spec.StartKey, err = keyspacePrefix("keyspace", f.keyspace); err != nil {
			return nil, err
		}
	}
	if f.prefix+f.keyspace != "" {
		spec.EndKey = base.PrefixEnd(spec.StartKey)
	} else if spec.EndKey, err = f.enc.Read(f.end); err != nil {
		return nil, err
	}
	if f.rate != "0" {
		spec.Rate, err = input.RateFlag("rate", f.rate)
	}
	return spec, err
}

// keyspacePrefix returns the prefix of the keyspace that a flag names.
func keyspacePrefix(flag, name string) ([]byte, error) {
	if err := base.CheckKeyspaceName(name); err != nil {
		return nil, cli.Usagef("--%s: %w", flag, err)
	}
	return base.KeyspacePrefix(name), nil
}

// checkKeyspace fails if --keyspace names no keyspace. The backups of a mistyped name would succeed, and be empty.
func (f *backupFlags) checkKeyspace(ctx context.Context, c backupCall) (err error) {
	if !c.Flags().Changed("keyspace") {
		return nil
	}
	if _, err = keyspacePrefix("keyspace", f.keyspace); err == nil {
		_, err = c.admin.DescribeKeyspace(ctx, f.keyspace)
	}
	return err
}

// backupCall is one run of a backup command.
type backupCall struct {
	*cobra.Command
	admin  *admin.Client
	args   []string
	asJSON bool
	// long is for work whose length depends on the data: --timeout bounds it only if given.
	long context.Context
}

func runBackupCall(o *env.Conn, f func(context.Context, backupCall) error) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
			call := backupCall{Command: c, admin: a, args: args, asJSON: o.JSON(), long: c.Context()}
			if c.Flags().Changed("timeout") {
				call.long = ctx
			}
			return o.Explain(call.long, f(ctx, call))
		})
	}
}

// print writes v as JSON, or else a line.
func (c backupCall) print(v any, format string, args ...any) error {
	return render.Printf(c.Command, c.asJSON, v, format+"\n", args...)
}

// printList writes v as JSON. As text it writes the rows and then their errors, or the text none if there are no rows.
func printList[T any](c backupCall, v any, columns render.Columns[T], rows []T, none string, errorOf func(T) string) error {
	if c.asJSON || len(rows) == 0 {
		return c.print(v, "%s", none)
	}
	errs := slices.DeleteFunc(render.ListOf(rows, errorOf), func(e string) bool { return e == "" })
	return render.Write(c.OutOrStdout(), columns.Text(rows)+render.Section("Errors", errs))
}

// liveProgress is render.Progress for calls that may be silent for long. It shows the last text again each second, beginning with waiting.
// show may be called from any goroutine.
func (c backupCall) liveProgress(waiting string) (show func(done, of uint32, text string), erase func()) {
	draw, wipe := render.Progress(c.ErrOrStderr(), c.asJSON)
	var mu sync.Mutex
	last := func() { draw(0, 1, waiting) }
	stop := longjob.Every(c.long, time.Second, func(context.Context) {
		mu.Lock()
		defer mu.Unlock()
		last()
	})
	show = func(done, of uint32, text string) {
		mu.Lock()
		defer mu.Unlock()
		last = func() { draw(done, of, text) }
		last()
	}
	return show, func() {
		stop()
		wipe()
	}
}

const waitingForStorage = "waiting for the backup storage"

// backupRange is a message with a range of user keys.
type backupRange interface {
	GetStartKey() []byte
	GetEndKey() []byte
}

func backupRangeJSON(r backupRange) render.RangeJSON {
	return render.ToRangeJSON(r.GetStartKey(), r.GetEndKey())
}

func backupRangeText(r backupRange) string {
	if len(r.GetStartKey())+len(r.GetEndKey()) == 0 {
		return "all"
	}
	return render.UserRange(r.GetStartKey(), r.GetEndKey())
}

func backupKind(incremental bool) string { return render.Either(incremental, "incremental", "full") }

type backupJobJSON struct {
	ID      string `json:"id"`
	Kind    string `json:"kind"`
	State   string `json:"state"`
	Error   string `json:"error,omitempty"`
	URL     string `json:"url"`
	Deletes string `json:"deletes,omitempty"`
	render.RangeJSON
	Schedule        string `json:"schedule,omitempty"`
	Base            string `json:"base,omitempty"`
	Coordinator     string `json:"coordinator,omitempty"`
	Moment          string `json:"moment,omitempty"`
	TookMS          uint64 `json:"took_ms"`
	Shards          uint32 `json:"shards"`
	ShardsDone      uint32 `json:"shards_done"`
	ShardsUnchanged uint32 `json:"shards_unchanged"`
	Rows            uint64 `json:"rows"`
	Bytes           uint64 `json:"bytes"`
	ReadBytes       uint64 `json:"read_bytes"`
	WrittenBytes    uint64 `json:"written_bytes"`
	KeyID           string `json:"key_id,omitempty"`
	LagMS           *int64 `json:"lag_ms,omitempty"` // of an archive or a standby: the age of Moment

	Warning   string `json:"warning,omitempty"`    // of an archive, one to a line
	CheckedAt string `json:"checked_at,omitempty"` // of an archive: since then, the files of all its times have been looked for
	At        string `json:"at,omitempty"`         // of a restore: its restore point
	// Of a standby, and the last two also of a restore.
	PromotionRequested bool   `json:"promotion_requested,omitempty"`
	Progress           string `json:"last_progress,omitempty"`
	ProgressAt         string `json:"last_progress_at,omitempty"`
}

func toBackupJobJSON(j *sharddv1.BackupJob) backupJobJSON {
	p := j.GetProgress()
	out := backupJobJSON{
		ID: j.Id, Kind: backupKind(j.Spec.GetIncremental() && (p.GetViews() == 0 || p.GetBase() != "")),
		State: strings.ToLower(strings.TrimPrefix(j.State.String(), "BACKUP_STATE_")), Error: j.Error, URL: j.Spec.GetUrl(), Deletes: j.Deletes,
		RangeJSON: backupRangeJSON(j.Spec), Schedule: j.Schedule, Base: p.GetBase(), Moment: render.RFC3339(p.GetMomentMs()),
		Shards: p.GetShards(), ShardsDone: p.GetShardsDone(), ShardsUnchanged: p.GetShardsUnchanged(),
		Rows: p.GetRows(), Bytes: p.GetBytes(), ReadBytes: p.GetReadBytes(), WrittenBytes: p.GetWrittenBytes(), KeyID: p.GetKeyId(),
	}
	if j.Deletes != "" {
		out.Kind = "delete"
	}
	if j.StartedMs != 0 {
		out.Coordinator = render.NodeName(j.Coordinator)
		out.TookMS = max(cmp.Or(j.EndedMs, uint64(time.Now().UnixMilli())), j.StartedMs) - j.StartedMs
	}
	return out
}

// await follows a job to its end.
func (c backupCall) await(id string) (backupJobJSON, error) {
	show, erase := render.Progress(c.ErrOrStderr(), c.asJSON)
	job, err := c.admin.WaitBackup(c.long, id, func(job *sharddv1.BackupJob) {
		j := toBackupJobJSON(job)
		show(j.ShardsDone, j.Shards, strings.TrimSpace(fmt.Sprintf("%s %s: %d/%d shards, read %s, wrote %s\n%s", render.Clock(render.Millis(j.TookMS)),
			j.State, j.ShardsDone, j.Shards, cli.Bytes(j.ReadBytes), cli.Bytes(j.WrittenBytes), j.Error)))
	})
	erase()
	next := fmt.Sprintf("The job continues. Follow it with `shardctl backup watch %s`, or stop it with `shardctl backup cancel %[1]s`.", id)
	switch {
	case err == nil:
		return toBackupJobJSON(job), nil
	case c.Context().Err() != nil:
		err = cli.Fail(cli.ExitInterrupted, next, "interrupted")
	case env.Retryable(err):
		err = cli.Fail(cli.ExitTimeout, next, "the job has not finished within --timeout")
	}
	return backupJobJSON{}, err
}

// follow awaits a job, prints it, and fails unless it is done.
func (c backupCall) follow(id string) error {
	j, err := c.await(id)
	switch {
	case err != nil:
		return err
	case j.State == "failed":
		err = cli.Fail(cli.ExitFailed, "", "backup job %s has failed: %s", id, j.Error)
	case j.State == "cancelled":
		err = cli.Fail(cli.ExitCancelled, "", "backup job %s was cancelled", id)
	case j.Error != "" && !c.asJSON:
		fmt.Fprintln(c.ErrOrStderr(), "shardctl:", j.Error)
	}
	if err != nil {
		return render.Print(c.Command, c.asJSON, j, err, "")
	}
	if j.Deletes != "" {
		return c.print(j, "backup %s is deleted", j.Deletes)
	}
	return c.print(j, "%s backup %s is done: %s, %s, as of %s%s\nread %s from %d of %s and wrote %s in %s\nNext: shardctl backup verify %s",
		j.Kind, id, base.Count(j.Rows, "row"), cli.Bytes(j.Bytes), j.Moment,
		render.Either(j.KeyID == "", "", ", encrypted with the key "+j.KeyID), cli.Bytes(j.ReadBytes), j.Shards-j.ShardsUnchanged,
		base.Count(j.Shards, "shard"), cli.Bytes(j.WrittenBytes), render.Duration(render.Millis(j.TookMS)), cli.Quote([]byte(j.URL)))
}

const waitUsage = "wait until the job finishes; with --wait=false, print its ID and return at once"

func newBackupCreate(o *env.Conn) *cobra.Command {
	var f backupFlags
	var wait bool
	c := &cobra.Command{
		Use:   "create URL [KEY --prefix]",
		Short: "Create a consistent backup of all keys or of a range",
		Long: `Create a consistent backup of all keys or of a range. The cluster keeps serving during the backup, and finishes it
even if this command or a node dies. Only one backup runs at a time.

With --incremental, the nodes read and store only the rows that were written since the newest backup. A node that has
restarted since then reads its changed shards in full. An incremental backup shares files with earlier backups, so
remove backups only with "shardctl backup delete".`,
		Example: "  shardctl backup create s3://backups/prod\n  shardctl backup create s3://backups/prod --incremental\n" +
			"  shardctl backup create users user/ --prefix --rate 16MiB\n  shardctl backup create kubernetes --keyspace prod",
		Args: cobra.ExactArgs(1),
		RunE: runBackupCall(o, func(ctx context.Context, c backupCall) error {
			spec, err := f.spec(c.args[0])
			if err == nil {
				err = f.checkKeyspace(ctx, c)
			}
			if err != nil {
				return err
			}
			j, err := c.admin.CreateBackup(ctx, spec)
			if err != nil {
				return err
			}
			if !wait {
				return c.print(toBackupJobJSON(j), "backup %s is queued\nNext: shardctl backup watch %[1]s", j.Id)
			}
			return c.follow(j.Id)
		}),
	}
	f.add(c, 1)
	c.Flags().BoolVar(&wait, "wait", true, waitUsage)
	return c
}

func newBackupStatus(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show running, queued and recently finished backup jobs",
		Long: `Show running, queued and recently finished backup jobs, oldest first. To see the stored backups, run "shardctl backup list URL".

If the cluster has a continuous schedule or is a standby, the command first shows the age of its newest restore point.
It also shows unfinished restores. In JSON these are jobs of the kinds archive, standby and restore. The text also names the
newest backup of all keys that the cluster has found in the storage, and any last backup that is missing there.`,
		Example: `  shardctl backup status`,
		RunE: runBackupCall(o, func(ctx context.Context, c backupCall) error {
			catalog, err := c.admin.BackupStatus(ctx)
			if err != nil {
				return err
			}
			jobs, continuous := render.ListOf(catalog.GetJobs(), toBackupJobJSON), continuousJobs(catalog, time.Now())
			lines := append(render.ListOf(continuous, describeContinuous), render.ListOf(catalog.GetRestores(), describeRestore)...)
			lines = append(lines, describeStored(catalog, time.Now())...)
			continuous = append(continuous, render.ListOf(catalog.GetRestores(), toRestoreJobJSON)...)
			if len(lines) > 0 && !c.asJSON {
				text := strings.Join(lines, "\n")
				if err := c.print(nil, "%s%s", text, render.Either(len(jobs) == 0, "", "\n")); err != nil || len(jobs) == 0 {
					return err
				}
			}
			return printList(c, slices.Insert(slices.Clone(jobs), 0, continuous...), jobColumns, jobs, "no backup jobs; `shardctl backup create URL` starts one",
				func(j backupJobJSON) string { return render.Either(j.Error == "", "", j.ID+": "+j.Error) })
		}),
	}
}

// jobID returns the job that the argument names. Without one it is the job whose turn it is, or else the last.
func (c backupCall) jobID(ctx context.Context) (string, error) {
	catalog, err := c.admin.BackupStatus(ctx)
	jobs := catalog.GetJobs()
	switch i := slices.IndexFunc(jobs, func(j *sharddv1.BackupJob) bool { return j.EndedMs == 0 }); {
	case err != nil:
		return "", err
	case len(c.args) > 0:
		return c.args[0], nil
	case i >= 0:
		return jobs[i].Id, nil
	case len(jobs) > 0:
		return jobs[len(jobs)-1].Id, nil
	}
	return "", cli.Fail(cli.ExitNotFound, "`shardctl backup create URL` starts one.", "there is no backup job")
}

func newBackupWatch(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "watch [ID]",
		Short:   "Follow a backup job until it finishes (default: the running or the last job)",
		Example: `  shardctl backup watch`,
		Args:    cobra.MaximumNArgs(1),
		RunE: runBackupCall(o, func(ctx context.Context, c backupCall) error {
			id, err := c.jobID(ctx)
			if err != nil {
				return err
			}
			return c.follow(id)
		}),
	}
}

func newBackupCancel(o *env.Conn) *cobra.Command {
	var wait bool
	c := &cobra.Command{
		Use:     "cancel [ID]",
		Short:   "Cancel a backup job and remove its files (default: the running job)",
		Example: `  shardctl backup cancel`,
		Args:    cobra.MaximumNArgs(1),
		RunE: runBackupCall(o, func(ctx context.Context, c backupCall) error {
			id, err := c.jobID(ctx)
			if err == nil {
				_, err = c.admin.CancelBackup(ctx, id)
			}
			if err != nil {
				return err
			}
			if !wait {
				return c.print(map[string]string{"id": id}, "backup job %s is being cancelled", id)
			}
			j, err := c.await(id)
			if err != nil {
				return err
			}
			return c.print(j, "%s", strings.TrimSpace("backup job "+id+" is cancelled\n"+j.Error))
		}),
	}
	c.Flags().BoolVar(&wait, "wait", true, waitUsage)
	return c
}

func newBackupDelete(o *env.Conn) *cobra.Command {
	var yes, wait bool
	c := &cobra.Command{
		Use:   "delete URL ID",
		Short: "Delete a backup, except for files that other backups need",
		Long: `Delete a backup, except for files that other backups need. You may delete any backup, even one that incremental
backups are based on. An archive loses the restore points that depend on this backup. If a backup is running, the
deletion waits for it. Deleting a backup that "shardctl health" reports as missing accepts its loss.`,
		Example: `  shardctl backup delete s3://backups/prod 20300101-023000.000`,
		Args:    cobra.ExactArgs(2),
		RunE: runBackupCall(o, func(ctx context.Context, c backupCall) error {
			_, err := c.admin.BackupStatus(ctx) // no prompt without a cluster
			if err == nil && !yes {
				err = env.AskYesNo(c.Command, "Delete the backup "+c.args[1]+", and any restore points of an archive that depend on it?", "--yes")
			}
			if err != nil {
				return err
			}
			j, err := c.admin.DeleteBackup(c.long, c.args[0], c.args[1])
			if err != nil {
				return err
			}
			if !wait {
				return c.print(toBackupJobJSON(j), "backup job %s is queued\nNext: shardctl backup watch %[1]s", j.Id)
			}
			return c.follow(j.Id)
		}),
	}
	c.Flags().BoolVar(&yes, "yes", false, "do not ask")
	c.Flags().BoolVar(&wait, "wait", true, waitUsage)
	return c
}

var jobColumns = render.Columns[backupJobJSON]{
	{Header: "ID", Value: func(j backupJobJSON) string { return j.ID }},
	{Header: "KIND", Value: func(j backupJobJSON) string { return j.Kind }},
	{Header: "STATE", Value: func(j backupJobJSON) string { return j.State }},
	{Header: "SHARDS", Value: func(j backupJobJSON) string { return fmt.Sprintf("%d/%d", j.ShardsDone, j.Shards) }},
	{Header: "READ", Value: func(j backupJobJSON) string { return cli.Bytes(j.ReadBytes) }},
	{Header: "WRITTEN", Value: func(j backupJobJSON) string { return cli.Bytes(j.WrittenBytes) }},
	{Header: "TOOK", Value: func(j backupJobJSON) string { return render.Duration(render.Millis(j.TookMS)) }},
	{Header: "SCHEDULE", Value: func(j backupJobJSON) string { return cmp.Or(j.Schedule, "-") }},
	{Header: "URL", Value: func(j backupJobJSON) string { return j.URL }},
}
