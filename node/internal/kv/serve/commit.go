package serve

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Transactions of the unary API work as Update and View of the Go client do (docs/design/atomic.md#transactions). The caller
// keeps the read set, as tokens, and runs the loop.

const (
	defaultClaim = time.Second
	// scanTokenBytes is the part of a response to a Scan that is kept for its token.
	scanTokenBytes = 1 << 20
)

// scanTracked does not look beyond its limit as other scans do, since the transaction would depend on that row too.
func scanTracked(ctx context.Context, r *router.Router, lo, hi []byte, o router.ScanOptions) (resp *pb.ScanResponse, err error) {
	if o.Limit > wire.MaxCheckedRows {
		return nil, invalid("the limit is %d rows, but a scan with track allows at most %d", o.Limit, wire.MaxCheckedRows)
	}
	err = trackOneState(ctx, r, lo, hi, o, func(o router.ScanOptions) (err error) {
		resp, err = trackPages(ctx, r, lo, hi, o)
		return err
	})
	return resp, err
}

// trackOneState calls read with options under which its pages are of one state. Only the last call counts.
func trackOneState(ctx context.Context, r *router.Router, lo, hi []byte, o router.ScanOptions, read func(router.ScanOptions) error) error {
	if o.State.Version == 0 { // one page of the present is one state, and most scans of transactions need no more
		first := o
		first.Cutoff = &router.Cutoff{}
		err := read(first)
		if err != nil || first.Cutoff.Left == nil {
			return err
		}
		if *o.State, err = r.FindState(ctx, wire.Span{Start: lo, End: hi}, router.Need{}); err != nil {
			return statusOf(err)
		}
	}
	return read(o)
}

// trackPages builds the response to a tracked scan from the pages that it reads.
func trackPages(ctx context.Context, r *router.Router, lo, hi []byte, o router.ScanOptions) (*pb.ScanResponse, error) {
	var reads router.ReadSet
	withExpiry := o.Expiry
	o.Expiry = true
	resp, err := collectRows(ctx, r.ScanTracked(ctx, lo, hi, o, &reads), o, o.Limit, page{bytes: scanTokenBytes})
	if err != nil {
		return nil, err
	}
	if len(resp.Rows) == o.Limit {
		pages := reads.WithoutGuards()
		switch last := pages[len(pages)-1]; {
		case o.Reverse && !bytes.Equal(last.Key, lo):
			resp.Next = last.Key[1:]
		case !o.Reverse && !bytes.Equal(last.End, hi):
			resp.Next = last.End[1:]
		}
	}
	if !withExpiry {
		for _, row := range resp.Rows {
			row.ExpiresUnixMs = 0
		}
	}
	resp.ReadToken, err = tokenOfScan(reads)
	return resp, err
}

func tokenOfScan(reads router.ReadSet) ([]byte, error) {
	token, pages := encodeToken(readToken, reads), len(reads.WithoutGuards())
	if pages > wire.MaxCheckedRanges || len(token) > scanTokenBytes {
		return nil, invalid("the scan has crossed too many shards or deleted rows for a transaction (%d pages): narrow its range", pages)
	}
	return token, nil
}

// readsAgain reports whether a Commit is checked by reading. With a claim it is a batch of conditions: reading again can lose
// to the removal of other rows of a shard (T9), which no claim keeps out. With a request id it is a batch too, so that its
// result is recorded.
func readsAgain(req *pb.CommitRequest) bool {
	return len(req.Steps) == 0 && len(req.Claim) == 0 && req.RequestId == ""
}

// Commit implements KVService.
func (k *kvService) Commit(ctx context.Context, req *pb.CommitRequest) (_ *pb.CommitResponse, err error) {
	m, err := k.s.cfg.Member()
	if err != nil {
		return nil, err
	}
	locks, claim, err := heldBy(ctx, m, req.Claim)
	if err != nil {
		return nil, err
	}
	defer func() {
		m.Router.Unclaim(ctx, claim)
		if rpc.OutcomeIn(err) != rpc.OutcomeUnknown { // a repeat of the request needs the locks
			locks.Release(ctx)
		}
	}()
	reads, err := DecodeReadTokens(req.ReadTokens)
	if err != nil {
		return nil, err
	}
	if err := checkRequestID(req.RequestId); err != nil {
		return nil, err
	}
	resp := &pb.CommitResponse{RequestIds: req.RequestId != ""}
	if readsAgain(req) || len(reads)+len(req.Steps) == 0 {
		return resp, k.confirm(ctx, m.Router.Unchanged, reads)
	}
	steps, err := appendSteps(reads.Conditions(nil), req.Steps, suffixesOf(ctx, req.RequestId, req.Steps))
	if err != nil {
		return nil, err
	}
	res, err := k.run(ctx, locks.Commit, req.RequestId, wire.Op{Code: wire.OpBatch, Arg: claim.Owner, Value: steps})
	switch {
	case err != nil:
		return nil, err
	case res.Code == wire.ConditionFailed:
		return nil, commitFailed(reads, &res)
	case len(req.Steps) > 0:
		resp.Version, resp.StampedKeys = res.Arg, wire.StampedKeys(steps, res.Arg)
	}
	return resp, nil
}

// commitFailed tells a read that is no longer true from a check of the caller's, which another run would not fix.
func commitFailed(reads router.ReadSet, resp *wire.Response) error {
	f := wire.FailureOf(resp.Payload)
	i := int(f.Step)
	switch {
	case i >= len(reads):
		f.Step -= uint32(len(reads))
		return stepFailed(f, resp.Arg)
	case reads[i].End == nil:
		return aborted(fmt.Sprintf("key %.64q", reads[i].Key[1:]))
	}
	return aborted(fmt.Sprintf("the range from %.64q", reads[i].Key[1:]))
}

func aborted(what string) error {
	return rpc.WithOutcome(codes.Aborted, rpc.NotDone,
		what+" has changed since it was read: run the transaction again from its first read")
}

// checkFunc is Router.Unchanged, or a function like it.
type checkFunc func(ctx context.Context, reads router.ReadSet, n int, afterPart func() error) (bool, error)

// confirm fails unless the reads pass a check. That repeats only some of them at a time, since their values come along.
func (k *kvService) confirm(ctx context.Context, check checkFunc, reads router.ReadSet) error {
	ctx, cancel := withDefaultTimeout(withScanOwner(ctx))
	defer cancel()
	var refused error
	same, err := check(ctx, reads, max(k.s.cfg.FirstKeys, 1), func() error {
		refused = heldResponseOf(ctx).resultArrived(ctx)
		return refused
	})
	switch {
	case refused != nil:
		return refused
	case err != nil:
		return statusOf(err)
	case !same:
		return aborted("a key or range")
	}
	return nil
}

// withDefaultTimeout bounds a call of many operations whose caller has set no deadline.
func withDefaultTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, defaultOpTimeout)
}

