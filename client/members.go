package client

import (
	"context"
	"maps"
	"slices"

	"google.golang.org/grpc/connectivity"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/members"
	"github.com/shardd/shardd/internal/rpc"
)

// The client learns of changes to the membership from each lookup. It also asks every few seconds, because a client that only watches,
// or does nothing, makes no lookups.

// informants is the number of nodes that the client asks in turn, because one may be cut off from the others.
const informants = 3

// refreshMembers serves members.Follow.
func (n *nodes) refreshMembers(ctx context.Context) bool {
	addrs := n.candidates()
	n.refreshes++
	first := n.refreshes % min(len(addrs), informants)
	addrs[0], addrs[first] = addrs[first], addrs[0]
	asker := members.Asker{Conn: n.conn, DialOptions: n.dial, Caller: n.caller}
	changes, _ := asker.Ask(ctx, n.members.Digest(), addrs)
	if changes == nil {
		return false
	}
	n.learn(changes)
	n.forgetFormerMembers()
	return true
}

// Members implements router.MemberDirectory.
func (n *nodes) Members() []base.StoreID {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.AppendSeq(make([]base.StoreID, 0, len(n.mu.addrs)), maps.Keys(n.mu.addrs))
}

// prefer makes the client ask an address first from now on.
func (n *nodes) prefer(addr string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mu.last = addr
}

// learn takes the addresses and labels of a response.
func (n *nodes) learn(changes *sharddv1.MemberChanges) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, m := range changes.Changed {
		n.leaveOldAddressLocked(m)
	}
	n.members.Apply(changes)
	if len(changes.Changed) == 0 && !n.mu.corrected {
		return
	}
	n.mu.corrected = false
	var left []string
	near := make(map[base.StoreID]int)
	for _, m := range n.members.All() {
		id := base.StoreID(m.NodeId)
		if old, ok := n.mu.addrs[id]; ok && old != m.Address {
			left = append(left, old)
		}
		n.mu.addrs[id] = m.Address
		if len(m.Labels) == 0 { // the responding node may not know them yet
			near[id] = n.nearness(id)
		}
		for k, v := range m.Labels {
			if own, ok := n.labels[k]; ok && own == v {
				near[id]++
			}
		}
	}
	n.near.Store(&near)
	for _, addr := range left {
		n.closeUnusedLocked(addr)
	}
}

// leaveOldAddressLocked closes the connection to a node that has moved, even if its old address is an endpoint. A machine without power
// ends no stream, so operations would go there until a ping has failed.
func (n *nodes) leaveOldAddressLocked(m *sharddv1.Member) {
	old := n.members.All()[m.NodeId].GetAddress()
	if cc := n.mu.conns[old]; old != m.Address && cc != nil && cc.Node() == base.StoreID(m.NodeId) {
		delete(n.mu.conns, old)
		_ = cc.Close() // fails only if closed already
	}
}

// forgetFormerMembers keeps the nodes that are still connected, because the list may come from a node that has not heard of them.
func (n *nodes) forgetFormerMembers() {
	n.mu.Lock()
	defer n.mu.Unlock()
	listed := n.members.All()
	for id, addr := range n.mu.addrs {
		cc := n.mu.conns[addr]
		connected := cc != nil && cc.Node() == id && cc.GetState() == connectivity.Ready
		if listed[uint64(id)] != nil || connected {
			continue
		}
		delete(n.mu.addrs, id)
		delete(n.mu.slow, addr)
		if n.mu.last == addr {
			n.mu.last = ""
		}
		n.closeUnusedLocked(addr)
	}
}

// closeUnusedLocked closes the connection to an address that no node has any more.
func (n *nodes) closeUnusedLocked(addr string) {
	used := slices.Contains(n.seeds, addr) || addr == n.mu.last
	for _, other := range n.mu.addrs {
		used = used || addr == other
	}
	if cc := n.mu.conns[addr]; cc != nil && !used {
		delete(n.mu.conns, addr)
		_ = cc.Close() // fails only if closed already
	}
}

// met is called when another node responds than the one that was meant. That shows where the responding node is now.
func (n *nodes) met(e *rpc.MisdirectedError) {
	if e.Got.Node == 0 || e.Got.Cluster != n.caller.Cluster() {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mu.addrs[e.Got.Node] = e.Addr
	n.mu.corrected = true
}
