package node

import (
	"os"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/node/internal/audit"
	"github.com/shardd/shardd/node/internal/port/authz"
	"github.com/shardd/shardd/node/internal/port/rowguard"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/router"
)

// Audit configures the audit log, which records who changed the cluster and who was denied what. Default: no audit log.
type Audit struct {
	// Log is the path of a file, or "stderr".
	Log string
	// Bytes bounds the total size of the file and its rotated parts. Default 100 MiB.
	Bytes int64
	// PlainKeys records keys in full instead of their hashes.
	PlainKeys bool
}

func (n *Node) openAudit() {
	c := n.cfg.Audit
	if c.Log == "" {
		return
	}
	cfg := audit.Config{
		Path: c.Log, Bytes: c.Bytes, PlainKeys: c.PlainKeys, Logger: n.log, Registerer: n.reg,
		Identity: func() (cluster, node string) {
			if id, ok := n.eng.Ident(); ok {
				return id.Cluster.String(), id.Store.String()
			}
			return "", ""
		},
	}
	if c.Log == "stderr" {
		cfg.Path, cfg.Out = "", os.Stderr
	}
	n.audit = audit.Open(cfg)
	// A start event without a stop event before it shows that the node crashed, and that its last events may be missing.
	n.audit.Add(audit.Event{Call: "start", Outcome: audit.OK, Request: map[string]any{"version": n.cfg.Version}})
}

func newAuthorizer(n *Node) *authz.Authorizer {
	return authz.New(authz.Config{
		Engine: n.eng, TLS: n.secure.tls, Audit: n.audit, Limits: n.defaultQuotas(), MoreConnections: n.files.remedy,
		RowGuard: n.newRowGuard(), OptionalUserCerts: n.cfg.Etcd.OptionalUserCerts, Clock: n.cfg.Clock, Logger: n.log, Registerer: n.reg,
	})
}

func (n *Node) newRowGuard() *rowguard.Guard {
	return rowguard.New(func() (*router.Router, *catalog.Catalog) {
		m := n.member.Load()
		if m == nil {
			return nil, nil
		}
		return m.router, m.keyspaces.Catalog()
	})
}

// defaultQuotas returns limits that leave part of the node to other callers, whatever one program does.
func (n *Node) defaultQuotas() quota.Limits {
	clients := int64(n.files.conns - n.files.kept)
	return quota.Limits{
		quota.Connections: max(clients-clients/8, 1),
		// One connection can have this many streams and then waits, so only a caller with several connections is rejected.
		quota.Streams: int64(n.memory.calls),
		// Once the store's queue is full, the store rejects the writes of all callers.
		quota.Bytes: int64(n.memory.store.StoreQueue) / 2,
		// No default rate fits, because the cost of a request varies by a factor of a thousand.
		quota.Requests: quota.None,
	}
}

// attachAuthorizer needs the member's reporter, because calls are already arriving.
func (m *member) attachAuthorizer() {
	m.n.auth.Attach(authz.Member{
		Cluster: m.cluster, Logger: m.log, OnRecorded: m.reportNow.Poke, IsRemoved: m.addresses.IsFenced, IsRetired: m.isRetired,
	})
}

// isRetired also asks the meta leader's list, because a mere Raft handshake ends a retirement in the address book. It ignores a stale
// list, which would keep out a node that has returned since.
func (m *member) isRetired(id base.StoreID) bool {
	if m.addresses.IsRetired(id) {
		return true
	}
	listed := m.reporter.Member(id)
	isListedAsRetired := listed != nil && !listed.Removed && listed.Address == "" && id != m.self
	return isListedAsRetired && m.clock.Boot()-m.peers.LastReport() < placement.AliveFor
}

func newAccessDistributor(m *member) *authz.Distributor {
	return authz.NewDistributor(authz.DistributorConfig{
		Authorizer: m.n.auth, Directory: m.dir, Certificate: m.n.secure.own,
		LiveNodes: m.roster.Live, Meta: m.meta, Clock: m.clock, Logger: m.log,
	})
}
