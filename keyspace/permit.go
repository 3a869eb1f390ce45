package keyspace

import (
	"context"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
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

// permitRead checks a read under exactly the head on which it runs.
func (k *Keyspace) permitRead(ctx context.Context, head rows.Users, req users.Request) error {
	c := users.CallerOf(ctx)
	if c == nil {
		return nil
	}
	// A replica may lack a revocation. If it has any user, it may also lack the step that has enabled authentication.
	if (c.NeedsUser || head.Exist || head.Enabled || k.seen.users.Load() > int64(head.Version)) && rows.ReplicaOf(ctx) != nil {
		return rows.ErrNotLocal
	}
	if !head.Enabled {
		return users.WhileDisabled(c)
	}
	t, err := k.usersSince(ctx, head.Version)
	if err != nil {
		return err
	}
	if t.Summary().Version > head.Version { // a later permission must not open an earlier revision
		return reads.ErrHeadOutdated
	}
	u, err := t.Identify(k.scope(), c)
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
