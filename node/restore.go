package node

import (
	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/control"
	"github.com/shardd/shardd/node/restore"
)

func newRestores(m *member) *restore.Service {
	n := m.n
	c := control.RestoreCluster{Jobs: m.jobCluster, Peers: m.peers, StartJob: m.admin.StartJob}
	return restore.New(restore.Config{
		Node: m.self, Store: m.store, Engine: n.eng, Router: m.router, Meta: cluster.MetaKV{Router: m.router}, Gate: m.gate, Storage: n.cfg.Settings.Backup,
		Nodes: c.Nodes, Dial: m.peers.Dial, Locate: c.Locate, AtLeader: m.routes.AtLeader, Rules: c.Rules, Split: c.Split, Scatter: c.Scatter,
		Clock: m.clock, Logger: m.log, Registerer: n.reg,
	})
}

// restoreService passes restores to the member, which is made after the server.
type restoreService struct {
	pb.UnimplementedRestoreServiceServer
	n *Node
}

func registerRestores(n *Node) {
	pb.RegisterRestoreServiceServer(n.server, restoreService{n: n})
	registerOfMember(n, func(m *member) any { return m.restores }, pb.RestorePeerService_ServiceDesc)
}

// Restore implements RestoreService.
func (s restoreService) Restore(req *pb.RestoreRequest, out pb.RestoreService_RestoreServer) error {
	m, err := s.n.needMember()
	if err != nil {
		return err
	}
	return s.n.auth.RunRestore(req, out, m.restores.Restore)
}
