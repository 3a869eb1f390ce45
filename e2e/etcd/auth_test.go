package etcd

import (
	"context"
	"encoding/base64"
	"fmt"
	"io"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.etcd.io/etcd/server/v3/lease"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
)

// keeper is a user with the role root, whom no random request names. The pair sends its own requests as this user.
const keeper = "keeper"

// login is the tokens of one caller, for etcd and for the keyspace. The zero value is a caller without credentials.
type login struct{ etcd, keyspace string }

// bearer sends a token as etcd's clients do, unless it is empty.
type bearer struct{ token *string }

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if *b.token == "" {
		return nil, nil
	}
	return map[string]string{rpctypes.TokenFieldNameGRPC: *b.token}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (bearer) RequireTransportSecurity() bool { return false }

// actAs makes a caller send the next requests.
func (p *pair) actAs(caller login) (restore func()) {
	before := p.caller
	p.caller = caller
	return func() { p.caller = before }
}

// routeOfAuth is route for the Auth service.
func routeOfAuth(req proto.Message) (method, path string, resp proto.Message) {
	switch req.(type) {
	case *pb.AuthEnableRequest:
		return pb.Auth_AuthEnable_FullMethodName, "/v3/auth/enable", &pb.AuthEnableResponse{}
	case *pb.AuthDisableRequest:
		return pb.Auth_AuthDisable_FullMethodName, "/v3/auth/disable", &pb.AuthDisableResponse{}
	case *pb.AuthStatusRequest:
		return pb.Auth_AuthStatus_FullMethodName, "/v3/auth/status", &pb.AuthStatusResponse{}
	case *pb.AuthenticateRequest:
		return pb.Auth_Authenticate_FullMethodName, "/v3/auth/authenticate", &pb.AuthenticateResponse{}
	case *pb.AuthUserAddRequest:
		return pb.Auth_UserAdd_FullMethodName, "/v3/auth/user/add", &pb.AuthUserAddResponse{}
	case *pb.AuthUserGetRequest:
		return pb.Auth_UserGet_FullMethodName, "/v3/auth/user/get", &pb.AuthUserGetResponse{}
	case *pb.AuthUserListRequest:
		return pb.Auth_UserList_FullMethodName, "/v3/auth/user/list", &pb.AuthUserListResponse{}
	case *pb.AuthUserDeleteRequest:
		return pb.Auth_UserDelete_FullMethodName, "/v3/auth/user/delete", &pb.AuthUserDeleteResponse{}
	case *pb.AuthUserChangePasswordRequest:
		return pb.Auth_UserChangePassword_FullMethodName, "/v3/auth/user/changepw", &pb.AuthUserChangePasswordResponse{}
	case *pb.AuthUserGrantRoleRequest:
		return pb.Auth_UserGrantRole_FullMethodName, "/v3/auth/user/grant", &pb.AuthUserGrantRoleResponse{}
	case *pb.AuthUserRevokeRoleRequest:
		return pb.Auth_UserRevokeRole_FullMethodName, "/v3/auth/user/revoke", &pb.AuthUserRevokeRoleResponse{}
	case *pb.AuthRoleAddRequest:
		return pb.Auth_RoleAdd_FullMethodName, "/v3/auth/role/add", &pb.AuthRoleAddResponse{}
	case *pb.AuthRoleGetRequest:
		return pb.Auth_RoleGet_FullMethodName, "/v3/auth/role/get", &pb.AuthRoleGetResponse{}
	case *pb.AuthRoleListRequest:
		return pb.Auth_RoleList_FullMethodName, "/v3/auth/role/list", &pb.AuthRoleListResponse{}
	case *pb.AuthRoleDeleteRequest:
		return pb.Auth_RoleDelete_FullMethodName, "/v3/auth/role/delete", &pb.AuthRoleDeleteResponse{}
	case *pb.AuthRoleGrantPermissionRequest:
		return pb.Auth_RoleGrantPermission_FullMethodName, "/v3/auth/role/grant", &pb.AuthRoleGrantPermissionResponse{}
	case *pb.AuthRoleRevokePermissionRequest:
		return pb.Auth_RoleRevokePermission_FullMethodName, "/v3/auth/role/revoke", &pb.AuthRoleRevokePermissionResponse{}
	}
	panic(fmt.Sprintf("no route for a %T", req))
}

