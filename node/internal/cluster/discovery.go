package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// The addresses of the other nodes may change while a node is down. The node finds them again in three ways: another node
// of the cluster responds at one of the old addresses, another node connects first, or --join names a new address.

// LearnAddresses merges the address book of another node. Where the two books disagree, it asks the node at the new address,
// because most books are stale right after a change of addresses.
func (ps *Peers) LearnAddresses(book map[uint64]string) {
	addrs := AddressMap(book)
	delete(addrs, ps.Self.Store)
	for _, addr := range ps.Book.learn(addrs) {
		ps.Identify(addr)
	}
}

// ForgetRetired drops the address of a node that the meta leader lists as retired.
func (ps *Peers) ForgetRetired(id base.StoreID) {
	if id == ps.Self.Store || ps.Book.IsRetired(id) {
		return
	}
	ps.Book.setAddr(id, "", ps.Book.Incarnation(id))
	if ps.Book.IsRetired(id) {
		ps.OnRetired(id)
	}
}

// Identify asks in the background which node is at an address, and records the response. At most one request per address is
// in flight.
func (ps *Peers) Identify(addr string) {
	if _, busy := ps.identifying.LoadOrStore(addr, true); busy {
		return
	}
	ps.Background.Add(func(ctx context.Context) {
		defer ps.identifying.Delete(addr)
		if st, err := ps.Conns.NodeStatus(ctx, addr); err == nil && st.ClusterId == ps.Self.Cluster.String() {
			ps.learnAddress(st)
		}
	})
}

// learnAddress records the address that a node of this cluster advertises in its status.
func (ps *Peers) learnAddress(st *pb.NodeStatusResponse) {
	if id := base.StoreID(st.NodeId); id != 0 && id != ps.Self.Store && st.Address != "" {
		ps.Book.relocate(id, st.Incarnation, st.Address)
	}
}

// Misplaced is called by the transport when node id responds at an address where another node was expected. Nodes of older
// releases do not learn this node's address from that exchange, so this node has to find them.
func (ps *Peers) Misplaced(id base.StoreID, addr string) {
	if known, _ := ps.Book.Addr(id); id != ps.Self.Store && known != addr {
		ps.Identify(addr)
	}
}

// Rejoin asks which nodes are at the addresses of --join. It returns when all have responded, or when one has responded and
// the meta leader is found. If all of them belong to another cluster, either the data directory or the flag is wrong, and
// the node exits. If only some do, another cluster has taken over their addresses.
func (ps *Peers) Rejoin(ctx context.Context) {
	pending := slices.DeleteFunc(slices.Clone(ps.Join), func(a string) bool { return a == ps.Self.Addr })
	var foreign error // describes the first node of another cluster
	ours := false
	for len(pending) > 0 {
		pending = slices.DeleteFunc(pending, func(addr string) bool {
			st, err := ps.Conns.NodeStatus(ctx, addr)
			switch {
			case err != nil || st.ClusterId == "":
				return false
			case st.ClusterId == ps.Self.Cluster.String():
				ours = true
				ps.learnAddress(st)
			case foreign == nil:
				foreign = fmt.Errorf("--join names %s of cluster %s, but this directory belongs to cluster %s: "+
					"correct --join, or keep this directory and start on an empty one", addr, st.ClusterId, ps.Self.Cluster)
			}
			return true
		})
		switch {
		case len(pending) == 0 && !ours && foreign != nil:
			ps.Exit(engine.ExitOtherCluster, foreign)
			return
		case len(pending) == 0, ps.LastReport() != 0 && (ours || foreign != nil):
			if foreign != nil {
				ps.Logger.Warn("an address of --join belongs to another cluster", "err", foreign)
			}
			return
		}
		if !ctxutil.Sleep(ctx, time.Second) {
			return
		}
	}
}

// WarnWhileIsolated logs the error of Isolated five seconds after the start, and then once a minute. It returns after the
// first contact with another node, because the other nodes know this node's address from then on.
func (ps *Peers) WarnWhileIsolated(ctx context.Context) {
	for wait := 5 * time.Second; ctxutil.Sleep(ctx, wait); wait = time.Minute {
		err := ps.Isolated()
		if err == nil {
			return
		}
		ps.Logger.Warn("no other node was found", "err", err)
	}
}

// Isolated returns an error if the cluster has other nodes and this node has had no contact with any of them since it started.
func (ps *Peers) Isolated() error {
	if ps.Book.contacted.Load() || ps.LastReport() != 0 || ps.Clock.Boot()-ps.Started < time.Second {
		return nil
	}
	others := ps.Others()
	if len(others) == 0 {
		return nil
	}
	var where []string
	for _, id := range slices.Sorted(maps.Keys(others)) {
		if len(where) == 5 {
			where = append(where, fmt.Sprintf("%d more", len(others)-5))
			break
		}
		where = append(where, fmt.Sprintf("%s at %s", id, others[id]))
	}
	return fmt.Errorf("no other node answers at its last address (%s): start those nodes, or, if their addresses have changed, "+
		"start this node with --join and the address of a running node", strings.Join(where, ", "))
}
