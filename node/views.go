package node

import (
	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/views"
)

func newViews(m *member) *views.Service {
	n := m.n
	return views.New(views.Config{
		Node: m.self, Store: m.store, Engine: n.eng, Router: m.router, Gate: m.gate, Seal: m.batches.Seal,
		Peers: m.peers.IDs, Dial: m.peers.Dial,
		MaxViews: n.cfg.Settings.MaxViews, MaxKeptBytes: n.cfg.Settings.ViewDiskBytes,
		Clock: m.clock, Logger: m.log, Registerer: n.reg,
	})
}

func registerViews(n *Node) {
	registerOfMember(n, func(m *member) any { return m.views }, pb.ViewService_ServiceDesc, pb.ViewPeerService_ServiceDesc)
}
