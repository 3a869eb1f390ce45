package authz

import (
	"crypto/x509"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/placement"
)

// The access document is stored in the meta shard. Every node enforces a copy that it keeps on its own disk, so neither the
// loss of the meta shard nor a restart opens up access. Of two copies, the one with the higher version wins, whichever way
// it arrives:
//
//	report          A node reports its version to the leader of the meta shard, which responds with a later document if it has
//	                one. While no leader is known, any node responds.
//	rollback check  Two nodes exchange their documents before they exchange Raft messages. A node that was down while the
//	                document changed therefore cannot commit or read anything before it has the new version.
//	init and join   A new node receives the document with its node ID, and writes both to disk at once.
//
// A member that requires TLS but has no document enforces an empty one, under which only nodes have rights. Otherwise a certificate
// that was issued for metrics could delete all keys. A node that accepts callers without TLS has nothing to gain from that.

// Document is one version of the access document, ready for use. Callers must not modify it.
type Document struct {
	Record placement.Access
	Set    *access.Set

	encoded  []byte
	tokens   *tokens.Verifier
	recorded atomic.Bool // the document is on disk
}

// decodeDocument decodes a record of the meta shard.
func decodeDocument(encoded []byte, cluster base.ClusterID) (*Document, error) {
	rec, err := placement.DecodeAccess(encoded)
	if err != nil {
		return nil, err
	}
	d, err := access.Parse("access document", []byte(rec.YAML))
	if err != nil {
		return nil, fmt.Errorf("version %d: %w", rec.Version, err)
	}
	var keys []tokens.Key
	for _, k := range d.TokenKeys {
		if public, err := k.Bytes(); err == nil { // Parse has checked it
			keys = append(keys, tokens.Key{Name: k.Name, Public: public})
		}
	}
	return &Document{
		Record: rec, encoded: encoded, Set: d.Compile(), tokens: tokens.NewVerifier(cluster, keys...),
	}, nil
}

// Document returns the access document in force, or nil if the node has none.
func (a *Authorizer) Document() *Document {
	if d := a.doc.Load(); d != nil && d.Record.Version != 0 {
		return d
	}
	return nil
}

// ErrClosed says that a node denies all callers but nodes, because it needs an access document and has none.
var ErrClosed = errors.New("the node has no access document, so only the certificates of nodes have rights: " +
	"run `shardctl access apply FILE` with --tls-cert and --tls-key of a node (docs/howto/access.md)")

// CheckOpen returns ErrClosed or nil.
func (a *Authorizer) CheckOpen() error {
	if d := a.doc.Load(); d != nil && d.Record.Version == 0 {
		return ErrClosed
	}
	return nil
}

// Version returns the version of the access document in force, or 0 if the node has none.
func (a *Authorizer) Version() uint64 {
	if d := a.doc.Load(); d != nil {
		return d.Record.Version
	}
	return 0
}

// InForce returns the access document in force and its version, or nil if the node has none. The caller must not modify it.
func (a *Authorizer) InForce() (*access.Document, uint64) {
	if d := a.Document(); d != nil {
		return d.Set.Document(), d.Record.Version
	}
	return nil, 0
}

// loadDocument enforces the document on disk. If that is corrupt, everything is denied until another node sends the document.
func (a *Authorizer) loadDocument() {
	id, isMember := a.cfg.Engine.Ident()
	encoded := a.cfg.Engine.Access()
	if encoded == nil {
		if isMember {
			a.closeUnlessOpenToAll(id.Cluster)
		}
		return
	}
	d, err := decodeDocument(encoded, id.Cluster)
	if err != nil {
		a.cfg.Logger.Error("cannot read the access document on disk; denying all callers until another node sends it again",
			"err", err)
		d = emptyDocument(id.Cluster)
	}
	d.recorded.Store(err == nil)
	a.enforce(d)
}

// emptyDocument has version 0, so any other replaces it.
func emptyDocument(cluster base.ClusterID) *Document {
	return &Document{Set: (&access.Document{}).Compile(), tokens: tokens.NewVerifier(cluster)}
}

// closeUnlessOpenToAll enforces the empty document at a member without one, unless it serves callers without TLS.
func (a *Authorizer) closeUnlessOpenToAll(cluster base.ClusterID) {
	a.installing.Lock()
	defer a.installing.Unlock()
	if a.doc.Load() == nil && a.cfg.TLS.Mode() == nodetls.Require {
		a.enforce(emptyDocument(cluster))
	}
}

// enforce puts a document in force, applies its limits, and ends the connections and streams that it revokes.
func (a *Authorizer) enforce(d *Document) {
	a.doc.Store(d)
	a.Quotas.use(d.Set)
	a.cfg.TLS.Revoke(func(c *x509.Certificate) bool { return d.Set.RevokedSerial(pki.Serial(c)) })
	a.recheckKeyspaceStreams()
}

// Attach tells the Authorizer that the node is a member of a cluster. It installs a document that arrived earlier.
func (a *Authorizer) Attach(m Member) {
	a.installing.Lock()
	a.member.Store(&m)
	early := a.early
	a.installing.Unlock()
	a.Receive(early)
	a.closeUnlessOpenToAll(m.Cluster)
}

// Receive enforces an encoded document from another node and writes it to disk, unless the node has a later version. Before
// Attach, it only keeps the document. It ignores an empty document.
func (a *Authorizer) Receive(encoded []byte) {
	if len(encoded) == 0 {
		return
	}
	a.installing.Lock()
	defer a.installing.Unlock()
	m, old := a.member.Load(), a.doc.Load()
	if m == nil {
		a.early = encoded
		return
	}
	rec, err := placement.DecodeAccess(encoded)
	if err == nil && old != nil && (rec.Version < old.Record.Version || rec.Version == old.Record.Version && old.recorded.Load()) {
		return
	}
	next := old // if the versions are equal, the write to disk failed before and is retried
	if err != nil || old == nil || rec.Version > old.Record.Version {
		if next, err = decodeDocument(encoded, m.Cluster); err != nil {
			m.Logger.Error("cannot read an access document from another node; the previous version stays in force", "err", err)
			return
		}
		a.enforce(next)
		m.Logger.Info("access document in force", "version", next.Record.Version, "by", next.Record.By)
	}
	if err := a.cfg.Engine.RecordAccess(next.encoded); err != nil {
		m.Logger.Warn("cannot write the access document to disk; will retry", "version", next.Record.Version, "err", err)
		return
	}
	next.recorded.Store(true)
	m.OnRecorded()
}
