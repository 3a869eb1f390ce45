package etcdapi

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/users"
)

func headerOf(node base.StoreID, info *catalog.Info) *etcdpb.ResponseHeader {
	return &etcdpb.ResponseHeader{ClusterId: info.ClusterID, MemberId: uint64(node), Revision: info.Revision, RaftTerm: info.Term}
}

// statusWithDisks describes a keyspace, including whether its disks are full.
func statusWithDisks(ctx context.Context, keyspaces *keyspace.Service, name string) (catalog.Info, error) {
	info, err := keyspaces.Status(ctx, name)
	if err == nil {
		keyspaces.Catalog().CheckDisks(ctx, &info)
	}
	return info, err
}

// knowsOfNoSpace reports whether a keyspace has the alarm, as far as this node can tell without a quorum.
func knowsOfNoSpace(ctx context.Context, keyspaces *keyspace.Service, name string) bool {
	known := keyspaces.LocalStatus(ctx, name)
	if known.Leader != 0 {
		keyspaces.Catalog().CheckDisks(ctx, &known.Info)
	}
	return known.NoSpace()
}

// alarmsOf returns the alarms of a keyspace. They belong to no single member, so each member reports them as its own.
func alarmsOf(node base.StoreID, info *catalog.Info) []*etcdpb.AlarmMember {
	if !info.NoSpace() {
		return nil
	}
	return []*etcdpb.AlarmMember{{MemberID: uint64(node), Alarm: etcdpb.AlarmType_NOSPACE}}
}

// sizeOf returns what stands for the size of etcd's database file. That file is never empty, and etcdctl divides by its size. So an
// empty keyspace has the size of one empty version.
func sizeOf(info *catalog.Info) int64 { return max(info.Bytes, base.KeyspaceVersionOverhead) }

// permittedStatus returns what this node knows about the keyspace of a call, if its users permit the request. It needs no quorum.
func (c *call) permittedStatus(req users.Request) (keyspace.NodeStatus, error) {
	known, err := c.keyspaces.NodeStatus(c, c.name)
	if err == nil {
		err = c.keyspaces.Permit(c, c.name, &known.Info, req)
	}
	return known, err
}

// Status implements etcd's Maintenance service. The leader is the keyspace's sequencer, and the Raft index is the revision. It needs
// no quorum.
func (s *Server) Status(ctx context.Context, r *etcdpb.StatusRequest) (*etcdpb.StatusResponse, error) {
	c := callOf(ctx)
	known, err := c.permittedStatus(r)
	if err != nil {
		return nil, err
	}
	info := &known.Info
	resp := &etcdpb.StatusResponse{
		Header: headerOf(c.node, info), Version: Version, StorageVersion: Version, Leader: uint64(known.Leader), RaftTerm: info.Term,
		RaftIndex: uint64(info.Revision), RaftAppliedIndex: uint64(info.Revision),
		DbSize: sizeOf(info), DbSizeInUse: sizeOf(info), DbSizeQuota: info.QuotaBytes, DowngradeInfo: &etcdpb.DowngradeInfo{},
	}
	if known.Leader == 0 {
		resp.Errors = []string{etcdpb.Text(etcdpb.ErrNoLeader)}
	} else {
		c.keyspaces.Catalog().CheckDisks(ctx, info)
	}
	for _, alarm := range alarmsOf(c.node, info) {
		resp.Errors = append(resp.Errors, alarm.String())
	}
	return resp, nil
}

// Alarm implements etcd's Maintenance service. The only alarm is NOSPACE, and it lasts while the keyspace rejects puts.
func (s *Server) Alarm(ctx context.Context, r *etcdpb.AlarmRequest) (*etcdpb.AlarmResponse, error) {
	c := callOf(ctx)
	if r.Action != etcdpb.AlarmRequest_GET && r.Action != etcdpb.AlarmRequest_DEACTIVATE {
		return nil, status.Error(codes.Unimplemented, "a client cannot raise an alarm: to stop the writes to a keyspace, "+
			"take away the grants (`shardctl access apply`)")
	}
	info, err := statusWithDisks(ctx, c.keyspaces, c.name)
	if err == nil {
		err = c.keyspaces.Permit(ctx, c.name, &info, r)
	}
	if err != nil {
		return nil, err
	}
	resp := &etcdpb.AlarmResponse{Header: headerOf(c.node, &info)}
	noSpace := r.Alarm == etcdpb.AlarmType_NOSPACE
	if r.Action == etcdpb.AlarmRequest_GET && (noSpace || r.Alarm == etcdpb.AlarmType_NONE) {
		resp.Alarms = alarmsOf(c.node, &info)
	} else if noSpace && info.NoSpace() {
		return nil, status.Errorf(codes.FailedPrecondition, "the alarm ends by itself once there is room; %s", info.Problem())
	}
	return resp, nil
}

// Defragment implements etcd's Maintenance service. It does nothing, because space returns by itself.
func (s *Server) Defragment(ctx context.Context, r *etcdpb.DefragmentRequest) (*etcdpb.DefragmentResponse, error) {
	if _, err := callOf(ctx).permittedStatus(r); err != nil {
		return nil, err
	}
	return &etcdpb.DefragmentResponse{}, nil
}
