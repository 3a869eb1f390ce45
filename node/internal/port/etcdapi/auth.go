package etcdapi

import (
	"cmp"
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/keyspace/users"
	"github.com/shardd/shardd/node/internal/port/authz"
)

// nodeHeader returns the header of a response that concerns no keyspace.
func nodeHeader(m Member) *etcdpb.ResponseHeader {
	return &etcdpb.ResponseHeader{MemberId: uint64(m.Node)}
}

// isAbsent reports whether an error says that a call has no keyspace, or that its keyspace is not active.
func isAbsent(err error) bool {
	return status.Code(err) == codes.NotFound || status.Code(err) == codes.FailedPrecondition
}

// AuthStatus implements etcd's Auth service. It describes the keyspace to its users, and to those who could enable them. Other callers
// learn whether the cluster has an access document.
func (s *Server) AuthStatus(ctx context.Context, _ *etcdpb.AuthStatusRequest) (*etcdpb.AuthStatusResponse, error) {
	c, auth := callOf(ctx), s.cfg.Authorizer
	member, err := s.cfg.Member()
	if err != nil {
		return nil, err
	}
	if admin := c.caller.Admin(); admin || c.caller.MayBeUser() {
		var resp *etcdpb.AuthStatusResponse
		r, err := s.routeOf(c, member)
		if err == nil {
			c.decision, err = c.identify(member.Keyspaces, r.name, true)
		}
		if err == nil {
			resp, err = member.Keyspaces.AuthStatus(c, r.name)
		}
		if !isAbsent(err) && (err != nil || admin || resp.Enabled) {
			return resp, err
		}
	}
	return &etcdpb.AuthStatusResponse{Header: nodeHeader(member), Enabled: auth.Document() != nil, AuthRevision: auth.Version()}, nil
}

// Authenticate implements etcd's Auth service. The password is that of a user of the keyspace, or the token of a principal.
func (s *Server) Authenticate(ctx context.Context, r *etcdpb.AuthenticateRequest) (*etcdpb.AuthenticateResponse, error) {
	c, name := callOf(ctx), s.methods[etcdpb.Auth_Authenticate_FullMethodName].call
	member, err := s.cfg.Member()
	if err != nil {
		return nil, err
	}
	isPrincipal := c.conn.auth.UsesTokens() && c.conn.auth.Identify(r.Password).Admitted()
	c.caller = c.conn.auth.Identify("") // a client that logs in again still sends its old token
	inactive := false
	if !isPrincipal && c.caller.MayBeUser() {
		resp, decided, err := s.logInAsUser(c, member, name, r)
		if decided {
			return resp, err
		}
		inactive = status.Code(err) == codes.FailedPrecondition && !errors.Is(err, etcdpb.ErrAuthNotEnabled)
	}
	token, err := c.conn.auth.Authenticate(name, r.Name, r.Password)
	// The password may be right. But a stranger who chooses the keyspace by a host name must not learn that it exists.
	if inactive && err == authz.ErrLoginFailed && s.cfg.Port.Keyspace != "" {
		return nil, errInactiveAtLogin
	}
	if err != nil {
		return nil, denial(err)
	}
	return &etcdpb.AuthenticateResponse{Header: nodeHeader(member), Token: token}, nil
}

var errInactiveAtLogin = status.Error(codes.Unavailable, "the keyspace is not active (see `shardctl keyspace list`)")

// clientError returns the error that the caller gets. It changes only the transient failures of a login, and of the admission of watches.
//
// etcd's Go client logs in whenever it opens a stream, and ends all watches for good unless a failure has the code Unavailable or
// Internal. It drops the code of every error whose text it knows, so the text must differ from etcd's too.
func (m *method) clientError(ctx context.Context, err error) error {
	if m.name == etcdpb.Watch_Watch_FullMethodName {
		return keyspace.WatchError(ctx, err)
	}
	if !m.login {
		return err
	}
	if errors.Is(err, etcdpb.ErrNoLeader) && etcdpb.RequiresLeader(ctx) {
		return err // the caller has asked for its watch to end with this error
	}
	switch s := status.Convert(err); s.Code() {
	case codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded, codes.Canceled:
		if ctx.Err() == nil {
			return retryLogin(s.Message())
		}
	}
	return err
}

func retryLogin(why string) error {
	return status.Error(codes.Unavailable, "cannot log in now, try again: "+why)
}

// accounts applies the rule of clientError to a connection above its caller's limit, whose call reaches no interceptor.
type accounts struct{ *authz.Quotas }

// Refused implements intake.Accounts.
func (a accounts) Refused(why error, stream uint32, path string) []byte {
	frames := a.Quotas.Refused(why, stream, path) // counts the refusal
	if path == etcdpb.Auth_Authenticate_FullMethodName {
		return nodetls.LastResponse(stream, retryLogin(why.Error()))
	}
	return frames
}

// logInAsUser decides a login, unless the call has no keyspace in which authentication is enabled.
func (s *Server) logInAsUser(c *call, member Member, name string, req *etcdpb.AuthenticateRequest) (
	resp *etcdpb.AuthenticateResponse, decided bool, err error) {
	r, err := s.routeOf(c, member)
	if err != nil {
		return nil, !isAbsent(err), err
	}
	c.owner = cmp.Or(c.caller.Principal(), c.caller.Host()) // the name in the request is not proven yet
	resp, err = member.Keyspaces.Authenticate(c, r.name, c.caller.Admin(), req)
	if errors.Is(err, etcdpb.ErrAuthFailed) || err == keyspace.ErrWrongPasswordWhileDisabled {
		c.caller.DenyUser(name, r.name, "", etcdpb.ErrAuthFailed) // the name may be a password that was typed in the wrong place
	}
	return resp, !isAbsent(err) || errors.Is(err, users.ErrCostTooHigh), err
}

