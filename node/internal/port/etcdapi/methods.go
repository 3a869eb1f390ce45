package etcdapi

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/shardd/shardd/internal/access"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/keyspace/users"
	"github.com/shardd/shardd/node/internal/call/decoding"
)

// policy says who may call an RPC. With the zero value, the caller needs any one right to the keyspace. A user of the keyspace needs
// no rights, but the permissions that package users asks for.
type policy struct {
	needs   access.Verb // the rights that every request needs; see also needsOf
	admin   bool        // no grant on the keyspace is enough
	public  bool        // anybody may call it, and it has no keyspace
	audited bool        // calls that are allowed are recorded too
	waits   bool        // a unary call may wait without limit, so it ends like a stream
	login   bool        // clients must retry its transient failures; see clientError
	refusal error       // the RPC is not served
	// asRoot is set if the role root allows more than a grant does, or counts while authentication is disabled. The decision then checks
	// this request.
	asRoot users.Request
}

func refused(why string) policy { return policy{refusal: status.Error(codes.Unimplemented, why)} }

var (
	readsUsers   = policy{admin: true}
	changesUsers = policy{admin: true, audited: true}

	refusedMove      = refused("Shardd places leaders by itself: to move one, use `shardctl shards transfer-leader`")
	refusedDowngrade = refused("the version of a keyspace is that of its Shardd cluster: see `shardctl upgrade status`")
	refusedMembers   = refused("the members of a keyspace are the nodes of its Shardd cluster: add a node with `shardd start --join`, " +
		"and remove one with `shardctl nodes decommission`")
	refusedHash = refused("Hash covers the database file of an etcd member, and a keyspace has no such file: use HashKV " +
		"(`etcdctl endpoint hashkv`) to compare keys, or `shardctl keyspace check` to look for damage")

	errUnknownMethod = status.Error(codes.Unimplemented, "this port serves only etcd's KV, Watch, Lease, Lock, Election, "+
		"Cluster, Maintenance and Auth services: for shardctl use the node's listen address")
)

// definition describes an RPC.
type definition struct {
	policy
	request, response protoreflect.MessageType
	paths             []string // at which it is served as JSON, below /v3/
}

func row[Request, Response proto.Message](p policy, paths ...string) definition {
	var request Request
	var response Response
	return definition{p, request.ProtoReflect().Type(), response.ProtoReflect().Type(), paths}
}

