// Package users has etcd's rules for the users and roles of a keyspace: who a caller is, what it may do, and how the Auth RPCs change
// that. It reads and writes no rows, and knows nothing of the access document. Its errors are those of etcd.
//
//	table.go        the users and roles of one version
//	permissions.go  what a user may do
//	changes.go      the RPCs that change users and roles
//	tokens.go       tokens, and the caller that they name
//	sessions.go     the tokens that are in use
//	caller.go       the caller of a request
//	passwords.go    bcrypt, with a bound on its CPU time
package users

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/rows"
)

const (
	// root is the name of the role that may do everything, and of the user that must have it before authentication is enabled.
	root = "root"

	// maxBytes bounds an encoded table, which is one row.
	maxBytes = base.MaxValueSize
	// maxItems bounds the users, roles, permissions and roles of users together. Each takes up to itemBytes of memory.
	maxItems, itemBytes = 20_000, 256
	// maxNameBytes bounds the name of a user, which is part of its tokens.
	maxNameBytes = 1024
)

var (
	errTooLarge = status.Errorf(codes.ResourceExhausted, "a keyspace has room for %d users, roles, permissions and roles of users, "+
		"with %d MiB in all: delete some, or use another keyspace", maxItems, maxBytes>>20)
	errNameTooLong = status.Errorf(codes.InvalidArgument, "the user name is longer than %d bytes: use a shorter name", maxNameBytes)
)

// Table is one version of the users and roles of a keyspace. It never changes, so it is safe for concurrent use.
type Table struct {
	stored *pb.KeyspaceUsers
	row    []byte
	users  map[string]*User
	items  int
}

// None returns the table of a keyspace that has never had a user or a role. A new etcd is at revision 1 too.
func None() *Table { return &Table{stored: &pb.KeyspaceUsers{Revision: 1}} }

// New returns the table of a message, which the caller must not modify afterwards. It fails if the message is too large.
func New(stored *pb.KeyspaceUsers) (*Table, error) {
	t := &Table{stored: stored, users: make(map[string]*User, len(stored.Users)), items: len(stored.Users) + len(stored.Roles)}
	roles := make(map[string]*role, len(stored.Roles))
	for _, r := range stored.Roles {
		roles[r.Name] = newRole(r)
		t.items += len(r.Permissions)
	}
	for _, u := range stored.Users {
		if len(u.Name) > maxNameBytes {
			return nil, errNameTooLong
		}
		t.users[u.Name] = newUser(u, roles)
		t.items += len(u.Roles)
	}
	var err error
	t.row, err = proto.Marshal(stored)
	if err != nil {
		return nil, err
	}
	if len(t.row) > maxBytes || t.items > maxItems {
		return nil, errTooLarge
	}
	return t, nil
}

// Decode returns the table in a row.
func Decode(row []byte) (*Table, error) {
	stored := &pb.KeyspaceUsers{}
	if proto.Unmarshal(row, stored) == nil && stored.Version > 0 && len(stored.TokenKey) == tokenKeyBytes && checkOrder(stored) == nil {
		if t, err := New(stored); err == nil {
			return t, nil
		}
	}
	return nil, rows.Damage("the row of the users cannot be decoded")
}

// First returns the first version of a keyspace's table, with users and roles that come from elsewhere.
func First(from *pb.KeyspaceUsers) (*Table, error) {
	stored := proto.CloneOf(from)
	stored.Version, stored.Revision, stored.TokenKey = 1, max(stored.Revision, 1), newTokenKey()
	stored.WasEnabled = false
	for _, u := range stored.Users {
		u.PasswordVersion = 1
	}
	if err := checkOrder(stored); err != nil {
		return nil, err
	}
	return New(stored)
}

// checkOrder checks what the binary searches of this package rely on.
func checkOrder(stored *pb.KeyspaceUsers) error {
	for i, u := range stored.Users {
		if u.Name == "" || i > 0 && u.Name <= stored.Users[i-1].Name || !slices.IsSorted(u.Roles) {
			return fmt.Errorf("user %.100q has no name or is out of order, or its roles are", u.Name)
		}
	}
	for i, r := range stored.Roles {
		if r.Name == "" || i > 0 && r.Name <= stored.Roles[i-1].Name {
			return fmt.Errorf("role %.100q has no name or is out of order", r.Name)
		}
	}
	return nil
}

func newTokenKey() []byte {
	key := make([]byte, tokenKeyBytes)
	_, _ = rand.Read(key) // it never fails
	return key
}

// Stored returns the content of the table. The caller must not modify it.
func (t *Table) Stored() *pb.KeyspaceUsers { return t.stored }

// Row returns the value of the table's row. The caller must not modify it.
func (t *Table) Row() []byte { return t.row }

// Summary returns what the head says about the table.
func (t *Table) Summary() rows.Users {
	return rows.Users{Version: t.stored.Version, Exist: len(t.stored.Users) > 0, Enabled: t.stored.Enabled}
}

// MemoryBytes estimates the memory of the table.
func (t *Table) MemoryBytes() int { return 2*len(t.row) + t.items*itemBytes }

// HasPasswords reports whether any user has the hash of a password.
func (t *Table) HasPasswords() bool {
	return slices.ContainsFunc(t.stored.Users, func(u *pb.KeyspaceUser) bool { return len(u.PasswordHash) > 0 })
}

// UserNames returns the names of all users, in order.
func (t *Table) UserNames() []string { return names(t.stored.Users) }

// RoleNames returns the names of all roles, in order.
func (t *Table) RoleNames() []string { return names(t.stored.Roles) }

// RolesOf returns the roles of a user. The caller must not modify them.
func (t *Table) RolesOf(name string) ([]string, error) {
	u := t.users[name]
	if u == nil {
		return nil, etcdpb.ErrUserNotFound
	}
	return u.stored.Roles, nil
}

// PermissionsOf returns the permissions of a role. The role root has all keys, whatever was granted to it.
func (t *Table) PermissionsOf(name string) (permissions []*etcdpb.Permission, err error) {
	i, found := find(t.stored.Roles, name)
	switch {
	case !found:
		return nil, etcdpb.ErrRoleNotFound
	case name == root:
		return []*etcdpb.Permission{{PermType: etcdpb.Permission_READWRITE, RangeEnd: []byte{0}}}, nil
	}
	for _, p := range t.stored.Roles[i].Permissions {
		permissions = append(permissions, &etcdpb.Permission{PermType: etcdpb.Permission_Type(p.Type), Key: p.Key, RangeEnd: p.RangeEnd})
	}
	return permissions, nil
}

type named interface{ GetName() string }

func names[T named](list []T) (out []string) {
	for _, item := range list {
		out = append(out, item.GetName())
	}
	return out
}

// find returns the position of a name in a sorted list, or the position at which it belongs.
func find[T named](list []T, name string) (i int, found bool) {
	return slices.BinarySearchFunc(list, name, func(item T, name string) int { return cmp.Compare(item.GetName(), name) })
}
