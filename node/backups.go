package node

import (
	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/node/backups"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/restore"
)

// BackupAccess holds the settings backup-dir and backup-s3-*.
type BackupAccess = backup.Access

func (n *Node) warnS3Endpoint() {
	if err := backup.CheckEndpoint(n.cfg.Settings.Backup.S3Endpoint); err != nil {
		n.log.Warn("backups to S3 will fail", "err", err)
	}
}

func newBackups(m *member) *backups.Service {
	return backups.New(backups.Config{
		Cluster: m.cluster, Node: m.self, Access: m.n.cfg.Settings.Backup, Meta: cluster.MetaKV{Router: m.router}, Views: m.views, Gate: m.gate,
		Engine: m.n.eng, Leader: m.meta.Leader,
		Leads: func() bool {
			_, leads := m.meta.Leads()
			return leads
		},
		Peers: m.peers.IDs, Dial: m.peers.Dial, LastRestore: restore.LastActive,
		Clock: m.clock, Logger: m.log, Registerer: m.n.reg,
	})
}

func registerBackups(n *Node) {
	registerOfMember(n, func(m *member) any { return m.backups }, pb.BackupService_ServiceDesc, pb.BackupPeerService_ServiceDesc)
}
