package nodetls

import (
	"context"
	"crypto/x509"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func (r *revocation) watched() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.open)
}

// A revoked certificate ends what is open and opens nothing, whichever end shows it and whichever end knows.
func TestARevokedCertificateEndsConnectionsBothWays(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	for _, c := range []struct {
		name       string
		clientDoes bool // knows that the certificate of the server is revoked
		want       string
	}{
		{"that of a dialler", false, rpc.RefusesUs},
		{"that of a server", true, " of node n1 is revoked by the access document"},
	} {
		t.Run(c.name, func(t *testing.T) {
			server, client := tlsOf(t, ca.Node(1), Require), tlsOf(t, ca.Node(2), Require)
			addr := whoCalls(t, server)
			cc, err := grpc.NewClient("passthrough:///"+addr, append(rpc.DialOptions(), client.DialOptions()...)...)
			if err != nil {
				t.Fatal(err)
			}
			defer cc.Close()
			s, err := rpc.OpenBatch(t.Context(), cc, rpc.ClassClient)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			if _, err := again(s); err != nil {
				t.Fatal(err)
			}
			knows, other := server, base.StoreID(2)
			if c.clientDoes {
				knows, other = client, 1
			}
			knows.Revoke(func(c *x509.Certificate) bool {
				id, err := pki.IdentityOf(c)
				return err == nil && id.Node == other
			})
			if _, err := again(s); err == nil {
				t.Error("the open stream goes on")
			}
			if _, err := ask(t, addr, 0, client.DialOptions()); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("a new connection: %v, want %s", err, c.want)
			}
			knows.Revoke(func(*x509.Certificate) bool { return false })
			if who, err := ask(t, addr, 0, client.DialOptions()); err != nil || who != "node n2" {
				t.Errorf("once it is not revoked any more: %s %v", who, err)
			}
			cc.Close()
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			for tick := time.NewTicker(time.Millisecond); server.revocation.watched()+client.revocation.watched() > 0; {
				select {
				case <-tick.C:
				case <-ctx.Done():
					t.Fatal("connections that are closed are kept in mind")
				}
			}
		})
	}
}
