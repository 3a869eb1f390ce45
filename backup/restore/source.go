package restore

import (
	"bytes"
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

// The coordinator itself reads the rows of the backup only to find keyspaces, and for a dry run.

// withStorage runs f on the location of the backup, and returns a status for retry.
func (j *job) withStorage(f func(backup.Storage) error) error {
	return j.withLocation(func(storage backup.Storage) error { return f(backup.WithKey(storage, j.manifest.KeyID)) })
}

// withLocation is withStorage for objects with any key.
func (j *job) withLocation(f func(backup.Storage) error) error {
	if j.upload != nil { // its manifest has no pages or lists to read
		return f(nil)
	}
	return j.storageError(backup.Use(j.req.Url, j.cfg.Storage, f))
}

// storageError returns an error of the storage as a status for retry.
func (s *Service) storageError(err error) error {
	err = errcode.AtNode(s.cfg.Node, stepStatus(err))
	if slices.Contains(finalCodes, status.Code(err)) {
		return finalError{err}
	}
	return err
}

// readBackup passes the rows that go to a span to visit, with their new routing keys. It reads only the files that are wanted.
func (j *job) readBackup(ctx context.Context, span wire.Span, wanted func(plannedFile) bool, visit func(key []byte, row backup.Row) error) error {
	return j.withStorage(func(storage backup.Storage) error {
		key := base.UserKey(j.to)
		for f, err := range j.files(ctx, storage, span) {
			if err != nil {
				return err
			}
			if !wanted(f) {
				continue
			}
			err = backup.ReadFile(ctx, storage, f.File, func(row backup.Row) error {
				rest, ok := bytes.CutPrefix(row.Key, j.from)
				key = append(key[:1+len(j.to)], rest...)
				if !ok || !span.Contains(key) {
					return nil
				}
				return visit(key, row)
			})
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// rehearse is the part of a dry run that finds out what the restore itself would only learn by reading the rows.
func (j *job) rehearse(ctx context.Context) error {
	if err := j.cfg.CheckNodes(ctx, j.req.Url, j.manifest.ID); err != nil {
		return finalUnlessTransient(err)
	}
	if j.point != nil { // its plan is checked; only the replay can tell whether there are rows with the prefix
		return nil
	}
	if err := j.checkPlan(ctx); err != nil {
		return err
	}
	// Only the first and the last file can be without a row that has the prefix.
	if len(j.from) == 0 || j.total.Files > 2 {
		return nil
	}
	found := false
	err := j.readBackup(ctx, j.target, func(plannedFile) bool { return !found }, func([]byte, backup.Row) error {
		found = true
		return nil
	})
	if err == nil && !found {
		j.Update(func(p *pb.RestoreResponse) { p.TotalRows, p.TotalBytes = 0, 0 })
	}
	return err
}

// explain replaces the error about a file that a node lacks, if the cause is that the node does not see the backup at all. It also
// names the way to resume a replay.
func (j *job) explain(ctx context.Context, err error) error {
	if j.interrupted && status.Code(err) == codes.AlreadyExists {
		return rpc.WithCause(codes.AlreadyExists, rpc.ReplayUnfinished, longjob.Text(err)+". An earlier restore of this point was interrupted: "+
			"pass --resume to finish it, unless the target has been changed since")
	}
	if code := status.Code(err); code != codes.DataLoss && code != codes.NotFound {
		return err
	}
	// If the backup has been deleted meanwhile, no node sees it.
	if j.withStorage(func(storage backup.Storage) error {
		_, err := backup.ReadManifest(ctx, storage, j.manifest.ID)
		return err
	}) != nil {
		return err
	}
	// A node that only lacks the key does see the backup, so the damage is real.
	cause := status.Convert(j.cfg.CheckNodes(ctx, j.req.Url, j.manifest.ID))
	if cause.Code() == codes.InvalidArgument && rpc.CauseOf(cause.Err()) != rpc.BackupKey {
		return status.Error(status.Code(err), cause.Message())
	}
	return err
}
