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
