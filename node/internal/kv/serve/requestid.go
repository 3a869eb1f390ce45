package serve

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Request ids make the writes of KVService idempotent (docs/design/atomic.md#request-ids). The node that receives a call keeps
// nothing. It derives the write's session from the request, so every node gives a repeat the same session.

// maxRequestID is the greatest length of a request id, in bytes.
const maxRequestID = 128

func checkRequestID(id string) error {
	if len(id) > maxRequestID {
		return invalid("the request id has %d bytes, but the limit is %d", len(id), maxRequestID)
	}
	return nil
}

// sendFunc is Router.Do, or a function that calls it.
type sendFunc func(context.Context, wire.Op) (wire.Response, error)

// run runs an operation with the request id of its call, which may be empty. A failed condition is a response, not an error.
func (k *kvService) run(ctx context.Context, send sendFunc, id string, op wire.Op) (wire.Response, error) {
	op.SharesVersion = op.Code == wire.OpBatch && wire.CounterOf(op.Value) != nil
	failure := statusOf
	if id != "" {
		if err := checkRequestID(id); err != nil {
			return wire.Response{}, err
		}
		if op.Code == wire.OpBatch {
			op.Key = wire.LowestKey(op.Value)
		}
		if err := op.Validate(); err != nil { // no attempt can have passed this check, unlike those of the router
			return wire.Response{}, invalid("%v", err)
		}
		principal, _ := ctx.Value(principalKey{}).(string)
		op.Session = hashRequest(principal, id, &op).Session()
		op.Flags |= wire.FlagSession
		failure = unsettled
	}
	if op.Code.IsWrite() {
		if err := observeCaller(ctx); err != nil {
			return wire.Response{}, failure(err)
		}
	}
	resp, err := send(ctx, op)
	if err != nil {
		return resp, failure(err)
	}
	if id != "" && resp.Flags&wire.FlagRecorded != 0 {
		k.s.metrics.repeats.Inc()
	}
	return resp, nil
}

// hashRequest names a write by its principal, its id and its contents. So a caller can neither read nor suppress the result of
// another principal's write, and never gets the result of a different request. The hash is stored, and must never change.
func hashRequest(principal, id string, op *wire.Op) wire.RequestID {
	head := append(make([]byte, 0, 256), byte(op.Code), op.Flags)
	if op.Flags&wire.FlagIfVersion != 0 { // the Arg of a batch is its claim, which a repeat need not have
		head = binary.BigEndian.AppendUint64(head, op.Arg)
	}
	for _, field := range [...]string{principal, id, string(op.Key)} {
		head = append(binary.BigEndian.AppendUint32(head, uint32(len(field))), field...)
	}
	h := sha256.New()
	h.Write(head)
	h.Write(op.Value)
	return wire.RequestID(h.Sum(head[:0]))
}

// suffixesOf returns the suffixes for the stamped puts among some steps. They are part of the request's hash, so a repeat must get the
// same ones, also from another release. A request with the same id and other steps must not.
func suffixesOf(ctx context.Context, id string, steps []*pb.BatchStep) wire.Suffixes {
	if id == "" || !slices.ContainsFunc(steps, func(s *pb.BatchStep) bool { return s.GetPutStamped() != nil }) {
		return wire.NewSuffixes(rand.Uint64())
	}
	principal, _ := ctx.Value(principalKey{}).(string)
	encoded, _ := appendSteps(nil, steps, wire.Suffixes{}) // the caller meets the error too
	hash := hashRequest(principal, id, &wire.Op{Value: encoded})
	return wire.NewSuffixes(binary.BigEndian.Uint64(hash[:]))
}

// unsettled is the status of a write with a request id that got no result. An earlier attempt may have happened, whatever the
// router knows about this one.
func unsettled(err error) error {
	text := earlierAttempt(brief(err))
	if errors.Is(err, router.ErrAmbiguous) {
		text = "the write may have happened, or may happen yet: repeat the request with the same id: " + brief(err)
	}
	return rpc.WithOutcome(status.Code(statusOf(err)), rpc.OutcomeUnknown, text)
}

func earlierAttempt(text string) string {
	return text + " (this attempt wrote nothing, but an earlier attempt with the same request id may have)"
}

// RepeatOutcomes is the outermost interceptor of calls to KVService. A library that retries shows its caller only the last status. So
// for a request with an id, NOT_DONE must hold for all attempts (A8). That is true of a recorded result and of an invalid request.
// All other errors get the reason OUTCOME_UNKNOWN.
func RepeatOutcomes(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	write, ok := req.(interface{ GetRequestId() string })
	if !ok {
		return next(ctx, req)
	}
	if write.GetRequestId() == "" {
		return atMostOnce(ctx, req, next)
	}
	resp, err := next(ctx, req)
	if err == nil || rpc.OutcomeIn(err) != rpc.NotDone {
		return resp, err
	}
	s := status.Convert(err)
	if c := s.Code(); c == codes.FailedPrecondition || c == codes.Aborted || c == codes.InvalidArgument {
		return resp, err
	}
	return resp, rpc.WithOutcome(s.Code(), rpc.OutcomeUnknown, earlierAttempt(s.Message()))
}

// atMostOnce serves a write without a request id. gRPC marks its retries with a header, and makes no further one after a negative
// pushback (gRFC A6). Even a conditional write is not safe to retry: it would report a failed condition after it has succeeded.
func atMostOnce(ctx context.Context, req any, next grpc.UnaryHandler) (resp any, err error) {
	if commit, ok := req.(*pb.CommitRequest); ok && len(commit.Steps) == 0 {
		return next(ctx, req)
	}
	if len(metadata.ValueFromIncomingContext(ctx, "grpc-previous-rpc-attempts")) == 0 {
		resp, err = next(ctx, req)
	} else {
		err = rpc.WithOutcome(codes.Unknown, rpc.OutcomeUnknown, "gRPC has retried a write without a request_id, whose "+
			"first attempt may have happened: read before you write again, and give each write a request_id so that it can be retried")
	}
	if err != nil {
		_ = grpc.SetTrailer(ctx, metadata.Pairs("grpc-retry-pushback-ms", "-1")) // fails only for a call from within the process
	}
	return resp, err
}
