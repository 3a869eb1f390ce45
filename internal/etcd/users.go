package etcd

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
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

// Users implements Source.
func (s *Snapshot) Users(context.Context) (*sharddv1.KeyspaceUsers, error) {
	all := &sharddv1.KeyspaceUsers{}
	err := s.guard(func() error {
		if state := s.tx.Bucket([]byte("auth")); state != nil {
			all.Enabled = slices.Equal(state.Get([]byte("authEnabled")), []byte{1})
			if revision := state.Get([]byte("authRevision")); len(revision) == 8 {
				all.Revision = binary.BigEndian.Uint64(revision)
			}
		}
		var user pb.User
		err := s.eachNamed("authUsers", &user, func() {
			all.Users = append(all.Users, &sharddv1.KeyspaceUser{
				Name: string(user.Name), PasswordHash: user.Password, NoPassword: user.Options.GetNoPassword(),
				Roles: slices.Sorted(slices.Values(user.Roles)),
			})
		})
		if err != nil {
			return err
		}
		var role pb.Role
		return s.eachNamed("authRoles", &role, func() { all.Roles = append(all.Roles, roleOf(&role)) })
	})
	if err != nil || len(all.Users)+len(all.Roles) == 0 && !all.Enabled {
		return nil, err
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

// eachNamed decodes each record of a bucket into m, and calls visit. The records are in the order of their names.
func (s *Snapshot) eachNamed(bucket string, m namedMessage, visit func()) error {
	b := s.tx.Bucket([]byte(bucket))
	if b == nil {
		return nil
	}
	return b.ForEach(func(name, record []byte) error {
		if proto.Unmarshal(record, m) != nil || !slices.Equal(m.GetName(), name) || !utf8.Valid(name) {
			return s.refuse("Pass --skip-users to import only the keys.", "has a record %.100q in %s that cannot be read", name, bucket)
		}
		visit()
		return nil
	})
}

// Users implements Source. etcd's API has no passwords, so if there are any users or roles, it reads them from a snapshot in a
// temporary file.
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
	file, err := os.CreateTemp("", "etcd-snapshot-")
	if err != nil {
		return nil, cli.Fail(cli.ExitFailed, "Set TMPDIR to a writable directory with room for etcd's database, or pass --skip-users.",
			"etcd's users can be read only from a snapshot, which needs a temporary file: %v", err)
	}
	defer os.Remove(file.Name())
	err = l.c.saveSnapshot(ctx, file)
	if err = errors.Join(l.c.explain(err), file.Close()); err != nil {
		return nil, fmt.Errorf("read the users from a snapshot: %w", err)
	}
	snapshot, err := OpenSnapshot(ctx, file.Name(), nil)
	if err != nil {
		return nil, err
	}
	defer snapshot.Close()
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
