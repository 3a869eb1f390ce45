package etcdapi

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/users"
)

func TestOnlyTransientFailuresOfALoginAreChanged(t *testing.T) {
	login, get := &method{definition: definitions["Auth/Authenticate"]}, &method{definition: definitions["KV/Range"]}
	for _, err := range []error{
		etcdpb.ErrNoLeader, etcdpb.ErrLeaderChanged, etcdpb.ErrStopped, etcdpb.ErrTimeout,
		etcdpb.ErrTooManyRequests, etcdpb.ErrDeadlineExceeded, etcdpb.ErrCanceled,
	} {
		got := login.clientError(t.Context(), err)
		if status.Code(got) != codes.Unavailable || etcdpb.Text(got) == etcdpb.Text(err) {
			t.Errorf("etcd's client gives up after %v", got)
		}
		if got := get.clientError(t.Context(), err); got != err {
			t.Errorf("a get fails with %v, want %v", got, err)
		}
	}
	for _, err := range []error{etcdpb.ErrAuthFailed, etcdpb.ErrAuthNotEnabled, users.ErrCostTooHigh} {
		if got := login.clientError(t.Context(), err); got != err {
			t.Errorf("a login fails with %v, want %v", got, err)
		}
	}
}
