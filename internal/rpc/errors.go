package rpc

import (
	"errors"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// ErrOtherCluster marks a refusal by a node of another cluster.
var ErrOtherCluster = errors.New("node belongs to another cluster")

// A google.rpc.ErrorInfo of this domain tells programs what a failed call has done. The code alone is not enough, because
// gRPC libraries make statuses of their own: after the loss of a connection they say UNAVAILABLE, whether or not the call
// has arrived. Only an UNAVAILABLE with NotDone is definite.
const outcomeDomain = "shardd"

// Outcomes of a failed call, as kv.proto has them.
const (
	NotDone        = "NOT_DONE"        // nothing was changed, and nothing will be by this call
	OutcomeUnknown = "OUTCOME_UNKNOWN" // it may have been done, or be done yet
	PartlyDone     = "PARTLY_DONE"     // a call that is not atomic ended on the way
)

// WithOutcome returns the error of a status that says what the call has done.
func WithOutcome(code codes.Code, outcome, text string) error {
	return outcomeStatus(code, outcome, text).Err()
}

func outcomeStatus(code codes.Code, outcome, text string) *status.Status {
	s := status.New(code, text)
	if d, err := s.WithDetails(&errdetails.ErrorInfo{Domain: outcomeDomain, Reason: outcome}); err == nil {
		return d
	}
	return s
}

// OutcomeIn returns the outcome that a status names, "" if it names none.
func OutcomeIn(err error) string {
	for _, d := range status.Convert(err).Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok && info.GetDomain() == outcomeDomain {
			return info.GetReason()
		}
	}
	return ""
}
