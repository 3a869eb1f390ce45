package membership

import (
	"context"
	"errors"
	"net"
	"slices"
	"syscall"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// presence is what a new connection shows about the node at an address.
type presence int

const (
	undecided presence = iota // the attempt got no response, or another node has the address
	listening                 // a process accepts connections, even if it then rejects this node
	stopped                   // the port is closed, or the name does not exist
)

// ClusterIsStopped reports whether too few voters of the meta shard run for a quorum. It needs evidence that nodes are stopped,
// because silence may also mean that this node is cut off from a cluster that serves.
func (rc *Reachability) ClusterIsStopped(ctx context.Context, meta *base.Descriptor) bool {
	ofReplicas := ctxutil.Gather(meta.Replicas, func(r base.ReplicaDesc) presence { return rc.presenceOf(ctx, r.Store) })
	found := make(map[base.StoreID]presence)
	for i, r := range meta.Replicas {
		found[r.Store] = ofReplicas[i]
	}
	if base.HasQuorum(meta, func(s base.StoreID) bool { return found[s] == listening }) {
		return false
	}
	if !base.HasQuorum(meta, func(s base.StoreID) bool { return found[s] != stopped }) {
		return true
	}
	// The last addresses may be outdated, as the IP addresses of pods are after a stop. Those of --join are current.
	ofJoin := ctxutil.Gather(rc.cfg.Peers.Join, func(addr string) presence { return rc.presenceAt(ctx, addr) })
	return slices.Contains(ofJoin, stopped) && !slices.Contains(ofJoin, undecided)
}

func (rc *Reachability) presenceOf(ctx context.Context, id base.StoreID) presence {
	peers := rc.cfg.Peers
	if id == peers.Self.Store {
		return listening
	}
	addr, ok := peers.Book.Addr(id)
	if !ok {
		return stopped // removed or retired
	}
	if p := rc.presenceAt(ctx, addr); p != listening {
		return p
	}
	if st, err := peers.Conns.NodeStatus(ctx, addr); err == nil && base.StoreID(st.NodeId) != id {
		return undecided
	}
	return listening
}

func (rc *Reachability) presenceAt(ctx context.Context, addr string) presence {
	return presenceAfter(dialOnce(ctx, rc.cfg.Dial, addr))
}

// presenceAfter interprets the result of an attempt to connect.
func presenceAfter(err error) presence {
	dns, ofDNS := errors.AsType[*net.DNSError](err)
	switch {
	case err == nil:
		return listening
	case ofDNS && dns.IsNotFound:
		return stopped
	case ofDNS: // the errors below would be about the name server
		return undecided
	case errors.Is(err, syscall.ECONNREFUSED): // not EHOSTUNREACH, which a broken network of this node causes too
		return stopped
	}
	return undecided
}
