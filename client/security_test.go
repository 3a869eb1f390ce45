package client

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/internal/test/pkitest"
)

// shower answers look-ups with nothing, and keeps what callers show.
type shower struct {
	sharddv1.UnimplementedRouteServiceServer
	sharddv1.UnimplementedAdminServiceServer
	seen func(who, token string)
}

func (s *shower) NodeStatus(ctx context.Context, _ *sharddv1.NodeStatusRequest) (*sharddv1.NodeStatusResponse, error) {
	s.seen(nodetls.CallerOf(ctx).Identity.String(), strings.Join(metadata.ValueFromIncomingContext(ctx, "authorization"), ","))
	return &sharddv1.NodeStatusResponse{}, nil
}

func (s *shower) Lookup(ctx context.Context, _ *sharddv1.LookupRequest) (*sharddv1.LookupResponse, error) {
	s.seen(nodetls.CallerOf(ctx).Identity.String(), strings.Join(metadata.ValueFromIncomingContext(ctx, "authorization"), ","))
	return nil, errors.New("that was all")
}

// This test runs on the real clock, because it covers TLS over TCP. It waits for no timeout.
func TestClientsShowTheirCertificateOrToken(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	own, err := pki.Load(ca.Node(1), pki.Options{Node: true})
	if err != nil {
		t.Fatal(err)
	}
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var mu sync.Mutex
	seen, asked := map[string]bool{}, make(chan struct{}, 1)
	s := &shower{seen: func(who, token string) {
		mu.Lock()
		defer mu.Unlock()
		seen[who+"|"+token] = true
		select {
		case asked <- struct{}{}:
		default:
		}
	}}
	secure := nodetls.New(own, nodetls.Require, nil, nil)
	srv := grpc.NewServer(append(rpcserver.Options(), secure.ServerOptions()...)...)
	sharddv1.RegisterRouteServiceServer(srv, s)
	sharddv1.RegisterAdminServiceServer(srv, s)
	var wg sync.WaitGroup
	wg.Go(func() { srv.Serve(lis) })
	defer wg.Wait()
	defer srv.Stop()
	at, ops := []string{lis.Addr().String()}, ca.Client("ops")
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte("\ufeffBearer in.a.file\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name  string
		db    []Option
		admin []admin.Option
		want  string // what the node sees, or the error
	}{
		{"certificate", []Option{WithTLS(ops.CA, ops.Cert, ops.Key)}, []admin.Option{admin.WithTLS(ops.CA, ops.Cert, ops.Key)}, "principal ops|"},
		{"token", []Option{WithTLS(ca.File, "", ""), WithToken("a.b.c")}, []admin.Option{admin.WithTLS(ca.File, "", ""), admin.WithToken("a.b.c")},
			"nobody|Bearer a.b.c"},
		{"token in a file", []Option{WithTLS(ca.File, "", ""), WithTokenFile(file)},
			[]admin.Option{admin.WithTokenFile(file), admin.WithTLS(ca.File, "", "")}, "nobody|Bearer in.a.file"},
		{"token without TLS", []Option{WithToken("a.b.c")}, []admin.Option{admin.WithToken("a.b.c")}, "add WithTLS"},
		{"no such file", []Option{WithTLS("/none", "", "")}, []admin.Option{admin.WithTLS("/none", "", "")}, "/none"},
		{"no TLS", nil, nil, "this node takes only TLS"},
	} {
		t.Run(c.name, func(t *testing.T) {
			check := func(what string, err error) {
				t.Helper()
				mu.Lock()
				defer mu.Unlock()
				if !seen[c.want] && (err == nil || !strings.Contains(err.Error(), c.want)) {
					t.Errorf("%s: the node sees %v, error %v\nwant %s", what, seen, err, c.want)
				}
				clear(seen)
				select {
				case <-asked:
				default:
				}
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			opened := make(chan error, 1)
			go func() {
				db, err := Open(ctx, at, c.db...)
				if err == nil {
					err = db.Close()
				}
				opened <- err
			}()
			var err error
			select {
			case err = <-opened:
			case <-asked: // it would go on asking until it is told where the keys are
				cancel()
				err = <-opened
			}
			check("client", err)
			a, err := admin.Open(at, c.admin...)
			if err == nil {
				_, err = a.NodeStatus(t.Context())
				a.Close()
			}
			check("admin", err)
		})
	}
}
