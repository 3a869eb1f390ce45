package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Snapshot is a read snapshot: a consistent, read-only state of one or more key ranges. It may be read for hours and from any
// number of goroutines, and reading it does not block writers. The nodes keep its data on disk until it is closed, or until its
// program has been gone for 30 s. On the nodes this pinned state is called a view: see `shardctl views`.
//
// A majority of each shard's replicas keep a copy of the view, and any one copy is enough to read. A node drops its copy when
// the node restarts, is unreachable for 30 s, or needs the disk space. Once all copies of a shard are gone, reads fail with
// ErrSnapshotLost.
type Snapshot struct {
	db    *DB
	id    string
	spans wire.Spans

	lifetime context.Context // its cause says why the snapshot has ended
	end      context.CancelCauseFunc
	renewer  sync.WaitGroup
	closing  sync.Once
}

// Snapshot takes a read snapshot of up to 1,024 ranges, or of all keys if no range is given. The snapshot includes every write
// that was acknowledged before the call, and either all or none of each batch. ctx applies only to this call. The caller must
// Close the snapshot.
//
// Writes to the affected shards pause for a few milliseconds during the call. A shard spends at most 5 % of its time in such
// pauses, so frequent snapshots have to wait.
//
// Snapshot fails with:
//   - ErrUnavailable if one of the shards has no leader;
//   - ErrOverloaded if the nodes have too many snapshots or too little disk space;
//   - ErrDenied unless the client may read all of the ranges.
func (db *DB) Snapshot(ctx context.Context, ranges ...*Range) (*Snapshot, error) {
	if len(ranges) == 0 {
		ranges = []*Range{db.All()}
	}
	spans := make([]wire.Span, len(ranges))
	for i, r := range ranges {
		if r == nil {
			return nil, opError("snapshot", nil, fmt.Errorf("range %d is nil: %w", i, ErrInvalid))
		}
		spans[i] = r.span()
	}
	return db.snapshot(ctx, wire.Union(spans), false)
}

// snapshot takes a snapshot. With narrow, the client needs rights only on the keys that it reads.
func (db *DB) snapshot(ctx context.Context, spans wire.Spans, narrow bool) (_ *Snapshot, err error) {
	const op = "snapshot"
	ctx, ob := db.observer.start(ctx, op)
	defer ob.end(&err)
	req := &sharddv1.OpenViewRequest{Narrow: narrow}
	for _, s := range spans {
		req.Ranges = append(req.Ranges, &sharddv1.ViewRange{Start: s.Start[1:], End: s.End[1:]})
	}
	resp, err := callViews(ctx, db, viewClient.OpenView, req)
	if err != nil {
		return nil, opError(op, req.Ranges[0].Start, err)
	}
	s := &Snapshot{db: db, id: resp.GetViewId(), spans: spans}
	s.lifetime, s.end = context.WithCancelCause(context.Background())
	s.renewer.Go(func() { s.renew(time.Duration(resp.GetTtlMs()) * time.Millisecond) })
	db.snapshots.Store(s, nil)
	if db.closed.Load() { // DB.Close may have missed it
		_ = s.Close()
		return nil, opError(op, req.Ranges[0].Start, ErrClosed)
	}
	return s, nil
}

// renewals is how often a snapshot is renewed within its time to live.
const renewals = 6

func (s *Snapshot) renew(ttl time.Duration) {
	for ctxutil.Sleep(s.lifetime, ttl/renewals) {
		ctx, cancel := context.WithTimeout(s.lifetime, ttl/2)
		_, err := callViews(ctx, s.db, viewClient.RenewView, &sharddv1.RenewViewRequest{ViewId: s.id})
		cancel()
		if errors.Is(err, ErrSnapshotLost) {
			s.end(err)
		}
	}
}

// ID returns the id of the snapshot's view, as used by `shardctl views` and ViewService.
func (s *Snapshot) ID() string { return s.id }

