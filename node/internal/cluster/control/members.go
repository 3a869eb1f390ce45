package control

import (
	"context"
	"time"

	"golang.org/x/sync/semaphore"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/leadrank"
	"github.com/shardd/shardd/internal/members"
	"github.com/shardd/shardd/placement"
)

// A list of up to fewMembers is built for each report. A longer one is used for memberListTTL, so a report costs the same in any cluster.
const (
	fewMembers    = 16
	memberListTTL = 250 * time.Millisecond
)

// memberList is what the meta leader tells all nodes about each other.
type memberList struct {
	members.List
	turn      *semaphore.Weighted // guards the rest, also while the meta shard is read
	expires   time.Duration
	etcdPorts map[uint64][]byte
	issued    map[base.StoreID]uint64 // see issuedOfRemoved
}

// addMembers tells the sender of a report what it does not know about the nodes.
func (r *Receiver) addMembers(ctx context.Context, req *pb.ReportRequest, resp *pb.ReportResponse) error {
	if err := r.refreshMembers(ctx, req); err != nil {
		return err
	}
	resp.Members = r.members.Since(req.GetKnownMembers())
	return nil
}

func (r *Receiver) refreshMembers(ctx context.Context, req *pb.ReportRequest) error {
	l := &r.members
	if err := l.turn.Acquire(ctx, 1); err != nil {
		return err
	}
	defer l.turn.Release(1)
	l.etcdPorts[req.NodeId] = req.EtcdPort
	if len(l.All()) > fewMembers && r.clock.Boot() < l.expires {
		return nil
	}
	list, err := r.listMembers(ctx)
	if err != nil {
		return err
	}
	for id, m := range list {
		m.EtcdPort = l.etcdPorts[id]
	}
	l.Set(list)
	l.expires = r.clock.Boot() + memberListTTL
	return nil
}

func (r *Receiver) listMembers(ctx context.Context) (map[uint64]*pb.Member, error) {
	nodes, err := r.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	drains, err := r.Drains.All(ctx, r.dir, r.clock.Boot())
	if err != nil {
		return nil, err
	}
	stores := r.Latest.Stores()
	list := make(map[uint64]*pb.Member, len(nodes))
	for _, n := range nodes {
		m := &pb.Member{Address: n.Address, Labels: n.Labels}
		st, reported := stores[n.ID]
		m.Down = r.IsDown(st, reported)
		if st.Alive { // a node that is down gets no leadership anyway
			m.Flaws = uint32(leadrank.Node{ // nodes tell each other whether they are slow
				Drained: drains.Mode(n.ID) != placement.DrainNone, FailsCheck: st.Unhealthy != "",
				LowDisk: st.Level == engine.SpaceLow.String(), FullDisk: st.Level == engine.SpaceCritical.String(),
			}.Flaws())
		}
		list[uint64(n.ID)] = m
	}
	for _, id := range r.Retired() {
		runs := id == r.Peers.Self.Store || stores[id].Alive // its next report ends the retirement
		if !runs {
			list[uint64(id)] = &pb.Member{}
		}
	}
	for id, c := range drains.Commissions {
		if c == placement.Removed {
			issued, err := r.issuedOfRemoved(ctx, id)
			if err != nil {
				return nil, err
			}
			list[uint64(id)] = &pb.Member{Address: list[uint64(id)].GetAddress(), Removed: true, IssuedS: issued}
		}
	}
	return list, nil
}

// signposts returns the addresses with which a node that does not lead helps another one to find the meta leader.
func (r *Receiver) signposts() map[uint64]string {
	addrs := map[uint64]string{uint64(r.Peers.Self.Store): r.Peers.Self.Addr}
	for id, addr := range r.Peers.Neighbours() {
		addrs[uint64(id)] = addr
	}
	for _, replica := range append([]base.ReplicaDesc{{Store: r.Meta.Leader()}}, r.Meta.Desc().Replicas...) {
		if addr, ok := r.Peers.Book.Addr(replica.Store); ok && replica.Store != r.Peers.Self.Store {
			addrs[uint64(replica.Store)] = addr
		}
	}
	return addrs
}
