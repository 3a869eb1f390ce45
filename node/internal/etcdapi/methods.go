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

	"github.com/shardd/shardd/internal/access"
	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
	"github.com/shardd/shardd/internal/etcd/api/v3electionpb"
	"github.com/shardd/shardd/internal/etcd/api/v3lockpb"
	"github.com/shardd/shardd/internal/etcd/api/v3rpc/rpctypes"
	"github.com/shardd/shardd/node/internal/decoding"
	"github.com/shardd/shardd/node/internal/keyspace"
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
}

func refused(why string) policy { return policy{refusal: status.Error(codes.Unimplemented, why)} }

var (
	refusedMembers = refused("the members of a keyspace are the nodes of its Shardd cluster: add a node with `shardd start --join`, " +
		"and remove one with `shardctl nodes decommission`")
	refusedHash = refused("Hash covers the database file of an etcd member, and a keyspace has no such file: use HashKV " +
		"(`etcdctl endpoint hashkv`) to compare keys, or `shardctl keyspace check` to look for damage")

	errUnknownMethod = status.Error(codes.Unimplemented, "this port serves only etcd's KV, Watch, Lease, Lock, Election, "+
		"Cluster, Maintenance and Auth services: for shardctl use the node's listen address")
)

// policies has a row for each RPC of the port, by its name without the package.
var policies = map[string]policy{
	"KV/Range":       {needs: access.Read},
	"KV/RangeStream": {needs: access.Read},
	"KV/Put":         {needs: access.Write},
	"KV/DeleteRange": {needs: access.Write},
	"KV/Txn":         {needs: access.Read},
	"KV/Compact":     {needs: access.Write, audited: true},

	"Watch/Watch": {needs: access.Watch},

	"Lease/LeaseGrant":      {needs: access.Write},
	"Lease/LeaseRevoke":     {needs: access.Write},
	"Lease/LeaseKeepAlive":  {needs: access.Write},
	"Lease/LeaseTimeToLive": {needs: access.Read},
	"Lease/LeaseLeases":     {needs: access.Read},

	// These need the rights of the transactions that they run. A grant of read includes watch.
	"Lock/Lock":         {needs: access.Read | access.Write, waits: true},
	"Lock/Unlock":       {needs: access.Write},
	"Election/Campaign": {needs: access.Read | access.Write, waits: true},
	"Election/Proclaim": {needs: access.Read | access.Write},
	"Election/Resign":   {needs: access.Read | access.Write},
	"Election/Leader":   {needs: access.Read},
	"Election/Observe":  {needs: access.Read},

	"Cluster/MemberList":    {public: true}, // it checks the caller itself
	"Cluster/MemberAdd":     refusedMembers,
	"Cluster/MemberRemove":  refusedMembers,
	"Cluster/MemberUpdate":  refusedMembers,
	"Cluster/MemberPromote": refusedMembers,

	"Maintenance/Status":     {},
	"Maintenance/Alarm":      {},
	"Maintenance/Defragment": {},
	"Maintenance/Hash":       refusedHash,
	"Maintenance/HashKV":     {needs: access.Read},
	"Maintenance/Snapshot":   {needs: access.Read, audited: true},
	"Maintenance/MoveLeader": refused("Shardd places leaders by itself: to move one, use `shardctl shards transfer-leader`"),
	"Maintenance/Downgrade":  refused("the version of a keyspace is that of its Shardd cluster: see `shardctl upgrade status`"),

	"Auth/AuthStatus":           {public: true},
	"Auth/Authenticate":         {public: true, login: true},
	"Auth/AuthEnable":           {admin: true, audited: true},
	"Auth/AuthDisable":          {admin: true, audited: true},
	"Auth/UserAdd":              {admin: true, audited: true},
	"Auth/UserGet":              {admin: true},
	"Auth/UserList":             {admin: true},
	"Auth/UserDelete":           {admin: true, audited: true},
	"Auth/UserChangePassword":   {admin: true, audited: true},
	"Auth/UserGrantRole":        {admin: true, audited: true},
	"Auth/UserRevokeRole":       {admin: true, audited: true},
	"Auth/RoleAdd":              {admin: true, audited: true},
	"Auth/RoleGet":              {admin: true},
	"Auth/RoleList":             {admin: true},
	"Auth/RoleDelete":           {admin: true, audited: true},
	"Auth/RoleGrantPermission":  {admin: true, audited: true},
	"Auth/RoleRevokePermission": {admin: true, audited: true},

	"Health/Check": {public: true},
	"Health/List":  {public: true},
	"Health/Watch": {public: true},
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
	policy
	call    string // its name in the audit log
	metrics *methodMetrics
	stream  bool
	labels  [3]string // see labelsOf
}

