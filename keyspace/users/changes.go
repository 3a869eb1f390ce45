package users

import (
	"bytes"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/rows"
)

// Change returns the next version of the table after a request of etcd's Auth service, or t if the request changes nothing. hash is
// the result of Hasher.HashOf for the request. Change does not check the caller.
func (t *Table) Change(req Request, hash []byte) (*Table, error) {
	d := &draft{KeyspaceUsers: proto.CloneOf(t.stored)}
	d.Version++
	d.Revision++
	if err := d.apply(req, hash); err != nil {
		return nil, err
	}
	if d.unchanged {
		return t, nil
	}
	if d.Enabled != t.stored.Enabled || d.TokenKey == nil { // as in etcd, no token outlives AuthDisable
		d.TokenKey = newTokenKey()
	}
	return New(d.KeyspaceUsers)
}

// draft is the next version of a table while it is being changed.
type draft struct {
	*pb.KeyspaceUsers
	unchanged bool
}

func (d *draft) apply(req Request, hash []byte) error {
	switch r := req.(type) {
	case *etcdpb.AuthEnableRequest:
		return d.enable()
	case *etcdpb.AuthDisableRequest:
		d.Enabled, d.WasEnabled, d.unchanged = false, true, !d.Enabled
		return nil
	case *etcdpb.AuthUserAddRequest:
		return d.addUser(r.Name, hash, r.Options.GetNoPassword())
	case *etcdpb.AuthUserDeleteRequest:
		return d.deleteUser(r.Name)
	case *etcdpb.AuthUserChangePasswordRequest:
		return d.setPassword(r.Name, hash)
	case *etcdpb.AuthUserGrantRoleRequest:
		return d.grantRole(r.User, r.Role)
	case *etcdpb.AuthUserRevokeRoleRequest:
		return d.revokeRole(r.Name, r.Role)
	case *etcdpb.AuthRoleAddRequest:
		return d.addRole(r.Name)
	case *etcdpb.AuthRoleDeleteRequest:
		return d.deleteRole(r.Role)
	case *etcdpb.AuthRoleGrantPermissionRequest:
		return d.grantPermission(r.Name, r.Perm)
	case *etcdpb.AuthRoleRevokePermissionRequest:
		return d.revokePermission(r.Role, r.Key, r.RangeEnd)
	}
	return fmt.Errorf("a %T does not change users", req)
}

func (d *draft) user(name string) (*pb.KeyspaceUser, error) {
	i, found := find(d.Users, name)
	if !found {
		return nil, etcdpb.ErrUserNotFound
	}
	return d.Users[i], nil
}

func (d *draft) role(name string) (*pb.KeyspaceRole, error) {
	i, found := find(d.Roles, name)
	if !found {
		return nil, etcdpb.ErrRoleNotFound
	}
	return d.Roles[i], nil
}

func (d *draft) enable() error {
	switch u, err := d.user(root); {
	case d.Enabled:
		d.unchanged = true
	case err != nil:
		return etcdpb.ErrRootUserNotExist
	case !slices.Contains(u.Roles, root):
		return etcdpb.ErrRootRoleNotExist
	}
	d.Enabled = true
	d.Revision-- // etcd does not count this change
	return nil
}

func (d *draft) addUser(name string, hash []byte, noPassword bool) error {
	i, found := find(d.Users, name)
	switch {
	case name == "":
		return etcdpb.ErrUserEmpty
	case found:
		return etcdpb.ErrUserAlreadyExist
	}
	d.Users = slices.Insert(d.Users, i, &pb.KeyspaceUser{Name: name, PasswordHash: hash, NoPassword: noPassword, PasswordVersion: d.Version})
	return nil
}

func (d *draft) deleteUser(name string) error {
	i, found := find(d.Users, name)
	switch {
	case d.Enabled && name == root:
		return etcdpb.ErrInvalidAuthMgmt
	case !found:
		return etcdpb.ErrUserNotFound
	}
	d.Users = slices.Delete(d.Users, i, i+1)
	return nil
}