// definitions has a row for each RPC of the port, by its name without the package.
var definitions = map[string]definition{
	"KV/Range":       row[*etcdpb.RangeRequest, *etcdpb.RangeResponse](policy{needs: access.Read}, "kv/range"),
	"KV/RangeStream": row[*etcdpb.RangeRequest, *etcdpb.RangeStreamResponse](policy{needs: access.Read}),
	"KV/Put":         row[*etcdpb.PutRequest, *etcdpb.PutResponse](policy{needs: access.Write}, "kv/put"),
	"KV/DeleteRange": row[*etcdpb.DeleteRangeRequest, *etcdpb.DeleteRangeResponse](policy{needs: access.Write}, "kv/deleterange"),
	"KV/Txn":         row[*etcdpb.TxnRequest, *etcdpb.TxnResponse](policy{needs: access.Read}, "kv/txn"),
	"KV/Compact": row[*etcdpb.CompactionRequest, *etcdpb.CompactionResponse](
		policy{needs: access.Write, audited: true}, "kv/compaction"),

	"Watch/Watch": row[*etcdpb.WatchRequest, *etcdpb.WatchResponse](policy{needs: access.Watch}, "watch"),

	"Lease/LeaseGrant": row[*etcdpb.LeaseGrantRequest, *etcdpb.LeaseGrantResponse](policy{needs: access.Write}, "lease/grant"),
	"Lease/LeaseRevoke": row[*etcdpb.LeaseRevokeRequest, *etcdpb.LeaseRevokeResponse](
		policy{needs: access.Write}, "lease/revoke", "kv/lease/revoke"),
	"Lease/LeaseKeepAlive": row[*etcdpb.LeaseKeepAliveRequest, *etcdpb.LeaseKeepAliveResponse](
		policy{needs: access.Write}, "lease/keepalive"),
	"Lease/LeaseTimeToLive": row[*etcdpb.LeaseTimeToLiveRequest, *etcdpb.LeaseTimeToLiveResponse](
		policy{needs: access.Read}, "lease/timetolive", "kv/lease/timetolive"),
	"Lease/LeaseLeases": row[*etcdpb.LeaseLeasesRequest, *etcdpb.LeaseLeasesResponse](
		policy{needs: access.Read}, "lease/leases", "kv/lease/leases"),

	// These need the rights of the transactions that they run. A grant of read includes watch.
	"Lock/Lock": row[*etcdpb.LockRequest, *etcdpb.LockResponse](
		policy{needs: access.Read | access.Write, waits: true}, "lock/lock"),
	"Lock/Unlock": row[*etcdpb.UnlockRequest, *etcdpb.UnlockResponse](policy{needs: access.Write}, "lock/unlock"),
	"Election/Campaign": row[*etcdpb.CampaignRequest, *etcdpb.CampaignResponse](
		policy{needs: access.Read | access.Write, waits: true}, "election/campaign"),
	"Election/Proclaim": row[*etcdpb.ProclaimRequest, *etcdpb.ProclaimResponse](
		policy{needs: access.Read | access.Write}, "election/proclaim"),
	"Election/Resign": row[*etcdpb.ResignRequest, *etcdpb.ResignResponse](
		policy{needs: access.Read | access.Write}, "election/resign"),
	"Election/Leader":  row[*etcdpb.LeaderRequest, *etcdpb.LeaderResponse](policy{needs: access.Read}, "election/leader"),
	"Election/Observe": row[*etcdpb.LeaderRequest, *etcdpb.LeaderResponse](policy{needs: access.Read}, "election/observe"),

	"Cluster/MemberList": row[*etcdpb.MemberListRequest, *etcdpb.MemberListResponse](
		policy{public: true}, "cluster/member/list"), // it checks the caller itself
	"Cluster/MemberAdd": row[*etcdpb.MemberAddRequest, *etcdpb.MemberAddResponse](refusedMembers, "cluster/member/add"),
	"Cluster/MemberRemove": row[*etcdpb.MemberRemoveRequest, *etcdpb.MemberRemoveResponse](
		refusedMembers, "cluster/member/remove"),
	"Cluster/MemberUpdate": row[*etcdpb.MemberUpdateRequest, *etcdpb.MemberUpdateResponse](
		refusedMembers, "cluster/member/update"),
	"Cluster/MemberPromote": row[*etcdpb.MemberPromoteRequest, *etcdpb.MemberPromoteResponse](
		refusedMembers, "cluster/member/promote"),

	"Maintenance/Status":     row[*etcdpb.StatusRequest, *etcdpb.StatusResponse](policy{}, "maintenance/status"),
	"Maintenance/Alarm":      row[*etcdpb.AlarmRequest, *etcdpb.AlarmResponse](policy{}, "maintenance/alarm"),
	"Maintenance/Defragment": row[*etcdpb.DefragmentRequest, *etcdpb.DefragmentResponse](policy{}, "maintenance/defragment"),
	"Maintenance/Hash":       row[*etcdpb.HashRequest, *etcdpb.HashResponse](refusedHash, "maintenance/hash"),
	"Maintenance/HashKV":     row[*etcdpb.HashKVRequest, *etcdpb.HashKVResponse](policy{needs: access.Read}, "maintenance/hashkv"),
	"Maintenance/Snapshot": row[*etcdpb.SnapshotRequest, *etcdpb.SnapshotResponse](
		policy{needs: access.Read, audited: true, asRoot: &etcdpb.SnapshotRequest{}}, "maintenance/snapshot"),
	"Maintenance/MoveLeader": row[*etcdpb.MoveLeaderRequest, *etcdpb.MoveLeaderResponse](
		refusedMove, "maintenance/transfer-leadership"),
	"Maintenance/Downgrade": row[*etcdpb.DowngradeRequest, *etcdpb.DowngradeResponse](refusedDowngrade, "maintenance/downgrade"),

	"Auth/AuthStatus": row[*etcdpb.AuthStatusRequest, *etcdpb.AuthStatusResponse](policy{public: true}, "auth/status"),
	"Auth/Authenticate": row[*etcdpb.AuthenticateRequest, *etcdpb.AuthenticateResponse](
		policy{public: true, login: true}, "auth/authenticate"),
	"Auth/AuthEnable": row[*etcdpb.AuthEnableRequest, *etcdpb.AuthEnableResponse](
		policy{admin: true, audited: true, asRoot: &etcdpb.AuthEnableRequest{}}, "auth/enable"),
	"Auth/AuthDisable": row[*etcdpb.AuthDisableRequest, *etcdpb.AuthDisableResponse](changesUsers, "auth/disable"),
	"Auth/UserAdd":     row[*etcdpb.AuthUserAddRequest, *etcdpb.AuthUserAddResponse](changesUsers, "auth/user/add"),
	"Auth/UserGet":     row[*etcdpb.AuthUserGetRequest, *etcdpb.AuthUserGetResponse](readsUsers, "auth/user/get"),
	"Auth/UserList":    row[*etcdpb.AuthUserListRequest, *etcdpb.AuthUserListResponse](readsUsers, "auth/user/list"),
	"Auth/UserDelete":  row[*etcdpb.AuthUserDeleteRequest, *etcdpb.AuthUserDeleteResponse](changesUsers, "auth/user/delete"),
	"Auth/UserChangePassword": row[*etcdpb.AuthUserChangePasswordRequest, *etcdpb.AuthUserChangePasswordResponse](
		changesUsers, "auth/user/changepw"),
	"Auth/UserGrantRole": row[*etcdpb.AuthUserGrantRoleRequest, *etcdpb.AuthUserGrantRoleResponse](
		changesUsers, "auth/user/grant"),
	"Auth/UserRevokeRole": row[*etcdpb.AuthUserRevokeRoleRequest, *etcdpb.AuthUserRevokeRoleResponse](
		changesUsers, "auth/user/revoke"),
	"Auth/RoleAdd":    row[*etcdpb.AuthRoleAddRequest, *etcdpb.AuthRoleAddResponse](changesUsers, "auth/role/add"),
	"Auth/RoleGet":    row[*etcdpb.AuthRoleGetRequest, *etcdpb.AuthRoleGetResponse](readsUsers, "auth/role/get"),
	"Auth/RoleList":   row[*etcdpb.AuthRoleListRequest, *etcdpb.AuthRoleListResponse](readsUsers, "auth/role/list"),
	"Auth/RoleDelete": row[*etcdpb.AuthRoleDeleteRequest, *etcdpb.AuthRoleDeleteResponse](changesUsers, "auth/role/delete"),
	"Auth/RoleGrantPermission": row[*etcdpb.AuthRoleGrantPermissionRequest, *etcdpb.AuthRoleGrantPermissionResponse](
		changesUsers, "auth/role/grant"),
	"Auth/RoleRevokePermission": row[*etcdpb.AuthRoleRevokePermissionRequest, *etcdpb.AuthRoleRevokePermissionResponse](
		changesUsers, "auth/role/revoke"),

	"Health/Check": row[*healthpb.HealthCheckRequest, *healthpb.HealthCheckResponse](policy{public: true}),
	"Health/List":  row[*healthpb.HealthListRequest, *healthpb.HealthListResponse](policy{public: true}),
	"Health/Watch": row[*healthpb.HealthCheckRequest, *healthpb.HealthCheckResponse](policy{public: true}),
}

