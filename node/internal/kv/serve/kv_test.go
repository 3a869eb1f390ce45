package serve

import (
	"errors"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/transport"
)

// The code of an unknown outcome is one that gRPC libraries do not take as leave to repeat a call.
func TestStatusesSayIfAWriteMayHaveHappened(t *testing.T) {
	for _, tc := range []struct {
		kind    error
		code    codes.Code
		outcome string
	}{
		{router.ErrAmbiguous, codes.Unknown, transport.OutcomeUnknown},
		{router.ErrUnavailable, codes.Unavailable, transport.NotDone},
		{router.ErrOverloaded, codes.ResourceExhausted, transport.NotDone},
		{router.ErrDiskFull, codes.ResourceExhausted, transport.NotDone},
		{router.ErrInvalid, codes.InvalidArgument, transport.NotDone},
	} {
		err := &router.Error{Kind: tc.kind, Reason: errors.New("why")}
		if got := statusOf(err); status.Code(got) != tc.code || transport.OutcomeIn(got) != tc.outcome {
			t.Errorf("%v is %v (%s), want %s (%s)", err, got, transport.OutcomeIn(got), tc.code, tc.outcome)
		}
		if got := partlyDone(2, err); status.Code(got) != codes.Unknown || transport.OutcomeIn(got) != transport.PartlyDone {
			t.Errorf("%v behind two shards is %v (%s)", err, got, transport.OutcomeIn(got))
		}
	}
}