// setPassword also succeeds for a user without a password, which stays one.
func (d *draft) setPassword(name string, hash []byte) error {
	u, err := d.user(name)
	if err == nil && !u.NoPassword {
		u.PasswordHash, u.PasswordVersion = hash, d.Version
	}
	return err
}

func (d *draft) grantRole(name, role string) error {
	u, err := d.user(name)
	if err == nil && role != root { // that role need not exist
		_, err = d.role(role)
	}
	if err != nil {
		return err
	}
	i, found := slices.BinarySearch(u.Roles, role)
	u.Roles, d.unchanged = slices.Insert(u.Roles, i, role), found
	return nil
}

func (d *draft) revokeRole(name, role string) error {
	switch u, err := d.user(name); {
	case d.Enabled && name == root && role == root:
		return etcdpb.ErrInvalidAuthMgmt
	case err != nil:
		return err
	case !slices.Contains(u.Roles, role):
		return etcdpb.ErrRoleNotGranted
	default:
		dropRole(u, role)
		return nil
	}
}

func dropRole(u *pb.KeyspaceUser, role string) {
	u.Roles = slices.DeleteFunc(u.Roles, func(name string) bool { return name == role })
}

func (d *draft) addRole(name string) error {
	i, found := find(d.Roles, name)
	switch {
	case name == "":
		return etcdpb.ErrRoleEmpty
	case found:
		return etcdpb.ErrRoleAlreadyExist
	}
	d.Roles = slices.Insert(d.Roles, i, &pb.KeyspaceRole{Name: name})
	return nil
}

func (d *draft) deleteRole(name string) error {
	i, found := find(d.Roles, name)
	switch {
	case d.Enabled && name == root:
		return etcdpb.ErrInvalidAuthMgmt
	case !found:
		return etcdpb.ErrRoleNotFound
	}
	d.Roles = slices.Delete(d.Roles, i, i+1)
	for _, u := range d.Users {
		dropRole(u, name)
	}
	return nil
}

// grantPermission adds a permission, or changes its type. Like etcd, it looks for the range only in the first permission that has
// its key, so a role can have a range twice. revokePermission removes both.
func (d *draft) grantPermission(name string, p *etcdpb.Permission) error {
	if p == nil {
		return etcdpb.ErrPermissionNotGiven
	}
	if len(p.Key) == 0 || !endsAfter(spanOf(rows.KeyRange{Key: p.Key, End: p.RangeEnd}).end, p.Key) {
		return etcdpb.ErrInvalidAuthMgmt
	}
	r, err := d.role(name)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(r.Permissions, func(old *pb.KeyspacePermission) bool { return bytes.Equal(old.Key, p.Key) })
	if i >= 0 && bytes.Equal(r.Permissions[i].RangeEnd, p.RangeEnd) {
		r.Permissions[i].Type = int32(p.PermType)
		return nil
	}
	r.Permissions = append(r.Permissions, &pb.KeyspacePermission{Type: int32(p.PermType), Key: p.Key, RangeEnd: p.RangeEnd})
	slices.SortStableFunc(r.Permissions, func(a, b *pb.KeyspacePermission) int { return bytes.Compare(a.Key, b.Key) })
	return nil
}

func (d *draft) revokePermission(name string, key, rangeEnd []byte) error {
	r, err := d.role(name)
	if err != nil {
		return err
	}
	matches := func(p *pb.KeyspacePermission) bool {
		return bytes.Equal(p.Key, key) && bytes.Equal(p.RangeEnd, rangeEnd)
	}
	if !slices.ContainsFunc(r.Permissions, matches) {
		return etcdpb.ErrPermissionNotGranted
	}
	r.Permissions = slices.DeleteFunc(r.Permissions, matches)
	return nil
}
