package node

import (
	"context"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup/restore"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/keyspace/manage"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/node/internal/call/eventlog"
	"github.com/shardd/shardd/node/internal/cluster"
)

// newKeyspaces creates the service for keyspaces. Every node has one, even without an etcd port, because the node that leads the
// shard of a keyspace's head orders its writes.
func newKeyspaces(m *member) *keyspace.Service {
	n := m.n
	s := keyspace.New(keyspace.Config{
		Node: m.self, Router: m.router, Dial: m.peers.Dial, Leaders: m.leaderships, Scans: n.requests.Scans(),
		Replica:      m.localReplica,
		ReadLeased:   func(op *wire.Op, buf []byte, now time.Duration) ([]byte, bool) { return m.store.ReadNow(op, buf, now) },
		HasLocalRows: n.hasKeyspaceRows, Recoveries: m.recoverer, NewScratchFile: n.eng.NewScratchFile, ScratchRoom: n.eng.ScratchRoom,
		NewExportFile: n.eng.NewExportFile,
		RequestBytes:  n.memory.keyspaceRequests, WatchBytes: n.memory.keyspaceWatches, CacheBytes: n.memory.keyspaceCache,
		MaxWatchers: n.memory.keyspaceWatchers, MaxResponseBytes: n.memory.keyspaceResponse,
		UserShares: n.cfg.Settings.KeyspaceShares, Clock: m.clock, Logger: m.log,
	})
	n.reg.MustRegister(s.Collector())
	return s
}

// keyspaceManager returns the administration of keyspaces, which has no state of its own.
func (m *member) keyspaceManager() *manage.Manager {
	return manage.New(manage.Config{
		Router: m.router, Catalog: m.keyspaces.Catalog(), Views: m.views, Served: m.keyspaces, Clock: m.clock, Logger: m.log,
		Event: func(summary, detail string) {
			m.addEvent(&pb.ClusterEvent{Topic: eventlog.Cluster, Summary: summary, Detail: detail})
		},
		Follows: func(ctx context.Context, key []byte) bool {
			return restore.Follows(ctx, cluster.MetaKV{Router: m.router}, key)
		},
	})
}

// leadershipClaimer is implemented by the etcd listener of the simulator. It makes a node run sequencers although other nodes lead,
// which in production happens only for moments. It affects nothing but keyspaces, whose safety does not depend on leadership.
type leadershipClaimer interface{ ClaimsLeadership() bool }

// leaderships describes the local replicas that overlap a span.
func (m *member) leaderships(span wire.Span) (out []keyspace.Leadership) {
	for _, f := range m.store.Feeds(span) {
		l := keyspace.Leadership{Shard: f.Desc.Shard, Epoch: f.Desc.Epoch}
		if leader, term, known := m.store.Leader(l.Shard); known {
			l.Leader, l.Term = leader, term
		}
		if claimer, ok := m.n.cfg.Etcd.Listener.(leadershipClaimer); ok && claimer.ClaimsLeadership() {
			l.Leader = m.self
		}
		out = append(out, l)
	}
	return out
}

// localReplica returns the local replica that has a routing key, or nil.
func (m *member) localReplica(key []byte) *rows.Replica {
	for _, f := range m.store.Feeds(wire.SpanOf(key)) {
		if at, err := f.Position(); err == nil {
			return &rows.Replica{Desc: f.Desc, Timestamp: at.Timestamp, Read: m.store.Read, Seek: m.store.SeekRows, Scans: m.n.requests.Scans()}
		}
	}
	return nil
}

// keyspaceService returns the description of KeyspaceService for the gRPC server and the console. Its handlers need no receiver.
func (n *Node) keyspaceService() *grpc.ServiceDesc {
	admin := func(m *member) any { return manage.Admin{Manager: m.keyspaceManager()} }
	return n.servedByMember(pb.KeyspaceService_ServiceDesc, admin, nil, nil)
}

// keyspaceFindings runs the health check of the keyspaces. It sends no request if the local store shows that there are none.
func (n *Node) keyspaceFindings(ctx context.Context) []*pb.HealthCheck {
	m, err := n.needMember()
	if err != nil {
		return nil
	}
	start := base.UserKey([]byte(base.KeyspaceRoot))
	if local := m.store.Feeds(wire.SpanOf(start)); len(local) == 1 && local[0].Desc.Contains(base.PrefixEnd(start)) && !n.hasKeyspaceRows() {
		return nil
	}
	return m.keyspaceManager().Findings(ctx)
}

// hasKeyspaceRows reports whether the local store has rows of keyspaces, or cannot tell.
func (n *Node) hasKeyspaceRows() bool {
	start := base.UserKey([]byte(base.KeyspaceRoot))
	it, err := n.eng.NewIter(start, base.PrefixEnd(start), false)
	if err != nil {
		return true
	}
	found := it.Valid()
	return it.Close() != nil || found
}
