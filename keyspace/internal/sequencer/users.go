package sequencer

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
)

// errUsersChanged means that a table was not stored, because it was derived from an outdated one.
var errUsersChanged = status.Error(codes.Aborted, "somebody else has changed the users at the same time: try again")

// setUsers replaces the table with its next version.
func (g *group) setUsers(next *pb.KeyspaceUsers) (*etcdpb.AuthStatusResponse, error) {
	if next.Version != g.head.Users.Version+1 {
		return nil, errUsersChanged
	}
	t, err := users.New(next)
	if err != nil {
		return nil, err
	}
	g.users, g.head.Users = t, t.Summary()
	g.bytes += changeOverhead + len(t.Row())
	return &etcdpb.AuthStatusResponse{Header: g.header()}, nil
}

// permit checks a request under the users as the group has left them, and sets its user.
func (g *group) permit(ctx context.Context, r *Request) error {
	r.user = nil
	if r.Caller == nil || !g.head.Users.Enabled {
		return users.WhileDisabled(r.Caller)
	}
	k, t := g.s.host, g.users
	if t == nil {
		// If this table is newer than the head, the sequencer is deposed, and the group will fail.
		var err error
		t, err = k.UsersSince(ctx, g.head.Users.Version)
		if err != nil {
			return err
		}
	}
	u, err := t.Identify(k.Scope, r.Caller)
	if err != nil || u.Unrestricted() {
		return err
	}
	r.user = u
	if err := u.Check(r.Message.(users.Request)); err != nil {
		return err
	}
	switch m := r.Message.(type) {
	case *etcdpb.TxnRequest: // a user must not attach a key to a lease that it could not revoke
		leases := appendLeases(nil, m)
		slices.Sort(leases)
		for _, id := range slices.Compact(leases) {
			if err := g.permitLease(ctx, u, users.Write, id); err != nil {
				return err
			}
		}
	case *etcdpb.LeaseRevokeRequest:
		return g.permitLease(ctx, u, users.Write, m.ID)
	case *etcdpb.LeaseKeepAliveRequest:
		return g.permitLease(ctx, u, users.Write, m.ID)
	case *etcdpb.LeaseTimeToLiveRequest:
		if m.Keys {
			return g.permitLease(ctx, u, users.Read, m.ID)
		}
	}
	return nil
}

// appendLeases appends the leases that the puts of a transaction name.
func appendLeases(ids []int64, t *etcdpb.TxnRequest) []int64 {
	for op := range reads.Branches(t) {
		if id := op.GetRequestPut().GetLease(); id != 0 {
			ids = append(ids, id)
		} else if nested := op.GetRequestTxn(); nested != nil {
			ids = appendLeases(ids, nested)
		}
	}
	return ids
}

// permitLease returns an error unless a user has access to all keys of a lease, as the group has left them.
func (g *group) permitLease(ctx context.Context, u *users.User, access users.Access, id int64) error {
	if _, exists := g.lease(id); !exists {
		return nil
	}
	for _, c := range g.changes {
		if c.Lease != id || g.EntryOf(c.Key, g.Revision()) != &c.Entry {
			continue
		}
		if _, permitted := u.Reach(access, c.Key); !permitted {
			return etcdpb.ErrPermissionDenied
		}
	}
	return permitAttached(ctx, g.s.keys.Rows, u, access, id, func(key []byte) bool { return g.EntryOf(key, g.Revision()) != nil })
}

// permitLater takes a renewal that has to be checked, and submits it again after the check. It does not block.
func (s *sequencer) permitLater(r *Request, id int64) (taken bool) {
	if r.Caller == nil || r.permitted || !r.Caller.NeedsUser && !s.authenticates.Load() {
		return false
	}
	k := s.host
	check := func() {
		if err := k.permitRenewal(k.Open, r.Caller, id); users.IsDenial(err) || rows.IsDamage(err) {
			r.Finish(nil, err)
		} else if err != nil {
			r.Finish(nil, ErrNotSequencer)
		} else {
			r.permitted = true
			s.submitRenewal(r)
		}
	}
	if !k.Go(check) {
		r.Finish(nil, ErrNotSequencer)
	}
	return true
}

func (k *Host) permitRenewal(ctx context.Context, c *pb.KeyspaceCaller, id int64) error {
	ctx, cancel := context.WithTimeout(ctx, commitTimeout)
	defer cancel()
	h, err := k.Head(ctx)
	if err != nil {
		return err
	}
	u, err := k.Identify(ctx, h.Users, c)
	if err != nil || u.Unrestricted() {
		return err
	}
	return permitAttached(ctx, k.Rows, u, users.Write, id, func([]byte) bool { return false })
}

// permitAttached returns an error unless a user has access to the stored keys of a lease, other than those that changed reports. It
// skips the rest of each permitted range, so a user with one prefix takes two seeks however many keys the lease has.
func permitAttached(ctx context.Context, r rows.Tables, u *users.User, access users.Access, id int64, changed func([]byte) bool) error {
	prefix := r.AttachmentKey(id, nil)
	for rest := (wire.Span{Start: prefix, End: base.PrefixEnd(prefix)}); ; {
		var key []byte
		for row, err := range r.Scan(ctx, rest, 1) {
			if err != nil {
				return err
			}
			key = slices.Clone(row.Key[len(prefix):])
		}
		if key == nil {
			return nil
		}
		end, permitted := u.Reach(access, key)
		switch {
		case permitted && end == nil:
			return nil
		case permitted:
			rest.Start = r.AttachmentKey(id, end[:min(len(end), rows.MaxKeyBytes+1)]) // no key is longer
		case changed(key):
			rest.Start = r.AttachmentKey(id, append(key, 0))
		default:
			return etcdpb.ErrPermissionDenied
		}
	}
}
