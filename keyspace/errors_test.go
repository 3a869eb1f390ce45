package keyspace

import (
	"context"
	"errors"
	"testing"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

func TestAWaitThatEndsBeforeTheCallIsATimeout(t *testing.T) {
	if err := toStatus(t.Context(), context.DeadlineExceeded); !errors.Is(err, etcdpb.ErrTimeout) {
		t.Errorf("%v, want %v", err, etcdpb.ErrTimeout)
	}
}