// Claim implements KVService.
func (k *kvService) Claim(ctx context.Context, req *pb.ClaimRequest) (*pb.ClaimResponse, error) {
	m, err := k.s.cfg.Member()
	if err != nil {
		return nil, err
	}
	hold := cmp.Or(time.Duration(req.HoldMs)*time.Millisecond, defaultClaim)
	if hold > wire.MaxClaim {
		return nil, invalid("hold_ms is %d, but the limit is %d", req.HoldMs, wire.MaxClaim.Milliseconds())
	}
	reads, err := DecodeReadTokens(req.ReadTokens)
	if err != nil {
		return nil, err
	}
	steps, err := appendSteps(reads.Conditions(nil), req.Steps, wire.Suffixes{})
	if err != nil {
		return nil, err
	}
	if len(steps) == 0 {
		return nil, invalid("nothing to claim: pass the read tokens and steps of the Commit that was aborted")
	}
	renewed, err := decodeClaim(req.Claim)
	if err != nil {
		return nil, err
	}
	claiming, cancel := withDefaultTimeout(ctx)
	defer cancel()
	claim := m.Router.Claim(claiming, renewed.Owner, steps, hold)
	if err := ctx.Err(); err != nil { // nobody would end it
		m.Router.Unclaim(ctx, claim)
		return nil, statusOf(err)
	}
	return &pb.ClaimResponse{Claim: encodeClaim(claim)}, nil
}
