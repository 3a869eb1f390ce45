package nodetls

import (
	"crypto/x509"
	"fmt"
	"net"
	"sync"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
)

// A connection is judged when it opens and may then last for months, streams of nodes among them. So the open ones are
// known, and end when the certificate of the other end is revoked.

// revocation knows the open connections whose other end has shown a certificate.
type revocation struct {
	mu      sync.Mutex
	revoked func(*x509.Certificate) bool // nil: none is
	open    map[*watched]struct{}
}

// watched is an open connection.
type watched struct {
	net.Conn
	in   *revocation
	cert *x509.Certificate
}

// Close implements net.Conn.
func (w *watched) Close() error {
	w.in.mu.Lock()
	delete(w.in.open, w)
	w.in.mu.Unlock()
	return w.Conn.Close()
}

// Revoke ends the connections on which the other end has shown a certificate that is revoked, and has none opened any more,
// from there or to there.
func (t *TLS) Revoke(revoked func(*x509.Certificate) bool) {
	if t == nil {
		return
	}
	t.revocation.mu.Lock()
	t.revocation.revoked = revoked
	t.revocation.mu.Unlock()
	t.End("the certificate of the other end is revoked", revoked)
}

// NoteRemoval records that a node was removed. The certificates of its pod that were issued until a time, in Unix seconds, count as
// that node's from now on.
func (t *TLS) NoteRemoval(node base.StoreID, issued uint64) {
	if t != nil {
		t.removals.Add(node, issued)
	}
}

// EndNode ends the open connections whose certificates belong to a node and to no other.
func (t *TLS) EndNode(node base.StoreID, why string) {
	t.End(why, func(c *x509.Certificate) bool {
		id, err := pki.IdentityOf(c)
		id = t.removals.Owner(id, c)
		return err == nil && id.Pod == "" && id.Node == node
	})
}

// End ends the connections that are open with certain certificates. The other ends may open new ones.
func (t *TLS) End(why string, with func(*x509.Certificate) bool) {
	if t == nil {
		return
	}
	r := &t.revocation
	var end []*watched
	r.mu.Lock()
	for w := range r.open {
		if with(w.cert) {
			end = append(end, w)
		}
	}
	r.mu.Unlock()
	for _, w := range end {
		_ = w.Conn.Close() // who reads from it closes the rest
	}
	if len(end) > 0 {
		t.refused.WithLabelValues(refusedOpen).Add(float64(len(end)))
		t.log.Warn("connections ended: "+why, "connections", len(end), "peer", end[0].RemoteAddr().String(),
			"certificate", pki.Serial(end[0].cert))
	}
}

// check refuses a certificate that is revoked.
func (r *revocation) check(c *x509.Certificate) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.checkLocked(c)
}

func (r *revocation) checkLocked(c *x509.Certificate) error {
	if r.revoked == nil || !r.revoked(c) {
		return nil
	}
	id, err := pki.IdentityOf(c)
	if err != nil {
		return fmt.Errorf(rpc.FailedTLS+"the certificate %s is revoked by the access document", pki.Serial(c))
	}
	return fmt.Errorf(rpc.FailedTLS+"the certificate %s of %s is revoked by the access document", pki.Serial(c), id)
}

// watch keeps an open connection in mind until it is closed. It refuses one whose certificate was revoked since it was
// looked at.
func (r *revocation) watch(c net.Conn, who *rpc.AuthInfo) (net.Conn, error) {
	if who.Certificate == nil {
		return c, nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.checkLocked(who.Certificate); err != nil {
		_ = c.Close() // nothing was sent
		return nil, err
	}
	w := &watched{Conn: c, in: r, cert: who.Certificate}
	if r.open == nil {
		r.open = make(map[*watched]struct{})
	}
	r.open[w] = struct{}{}
	return w, nil
}
