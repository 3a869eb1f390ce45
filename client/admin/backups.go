package admin

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
)

type backupClient = sharddv1.BackupServiceClient

// storage is the pace of calls that wait for the storage of backups.
var storage = pace{limit: 10 * time.Minute, find: true}

func askBackups[Q, R any](ctx context.Context, c *Client, name string, p pace,
	method func(backupClient, context.Context, *Q, ...grpc.CallOption) (*R, error), req *Q) (*R, error) {
	return call(ctx, c, name, p, func(ctx context.Context, cc grpc.ClientConnInterface) (*R, error) {
		return method(sharddv1.NewBackupServiceClient(cc), ctx, req)
	})
}

// CreateBackup queues a backup job, which continues if the caller disconnects; see WaitBackup. It fails with ErrInvalid if a
// node is not allowed to use the URL.
func (c *Client) CreateBackup(ctx context.Context, spec *sharddv1.BackupSpec) (*sharddv1.BackupJob, error) {
	resp, err := askBackups(ctx, c, "create backup", handOver, backupClient.CreateBackup, &sharddv1.CreateBackupRequest{Spec: spec, Token: rand.Text()})
	return resp.GetJob(), err
}

// DeleteBackup queues a job that removes a backup. Files that other backups need are kept.
func (c *Client) DeleteBackup(ctx context.Context, url, id string) (*sharddv1.BackupJob, error) {
	resp, err := askBackups(ctx, c, "delete backup", handOver, backupClient.DeleteBackup,
		&sharddv1.DeleteBackupRequest{Url: url, Id: id, Token: rand.Text()})
	return resp.GetJob(), err
}

// CancelBackup tells a job to end and to remove what it has written. It fails with ErrConflict if that is too late.
func (c *Client) CancelBackup(ctx context.Context, id string) (*sharddv1.BackupJob, error) {
	resp, err := askBackups(ctx, c, "cancel backup", change, backupClient.CancelBackup, &sharddv1.CancelBackupRequest{Id: id})
	return resp.GetJob(), err
}

// BackupStatus returns the recent backup jobs, the oldest first, the schedules, and the states of the archive and the standby.
func (c *Client) BackupStatus(ctx context.Context) (*sharddv1.BackupCatalog, error) {
	resp, err := askBackups(ctx, c, "backup status", quick, backupClient.BackupStatus, &sharddv1.BackupStatusRequest{})
	return resp.GetCatalog(), err
}

// WaitBackup waits until a job has ended, and keeps waiting while the cluster is unreachable. The result's state is done, failed
// or cancelled. If progress is not nil, it is called with the job at least a few times a second.
func (c *Client) WaitBackup(ctx context.Context, id string, progress func(*sharddv1.BackupJob)) (*sharddv1.BackupJob, error) {
	// The pauses grow so slowly that the caller learns of the end within a tenth of the job's time.
	pauses := ctxutil.Backoff{First: 5 * time.Millisecond, Most: 250 * time.Millisecond, Factor: 1.1}
	for {
		catalog, err := c.BackupStatus(ctx)
		switch i := slices.IndexFunc(catalog.GetJobs(), func(j *sharddv1.BackupJob) bool { return j.Id == id }); {
		case ctx.Err() == nil && mayPass(err):
		case err != nil:
			return nil, err
		case i < 0:
			return nil, newError("wait for backup", nil, codes.NotFound, fmt.Errorf("%.32q is not among the recent jobs", id))
		case catalog.Jobs[i].EndedMs != 0:
			return catalog.Jobs[i], nil
		case progress != nil:
			progress(catalog.Jobs[i])
		}
		ctxutil.Sleep(ctx, pauses.Next())
	}
}

// ListBackups returns the complete backups at a URL, the oldest first.
func (c *Client) ListBackups(ctx context.Context, url string) ([]*sharddv1.BackupInfo, error) {
	resp, err := askBackups(ctx, c, "list backups", storage, backupClient.ListBackups, &sharddv1.ListBackupsRequest{Url: url})
	return resp.GetBackups(), err
}