// needsOf returns the rights that a request needs in addition to those of its RPC.
func needsOf(req any) access.Verb {
	switch r := req.(type) {
	case *etcdpb.TxnRequest:
		if keyspace.Writes(r) {
			return access.Write
		}
	case interface{ GetPrevKv() bool }:
		if r.GetPrevKv() {
			return access.Read
		}
	}
	return 0
}

// method is an RPC of one Server.
type method struct {
	definition
	name    string // in full
	call    string // its name in the audit log
	metrics *methodMetrics
	stream  *grpc.StreamDesc // nil for a unary RPC
	labels  [3]string        // see labelsOf
}

// register registers all services with the gRPC servers and the JSON gateway. It fails if an RPC has no definition.
func (s *Server) register() (err error) {
	s.methods, s.bridge = map[string]*method{}, s.newBridge()
	s.unknown = &method{definition: definition{policy: policy{refusal: errUnknownMethod}}, metrics: s.metrics.of("unknown")}
	for _, service := range []struct {
		name string
		desc *grpc.ServiceDesc
		impl any
	}{
		{"KV", &etcdpb.KV_ServiceDesc, s}, {"Watch", &etcdpb.Watch_ServiceDesc, s}, {"Lease", &etcdpb.Lease_ServiceDesc, s},
		{"Lock", &etcdpb.Lock_ServiceDesc, lockServer{}}, {"Election", &etcdpb.Election_ServiceDesc, electionServer{}},
		{"Cluster", &etcdpb.Cluster_ServiceDesc, s}, {"Maintenance", &etcdpb.Maintenance_ServiceDesc, s},
		{"Auth", &etcdpb.Auth_ServiceDesc, s}, {"Health", &healthpb.Health_ServiceDesc, s.cfg.Health},
	} {
		add := func(name string, m *method) {
			short, listed := service.name+"/"+name, false
			m.definition, listed = definitions[short]
			if !listed {
				err = fmt.Errorf("etcd's RPC %s has no definition", short)
			}
			m.call, m.metrics = "etcd "+name, s.metrics.of(short)
			m.name = "/" + service.desc.ServiceName + "/" + name
			s.methods[m.name] = m
		}
		for _, m := range service.desc.Methods {
			add(m.MethodName, &method{labels: labelsOf(service.desc.ServiceName, m.MethodName, false, false)})
		}
		for _, m := range service.desc.Streams {
			add(m.StreamName, &method{stream: &m, labels: labelsOf(service.desc.ServiceName, m.StreamName, m.ClientStreams, m.ServerStreams)})
		}
		if err != nil {
			return err
		}
		bounded := decoding.Bound(service.desc, s.requestOf, s.limitOf)
		s.grpc.RegisterService(bounded, service.impl)
		s.mixed.RegisterService(bounded, service.impl)
		s.bridge.RegisterService(service.desc, service.impl) // serveJSON applies the limit before the gateway decodes a request
	}
	return nil
}

