package keyspace

import (
	"context"
	"errors"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/keyspace/catalog"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
	"github.com/shardd/shardd/node/internal/keyspace/users"
)

// A request is checked against the users that belong to the head on which it runs (K10). A reader has that head anyway, and the
// sequencer checks a write in its place in the order. So a revocation holds for every later request at every node, and nothing has to
// be invalidated. While the head says that authentication is not enabled, nothing is read or verified.

func (k *Keyspace) scope() users.Scope { return users.Scope{Name: k.name, Birth: k.birth} }

// identify returns the user that a caller is under a head, or under a later one. It is nil if the users do not apply to the caller.
func (k *Keyspace) identify(ctx context.Context, head rows.Users, c *pb.KeyspaceCaller) (*users.User, error) {
	if c == nil || !head.Enabled {
		return nil, users.WhileDisabled(c)
	}
	t, err := k.usersSince(ctx, head.Version)
	if err != nil {
		return nil, err
	}
	return t.Identify(k.scope(), c)
}

// permit checks the request of a context under a head, or under a later one.
func (k *Keyspace) permit(ctx context.Context, head rows.Users, req users.Request) error {
	u, err := k.identify(ctx, head, users.CallerOf(ctx))
	if err != nil {
		return err
	}
	return u.Check(req)
}

// errHeadOutdated makes a read begin again.
var errHeadOutdated = errors.New("the users have changed since the head was read")

// permit checks a read under the head of the view.
func (v *view) permit(ctx context.Context, req users.Request) error {
	c, head := users.CallerOf(ctx), v.head.Users
	if c == nil {
		return nil
	}
	// A replica may lack a revocation. If it has any user, it may also lack the step that has enabled authentication.
	if (c.NeedsUser || head.Exist || head.Enabled || v.k.seen.users.Load() > int64(head.Version)) && rows.ReplicaOf(ctx) != nil {
		return rows.ErrNotLocal
	}
	if !head.Enabled {
		return users.WhileDisabled(c)
	}
	t, err := v.k.usersSince(ctx, head.Version)
	if err != nil {
		return err
	}
	if t.Summary().Version > head.Version { // a later permission must not open an earlier revision
		return errHeadOutdated
	}
	u, err := t.Identify(v.k.scope(), c)
	if err != nil {
		return err
	}
	return u.Check(req)
}

// watchDenial returns the reason for which etcd cancels a new watch whose caller may not read its keys, or "".
func (k *Keyspace) watchDenial(ctx context.Context, h *rows.Head, keys rows.KeyRange) (reason string, err error) {
	if users.CallerOf(ctx) == nil {
		return "", nil
	}
	err = k.permit(ctx, h.Users, &etcdpb.RangeRequest{Key: keys.Key, RangeEnd: keys.End})
	if users.IsDenial(err) {
		return err.Error(), nil
	}
	return "", err
}

// Permit checks a request that concerns no keys, under the head that an Info describes. It needs no quorum if this node knows the
// users of that head.
func (s *Service) Permit(ctx context.Context, name string, info *catalog.Info, req users.Request) error {
	if c := users.CallerOf(ctx); c == nil || !info.Users.Enabled {
		return users.WhileDisabled(c)
	}
	_, err := with(ctx, s, name, func(k *Keyspace) (none struct{}, err error) {
		if k.birth != info.ClusterID {
			return none, errReplaced
		}
		return none, k.permit(ctx, info.Users, req)
	})
	return err
}

// Admit returns an error unless the caller of a context is a user of a keyspace. It keeps strangers away from the sequencer and from
// the budgets. It may admit a user that was just deleted, so the request itself is checked again.
func (s *Service) Admit(ctx context.Context, name string) error {
	if k := s.lookUp(name); k != nil {
		if t := k.users.since(uint64(k.seen.users.Load())); t != nil {
			if u, _ := t.Identify(k.scope(), users.CallerOf(ctx)); u != nil {
				return nil
			}
		}
	}
	info, responded, err := s.quickStatus(ctx, name)
	if !responded { // what this node knows is enough to admit a user, but not to refuse one
		s.openFromReplicas(ctx, name)
		if known := s.LocalStatus(ctx, name); s.Permit(ctx, name, &known.Info, &etcdpb.StatusRequest{}) == nil {
			return nil
		}
		info, err = s.Status(ctx, name)
	}
	if err != nil {
		return err
	}
	return s.Permit(ctx, name, &info, &etcdpb.StatusRequest{})
}