// VerifyBackup makes a node read all files of a backup, or of the newest backup if id is empty, and the part of an archive
// that builds on it. The backup is intact if the result has no Problems.
// If progress is not nil, it is called with the partial result every few seconds.
func (c *Client) VerifyBackup(ctx context.Context, url, id string, progress func(*sharddv1.VerifyBackupResponse),
) (*sharddv1.VerifyBackupResponse, error) {
	var problems, warnings []string
	for req := (&sharddv1.VerifyBackupRequest{Url: url, Id: id}); ; {
		resp, err := askBackups(ctx, c, "verify backup", storage, backupClient.VerifyBackup, req)
		if err != nil {
			return nil, err
		}
		problems = append(problems, resp.Problems...)
		if resp.Warning != "" && !slices.Contains(warnings, resp.Warning) {
			warnings = append(warnings, resp.Warning)
		}
		resp.Problems, resp.Warning = problems, strings.Join(warnings, "; ")
		if resp.NextFile >= resp.Backup.GetFiles() && resp.Archive.GetRound() == resp.Archive.GetLast() {
			return resp, nil
		}
		if req.Id, req.FirstFile, req.Archive = resp.Backup.Id, resp.NextFile, resp.Archive; progress != nil {
			progress(resp)
		}
	}
}

// SetBackupSchedule adds a schedule, or replaces the schedule with the same name. A backup starts immediately if the schedule,
// its URL or its range is new, or if its last backup failed.
func (c *Client) SetBackupSchedule(ctx context.Context, s *sharddv1.BackupSchedule) (*sharddv1.BackupSchedule, error) {
	resp, err := askBackups(ctx, c, "set backup schedule", handOver, backupClient.SetBackupSchedule, &sharddv1.SetBackupScheduleRequest{Schedule: s})
	return resp.GetSchedule(), err
}

// Promote ends the cluster's standby: it replays the newest restore point, opens the keys for writes, and activates the keyspaces.
// It may be repeated. It fails with ErrConflict if the cluster is no standby, or cannot reach the newest restore point. With
// force it does not read the archive, and the result is a state of the source only if its Cut is its Goal and not 0.
func (c *Client) Promote(ctx context.Context, force bool) (*sharddv1.ReplayState, error) {
	resp, err := call(ctx, c, "promote", storage, func(ctx context.Context, cc grpc.ClientConnInterface) (*sharddv1.PromoteResponse, error) {
		return sharddv1.NewRestoreServiceClient(cc).Promote(ctx, &sharddv1.PromoteRequest{Force: force})
	})
	return resp.GetStandby(), err
}

// AbandonRestore gives up an unfinished restore or bulk import, whose id BackupStatus shows. It deletes its rows, unless they are
// complete, and opens the target to clients. It fails with ErrNotFound if there is no such restore.
func (c *Client) AbandonRestore(ctx context.Context, id string) (*sharddv1.ReplayState, error) {
	resp, err := call(ctx, c, "abandon restore", storage, func(ctx context.Context, cc grpc.ClientConnInterface) (*sharddv1.AbandonRestoreResponse, error) {
		return sharddv1.NewRestoreServiceClient(cc).AbandonRestore(ctx, &sharddv1.AbandonRestoreRequest{RestoreId: id})
	})
	return resp.GetRestore(), err
}

// RemoveBackupSchedule removes a schedule, or fails with ErrNotFound. Its backups stay.
func (c *Client) RemoveBackupSchedule(ctx context.Context, name string) error {
	_, err := askBackups(ctx, c, "remove backup schedule", change, backupClient.RemoveBackupSchedule, &sharddv1.RemoveBackupScheduleRequest{Name: name})
	return err
}

const (
	// restoreSilence gives up a node that has stopped to report, and restoreRetryTimeout a cluster in which none does.
	restoreSilence      = 20 * time.Second
	restoreRetryTimeout = time.Minute
)