// refusedInAnotherOrder reports whether the servers respond differently to a request if its caller is no user. README.md has the reasons.
func refusedInAnotherOrder(req proto.Message) bool {
	switch r := req.(type) {
	case *pb.LeaseGrantRequest:
		return r.TTL > lease.MaxLeaseTTL
	case *pb.AuthUserGetRequest:
		return r.Name == ""
	case *pb.TxnRequest:
		namesKey := len(r.Compare) > 0
		eachOp(r, func(op *pb.RequestOp) {
			namesKey = namesKey || op.GetRequestTxn() == nil || len(op.GetRequestTxn().Compare) > 0
		})
		return !namesKey
	}
	return false
}

// logIn compares the responses to Authenticate, and reports whether both servers have given a token.
func (p *pair) logIn(user, password string) (l login, ok bool) {
	req := &pb.AuthenticateRequest{Name: user, Password: password}
	resp := p.compare(req, func(ctx context.Context, conn *grpc.ClientConn) (proto.Message, error) {
		resp, err := pb.NewAuthClient(conn).Authenticate(ctx, req)
		if conn == p.reference.conn {
			l.etcd = resp.GetToken()
		} else {
			l.keyspace = resp.GetToken()
		}
		return resp, err
	})
	return l, resp != nil
}

func (p *pair) mustLogIn(user, password string) login {
	l, ok := p.logIn(user, password)
	if !ok {
		p.t.Fatalf("both servers have rejected the password of %s", user)
	}
	return l
}

// withCheapHash returns a request that sets a password whose check takes a millisecond.
func (p *pair) withCheapHash(user, password string) *pb.AuthUserChangePasswordRequest {
	hash := must(bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost))(p.t)
	return &pb.AuthUserChangePasswordRequest{Name: user, HashedPassword: base64.StdEncoding.EncodeToString(hash)}
}

// addUser adds a user whose password is its name.
func (p *pair) addUser(name string, roles ...string) {
	p.mustCall(&pb.AuthUserAddRequest{Name: name})
	p.mustCall(p.withCheapHash(name, name))
	for _, role := range roles {
		p.mustCall(&pb.AuthUserGrantRoleRequest{User: name, Role: role})
	}
}

func (p *pair) addRole(name string, perms ...*authpb.Permission) {
	p.mustCall(&pb.AuthRoleAddRequest{Name: name})
	for _, perm := range perms {
		p.mustCall(&pb.AuthRoleGrantPermissionRequest{Name: name, Perm: perm})
	}
}

func permission(kind authpb.Permission_Type, key, end string) *authpb.Permission {
	return &authpb.Permission{PermType: kind, Key: []byte(key), RangeEnd: []byte(end)}
}

func (p *pair) authIsEnabled() bool { return p.etcd.Server.AuthStore().IsAuthEnabled() }

// switchAuth sends AuthEnable or AuthDisable. The tokens of the old streams could then create no watch, so the pair opens new ones.
func (p *pair) switchAuth(req proto.Message) {
	was := p.authIsEnabled()
	if !was { // the role may have been deleted
		p.mustCall(&pb.AuthUserGrantRoleRequest{User: keeper, Role: "root"})
	}
	p.syncWatches()
	p.send(req)
	if p.authIsEnabled() != was {
		p.root, _ = p.logIn(keeper, keeper)
		p.reopenStreams()
	}
}

// watchAsCaller compares the responses to the creation of a watch on a new stream.
func (p *pair) watchAsCaller(r *pb.WatchCreateRequest) {
	s := &streamPair{p.openStream(p.reference), p.openStream(oneOf(p.gen, p.nodes...))}
	defer s.close()
	p.create(s, r)
}

