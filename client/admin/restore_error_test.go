package admin

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/rpc"
)

func TestARefusedRestoreNeverAdvisesDeletingTheRowsOfAKeyspace(t *testing.T) {
	const keyspace, key = "keyspace a exists; pass --replace-keyspaces to replace it", "the target is not empty: it has the key k"
	for _, c := range []struct {
		onlyKeyspaces bool
		message       string
		deletes       bool
	}{{true, keyspace, false}, {true, key, false}, {false, key, true}} {
		err := restoreError(&sharddv1.RestoreRequest{OnlyKeyspaces: c.onlyKeyspaces}, nil, status.New(codes.AlreadyExists, c.message))
		if strings.Contains(err.Error(), "delete the existing rows") != c.deletes {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

func TestTheRemedyOfARestoreDoesNotDependOnTheWording(t *testing.T) {
	s := status.Convert(rpc.WithCause(codes.AlreadyExists, rpc.KeyspaceExists, "in other words"))
	if err := restoreError(&sharddv1.RestoreRequest{}, nil, s); err.Remedy != "" {
		t.Errorf("got %v", err)
	}
}