// Restore loads the rows of a backup into an empty range of the cluster, and returns when it is done. The nodes read the backup
// directly. If progress is not nil, it is called about once a second. If the coordinating node fails, another endpoint takes
// over.
//
// The restore stops when ctx ends. On an error, Restore also returns the last progress, or nil. To resume, repeat the request
// with the BackupId of that progress. Clients can neither read nor write the target until then, or until AbandonRestore.
// Restore never overwrites a row: it fails with ErrConflict if the target is not empty.
//
// With req.WithConfiguration, it also applies the access document, the placement rules and the cluster settings of the backup. It
// fails with ErrConflict before it changes anything if they cannot be applied, or if the backup has none.
//
// With req.At it restores a point of the archive at the URL. To resume that, also repeat the At of the progress.
//
// With req.Follow the cluster becomes a standby, which goes on replaying the archive until Promote.
func (c *Client) Restore(ctx context.Context, req *sharddv1.RestoreRequest, progress func(*sharddv1.RestoreResponse)) (
	last *sharddv1.RestoreResponse, _ error) {
	req = proto.CloneOf(req)
	if req.At != "" || req.Follow {
		req.Token = cmp.Or(req.Token, rand.Text())
	}
	var heard time.Time
	var choice []string // what the first call has passed over; later calls do not choose
	for {
		err := c.restoreOnce(ctx, req, func(p *sharddv1.RestoreResponse) {
			if last == nil {
				choice = p.Notes
			}
			for _, note := range choice {
				if !slices.Contains(p.Notes, note) {
					p.Notes = append(p.Notes, note)
				}
			}
			last, heard, req.BackupId, req.At = p, time.Now(), p.BackupId, p.At
			if progress != nil {
				progress(p)
			}
		})
		if last.GetPhase() == "done" {
			return last, nil
		}
		if !resumes(ctx, heard, err) {
			return last, err
		}
	}
}

// resumes reports, after a pause, whether a restore or a bulk import is called again. heard is the time of its last progress.
func resumes(ctx context.Context, heard time.Time, err error) bool {
	if ctx.Err() != nil || time.Since(heard) > restoreRetryTimeout || !mayPass(err) {
		return false
	}
	ctxutil.Sleep(ctx, 200*time.Millisecond)
	return true
}

// restoreOnce follows one call to its end. It always returns an error: only a report says that the restore is done.
func (c *Client) restoreOnce(ctx context.Context, req *sharddv1.RestoreRequest, report func(*sharddv1.RestoreResponse)) error {
	at, service, err := c.coordinator(ctx)
	if err != nil {
		return err
	}
	call, end := context.WithCancel(ctx)
	defer end()
	silence := time.AfterFunc(restoreRetryTimeout, end) // the manifest is read first
	defer silence.Stop()
	in, err := service.Restore(call, req)
	for err == nil {
		var p *sharddv1.RestoreResponse
		p, err = in.Recv()
		if err == nil {
			silence.Stop()
			report(p)
			silence.Reset(restoreSilence)
		}
	}
	if err == io.EOF || call.Err() != nil && ctx.Err() == nil {
		err = errNoProgress
	}
	return restoreError(req, at.endpoints, status.Convert(err))
}

var errNoProgress = status.Error(codes.Unavailable, "the node reports no progress")

// coordinator chooses the endpoint for a restore or a bulk import.
func (c *Client) coordinator(ctx context.Context) (*Client, sharddv1.RestoreServiceClient, error) {
	ctx, cancel := context.WithTimeout(ctx, quick.limit)
	defer cancel()
	at, err := c.answering(ctx)
	if err != nil {
		return nil, nil, err
	}
	cc, err := c.conns.get(at.endpoints[0])
	return at, sharddv1.NewRestoreServiceClient(cc), err
}

// restoreError adds the remedy to the status with which a restore has ended.
func restoreError(req *sharddv1.RestoreRequest, endpoints []string, s *status.Status) *Error {
	e := newError("restore", endpoints, s.Code(), errors.New(s.Message()))
	switch e.Code {
	case codes.AlreadyExists:
		switch {
		case rpc.CauseOf(s.Err()) != "": // the node has named the remedy
			e.Remedy = ""
		case req.OnlyKeyspaces:
			e.Remedy = "restore the keyspace under another name (--to-keyspace)"
		default:
			e.Remedy = "check that this is the cluster you meant, and restore under another prefix (--to-prefix); " +
				"delete the existing rows only if you no longer need them and `shardctl backup verify` passes"
		}
	case codes.DataLoss:
		e.Remedy = "check that all nodes see the same files, and run `shardctl backup verify`"
	case codes.ResourceExhausted:
		e.Remedy = "free disk space or add nodes"
	}
	return e
}
