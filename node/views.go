package node

import (
	"context"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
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

// withViewCaller tells ViewService who calls it.
func withViewCaller(ctx context.Context, p *pass, method string) context.Context {
	if !strings.HasPrefix(method, "/shardd.v1.ViewService/") {
		return ctx
	}
	return views.WithCaller(ctx, views.Caller{Name: p.who.Name(), Principal: p.who.Principal, Admin: p.free()})
}

// deniedView checks the ranges of a new view, or narrows them if the request asks for that. A narrowed range may still have
// keys that the caller must not read. That does no harm, since each read is checked by its own keys.
func deniedView(r *access.Rights, q *pb.OpenViewRequest) denial {
	if len(q.Ranges) == 0 {
		q.Ranges = []*pb.ViewRange{{}}
	}
	for _, v := range q.Ranges {
		d := deniedRange(r, access.Read, v.Start, v.End)
		if d.verb == 0 {
			continue
		}
		hull, some := r.ReadHull(d.on)
		if !q.Narrow || !some {
			return d
		}
		v.Start, v.End = hull.From, hull.To
	}
	return denial{}
}