// Close frees the snapshot. Later reads fail with ErrClosed. An error means that no node could be reached, in which case the
// nodes free the snapshot after 30 s. Calling Close again does nothing.
func (s *Snapshot) Close() (err error) {
	s.closing.Do(func() {
		defer s.db.snapshots.Delete(s)
		s.end(ErrClosed)
		s.renewer.Wait()
		ctx, cancel := context.WithTimeout(context.Background(), min(s.db.timeout, viewAttempt))
		defer cancel()
		_, err = callViews(ctx, s.db, viewClient.CloseView, &sharddv1.CloseViewRequest{ViewId: s.id})
	})
	if err == nil || errors.Is(err, ErrSnapshotLost) {
		return nil
	}
	return opError("close snapshot", []byte(s.id), err)
}

func (db *DB) closeSnapshots() {
	var wg sync.WaitGroup
	for s := range db.snapshots.Range {
		wg.Go(func() { _ = s.(*Snapshot).Close() }) // it expires otherwise
	}
	wg.Wait()
}

var errOutsideSnapshot = fmt.Errorf("%w of the snapshot", ErrOutOfRange)

// check returns why a span cannot be read, or nil.
func (s *Snapshot) check(span wire.Span) error {
	if !s.spans.Covers(span) {
		return errOutsideSnapshot
	}
	return context.Cause(s.lifetime)
}

// Get returns the value of a key in the snapshot, or ErrNotFound. A key outside the ranges fails with ErrOutOfRange.
func (s *Snapshot) Get(ctx context.Context, key []byte) (Value, error) {
	values, err := s.MultiGet(ctx, [][]byte{key})
	switch {
	case err != nil:
		return Value{}, err
	case !values[0].Exists():
		return Value{}, opError("snapshot-get", key, ErrNotFound)
	}
	return values[0], nil
}

// keysPerCall keeps a request of the longest keys at 1 MiB.
const keysPerCall = 256

// MultiGet returns the values of keys in the snapshot, in the same order. For an absent key, Value.Exists reports false.
func (s *Snapshot) MultiGet(ctx context.Context, keys [][]byte) (_ []Value, err error) {
	const op = "snapshot-get"
	ctx, ob := s.db.observer.start(ctx, op)
	defer ob.end(&err)
	all, places := s.db.All(), make([]int, len(keys))
	for i, k := range keys {
		if err := all.check(op, k, nil); err != nil {
			return nil, err
		}
		if err := s.check(wire.SpanOf(base.UserKey(k))); err != nil {
			return nil, opError(op, k, err)
		}
		places[i] = i
	}
	slices.SortFunc(places, func(a, b int) int { return bytes.Compare(keys[a], keys[b]) }) // neighbours share a node
	values := make([]Value, len(keys))
	for len(places) > 0 {
		req := &sharddv1.GetInViewRequest{ViewId: s.id}
		for _, i := range places[:min(len(places), keysPerCall)] {
			req.Keys = append(req.Keys, keys[i])
		}
		resp, err := callViews(ctx, s.db, viewClient.GetInView, req)
		n, rows := int(resp.GetAnswered()), resp.GetRows()
		if err == nil && (n < 1 || n > len(req.Keys)) {
			err = fmt.Errorf("%w: the node returned results for only %d of %d keys", ErrUnavailable, n, len(req.Keys))
		}
		if err != nil {
			return nil, opError(op, req.Keys[0], err)
		}
		for _, i := range places[:n] {
			if len(rows) > 0 && bytes.Equal(rows[0].Key, keys[i]) {
				values[i] = Value{Bytes: rows[0].Value, Version: rows[0].Version}
				if expires := rows[0].ExpiresUnixMs; expires != 0 {
					values[i].Expires = time.UnixMilli(expires)
				}
				rows = rows[1:]
			}
		}
		places = places[n:]
	}
	return values, nil
}

// Scan iterates in key order over the snapshot's rows in r. It fails with ErrOutOfRange unless r is within the ranges of the
// snapshot. If ctx has no deadline, WithTimeout applies to each page. The iteration ends after an error.
//
// Scan supports the options Limit, Reverse, After, KeysOnly and WithExpiry. A reported expiry time may already have passed.
func (s *Snapshot) Scan(ctx context.Context, r *Range, opts ...ScanOption) iter.Seq2[Row, error] {
	const op = "snapshot-scan"
	o := scanOptions(opts)
	return func(yield func(Row, error) bool) {
		var err error
		ctx, ob := s.db.observer.start(ctx, op) // a ctx of its own: the iterator may run more than once
		defer ob.end(&err)
		err = r.checkScan(&o)
		if span := r.spanAfter(&o); err == nil && span.Contains(span.Start) {
			err = s.scan(ctx, span, o, func(row Row) bool { return yield(row, nil) })
		}
		if err != nil {
			err = opError(op, r.lo, err)
			yield(Row{}, err)
		}
	}
}

