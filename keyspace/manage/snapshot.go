package manage

import (
	"context"
	"iter"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

const (
	snapshotTTL   = time.Minute
	snapshotRenew = 10 * time.Second
	// snapshotTimeout bounds the opening, the renewal and the closing of a snapshot.
	snapshotTimeout = 10 * time.Second
)

// readSnapshot reads the rows of a keyspace as they were at one moment. Its keys are routing keys, as those of rows are.
type readSnapshot struct {
	views pb.ViewServiceServer
	id    string
}

// inSnapshot calls read with a snapshot of all rows of a keyspace, and keeps the snapshot until read returns.
func (s *Manager) inSnapshot(ctx context.Context, r rows.Tables, read func(*readSnapshot) error) error {
	views, prefix := s.cfg.Views, r.Prefix[1:]
	opening, cancel := context.WithTimeout(ctx, snapshotTimeout)
	defer cancel()
	opened, err := views.OpenView(opening, &pb.OpenViewRequest{
		Ranges: []*pb.ViewRange{{Start: prefix, End: base.PrefixEnd(prefix)}}, TtlMs: uint32(snapshotTTL.Milliseconds()),
	})
	if err != nil {
		return err
	}
	reading, stop := context.WithCancel(ctx)
	var renewer sync.WaitGroup
	renewer.Go(func() {
		for ctxutil.Sleep(reading, snapshotRenew) {
			call, cancel := context.WithTimeout(reading, snapshotTimeout)
			_, _ = views.RenewView(call, &pb.RenewViewRequest{ViewId: opened.ViewId}) // if the snapshot is lost, the next read fails
			cancel()
		}
	})
	defer func() {
		stop()
		renewer.Wait()
		call, cancel := context.WithTimeout(context.WithoutCancel(ctx), snapshotTimeout)
		defer cancel()
		_, _ = views.CloseView(call, &pb.CloseViewRequest{ViewId: opened.ViewId}) // otherwise it expires
	}()
	return read(&readSnapshot{views, opened.ViewId})
}

// snapshotError keeps a lost snapshot from looking like a keyspace that does not exist.
func snapshotError(err error) error {
	if status.Code(err) == codes.NotFound {
		return status.Errorf(codes.Unavailable, "the snapshot of the keyspace was lost, so try again: %s", status.Convert(err).Message())
	}
	return err
}

func fromView(row *pb.Row) wire.Row {
	return wire.Row{Key: base.UserKey(row.Key), Value: row.Value, Version: row.Version}
}

// Scan implements rows.Source, without the options. It holds one page in memory.
func (s *readSnapshot) Scan(ctx context.Context, span wire.Span, _ router.ScanOptions) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		for next := span.Start[1:]; len(next) > 0; {
			page, err := s.views.ScanView(ctx, &pb.ScanViewRequest{ViewId: s.id, Start: next, End: span.End[1:]})
			if err == nil {
				err = ctx.Err()
			}
			if err != nil {
				yield(wire.Row{}, snapshotError(err))
				return
			}
			for _, row := range page.Rows {
				if !yield(fromView(row), nil) {
					return
				}
			}
			next = page.Next
		}
	}
}

// Get implements rows.Source for up to 1,024 rows. The version of an absent row is 0. Keys in ascending order need the fewest calls.
func (s *readSnapshot) Get(ctx context.Context, _ router.ReadMode, keys [][]byte) ([]wire.Row, error) {
	wanted := make([][]byte, len(keys))
	for i, key := range keys {
		wanted[i] = key[1:]
	}
	found := make([]wire.Row, 0, len(keys))
	for len(wanted) > 0 {
		resp, err := s.views.GetInView(ctx, &pb.GetInViewRequest{ViewId: s.id, Keys: wanted})
		if err != nil {
			return nil, snapshotError(err)
		}
		present := resp.Rows
		for _, key := range wanted[:resp.Answered] {
			var row wire.Row
			if len(present) > 0 && string(present[0].Key) == string(key) {
				row, present = fromView(present[0]), present[1:]
			}
			found = append(found, row)
		}
		wanted = wanted[resp.Answered:]
	}
	return found, nil
}
