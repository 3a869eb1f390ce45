package admin

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// BulkRows passes the rows of a bulk import from start up to end to send, as the blocks of a BulkImportRequest. An empty end is
// the end of all keys. It is called for one range at a time.
type BulkRows func(start, end []byte, send func(blocks []byte) error) error

// BulkImport is Restore for sorted rows that the caller sends. It is for `shardctl import --bulk`, and may change with any release.
// To resume it, call it again with the same rows. A nil plan only checks that the caller and the cluster can import.
func (c *Client) BulkImport(ctx context.Context, plan *sharddv1.BulkPlan, rows BulkRows, progress func(*sharddv1.RestoreResponse)) (
	last *sharddv1.RestoreResponse, _ error) {
	var heard time.Time
	if plan != nil { // the rows took long to sort, so even the first call is repeated
		heard = time.Now()
	}
	for {
		err := c.importOnce(ctx, plan, rows, func(p *sharddv1.RestoreResponse) {
			last, heard = p, time.Now()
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

// importOnce is restoreOnce for a bulk import.
func (c *Client) importOnce(ctx context.Context, plan *sharddv1.BulkPlan, rows BulkRows, report func(*sharddv1.RestoreResponse)) error {
	at, service, err := c.coordinator(ctx)
	if err != nil {
		return err
	}
	call, end := context.WithCancel(ctx)
	defer end()
	silence := time.AfterFunc(restoreSilence, end)
	defer silence.Stop()
	stream, err := service.BulkImport(call)
	if err == nil {
		_ = stream.Send(&sharddv1.BulkImportRequest{Plan: plan}) // Recv has the reason
	}
	var sending sync.WaitGroup
	var sourceErr error
	for err == nil {
		var resp *sharddv1.BulkImportResponse
		resp, err = stream.Recv()
		switch silence.Stop(); {
		case err != nil:
		case resp.Progress != nil:
			report(resp.Progress)
		default:
			sending.Wait() // the node has all rows of the last range
			sending.Go(func() {
				if err := sendRange(stream, rows, resp); err != nil {
					sourceErr = err
					end()
				}
			})
		}
		silence.Reset(restoreSilence)
	}
	if err == io.EOF || call.Err() != nil && ctx.Err() == nil {
		err = errNoProgress
	}
	end()
	sending.Wait()
	if sourceErr != nil {
		return sourceErr
	}
	return importError(at.endpoints, status.Convert(err))
}

// sendRange sends the rows that a node wants. It returns only the errors of their source, because Recv has those of the stream.
func sendRange(stream sharddv1.RestoreService_BulkImportClient, rows BulkRows, want *sharddv1.BulkImportResponse) error {
	var broken error
	err := rows(want.StartKey, want.EndKey, func(blocks []byte) error {
		broken = stream.Send(&sharddv1.BulkImportRequest{Blocks: blocks})
		return broken
	})
	if broken != nil {
		return nil
	}
	if err == nil {
		_ = stream.Send(&sharddv1.BulkImportRequest{})
	}
	return err
}

// importError adds the remedy to the status with which a bulk import has ended.
func importError(endpoints []string, s *status.Status) *Error {
	e := newError("bulk import", endpoints, s.Code(), errors.New(s.Message()))
	switch e.Code {
	case codes.AlreadyExists:
		e.Remedy = "a bulk import needs an empty range from its first key to its last, so import without --bulk"
	case codes.ResourceExhausted:
		e.Remedy = "free disk space or add nodes"
	}
	return e
}
