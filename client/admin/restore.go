package admin

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	// restoreSilence gives up a node that has stopped to report, and restorePatience a cluster in which none does.
	restoreSilence  = 20 * time.Second
	restorePatience = time.Minute
)

// Restore loads the rows of a backup into an empty range of the cluster, and returns when it is done. The nodes read the backup
// directly. If progress is not nil, it is called about once a second. If the coordinating node fails, another endpoint takes
// over.
//
// The restore stops when ctx ends. On an error, Restore also returns the last progress, or nil. To resume, repeat the request
// with the BackupId of that progress. Restore never overwrites a row: it fails with ErrConflict if the target is not empty.
func (c *Client) Restore(ctx context.Context, req *sharddv1.RestoreRequest, progress func(*sharddv1.RestoreResponse)) (
	last *sharddv1.RestoreResponse, _ error) {
	req = proto.CloneOf(req)
	var heard time.Time
	for {
		err := c.restoreOnce(ctx, req, func(p *sharddv1.RestoreResponse) {
			last, heard, req.BackupId = p, time.Now(), p.BackupId
			if progress != nil {
				progress(p)
			}
		})
		if last.GetPhase() == "done" {
			return last, nil
		}
		if ctx.Err() != nil || time.Since(heard) > restorePatience || !mayPass(err) {
			return last, err
		}
		ctxutil.Sleep(ctx, 200*time.Millisecond)
	}
}

// restoreOnce follows one call to its end. It always returns an error: only a report says that the restore is done.
func (c *Client) restoreOnce(ctx context.Context, req *sharddv1.RestoreRequest, report func(*sharddv1.RestoreResponse)) error {
	find, cancel := context.WithTimeout(ctx, quick.limit)
	defer cancel()
	at, err := c.answering(find)
	if err != nil {
		return err
	}
	cc, err := c.conns.get(at.endpoints[0])
	if err != nil {
		return err
	}
	call, end := context.WithCancel(ctx)
	defer end()
	silence := time.AfterFunc(restorePatience, end) // the manifest is read first
	defer silence.Stop()
	in, err := sharddv1.NewRestoreServiceClient(cc).Restore(call, req)
	for err == nil {
		var p *sharddv1.RestoreResponse
		if p, err = in.Recv(); err == nil {
			silence.Stop()
			report(p)
			silence.Reset(restoreSilence)
		}
	}
	if err == io.EOF || call.Err() != nil && ctx.Err() == nil {
		err = status.Error(codes.Unavailable, "the node reports no progress")
	}
	e := newError("restore", at.endpoints, status.Code(err), errors.New(status.Convert(err).Message()))
	switch e.Code {
	case codes.AlreadyExists:
		e.Remedy = "delete the existing rows in the target range, or restore under another prefix (--to-prefix)"
	case codes.DataLoss:
		e.Remedy = "check that all nodes see the same files, and run `shardctl backup verify`"
	case codes.ResourceExhausted:
		e.Remedy = "free disk space or add nodes"
	}
	return e
}
