package etcd

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/cli"
	pb "github.com/shardd/shardd/internal/etcd/protocol"
)

// A transaction stays within etcd's defaults for --max-txn-ops and --max-request-bytes.
const (
	txnRows  = 128
	txnBytes = 1 << 20 // exceeded by a single row only
	// knownLeases bounds Writer.leases. Forgetting one costs only a second lease.
	knownLeases = 1 << 17
)

// Writer puts rows into etcd in order, many in each transaction. Rows that expire in the same second share a lease. It is of no
// use after an error.
type Writer struct {
	// Stored is the key of the last row that etcd has acknowledged, nil before the first.
	Stored []byte

	c      *Client
	rows   []pendingRow
	bytes  int
	leases map[int64]*pb.LeaseGrantResponse // by pendingRow.end
}

type pendingRow struct {
	key, value []byte
	end        int64 // in Unix seconds; 0: never
}

// NewWriter returns a Writer.
func (c *Client) NewWriter() *Writer {
	return &Writer{c: c, leases: make(map[int64]*pb.LeaseGrantResponse)}
}

// Put takes a row and keeps its bytes. Each key may come once. The zero time means that it does not expire.
func (w *Writer) Put(ctx context.Context, key, value []byte, expires time.Time) error {
	if len(w.rows) == txnRows || w.bytes+len(key)+len(value) > txnBytes {
		if err := w.Flush(ctx); err != nil {
			return err
		}
	}
	row := pendingRow{key: key, value: value}
	if !expires.IsZero() {
		row.end = expires.Unix() + 1
	}
	w.rows, w.bytes = append(w.rows, row), w.bytes+len(key)+len(value)
	return nil
}

// Flush writes the rows that Put has taken.
func (w *Writer) Flush(ctx context.Context) error {
	if len(w.rows) == 0 {
		return nil
	}
	err := w.write(ctx, w.rows)
	w.rows, w.bytes = w.rows[:0], 0
	return w.c.explain(err)
}

// write stores rows, in halves if this etcd has lower limits than the defaults.
func (w *Writer) write(ctx context.Context, rows []pendingRow) error {
	err := w.commit(ctx, rows)
	for attempt := 0; errors.Is(err, pb.ErrLeaseNotFound) && attempt < 5; attempt++ { // one has ended since it was granted
		for _, row := range rows {
			delete(w.leases, row.end)
		}
		err = w.commit(ctx, rows)
	}
	switch {
	case err == nil:
		w.Stored = rows[len(rows)-1].key
		return nil
	case !tooLarge(err):
		return err
	case len(rows) == 1:
		return cli.Fail(cli.ExitFailed, "Raise etcd's --max-request-bytes.", "etcd refuses key %q with its value of %d bytes as too large",
			rows[0].key, len(rows[0].value))
	}
	if err := w.write(ctx, rows[:len(rows)/2]); err != nil {
		return err
	}
	return w.write(ctx, rows[len(rows)/2:])
}

func tooLarge(err error) bool {
	if status.Code(err) == codes.ResourceExhausted { // gRPC's limit, unless it is one of these
		return !errors.Is(err, pb.ErrNoSpace) && !errors.Is(err, pb.ErrTooManyRequests)
	}
	return errors.Is(err, pb.ErrTooManyOps) || errors.Is(err, pb.ErrRequestTooLarge)
}

func (w *Writer) commit(ctx context.Context, rows []pendingRow) error {
	if err := w.grant(ctx, rows); err != nil {
		return err
	}
	var txn pb.TxnRequest
	for _, row := range rows {
		put := &pb.PutRequest{Key: row.key, Value: row.value, Lease: w.leases[row.end].GetID()}
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
	}
	return w.c.call(ctx, pb.KV_Txn_FullMethodName, &txn, new(pb.TxnResponse))
}

// grant gets the leases that rows lack.
func (w *Writer) grant(ctx context.Context, rows []pendingRow) error {
	if len(w.leases) > knownLeases {
		clear(w.leases)
	}
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(leaseCalls)
	for _, row := range rows {
		if row.end == 0 || w.leases[row.end] != nil {
			continue
		}
		lease := new(pb.LeaseGrantResponse)
		w.leases[row.end] = lease
		calls.Go(func() error {
			ttl := min(max(1, row.end-time.Now().Unix()), maxLeaseSeconds)
			return w.c.call(ctx, pb.Lease_LeaseGrant_FullMethodName, &pb.LeaseGrantRequest{TTL: ttl}, lease)
		})
	}
	return calls.Wait()
}
