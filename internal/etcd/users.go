package etcd

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
	pb "github.com/shardd/shardd/internal/etcd/protocol"
)

// ErrNotRoot means that a running etcd does not show its users to the caller.
var ErrNotRoot = errors.New("etcd shows them only to a user with the role root")

// authRecords is what the buckets of a database say about authentication.
type authRecords struct {
	enabled      bool
	revision     uint64
	users, roles []namedRecord // in the order of their names
}

type namedRecord struct{ name, message []byte }

// collect keeps a record of any bucket if it is about authentication.
func (a *authRecords) collect(bucket string, key, value []byte) {
	switch {
	case bucket == "authUsers":
		a.users = append(a.users, namedRecord{key, value})
	case bucket == "authRoles":
		a.roles = append(a.roles, namedRecord{key, value})
	case bucket == "auth" && string(key) == "authEnabled":
		a.enabled = slices.Equal(value, []byte{1})
	case bucket == "auth" && string(key) == "authRevision" && len(value) == 8:
		a.revision = binary.BigEndian.Uint64(value)
	}
}

// AuthEnabled implements Source.
func (s *Snapshot) AuthEnabled(context.Context) (bool, error) { return s.auth.enabled, nil }

// Users implements Source.
func (s *Snapshot) Users(context.Context) (*sharddv1.KeyspaceUsers, error) {
	if len(s.auth.users)+len(s.auth.roles) == 0 && !s.auth.enabled {
		return nil, nil
	}
	all := &sharddv1.KeyspaceUsers{Enabled: s.auth.enabled, Revision: s.auth.revision}
	for _, record := range s.auth.users {
		var user pb.User
		err := s.decodeNamed("authUsers", record, &user)
		if err != nil {
			return nil, err
		}
		all.Users = append(all.Users, &sharddv1.KeyspaceUser{
			Name: string(user.Name), PasswordHash: user.Password, NoPassword: user.Options.GetNoPassword(),
			Roles: slices.Sorted(slices.Values(user.Roles)),
		})
	}
	for _, record := range s.auth.roles {
		var role pb.Role
		err := s.decodeNamed("authRoles", record, &role)
		if err != nil {
			return nil, err
		}
		all.Roles = append(all.Roles, roleOf(&role))
	}
	return all, nil
}

func roleOf(role *pb.Role) *sharddv1.KeyspaceRole {
	r := &sharddv1.KeyspaceRole{Name: string(role.Name)}
	for _, p := range role.KeyPermission {
		r.Permissions = append(r.Permissions, &sharddv1.KeyspacePermission{Type: int32(p.PermType), Key: p.Key, RangeEnd: p.RangeEnd})
	}
	return r
}

type namedMessage interface {
	proto.Message
	GetName() []byte
}

func (s *Snapshot) decodeNamed(bucket string, record namedRecord, m namedMessage) error {
	err := proto.Unmarshal(record.message, m)
	if err != nil || !slices.Equal(m.GetName(), record.name) || !utf8.Valid(record.name) {
		return s.refuse("Pass --skip-users to import only the keys.", "has a record %.100q in %s that cannot be read", record.name, bucket)
	}
	return nil
}

// AuthEnabled implements Source.
func (l *live) AuthEnabled(ctx context.Context) (bool, error) {
	token := l.c.token.Load()
	if token != nil && *token != "" {
		return true, nil
	}
	var now pb.AuthStatusResponse
	err := l.c.call(ctx, pb.Auth_AuthStatus_FullMethodName, &pb.AuthStatusRequest{}, &now)
	switch status.Code(err) {
	case codes.PermissionDenied: // the caller is the user of its certificate
		return true, nil
	case codes.Unimplemented: // etcd 3.4 or kine
		users, err := l.Users(ctx)
		if errors.Is(err, ErrNotRoot) {
			return true, nil
		}
		return users.GetEnabled(), err
	}
	return now.Enabled, l.c.explain(err)
}

// Users implements Source. etcd's API has no passwords, so if there are any users or roles, it reads them from a snapshot in a
// scratchFile.
func (l *live) Users(ctx context.Context) (*sharddv1.KeyspaceUsers, error) {
	var users pb.AuthUserListResponse
	var roles pb.AuthRoleListResponse
	err := l.c.call(ctx, pb.Auth_UserList_FullMethodName, &pb.AuthUserListRequest{}, &users)
	if err == nil {
		err = l.c.call(ctx, pb.Auth_RoleList_FullMethodName, &pb.AuthRoleListRequest{}, &roles)
	}
	switch {
	case status.Code(err) == codes.PermissionDenied:
		return nil, ErrNotRoot
	case status.Code(err) == codes.Unimplemented, err == nil && len(users.Users)+len(roles.Roles) == 0:
		return nil, nil
	case err != nil:
		return nil, l.c.explain(err)
	}
	file, err := newScratchFile()
	if err != nil {
		return nil, cli.Fail(cli.ExitFailed, "Set TMPDIR to a writable directory with room for etcd's database, or pass --skip-users.",
			"etcd's users can be read only from a snapshot, which needs a temporary file: %v", err)
	}
	defer file.Close()
	err = l.c.saveSnapshot(ctx, file)
	if err != nil {
		return nil, fmt.Errorf("read the users from a snapshot: %w", l.c.explain(err))
	}
	snapshot := &Snapshot{name: "the snapshot that etcd has sent"}
	err = snapshot.checkHash(ctx, io.NewSectionReader(file, 0, file.size), file.size-sha256.Size)
	if err != nil {
		return nil, err
	}
	_, err = snapshot.checkPages(ctx, file, file.size)
	if err != nil {
		return nil, err
	}
	return snapshot.Users(ctx)
}

// UsersAreAt reports whether the users and roles are still those of a revision, which saves the snapshot that Users needs. It returns
// false if etcd does not tell, as 3.4 does not.
func (c *Client) UsersAreAt(ctx context.Context, revision uint64, enabled bool) bool {
	var now pb.AuthStatusResponse
	err := c.call(ctx, pb.Auth_AuthStatus_FullMethodName, &pb.AuthStatusRequest{}, &now)
	return err == nil && revision != 0 && now.AuthRevision == revision && now.Enabled == enabled
}

// saveSnapshot writes a snapshot of the member that has answered the last call.
func (c *Client) saveSnapshot(ctx context.Context, w io.Writer) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(c.cfg.Timeout, cancel)
	defer silence.Stop()
	stream, err := pb.NewMaintenanceClient(c.conns[c.current.Load()]).Snapshot(c.withToken(ctx), &pb.SnapshotRequest{})
	if err != nil {
		return err
	}
	for {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if _, err := w.Write(part.Blob); err != nil {
			return err
		}
		silence.Reset(c.cfg.Timeout)
	}
}