func (s *Snapshot) scan(ctx context.Context, span wire.Span, o router.ScanOptions, yield func(Row) bool) error {
	start, end := span.Start[1:], span.End[1:]
	for rows := 0; ; {
		if err := s.check(span); err != nil {
			return err
		}
		resp, err := callViews(ctx, s.db, viewClient.ScanView, &sharddv1.ScanViewRequest{
			ViewId: s.id, Start: start, End: end, Reverse: o.Reverse, KeysOnly: o.KeysOnly, WithExpiry: o.Expiry,
			Limit: uint32(min(max(o.Limit-rows, 0), math.MaxInt32)),
		})
		if err != nil {
			return err
		}
		for _, r := range resp.Rows {
			row := Row{Key: r.Key, Value: r.Value, Version: r.Version}
			if r.ExpiresUnixMs != 0 {
				row.Expires = time.UnixMilli(r.ExpiresUnixMs)
			}
			rows++
			if !yield(row) || rows == o.Limit {
				return nil
			}
		}
		switch {
		case len(resp.Next) == 0:
			return nil
		case o.Reverse:
			end = resp.Next
		default:
			start = resp.Next
		}
	}
}

type viewClient = sharddv1.ViewServiceClient

const (
	// viewAttempt bounds the first attempt of a call. It lets the node give up on one peer that hangs.
	viewAttempt = 3 * time.Second
	// viewPause is the pause after all nodes have failed.
	viewPause = 50 * time.Millisecond
)

// callViews makes a call of ViewService at one node after the other, until one has a final response or the time is over.
func callViews[Q, R any](
	ctx context.Context, db *DB, method func(viewClient, context.Context, *Q, ...grpc.CallOption) (*R, error), req *Q,
) (*R, error) {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, db.timeout)
		defer cancel()
	}
	n, last := db.nodes, error(nil)
	for limit := viewAttempt; ; {
		addrs := n.candidates()
		var refused refusals
		for i := 0; i < len(addrs) && ctx.Err() == nil; i++ {
			cc, err := n.conn(addrs[i])
			if err != nil {
				return nil, err
			}
			began := time.Now()
			attempt, cancel := context.WithTimeout(ctx, limit)
			resp, err := method(sharddv1.NewViewServiceClient(n.caller.To(cc, 0)), attempt, req)
			cancel()
			if err == nil {
				n.prefer(addrs[i])
				return resp, nil
			}
			refused.note(addrs[i], err)
			final, failure := viewError(err)
			if final {
				return nil, failure
			}
			// The attempt that has taken long has the reason. Those that the deadline cuts short have none.
			if time.Since(began) > limit/2 {
				last, limit = failure, 2*limit
			} else if last == nil || errors.Is(failure, ErrOverloaded) {
				last = failure
			}
			n.rank(addrs, len(addrs), map[int]bool{i: true})
		}
		if err := refused.denial(len(addrs)); err != nil {
			return nil, err
		}
		if !ctxutil.Sleep(ctx, viewPause) {
			return nil, fmt.Errorf("%w: %w", cmp.Or(last, ErrUnavailable), ctx.Err())
		}
	}
}

// viewError reports whether every node would answer with this status, and returns its public form.
func viewError(err error) (final bool, _ error) {
	text := status.Convert(err).Message()
	kind, final := ErrUnavailable, true
	switch status.Code(err) {
	case codes.NotFound:
		kind = ErrSnapshotLost
	case codes.OutOfRange:
		kind = ErrOutOfRange
	case codes.InvalidArgument:
		kind = ErrInvalid
	case codes.PermissionDenied, codes.Unauthenticated:
		kind = ErrDenied
	case codes.ResourceExhausted:
		// The limits on a caller's rate and on the memory of responses name an outcome, and pass. Those on views do neither.
		kind, final = ErrOverloaded, rpc.OutcomeIn(err) == ""
	default:
		final = false
	}
	return final, fmt.Errorf("%w: %s", kind, text)
}