// callQueue is call for the Lock and Election services, whose denials have the code Unknown in etcd.
func (p *pair) callQueue(req proto.Message) proto.Message {
	return p.compare(req, func(ctx context.Context, conn *grpc.ClientConn) (proto.Message, error) {
		method, _, resp := route(req)
		err := conn.Invoke(ctx, method, req, resp)
		if s := status.Convert(err); conn == p.reference.conn && s.Code() == codes.Unknown {
			for _, denial := range []error{rpctypes.ErrGRPCPermissionDenied, rpctypes.ErrGRPCUserEmpty, rpctypes.ErrGRPCInvalidAuthToken} {
				if s.Message() == status.Convert(denial).Message() {
					return nil, denial
				}
			}
		}
		return resp, err
	})
}

// useQueue takes a lock or wins an election whose name is new, so that no call waits. Another caller may then try to end it.
func (p *pair) useQueue(prefix []byte, id int64, other login) {
	name := fmt.Appendf(slices.Clip(prefix), "queue%d", p.responses+p.errors)
	key := fmt.Appendf(nil, "%s/%x", name, id)
	if p.gen.oneIn(2) {
		p.callQueue(&lockpb.LockRequest{Name: name, Lease: id})
		defer p.actAs(other)()
		p.callQueue(&lockpb.UnlockRequest{Key: key})
		return
	}
	leader := &electionpb.LeaderKey{Name: name, Key: key, Rev: p.revision() + 1, Lease: id}
	p.callQueue(&electionpb.CampaignRequest{Name: name, Lease: id, Value: []byte("1")})
	defer p.actAs(other)()
	p.callQueue(&electionpb.LeaderRequest{Name: name})
	p.callQueue(&electionpb.ProclaimRequest{Leader: leader, Value: []byte("2")})
	p.callQueue(&electionpb.ResignRequest{Leader: leader})
}

// maintain compares only the errors of the Maintenance service, because its responses describe the server.
func (p *pair) maintain() {
	for method, req := range map[string]proto.Message{
		pb.Maintenance_Status_FullMethodName: &pb.StatusRequest{}, pb.Maintenance_Alarm_FullMethodName: &pb.AlarmRequest{},
		pb.Maintenance_HashKV_FullMethodName: &pb.HashKVRequest{}, pb.Maintenance_Defragment_FullMethodName: &pb.DefragmentRequest{},
	} {
		p.compare(req, func(ctx context.Context, conn *grpc.ClientConn) (proto.Message, error) {
			return &emptypb.Empty{}, conn.Invoke(ctx, method, req, &emptypb.Empty{})
		})
	}
	p.compare(&pb.SnapshotRequest{}, func(ctx context.Context, conn *grpc.ClientConn) (proto.Message, error) {
		return &emptypb.Empty{}, copySnapshot(ctx, io.Discard, conn)
	})
}

func copySnapshot(ctx context.Context, to io.Writer, conn *grpc.ClientConn) error {
	stream, err := pb.NewMaintenanceClient(conn).Snapshot(ctx, &pb.SnapshotRequest{})
	for err == nil {
		var part *pb.SnapshotResponse
		part, err = stream.Recv()
		if err == nil {
			_, err = to.Write(part.Blob)
		}
	}
	if err == io.EOF {
		return nil
	}
	return err
}

