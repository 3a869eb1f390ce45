package cluster

import (
	"context"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
)

// Any node forwards requests to any leader, so requests use far more links than those between neighbours. Probing them all would
// cost the square of the cluster's size. Instead, the requests are the probes: a link on which one gets no response is failing, and
// is watched like a neighbour's until a probe of it succeeds. A false suspicion therefore costs one probe, and a cluster in which
// nothing fails pays nothing.

// failedAddrs is the set of addresses at which a call has got no response. The zero value is empty.
type failedAddrs struct {
	mu    sync.Mutex
	addrs map[string]bool
}

func (f *failedAddrs) add(addr string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.addrs == nil {
		f.addrs = make(map[string]bool)
	}
	f.addrs[addr] = true
}

func (f *failedAddrs) remove(addr string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.addrs, addr)
}

func (f *failedAddrs) all() map[string]bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return maps.Clone(f.addrs)
}

// gotNoResponse reports whether a call may have failed because of its link. Only the other node gives an error an outcome.
func gotNoResponse(err error) bool {
	code := status.Code(err)
	return (code == codes.Unavailable || code == codes.DeadlineExceeded) && rpc.OutcomeIn(err) == ""
}

// noteFailure records that a request to a node has got no response.
func (ps *Peers) noteFailure(id base.StoreID) {
	if addr, ok := ps.Book.Addr(id); ok {
		ps.Conns.failed.add(addr)
	}
}

// failing returns the nodes whose links are failing. It leaves out those that are down, because no link is to blame for that. It
// returns at most fewestNeighbours, so that a partition does not cost the square either. The others follow as those links recover.
func (ps *Peers) failing() (nodes []NodeAddr) {
	for _, id := range ps.Silent() {
		ps.noteFailure(id)
	}
	failed := ps.Conns.failed.all()
	if len(failed) == 0 {
		return nil
	}
	others, inUse := ps.Others(), make(map[string]bool)
	for _, id := range slices.Sorted(maps.Keys(others)) {
		addr := others[id]
		inUse[addr] = true
		if failed[addr] && len(nodes) < fewestNeighbours && !ps.IsDown(id) {
			nodes = append(nodes, NodeAddr{id, addr})
		}
	}
	for addr := range failed {
		if !inUse[addr] { // its node has moved, or has left the cluster
			ps.Conns.failed.remove(addr)
		}
	}
	return nodes
}

// ProbeFailing probes the failing links on the connections that requests use, and forgets those that work again. It returns the
// nodes that have not responded.
func (ps *Peers) ProbeFailing(ctx context.Context) (silent []base.StoreID) {
	nodes := ps.failing()
	responds := ctxutil.Gather(nodes, func(p NodeAddr) bool { return ps.Responds(ctx, p) })
	for i, p := range nodes {
		if responds[i] {
			ps.Conns.failed.remove(p.Addr)
		} else {
			silent = append(silent, p.ID)
		}
	}
	return silent
}
