package serve

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/router"
)

// The code of an unknown outcome is one that gRPC libraries do not take as leave to repeat a call.
func TestStatusesSayIfAWriteMayHaveHappened(t *testing.T) {
	for _, tc := range []struct {
		kind    error
		code    codes.Code
		outcome string
	}{
		{router.ErrAmbiguous, codes.Unknown, rpc.OutcomeUnknown},
		{router.ErrUnavailable, codes.Unavailable, rpc.NotDone},
		{router.ErrOverloaded, codes.ResourceExhausted, rpc.NotDone},
		{router.ErrDiskFull, codes.ResourceExhausted, rpc.NotDone},
		{router.ErrInvalid, codes.InvalidArgument, rpc.NotDone},
	} {
		err := &router.Error{Kind: tc.kind, Reason: errors.New("why")}
		if got := statusOf(err); status.Code(got) != tc.code || rpc.OutcomeIn(got) != tc.outcome {
			t.Errorf("%v is %v (%s), want %s (%s)", err, got, rpc.OutcomeIn(got), tc.code, tc.outcome)
		}
		if got := partlyDone(2, err); status.Code(got) != codes.Unknown || rpc.OutcomeIn(got) != rpc.PartlyDone {
			t.Errorf("%v behind two shards is %v (%s)", err, got, rpc.OutcomeIn(got))
		}
	}
}

func TestALongErrorKeepsItsBeginningAndItsCause(t *testing.T) {
	long := fmt.Errorf("get %x: %w", make([]byte, 4096), router.ErrUnavailable)
	for _, err := range []error{statusOf(long), unsettled(long)} {
		if text := status.Convert(err).Message(); len(text) > 2<<10 || !strings.HasPrefix(text, "get 00") ||
			!strings.Contains(text, router.ErrUnavailable.Error()) {
			t.Errorf("%d bytes: %s", len(text), text)
		}
	}
}
