package client

import (
	"fmt"

	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/transport"
)

// errCertificateRefused is the denial that comes from the TLS handshake, before any request is sent.
var errCertificateRefused = fmt.Errorf("%w: the certificate is revoked, expired or signed by another CA", ErrDenied)

// refusals counts the nodes that refuse the client's certificate, during one round in which no node has served the client.
type refusals struct {
	count int
	last  string
}

// note takes the error of the node at an address.
func (r *refusals) note(addr string, err error) {
	if transport.CertificateRefused(err) {
		r.count++
		r.last = addr + ": " + status.Convert(err).Message()
	}
}

// denial returns an error if most of so many nodes have refused. Fewer may be misconfigured while the others restart. Waiting for
// all would let one node that is down hide the denial.
func (r *refusals) denial(nodes int) error {
	if 2*r.count <= nodes {
		return nil
	}
	return fmt.Errorf("%w: %s", errCertificateRefused, r.last)
}