// compareUsers sends one request of each kind for each kind of caller, and the requests that random ones rarely or never reach.
func compareUsers(p *pair) {
	const ownLease, mixedLease = 1, 2
	p.call(&pb.AuthEnableRequest{})
	p.mustCall(&pb.AuthUserAddRequest{Name: "root", Options: &authpb.UserAddOptions{NoPassword: true}})
	p.call(&pb.AuthEnableRequest{})
	p.mustCall(&pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	p.addRole("blue", permission(authpb.Permission_READWRITE, "blue/", "blue/m"), permission(authpb.Permission_READWRITE, "blue/m", "blue0"))
	p.addRole("reader", permission(authpb.Permission_READ, "blue/", "\x00"))
	p.addRole("writer", permission(authpb.Permission_WRITE, "\x00", "\x00"))
	p.addUser(keeper, "root")
	p.addUser("blue", "blue")
	p.addUser("other", "reader")
	p.call(&pb.AuthUserAddRequest{Name: "long", Password: strings.Repeat("x", 73)})
	p.call(&pb.AuthUserChangePasswordRequest{Name: "blue", Password: strings.Repeat("x", 73)})
	p.switchAuth(&pb.AuthEnableRequest{})
	p.logIn("root", "")
	p.post("/v3/auth/authenticate", &pb.AuthenticateRequest{Name: "blue", Password: "blue"})

	tryAll := func(caller login) {
		p.actAs(p.root)
		for _, id := range []int64{ownLease, mixedLease} {
			p.call(&pb.LeaseGrantRequest{ID: id, TTL: 7200})
			p.mustCall(&pb.PutRequest{Key: fmt.Appendf(nil, "blue/%d", id), Lease: id})
		}
		p.mustCall(&pb.PutRequest{Key: []byte("amber"), Lease: mixedLease})
		p.actAs(caller)
		for _, r := range [][2]string{{"blue/a", ""}, {"blue/", "blue0"}, {"blue/", "blue1"}, {"blue/z", "blue/a"}, {"amber", ""}} {
			key, end := []byte(r[0]), []byte(r[1])
			p.send(&pb.RangeRequest{Key: key, RangeEnd: end})
			p.rangeStream(&pb.RangeRequest{Key: key, RangeEnd: end, Serializable: true})
			p.watchAsCaller(&pb.WatchCreateRequest{Key: key, RangeEnd: end})
			p.send(&pb.PutRequest{Key: key, PrevKv: len(end) == 0})
			// The deletion is in a branch that does not run.
			p.send(&pb.TxnRequest{Failure: []*pb.RequestOp{txnOp(&pb.TxnRequest{
				Success: []*pb.RequestOp{deleteOp(&pb.DeleteRangeRequest{Key: key, RangeEnd: end})},
			})}})
		}
		p.useQueue([]byte("blue/"), ownLease, caller)
		p.useQueue([]byte("blue/"), ownLease, caller)
		p.send(&pb.LeaseLeasesRequest{})
		for _, id := range []int64{ownLease, mixedLease} {
			p.send(&pb.PutRequest{Key: []byte("blue/leased"), Lease: id})
			p.send(&pb.LeaseTimeToLiveRequest{ID: id})
			p.send(&pb.LeaseTimeToLiveRequest{ID: id, Keys: true})
			p.keepAlive(id)
			p.send(&pb.LeaseRevokeRequest{ID: id})
		}
		p.compact(&pb.CompactionRequest{Revision: p.revision()})
		p.maintain()
		for _, req := range []proto.Message{
			&pb.AuthStatusRequest{}, &pb.AuthEnableRequest{}, &pb.AuthUserListRequest{}, &pb.AuthRoleListRequest{},
			&pb.AuthUserGetRequest{Name: "blue"}, &pb.AuthUserGetRequest{Name: "root"}, &pb.AuthRoleGetRequest{Role: "blue"},
			&pb.AuthUserDeleteRequest{Name: "root"}, &pb.AuthRoleDeleteRequest{Role: "root"},
			&pb.AuthUserRevokeRoleRequest{Name: "root", Role: "root"}, &pb.AuthUserGrantRoleRequest{User: "nobody", Role: "root"},
		} {
			p.send(req)
		}
	}
	blue, other := p.mustLogIn("blue", "blue"), p.mustLogIn("other", "other")
	for _, caller := range []login{{}, {"wrong", "wrong"}, p.root, blue, other} {
		tryAll(caller)
	}
	p.actAs(p.root)
	p.mustCall(&pb.AuthRoleDeleteRequest{Role: "reader"})
	p.mustCall(&pb.AuthUserGrantRoleRequest{User: "other", Role: "writer"})
	p.mustCall(p.withCheapHash("blue", "blue"))
	tryAll(other)
	tryAll(blue)

	// Neither a new user of the same name nor enabling authentication again revives a token.
	read := &pb.RangeRequest{Key: []byte("blue/a")}
	p.actAs(p.root)
	p.mustCall(&pb.AuthUserDeleteRequest{Name: "other"})
	p.addUser("other", "root")
	p.actAs(other)
	p.call(read)
	p.actAs(p.root)
	p.switchAuth(&pb.AuthDisableRequest{})
	p.mustCall(read)
	p.switchAuth(&pb.AuthEnableRequest{})
	p.call(read)
	p.finish()
}

// These are the names in random requests.
var (
	someUsers = []string{"root", "ann", "ann", "bob", "bob", "b/\x00é"}
	someRoles = []string{"root", "r", "r", "r/", "r/", "s\x00", "s\x00"}
)

func (g *generator) name(names []string) string {
	if g.oneIn(20) {
		return oneOf(g, "", "unknown")
	}
	return oneOf(g, names...)
}

// permission returns a permission that is often wide enough for a transaction, and sometimes invalid.
func (g *generator) permission() *authpb.Permission {
	perm := &authpb.Permission{PermType: authpb.Permission_Type(g.enum(3))}
	perm.Key, perm.RangeEnd = g.keyRange(2)
	return perm
}

// userTraffic sends random requests as random callers.
type userTraffic struct {
	*pair
	passwords map[string]string // as last sent, whether or not the servers have accepted the change
	logins    []login           // the most recent ones, of which some are stale
}

// compareRandomUsers mixes random requests to the Auth service with those of the other services.
func compareRandomUsers(p *pair, steps int, split bool) {
	u, g := &userTraffic{pair: p, passwords: map[string]string{"root": "root", "ann": "ann", "bob": "bob"}}, p.gen
	g.ascending = true // whether etcd permits an inverted range depends on the shape of its tree of permissions
	p.addRole("r", g.validPermission(), g.validPermission())
	p.addRole("r/", g.validPermission(), g.validPermission())
	p.addUser(keeper)
	p.addUser("root", "root")
	p.addUser("ann", "r")
	p.addUser("bob", "r", "r/")
	if split { // the passwords will hide the rows
		for range steps / 10 {
			p.randomStep()
		}
		p.split(3)
	}
	u.enable()
	for range steps {
		u.step()
	}
	p.finish()
}

// validPermission returns a valid permission for a range.
func (g *generator) validPermission() *authpb.Permission {
	key := oneOf(g, g.keys...)
	return &authpb.Permission{
		PermType: oneOf(g, authpb.Permission_READWRITE, authpb.Permission_Type(g.IntN(3))),
		Key:      key, RangeEnd: oneOf(g, toEnd, slices.Concat(key, []byte{0xff, 0xff})),
	}
}

// enable enables authentication as the present caller, and logs the users in.
func (u *userTraffic) enable() {
	u.switchAuth(&pb.AuthEnableRequest{})
	for _, user := range []string{"root", "ann", "bob"} {
		u.logInAs(user, u.passwords[user])
	}
}

func (u *userTraffic) logInAs(user, password string) {
	if l, ok := u.logIn(user, password); ok {
		u.logins = append(u.logins[max(0, len(u.logins)-4):], l)
	}
}

func (u *userTraffic) someCaller() login {
	switch n := u.gen.IntN(20); {
	case n == 0:
		return oneOf(u.gen, login{}, login{}, login{"wrong", "wrong"})
	case n < 4:
		return u.root
	}
	return oneOf(u.gen, u.logins...)
}

func (u *userTraffic) step() {
	g := u.gen
	u.actAs(u.someCaller())
	switch n := g.IntN(100); {
	case !u.authIsEnabled() && n < 10:
		if g.oneIn(2) { // authentication needs this user, which may have been deleted
			u.call(&pb.AuthUserAddRequest{Name: "root", Options: &authpb.UserAddOptions{NoPassword: true}})
			u.call(&pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		}
		u.enable()
	case n < 55:
		u.randomStep()
	case n < 62:
		w := &pb.WatchCreateRequest{StartRevision: oneOf[int64](g, 0, 0, 0, 0, -1)}
		w.Key, w.RangeEnd = g.keyRange(3)
		u.watchAsCaller(w)
	case n < 66:
		u.useQueue(g.key(), g.lease(), oneOf(g, u.caller, u.someCaller()))
	case n < 72:
		user := g.name(someUsers)
		u.logInAs(user, oneOf(g, u.passwords[user], u.passwords[user], u.passwords[user], "", "wrong"))
	default:
		if !g.oneIn(4) {
			u.actAs(u.root)
		}
		u.administer()
	}
}

// administer sends a random request that reads or changes users and roles.
func (u *userTraffic) administer() {
	g := u.gen
	user, role := g.name(someUsers), g.name(someRoles)
	switch n := g.IntN(100); {
	case n < 2:
		u.switchAuth(oneOf[proto.Message](g, &pb.AuthDisableRequest{}, &pb.AuthDisableRequest{}, &pb.AuthEnableRequest{}))
	case n < 8:
		add := &pb.AuthUserAddRequest{Name: user, Password: u.passwords[user]}
		if g.oneIn(2) {
			add.Options = &authpb.UserAddOptions{NoPassword: g.oneIn(2)}
		}
		u.send(add)
	case n < 10:
		u.send(&pb.AuthUserDeleteRequest{Name: user})
	case n < 14:
		u.passwords[user] = oneOf(g, "1", "2", "")
		u.send(u.withCheapHash(user, u.passwords[user]))
	case n < 16:
		u.send(&pb.AuthUserChangePasswordRequest{Name: user, Password: oneOf(g, "", u.passwords[user])})
	case n < 28:
		u.send(&pb.AuthUserGrantRoleRequest{User: user, Role: role})
	case n < 36:
		u.send(&pb.AuthUserRevokeRoleRequest{Name: user, Role: role})
	case n < 43:
		u.send(&pb.AuthRoleAddRequest{Name: role})
	case n < 45:
		u.send(&pb.AuthRoleDeleteRequest{Role: role})
	case n < 66:
		grant := &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: u.permissionFor(role, 5)}
		if g.oneIn(30) {
			grant.Perm = nil
		}
		u.send(grant)
	case n < 78:
		perm := u.permissionFor(role, 1)
		u.send(&pb.AuthRoleRevokePermissionRequest{Role: role, Key: perm.Key, RangeEnd: perm.RangeEnd})
	default:
		u.actAs(oneOf(g, u.caller, u.someCaller()))
		u.send(oneOf[proto.Message](g, &pb.AuthUserGetRequest{Name: user}, &pb.AuthUserGetRequest{Name: user}, &pb.AuthRoleGetRequest{Role: role},
			&pb.AuthRoleGetRequest{Role: role}, &pb.AuthUserListRequest{}, &pb.AuthRoleListRequest{}, &pb.AuthStatusRequest{}))
	}
}

// permissionFor returns a random permission. In one of n cases, it has the keys of a permission that the role has already.
func (u *userTraffic) permissionFor(role string, n int) *authpb.Permission {
	perm := u.gen.permission()
	resp, _ := u.etcd.Server.AuthStore().RoleGet(&pb.AuthRoleGetRequest{Role: role}) // the role may not exist
	if granted := resp.GetPerm(); len(granted) > 0 && u.gen.oneIn(n) {
		old := oneOf(u.gen, granted...)
		perm.Key, perm.RangeEnd = old.Key, old.RangeEnd
	}
	return perm
}
