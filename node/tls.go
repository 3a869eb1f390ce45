package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/node/internal/cluster/health"
)

// TLS names the files of a node's certificate, which identifies the node and its cluster. With the zero value, the node uses no
// TLS. It then starts only if all its addresses are on loopback, and its data directory has no access document.
type TLS struct {
	Cert, Key string // the node's certificate and its private key
	CA        string // the certificates of the trusted CAs
	// Mode is "off", "accept" (use TLS, but also allow connections without it) or "require". The default is require if the
	// files are set. "off" excludes the files, and lifts the limits of the zero value: anyone who can connect has full access.
	Mode string
}

// mode returns the effective mode.
func (c TLS) mode() (nodetls.Mode, error) {
	given := 0
	for _, f := range []string{c.Cert, c.Key, c.CA} {
		if f != "" {
			given++
		}
	}
	if given != 0 && given != 3 {
		return 0, errors.New("the files of the certificate (tls-cert), its key (tls-key) and the CA (tls-ca) are needed together")
	}
	if c.Mode == "" {
		if given == 0 {
			return nodetls.Off, nil
		}
		return nodetls.Require, nil
	}
	m, err := nodetls.ParseMode(c.Mode)
	switch {
	case err != nil:
	case m != nodetls.Off && given == 0:
		err = errors.New("it needs tls-cert, tls-key and tls-ca")
	case m == nodetls.Off && given != 0: // most likely left over from the time before the certificate
		err = errors.New("the node would ignore its certificate, and serve anyone: set tls-mode to require or accept, " +
			"or remove tls-cert, tls-key and tls-ca")
	}
	if err != nil {
		return 0, fmt.Errorf("tls-mode %s: %w", c.Mode, err)
	}
	return m, nil
}

// load reads the files. The credentials are nil without TLS.
func (c TLS) load(log *slog.Logger) (*pki.Credentials, nodetls.Mode, error) {
	m, err := c.mode()
	if err != nil || m == nodetls.Off {
		return nil, m, err
	}
	own, err := pki.Load(pki.Files{Cert: c.Cert, Key: c.Key, CA: c.CA}, pki.Options{Node: true, Log: log})
	return own, m, err
}

// Check reads the files as a starting node would, and returns a line that describes them. It returns "" without TLS.
func (c TLS) Check() (string, error) {
	own, m, err := c.load(nil)
	if err != nil || own == nil {
		return "", err
	}
	return fmt.Sprintf("TLS: %s of cluster %s, until %s, mode %s", own.Identity(), own.Identity().Cluster,
		own.Expires().UTC().Format(time.DateOnly), m), nil
}

// security holds this node's TLS state and, on the meta leader, the TLS state that the other nodes report.
type security struct {
	tls *nodetls.TLS     // nil: off
	own *pki.Credentials // nil: off
	log *slog.Logger

	mu    sync.Mutex
	nodes map[base.StoreID]*pb.TLS // as reported to the leader of the meta shard
}

func (n *Node) openTLS() error {
	s := &n.secure
	s.log, s.nodes = n.log, make(map[base.StoreID]*pb.TLS)
	own, mode, err := n.cfg.TLS.load(n.log)
	if err != nil || own == nil {
		return err
	}
	s.own, s.tls = own, nodetls.New(own, mode, n.log, n.reg)
	promutil.With(n.reg).GaugeFunc("shardd_tls_certificate_expiry_timestamp_seconds",
		"Time at which the node's certificate or its CA expires, whichever is earlier, in Unix seconds.",
		func() float64 { return float64(own.Expires().Unix()) })
	id := own.Identity()
	n.log.Info("TLS", "mode", mode.String(), "certificate", id.String(), "cluster", id.Cluster.String(), "until", own.Expires())
	return nil
}

// certified returns the identity in the node's certificate, or zero without TLS.
func (s *security) certified() pki.Identity {
	if s.own == nil {
		return pki.Identity{}
	}
	return s.own.Identity()
}

// podIssued returns when the node's certificate was issued, or 0 unless that names a pod.
func (s *security) podIssued() uint64 {
	if s.certified().Pod == "" {
		return 0
	}
	return s.own.Issued()
}

// checkCertificate returns an error if the certificate and the data directory belong to different nodes.
func (n *Node) checkCertificate() error {
	cert := n.secure.certified()
	id, ok := n.eng.Ident()
	switch {
	case !ok || cert.Node == 0:
		return nil
	case id.Cluster != cert.Cluster:
		return fmt.Errorf("the certificate in %s is for cluster %s, but the data directory %s belongs to cluster %s: "+
			"create a CA for that cluster with `shardctl certs ca --cluster %s`",
			n.cfg.TLS.Cert, cert.Cluster, n.cfg.DataDir, id.Cluster, id.Cluster)
	case cert.Pod != "" && !cert.Covers(id.Store):
		return fmt.Errorf("the certificate in %s is for %s, whose nodes are %s, %s and so on, but the data directory %s belongs to %s: "+
			"replace the pod's volume, or create a certificate with `shardctl certs node %d`",
			n.cfg.TLS.Cert, cert, cert.Node, cert.Node+pki.PodIDStep, n.cfg.DataDir, id.Store, id.Store)
	case !cert.Covers(id.Store):
		return fmt.Errorf("the certificate in %s is for %s, but the data directory %s belongs to %s: "+
			"create its certificate with `shardctl certs node %d`", n.cfg.TLS.Cert, cert.Node, n.cfg.DataDir, id.Store, id.Store)
	}
	return nil
}

// loadRemovals shuts out the certificates of the removed nodes that are on record, before the first connection.
func (n *Node) loadRemovals() {
	id, _ := n.eng.Ident()
	for _, f := range id.Fences {
		n.secure.tls.NoteRemoval(f.Store, f.Issued)
	}
}

// watch reloads the files when they change, and warns once a day if the certificate expires soon.
func (s *security) watch(ctx context.Context) {
	if s.own == nil {
		return
	}
	var files sync.WaitGroup
	defer files.Wait()
	files.Go(func() { s.own.Watch(ctx) })
	var warned time.Time
	for {
		if detail, soon, _ := health.CertificateExpiry(s.own, time.Now()); soon && time.Since(warned) > 24*time.Hour {
			warned = time.Now()
			s.log.Warn("the node's certificate or its CA expires soon", "detail", detail)
		}
		if !ctxutil.Sleep(ctx, time.Minute) {
			return
		}
	}
}

// status returns the TLS state that the node reports.
func (s *security) status() *pb.TLS {
	out := &pb.TLS{Mode: s.tls.Mode().String()}
	if s.own == nil {
		return out
	}
	id := s.own.Identity()
	out.ClusterId, out.NodeId, out.ExpiresMs = id.Cluster.String(), uint64(id.Node), uint64(max(s.own.Expires().UnixMilli(), 0))
	if ago, ok := s.tls.PlainSince(); ok {
		out.PlainAgoMs = max(uint64(ago.Milliseconds()), 1)
	}
	return out
}

// learn stores the TLS state that a node reports.
func (s *security) learn(id base.StoreID, t *pb.TLS) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nodes[id] = t
}

// describe adds the reported TLS state to each node.
func (s *security) describe(nodes []*pb.NodeInfo) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, n := range nodes {
		n.Tls = s.nodes[base.StoreID(n.NodeId)]
	}
}
