package snapfile

import (
	"cmp"
	"encoding/binary"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// addAuthState adds whether authentication is enabled, and its revision. A new etcd is at revision 1, and needs neither.
func addAuthState(t *tree, users *pb.KeyspaceUsers) {
	if users.GetEnabled() {
		t.add([]byte("authEnabled"), []byte{1})
	}
	if users.GetRevision() > 1 {
		t.add([]byte("authRevision"), binary.BigEndian.AppendUint64(nil, users.Revision))
	}
}

func addRoles(t *tree, roles []*pb.KeyspaceRole) {
	for _, r := range roles {
		role := &etcdpb.Role{Name: []byte(r.Name)}
		for _, p := range r.Permissions {
			role.KeyPermission = append(role.KeyPermission,
				&etcdpb.Permission{PermType: etcdpb.Permission_Type(p.Type), Key: p.Key, RangeEnd: p.RangeEnd})
		}
		addMessage(t, role.Name, role)
	}
}

func addUsers(t *tree, users []*pb.KeyspaceUser) {
	for _, u := range users {
		user := &etcdpb.User{
			Name: []byte(u.Name), Password: u.PasswordHash, Roles: u.Roles, Options: &etcdpb.UserAddOptions{NoPassword: u.NoPassword},
		}
		addMessage(t, user.Name, user)
	}
}

func addMessage(t *tree, name []byte, m proto.Message) {
	value, err := proto.Marshal(m)
	t.file.err = cmp.Or(t.file.err, err)
	t.add(name, value)
}
