package users

import (
	"bytes"
	"slices"
	"sort"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/rows"
)

// Access is a way to use keys.
type Access uint8

// The kinds of access.
const (
	Read Access = iota
	Write
)

// span is the keys from start up to but not including end. A nil end lies after all keys.
type span struct{ start, end []byte }

func spanOf(keys rows.KeyRange) span {
	switch {
	case keys.Single():
		return span{keys.Key, slices.Concat(keys.Key, []byte{0})}
	case keys.ToEnd():
		return span{keys.Key, nil}
	}
	return span{keys.Key, keys.End}
}

// endsAfter reports whether the end of a span lies after a key.
func endsAfter(end, key []byte) bool { return end == nil || bytes.Compare(end, key) > 0 }

// role has the keys of a role for each Access. The spans are in order, and neither overlap nor touch.
//
// The spans of a user's roles are not merged, because many users with one large role would then take quadratic memory.
type role [2][]span

func newRole(stored *pb.KeyspaceRole) *role {
	var r role
	for _, p := range stored.Permissions {
		s, kind := spanOf(rows.KeyRange{Key: p.Key, End: p.RangeEnd}), etcdpb.Permission_Type(p.Type)
		if len(s.start) == 0 || !endsAfter(s.end, s.start) { // only older releases of etcd have accepted these
			continue
		}
		if kind == etcdpb.Permission_READ || kind == etcdpb.Permission_READWRITE {
			r[Read] = append(r[Read], s)
		}
		if kind == etcdpb.Permission_WRITE || kind == etcdpb.Permission_READWRITE {
			r[Write] = append(r[Write], s)
		}
	}
	return &role{merge(r[Read]), merge(r[Write])}
}

func merge(spans []span) []span {
	slices.SortFunc(spans, func(a, b span) int { return bytes.Compare(a.start, b.start) })
	merged := spans[:0]
	for _, s := range spans {
		last := len(merged) - 1
		switch {
		case last < 0 || merged[last].end != nil && bytes.Compare(merged[last].end, s.start) < 0:
			merged = append(merged, s)
		case merged[last].end != nil && endsAfter(s.end, merged[last].end):
			merged[last].end = s.end
		}
	}
	return merged
}

// User is a user with its permissions. A nil User is a caller to whom the users of the keyspace do not apply, and may do everything.
type User struct {
	stored *pb.KeyspaceUser
	isRoot bool
	roles  []*role
}

func newUser(stored *pb.KeyspaceUser, roles map[string]*role) *User {
	u := &User{stored: stored, isRoot: slices.Contains(stored.Roles, root)}
	for _, name := range stored.Roles {
		if r := roles[name]; r != nil {
			u.roles = append(u.roles, r)
		}
	}
	return u
}

// Name returns the name of the user.
func (u *User) Name() string { return u.stored.Name }

// Tenants returns the number of users that may write some keys, but do not have the role root.
func (t *Table) Tenants() (n int) {
	for _, u := range t.users {
		if !u.isRoot && slices.ContainsFunc(u.roles, func(r *role) bool { return len(r[Write]) > 0 }) {
			n++
		}
	}
	return n
}

// PermissionBounds returns the keys at which permissions begin or end, in no order. An open end is nil.
func (t *Table) PermissionBounds() (keys [][]byte) {
	for _, r := range t.stored.Roles {
		for _, p := range r.Permissions {
			s := spanOf(rows.KeyRange{Key: p.Key, End: p.RangeEnd})
			keys = append(keys, s.start, s.end)
		}
	}
	return keys
}

// Unrestricted reports whether the user may do everything.
func (u *User) Unrestricted() bool { return u == nil || u.isRoot }

// Reach reports whether the user has access to a key. If so, it also has access to all keys from there up to end. A nil end lies
// after all keys.
func (u *User) Reach(access Access, key []byte) (end []byte, permitted bool) {
	if u.Unrestricted() {
		return nil, true
	}
	for _, r := range u.roles {
		spans := r[access]
		i := sort.Search(len(spans), func(i int) bool { return endsAfter(spans[i].end, key) })
		if i < len(spans) && bytes.Compare(spans[i].start, key) <= 0 {
			return spans[i].end, true
		}
	}
	return nil, false
}

// may reports whether the user has access to all keys of a range. Like etcd, it judges an inverted range by its first key.
func (u *User) may(access Access, key, rangeEnd []byte) bool {
	keys := rows.KeyRange{Key: key, End: rangeEnd}
	for {
		end, permitted := u.Reach(access, key)
		if !permitted || end == nil || keys.Single() || !keys.ToEnd() && bytes.Compare(end, keys.End) >= 0 {
			return permitted
		}
		key = end
	}
}

// mayRun reports whether the user may run both branches of a transaction.
func (u *User) mayRun(t *etcdpb.TxnRequest) bool {
	for _, c := range t.GetCompare() {
		if !u.may(Read, c.GetKey(), c.GetRangeEnd()) {
			return false
		}
	}
	denied := func(op *etcdpb.RequestOp) bool { return !u.mayRunOp(op) }
	return !slices.ContainsFunc(t.GetSuccess(), denied) && !slices.ContainsFunc(t.GetFailure(), denied)
}

func (u *User) mayRunOp(op *etcdpb.RequestOp) bool {
	switch r, p, d := op.GetRequestRange(), op.GetRequestPut(), op.GetRequestDeleteRange(); {
	case r != nil:
		return u.may(Read, r.Key, r.RangeEnd)
	case p != nil:
		return u.may(Write, p.Key, nil) && (!p.PrevKv || u.may(Read, p.Key, nil))
	case d != nil:
		return u.may(Write, d.Key, d.RangeEnd) && (!d.PrevKv || u.may(Read, d.Key, d.RangeEnd))
	}
	return u.mayRun(op.GetRequestTxn())
}

// Request is a message of etcd's API.
type Request interface{ ProtoMessage() }

// Check returns an error unless the user may make a request. It does not look at the keys that are attached to leases. A request
// that it does not know needs the role root.
func (u *User) Check(req Request) error {
	if u.Unrestricted() {
		return nil
	}
	permitted := false
	switch r := req.(type) {
	case *etcdpb.RangeRequest:
		permitted = u.may(Read, r.Key, r.RangeEnd)
	case *etcdpb.TxnRequest:
		permitted = u.mayRun(r)
	case *etcdpb.LeaseGrantRequest, *etcdpb.LeaseRevokeRequest, *etcdpb.LeaseKeepAliveRequest, *etcdpb.LeaseTimeToLiveRequest,
		*etcdpb.LeaseLeasesRequest, *etcdpb.StatusRequest, *etcdpb.MemberListRequest, *etcdpb.AuthStatusRequest:
		permitted = true
	case *etcdpb.AlarmRequest:
		permitted = r.Action == etcdpb.AlarmRequest_GET
	case *etcdpb.AuthUserGetRequest:
		permitted = r.Name == u.stored.Name
	case *etcdpb.AuthRoleGetRequest:
		permitted = slices.Contains(u.stored.Roles, r.Role)
	}
	if !permitted {
		return etcdpb.ErrPermissionDenied
	}
	return nil
}
