package etcdapi

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/etcd/api/v3rpc/rpctypes"
	"github.com/shardd/shardd/node/internal/keyspace/users"
)

func TestOnlyTransientFailuresOfALoginAreChanged(t *testing.T) {
	login, get := &method{policy: policies["Auth/Authenticate"]}, &method{policy: policies["KV/Range"]}
	for _, err := range []error{
		rpctypes.ErrGRPCNoLeader, rpctypes.ErrGRPCLeaderChanged, rpctypes.ErrGRPCStopped, rpctypes.ErrGRPCTimeout,
		rpctypes.ErrGRPCRequestTooManyRequests, rpctypes.ErrGRPCDeadlineExceeded, rpctypes.ErrGRPCCanceled,
	} {
		if got := rpctypes.Error(login.clientError(t.Context(), err)); status.Code(got) != codes.Unavailable {
			t.Errorf("etcd's client gives up after %v", got)
		}
		if got := get.clientError(t.Context(), err); got != err {
			t.Errorf("a get fails with %v, want %v", got, err)
		}
	}
	for _, err := range []error{rpctypes.ErrGRPCAuthFailed, rpctypes.ErrGRPCAuthNotEnabled, users.ErrCostTooHigh} {
		if got := login.clientError(t.Context(), err); got != err {
			t.Errorf("a login fails with %v, want %v", got, err)
		}
	}
}
