package rowguard

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
)

// Without an access document, anyone who can connect is an admin. A keyspace with authentication enabled refuses such a caller at the
// etcd port, which would be pointless if the other ports showed its values and password hashes, or let the caller change them. So
// everything below the keyspace's name is closed to that caller, and so is its row in the catalog. The keyspace's root opens it again
// with AuthDisable.
//
// Nothing is cached beyond one request, or one response of a watch, so AuthEnable holds at once. Backups stay allowed, because they go
// only to storage that the nodes' settings name, and no restore turns the rows of a keyspace with users into ordinary keys.

// passwordError says that a caller without an identity has asked for something that the users of a keyspace forbid.
type passwordError struct{ keyspace string }

func (e passwordError) Error() string {
	return fmt.Sprintf("keyspace %s has authentication enabled, so only admins that an access document names may read, change, replace "+
		"or delete its rows at this port: use etcd's API, or first run `etcdctl --user root auth disable`", e.keyspace)
}

// checkPasswords returns a passwordError if an access meets a keyspace that has authentication enabled. Anyone may read the catalog.
func (p *passage) checkPasswords(ctx context.Context, to Access) error {
	if to.Keyspace != catalogName {
		return p.checkPasswordsOf(ctx, to.Keyspace)
	}
	if !to.Write {
		return nil
	}
	_, keyspaces := p.guard.member()
	listed, err := keyspaces.Read(ctx)
	if err != nil {
		return err
	}
	for _, row := range listed {
		if !to.Keys.Contains(catalog.Key(row.Name)) {
			continue
		}
		if err := p.checkPasswordsOf(ctx, row.Name); err != nil {
			return err
		}
	}
	return nil
}

func (p *passage) checkPasswordsOf(ctx context.Context, name string) error {
	if p.withoutPasswords == name {
		return nil
	}
	switch enabled, err := p.guard.authEnabled(ctx, name); {
	case err != nil:
		return err
	case enabled:
		return passwordError{name}
	}
	p.withoutPasswords = name
	return nil
}

// authEnabled reports whether a keyspace of that name has authentication enabled. One that is not active may lack its head, as during
// a restore, so the row of its users counts too.
func (f *Guard) authEnabled(ctx context.Context, name string) (bool, error) {
	r, keyspaces := f.member()
	k, err := keyspaces.Locate(ctx, name)
	switch {
	case status.Code(err) == codes.NotFound:
		return false, nil
	case err != nil || k.Head.Users.Enabled || k.Head.State == rows.Active:
		return k.Head.Users.Enabled, err
	}
	ids, err := keyspaces.IdsOf(ctx, name)
	if err != nil {
		return false, err
	}
	for _, id := range append(ids, k.Id) {
		tables := rows.New(r, name, id)
		found, err := tables.Get(ctx, rows.AtLeader, tables.UsersKey())
		if err != nil {
			return false, err
		}
		if found[0].Version == 0 {
			continue
		}
		table, err := users.Decode(found[0].Value)
		if err != nil || table.Summary().Enabled {
			return true, nil
		}
	}
	return false, nil
}

// AdmitAdmin returns a status unless the caller may make an admin request that can delete or overwrite the rows of keyspaces. It
// admits all other requests.
func (g Gate) AdmitAdmin(ctx context.Context, req any) error {
	if !g.who.IsAnyone() {
		return nil
	}
	var target []byte
	switch req := req.(type) {
	case *pb.DeleteKeyspaceRequest:
		target = base.KeyspacePrefix(req.Name)
	case *pb.RestoreRequest:
		target = req.ToPrefix
		if target == nil {
			target = req.Prefix
		}
		// Any other restore demands an empty target, or leaves the keyspaces in it alone.
		if !req.ReplaceKeyspaces && !base.CutsKeyspace(base.UserKey(target)) {
			return nil
		}
	default:
		return nil
	}
	if err := g.guard.checkMember(); err != nil {
		return err
	}
	if err := g.guard.checkServedKeyspaces(ctx, wire.UserSpan(target, base.PrefixEnd(target))); err != nil {
		return statusOf(err)
	}
	return nil
}

// checkServedKeyspaces returns a passwordError if a span meets a keyspace whose users can log in. Nobody could disable the
// authentication of a keyspace that is inactive or damaged, or has lost its users, so anyone may still replace or delete that.
func (f *Guard) checkServedKeyspaces(ctx context.Context, span wire.Span) error {
	_, keyspaces := f.member()
	listed, err := keyspaces.Read(ctx)
	if err != nil {
		return err
	}
	for _, row := range listed {
		_, meets := rows.PrefixSpan(base.KeyspacePrefix(row.Name)).Within(span.Start, span.End)
		if !meets || row.Damaged {
			continue
		}
		k, err := keyspaces.Locate(ctx, row.Name)
		switch code := status.Code(err); {
		case code == codes.NotFound, code == codes.FailedPrecondition: // it was just deleted, or this release cannot serve it
		case err != nil:
			return err
		case k.Head.State == rows.Active && k.Head.Users.Enabled && k.Head.Users.Exist:
			return passwordError{row.Name}
		}
	}
	return nil
}

// checkMember returns a status unless the node has joined a cluster. Interceptors also run before that.
func (f *Guard) checkMember() error {
	if r, _ := f.member(); r == nil {
		return rpc.WithOutcome(codes.Unavailable, rpc.NotDone, "the node does not serve a cluster yet")
	}
	return nil
}