// UserGet implements etcd's Auth service.
func (s *Server) UserGet(ctx context.Context, r *etcdpb.AuthUserGetRequest) (*etcdpb.AuthUserGetResponse, error) {
	t, header, err := readUsers(ctx, r)
	if err != nil {
		return nil, err
	}
	roles, err := t.RolesOf(r.Name)
	return &etcdpb.AuthUserGetResponse{Header: header, Roles: roles}, err
}

// UserList implements etcd's Auth service.
func (s *Server) UserList(ctx context.Context, r *etcdpb.AuthUserListRequest) (*etcdpb.AuthUserListResponse, error) {
	t, header, err := readUsers(ctx, r)
	if err != nil {
		return nil, err
	}
	return &etcdpb.AuthUserListResponse{Header: header, Users: t.UserNames()}, nil
}

// RoleGet implements etcd's Auth service.
func (s *Server) RoleGet(ctx context.Context, r *etcdpb.AuthRoleGetRequest) (*etcdpb.AuthRoleGetResponse, error) {
	t, header, err := readUsers(ctx, r)
	if err != nil {
		return nil, err
	}
	permissions, err := t.PermissionsOf(r.Role)
	return &etcdpb.AuthRoleGetResponse{Header: header, Perm: permissions}, err
}

// RoleList implements etcd's Auth service.
func (s *Server) RoleList(ctx context.Context, r *etcdpb.AuthRoleListRequest) (*etcdpb.AuthRoleListResponse, error) {
	t, header, err := readUsers(ctx, r)
	if err != nil {
		return nil, err
	}
	return &etcdpb.AuthRoleListResponse{Header: header, Roles: t.RoleNames()}, nil
}

func readUsers(ctx context.Context, req users.Request) (*users.Table, *etcdpb.ResponseHeader, error) {
	c := callOf(ctx)
	return c.keyspaces.Users(ctx, c.name, req)
}

func changeUsers(ctx context.Context, req users.Request) (*etcdpb.ResponseHeader, error) {
	c := callOf(ctx)
	return c.keyspaces.ChangeUsers(ctx, c.name, req)
}

// AuthEnable implements etcd's Auth service.
func (s *Server) AuthEnable(ctx context.Context, r *etcdpb.AuthEnableRequest) (*etcdpb.AuthEnableResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthEnableResponse{Header: header}, err
}

// AuthDisable implements etcd's Auth service.
func (s *Server) AuthDisable(ctx context.Context, r *etcdpb.AuthDisableRequest) (*etcdpb.AuthDisableResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthDisableResponse{Header: header}, err
}

// UserAdd implements etcd's Auth service.
func (s *Server) UserAdd(ctx context.Context, r *etcdpb.AuthUserAddRequest) (*etcdpb.AuthUserAddResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthUserAddResponse{Header: header}, err
}

// UserDelete implements etcd's Auth service.
func (s *Server) UserDelete(ctx context.Context, r *etcdpb.AuthUserDeleteRequest) (*etcdpb.AuthUserDeleteResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthUserDeleteResponse{Header: header}, err
}

// UserChangePassword implements etcd's Auth service.
func (s *Server) UserChangePassword(ctx context.Context, r *etcdpb.AuthUserChangePasswordRequest) (
	*etcdpb.AuthUserChangePasswordResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthUserChangePasswordResponse{Header: header}, err
}

// UserGrantRole implements etcd's Auth service.
func (s *Server) UserGrantRole(ctx context.Context, r *etcdpb.AuthUserGrantRoleRequest) (*etcdpb.AuthUserGrantRoleResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthUserGrantRoleResponse{Header: header}, err
}

// UserRevokeRole implements etcd's Auth service.
func (s *Server) UserRevokeRole(ctx context.Context, r *etcdpb.AuthUserRevokeRoleRequest) (*etcdpb.AuthUserRevokeRoleResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthUserRevokeRoleResponse{Header: header}, err
}

// RoleAdd implements etcd's Auth service.
func (s *Server) RoleAdd(ctx context.Context, r *etcdpb.AuthRoleAddRequest) (*etcdpb.AuthRoleAddResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthRoleAddResponse{Header: header}, err
}

// RoleDelete implements etcd's Auth service.
func (s *Server) RoleDelete(ctx context.Context, r *etcdpb.AuthRoleDeleteRequest) (*etcdpb.AuthRoleDeleteResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthRoleDeleteResponse{Header: header}, err
}

// RoleGrantPermission implements etcd's Auth service.
func (s *Server) RoleGrantPermission(ctx context.Context, r *etcdpb.AuthRoleGrantPermissionRequest) (
	*etcdpb.AuthRoleGrantPermissionResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthRoleGrantPermissionResponse{Header: header}, err
}

// RoleRevokePermission implements etcd's Auth service.
func (s *Server) RoleRevokePermission(ctx context.Context, r *etcdpb.AuthRoleRevokePermissionRequest) (
	*etcdpb.AuthRoleRevokePermissionResponse, error) {
	header, err := changeUsers(ctx, r)
	return &etcdpb.AuthRoleRevokePermissionResponse{Header: header}, err
}