// register registers all services with the gRPC servers and the JSON gateway. It fails if an RPC has no policy.
func (s *Server) register() (err error) {
	s.methods, s.bridge = map[string]*method{}, s.newBridge()
	s.unknown = &method{policy: policy{refusal: errUnknownMethod}, metrics: s.metrics.of("unknown")}
	for _, service := range []struct {
		name string
		desc *grpc.ServiceDesc
		impl any
	}{
		{"KV", &etcdpb.KV_ServiceDesc, s}, {"Watch", &etcdpb.Watch_ServiceDesc, s}, {"Lease", &etcdpb.Lease_ServiceDesc, s},
		{"Lock", &v3lockpb.Lock_ServiceDesc, lockServer{}}, {"Election", &v3electionpb.Election_ServiceDesc, electionServer{}},
		{"Cluster", &etcdpb.Cluster_ServiceDesc, s}, {"Maintenance", &etcdpb.Maintenance_ServiceDesc, s},
		{"Auth", &etcdpb.Auth_ServiceDesc, s}, {"Health", &healthpb.Health_ServiceDesc, s.cfg.Health},
	} {
		add := func(name string, m *method) {
			short, listed := service.name+"/"+name, false
			if m.policy, listed = policies[short]; !listed {
				err = fmt.Errorf("etcd's RPC %s has no policy", short)
			}
			m.call, m.metrics = "etcd "+name, s.metrics.of(short)
			s.methods["/"+service.desc.ServiceName+"/"+name] = m
		}
		for _, m := range service.desc.Methods {
			add(m.MethodName, &method{labels: labelsOf(service.desc.ServiceName, m.MethodName, false, false)})
		}
		for _, m := range service.desc.Streams {
			add(m.StreamName, &method{stream: true, labels: labelsOf(service.desc.ServiceName, m.StreamName, m.ClientStreams, m.ServerStreams)})
		}
		bounded := decoding.Bound(service.desc, s.limitOf)
		s.grpc.RegisterService(bounded, service.impl)
		s.mixed.RegisterService(bounded, service.impl)
		s.bridge.RegisterService(service.desc, service.impl) // serveJSON applies the limit before the gateway decodes a request
	}
	return err
}

// maxDecodedTxn bounds the memory of a decoded transaction beside its keys and values. etcd's limit on operations does not bound it,
// because each level of nesting multiplies them. Every valid transaction without nesting fits, and with the default limit also
// every one with one level of nesting.
const maxDecodedTxn = 10 << 20

// limitOf returns the limit on the decoded requests of an RPC. Only a transaction has a reason to have many elements.
func (s *Server) limitOf(name string) decoding.Limit {
	m, most, tooLarge := cmp.Or(s.methods[name], s.unknown), int64(decoding.FreeBytes), rpctypes.ErrGRPCRequestTooLarge
	if name == etcdpb.KV_Txn_FullMethodName {
		most, tooLarge = maxDecodedTxn, rpctypes.ErrGRPCTooManyOps
	}
	return decoding.Limit{MaxBytes: most, Budget: s.decoded, Refuse: func(why error) error {
		err := tooLarge
		if why == decoding.ErrBusy {
			err = rpctypes.ErrGRPCRequestTooManyRequests
		}
		if !m.stream { // the interceptor counts a stream, but a unary call does not reach it
			m.metrics.count(err)
		}
		return err
	}}
}

// Methods returns the full names of all RPCs of the port, in order.
func (s *Server) Methods() []string { return slices.Sorted(maps.Keys(s.methods)) }
