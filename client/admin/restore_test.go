package admin_test

import (
	"errors"
	"strings"
	"testing"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// olderRestorer ignores with_configuration, as a node of an older release does.
type olderRestorer struct {
	sharddv1.UnimplementedRestoreServiceServer
}

func (olderRestorer) Restore(_ *sharddv1.RestoreRequest, out sharddv1.RestoreService_RestoreServer) error {
	return errors.Join(out.Send(&sharddv1.RestoreResponse{Phase: "checking"}), out.Send(&sharddv1.RestoreResponse{Phase: "done"}))
}

func TestARestoreFailsAtANodeThatIgnoresTheConfiguration(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		nw, server := newNetwork(), grpc.NewServer()
		lis, err := nw.host.Listen(nw.NewAddr())
		if err != nil {
			t.Fatal(err)
		}
		sharddv1.RegisterAdminServiceServer(server, &fake{})
		sharddv1.RegisterRestoreServiceServer(server, olderRestorer{})
		go func() { _ = server.Serve(lis) }() // it ends with Stop
		defer server.Stop()
		c := nw.open(t, lis.Addr().String())
		if _, err := c.Restore(t.Context(), &sharddv1.RestoreRequest{Url: "b"}, nil); err != nil {
			t.Errorf("without the configuration: %v", err)
		}
		_, err = c.Restore(t.Context(), &sharddv1.RestoreRequest{Url: "b", WithConfiguration: true}, nil)
		if !errors.Is(err, admin.ErrConflict) || !strings.Contains(err.Error(), "older release") {
			t.Errorf("with the configuration: %v", err)
		}
	})
}
