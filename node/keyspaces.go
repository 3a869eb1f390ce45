package node

import (
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/keyspace"
)

// newKeyspaces creates the service for keyspaces. Every node has one, even without an etcd port, because the node that leads the
// shard of a keyspace's head orders its writes.
func newKeyspaces(m *member) *keyspace.Service {
	n := m.n
	return keyspace.New(keyspace.Config{
		Node: m.self, Router: m.router, Dial: m.peers.Dial, Leaders: m.leaderships,
		Recovery: func() uint64 {
			if id, _ := n.eng.Ident(); id.Recovery != nil {
				return id.Recovery.ID
			}
			return 0
		},
		RequestBytes: n.memory.answers, CacheBytes: n.memory.keyspaceCache, MaxWatchers: n.memory.keyspaceWatchers,
		Clock: m.clock, Logger: m.log,
	})
}

// leaderships describes the local replicas that overlap a span.
func (m *member) leaderships(span wire.Span) (out []keyspace.Leadership) {
	for _, f := range m.store.Feeds(span) {
		l := keyspace.Leadership{Shard: f.Desc.Shard, Epoch: f.Desc.Epoch}
		if leader, term, known := m.store.Leader(l.Shard); known {
			l.Leader, l.Term = leader, term
		}
		out = append(out, l)
	}
	return out
}