// permit checks a request under the users as the group has left them, and sets its user.
func (g *group) permit(ctx context.Context, r *request) error {
	r.user = nil
	if r.caller == nil || !g.head.Users.Enabled {
		return users.WhileDisabled(r.caller)
	}
	k, t := g.s.k, g.users
	if t == nil {
		// If this table is newer than the head, the sequencer is deposed, and the group will fail.
		var err error
		t, err = k.usersSince(ctx, g.head.Users.Version)
		if err != nil {
			return err
		}
	}
	u, err := t.Identify(k.scope(), r.caller)
	if err != nil || u.Unrestricted() {
		return err
	}
	r.user = u
	if err := u.Check(r.message.(users.Request)); err != nil {
		return err
	}
	switch m := r.message.(type) {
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
	for op := range branches(t) {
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
		if c.Lease != id || g.entryOf(c.Key, g.revision()) != &c.Entry {
			continue
		}
		if _, permitted := u.Reach(access, c.Key); !permitted {
			return etcdpb.ErrPermissionDenied
		}
	}
	return g.s.k.permitAttached(ctx, u, access, id, func(key []byte) bool { return g.entryOf(key, g.revision()) != nil })
}

// permitAttached returns an error unless a user has access to the stored keys of a lease, other than those that changed reports. It
// skips the rest of each permitted range, so a user with one prefix takes two seeks however many keys the lease has.
func (k *Keyspace) permitAttached(ctx context.Context, u *users.User, access users.Access, id int64, changed func([]byte) bool) error {
	prefix := k.rows.AttachmentKey(id, nil)
	for rest := (wire.Span{Start: prefix, End: base.PrefixEnd(prefix)}); ; {
		var key []byte
		for row, err := range k.rows.Scan(ctx, rest, 1) {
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
			rest.Start = k.rows.AttachmentKey(id, end[:min(len(end), rows.MaxKeyBytes+1)]) // no key is longer
		case changed(key):
			rest.Start = k.rows.AttachmentKey(id, append(key, 0))
		default:
			return etcdpb.ErrPermissionDenied
		}
	}
}

// permitLater takes a renewal that has to be checked, and submits it again after the check. It does not block.
func (s *sequencer) permitLater(r *request, id int64) (taken bool) {
	if r.caller == nil || r.permitted || !r.caller.NeedsUser && !s.authenticates.Load() {
		return false
	}
	k := s.k
	check := func() {
		if err := k.permitRenewal(k.ctx, r.caller, id); users.IsDenial(err) || rows.IsDamage(err) {
			r.finish(nil, err)
		} else if err != nil {
			r.finish(nil, errNotSequencer)
		} else {
			r.permitted = true
			s.submitRenewal(r)
		}
	}
	if !k.service.tasks.start(check) {
		r.finish(nil, errNotSequencer)
	}
	return true
}

func (k *Keyspace) permitRenewal(ctx context.Context, c *pb.KeyspaceCaller, id int64) error {
	ctx, cancel := context.WithTimeout(ctx, headTimeout)
	defer cancel()
	h, err := k.head(ctx)
	if err != nil {
		return err
	}
	u, err := k.identify(ctx, h.Users, c)
	if err != nil || u.Unrestricted() {
		return err
	}
	return k.permitAttached(ctx, u, users.Write, id, func([]byte) bool { return false })
}

// permitAllLeases returns an error unless the caller of a context may read the keys of all leases. It runs at the node that the client
// has called, because the sequencer should not wait for so many rows.
func (k *Keyspace) permitAllLeases(ctx context.Context) error {
	h, err := k.head(ctx)
	if err != nil {
		return err
	}
	u, err := k.identify(ctx, h.Users, users.CallerOf(ctx))
	if err != nil || u.Unrestricted() {
		return err
	}
	keyAt := len(k.rows.AttachmentKey(0, nil))
	for row, err := range k.rows.Scan(withScanOwner(ctx, k.name), k.rows.Table(rows.TableAttachments), 0) {
		if err != nil {
			return err
		}
		if _, permitted := u.Reach(users.Read, row.Key[min(keyAt, len(row.Key)):]); !permitted {
			return etcdpb.ErrPermissionDenied
		}
	}
	return nil
}