func (s *Server) requestOf(name string) protoreflect.MessageDescriptor {
	return s.methods[name].request.Descriptor()
}

// maxDecodedTxn bounds the memory of a decoded transaction beside its keys and values. etcd's limit on operations does not bound it,
// because each level of nesting multiplies them. Every valid transaction without nesting fits, and with the default limit also
// every one with one level of nesting.
const maxDecodedTxn = 10 << 20

// limitOf returns the limit on the decoded requests of an RPC. Only a transaction has a reason to have many elements.
func (s *Server) limitOf(name string) decoding.Limit {
	m, most, tooLarge := cmp.Or(s.methods[name], s.unknown), int64(decoding.FreeBytes), etcdpb.ErrRequestTooLarge
	if name == etcdpb.KV_Txn_FullMethodName {
		most, tooLarge = maxDecodedTxn, etcdpb.ErrTooManyOps
	}
	return decoding.Limit{MaxBytes: most, Budget: s.decoded, Refuse: func(why error) error {
		err := tooLarge
		if why == decoding.ErrBusy {
			err = etcdpb.ErrTooManyRequests
		}
		if m.stream == nil { // the interceptor counts a stream, but a unary call does not reach it
			m.metrics.count(err)
		}
		return err
	}}
}

// Methods returns the full names of all RPCs of the port, in order.
func (s *Server) Methods() []string { return slices.Sorted(maps.Keys(s.methods)) }
