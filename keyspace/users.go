package keyspace

import (
	"context"
	"errors"
	"sync"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
)

// The users and roles of a keyspace are one row, whose version the head names. A change takes these steps:
//
//	Derive: The node that the client has called reads the table, checks the caller, and computes the next version.
//	Commit: The sequencer writes that version and the head in one batch, unless the table has changed meanwhile. The node then
//	        derives it again.
//
// The sequencer thus sees no password, and computes no hash.

// ErrWrongPasswordWhileDisabled is a failed login of a user who could enable authentication again. Only == tells it from
// etcdpb.ErrAuthNotEnabled, so a client cannot.
var ErrWrongPasswordWhileDisabled = status.Error(codes.FailedPrecondition, etcdpb.Text(etcdpb.ErrAuthNotEnabled))

// knownUsers is what a node knows about the users of a keyspace. It keeps the newest version that it has needed, until the tables of
// other keyspaces displace it.
type knownUsers struct {
	cache             *budget.Cache[uint64, *users.Table] // shared by all keyspaces of the node
	serial            uint64                              // the keyspace's key in the cache
	loading, changing *semaphore.Weighted                 // one at a time
	hasher            *users.Hasher

	keeping sync.Mutex // serializes keep
}

func (s *Service) newKnownUsers() *knownUsers {
	return &knownUsers{
		cache: s.userTables, serial: s.serials.Add(1), loading: semaphore.NewWeighted(1), changing: semaphore.NewWeighted(1),
		hasher: s.hashers.NewHasher(),
	}
}

// keep caches a committed table, unless a newer one is known.
func (u *knownUsers) keep(t *users.Table) {
	u.keeping.Lock()
	defer u.keeping.Unlock()
	if u.since(t.Summary().Version) == nil {
		u.forget()
		u.cache.Put(u.serial, t, t.MemoryBytes())
	}
}

func (u *knownUsers) forget() { u.cache.Delete(u.serial) }

// since returns the cached table if it has at least a version, and otherwise nil.
func (u *knownUsers) since(version uint64) *users.Table {
	if t, ok := u.cache.Get(u.serial); ok && t.Summary().Version >= version {
		return t
	}
	return nil
}

// usersSince returns the table with the version that a head has named, or a later one.
func (k *Keyspace) usersSince(ctx context.Context, version uint64) (*users.Table, error) {
	if version == 0 {
		return users.None(), nil
	}
	if t := k.users.since(version); t != nil {
		return t, nil
	}
	ctx, cancel := context.WithTimeout(ctx, headTimeout)
	defer cancel()
	if k.users.loading.Acquire(ctx, 1) != nil {
		return nil, errNotSequencer
	}
	defer k.users.loading.Release(1)
	if t := k.users.since(version); t != nil {
		return t, nil
	}
	// The local replica is tried first, because it needs no quorum. Its head shows that the row belongs to this activation.
	if local, h := k.atLocalReplica(ctx); h != nil {
		if t, err := k.loadUsers(local, version); err == nil {
			return t, nil
		}
	}
	t, err := k.loadUsers(ctx, version)
	if rows.IsDamage(err) {
		if _, err := k.head(ctx); err != nil { // the keyspace may have been deleted
			return nil, err
		}
	}
	return t, err
}

func (k *Keyspace) loadUsers(ctx context.Context, version uint64) (*users.Table, error) {
	found, err := k.rows.Get(ctx, rows.AtLeader, k.rows.UsersKey())
	if err != nil {
		return nil, err
	}
	t, err := users.Decode(found[0].Value)
	if err != nil {
		return nil, err
	}
	if t.Summary().Version < version {
		return nil, rows.Damage("the row of the users is older than the head")
	}
	k.users.keep(t)
	return t, nil
}

// headAndUsers returns the present head and its table.
func (k *Keyspace) headAndUsers(ctx context.Context) (*rows.Head, *users.Table, error) {
	for known := uint64(0); ; {
		h, err := k.head(ctx)
		if err != nil {
			return nil, nil, err
		}
		if h.Users.Version < known {
			return nil, nil, rows.Damage("the row of the users is newer than the head")
		}
		t, err := k.usersSince(ctx, h.Users.Version)
		if err != nil || t.Summary().Version == h.Users.Version {
			return h, t, err
		}
		known = t.Summary().Version
	}
}

// permittedUsers returns the present head and its table, if the caller of the context may make a request.
func (k *Keyspace) permittedUsers(ctx context.Context, req users.Request) (*rows.Head, *users.Table, error) {
	h, t, err := k.headAndUsers(ctx)
	if c := users.CallerOf(ctx); err == nil && c != nil {
		err = t.Permit(k.scope(), c, req)
	}
	return h, t, err
}

// Users returns the users and roles of a keyspace for a request that reads them.
func (s *Service) Users(ctx context.Context, name string, req users.Request) (t *users.Table, header *etcdpb.ResponseHeader, err error) {
	header, err = with(ctx, s, name, func(k *Keyspace) (_ *etcdpb.ResponseHeader, err error) {
		var h *rows.Head
		h, t, err = k.permittedUsers(ctx, req)
		if err != nil {
			return nil, err
		}
		return k.header(h.Revision, h.Term), nil
	})
	return t, header, err
}

// AuthStatus says whether authentication is enabled in a keyspace. As in etcd, it needs no user, but fails with an invalid token.
func (s *Service) AuthStatus(ctx context.Context, name string) (*etcdpb.AuthStatusResponse, error) {
	if c := users.CallerOf(ctx); c.GetToken() == "" && !c.GetBadToken() {
		ctx = users.WithCaller(ctx, nil)
	}
	t, header, err := s.Users(ctx, name, &etcdpb.AuthStatusRequest{})
	if err != nil {
		return nil, err
	}
	return &etcdpb.AuthStatusResponse{Header: header, Enabled: t.Stored().Enabled, AuthRevision: t.Stored().Revision}, nil
}

// Authenticate checks the password of a user, and returns a token. It writes nothing. admin says that the caller needs no user in order
// to enable authentication.
func (s *Service) Authenticate(ctx context.Context, name string, admin bool, r *etcdpb.AuthenticateRequest) (
	*etcdpb.AuthenticateResponse, error) {
	return with(ctx, s, name, func(k *Keyspace) (*etcdpb.AuthenticateResponse, error) {
		h, t, err := k.headAndUsers(ctx)
		if err != nil {
			return nil, err
		}
		if admin && !h.Users.Enabled {
			return nil, etcdpb.ErrAuthNotEnabled
		}
		u, err := k.users.hasher.Verify(ctx, t, r.Name, r.Password)
		if errors.Is(err, etcdpb.ErrAuthFailed) && !h.Users.Enabled { // a grant may still admit the caller
			return nil, ErrWrongPasswordWhileDisabled
		}
		if err != nil {
			return nil, err
		}
		// If the password has changed meanwhile, this token is invalid already.
		return &etcdpb.AuthenticateResponse{Header: k.header(h.Revision, h.Term), Token: t.NewToken(k.scope(), u, s.cfg.Clock.Wall())}, nil
	})
}

// UseToken notes a use of a token, and reports whether that has the form of a user's token and has not expired. It also returns the user
// if the token is genuine. The request itself is checked in any case.
//
// Verifying a token may take a quorum. If the request needs one too, UseToken waits for it or fails, so that the request never runs as a
// user that its caller does not know. Otherwise UseToken gives up after quorumTimeout, and returns no user and no error.
func (s *Service) UseToken(ctx context.Context, name, token string, needsQuorum bool) (user string, current bool, err error) {
	now := s.cfg.Clock.Wall()
	if session := s.sessions.Resume(name, token, now); session != nil {
		return session.User, true, nil
	}
	if !users.IsCurrent(token, now) {
		return "", false, nil
	}
	if k := s.lookUp(name); k != nil {
		if t := k.users.since(0); t != nil {
			if session := s.sessions.Begin(t, k.scope(), token, now); session != nil {
				return session.User, true, nil
			}
		}
	}
	if !needsQuorum {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, quorumTimeout)
		defer cancel()
	}
	session, err := with(ctx, s, name, func(k *Keyspace) (*users.Session, error) {
		_, t, err := k.headAndUsers(ctx)
		if err != nil {
			return nil, err
		}
		return s.sessions.Begin(t, k.scope(), token, now), nil
	})
	switch {
	case session != nil:
		return session.User, true, nil
	case needsQuorum:
		return "", true, err
	}
	return "", true, nil
}

// RenewToken notes a use of a token on an open stream.
func (s *Service) RenewToken(name, token string) { s.sessions.Resume(name, token, s.cfg.Clock.Wall()) }

// ChangeUsers serves a request of etcd's Auth service that changes users or roles, or enables or disables authentication.
func (s *Service) ChangeUsers(ctx context.Context, name string, req users.Request) (*etcdpb.ResponseHeader, error) {
	return with(ctx, s, name, func(k *Keyspace) (*etcdpb.ResponseHeader, error) {
		if _, _, err := k.permittedUsers(ctx, req); err != nil { // before any hash is computed
			return nil, err
		}
		hash, err := k.users.hasher.HashOf(ctx, req)
		if err != nil {
			return nil, err
		}
		if err := k.users.changing.Acquire(ctx, 1); err != nil {
			return nil, err
		}
		defer k.users.changing.Release(1)
		for {
			header, err := k.changeUsers(ctx, req, hash)
			if status.Code(err) != codes.Aborted {
				return header, err
			}
		}
	})
}

// changeUsers makes one attempt.
func (k *Keyspace) changeUsers(ctx context.Context, req users.Request, hash []byte) (*etcdpb.ResponseHeader, error) {
	h, t, err := k.permittedUsers(ctx, req)
	if err != nil {
		return nil, err
	}
	next, err := t.Change(req, hash)
	switch {
	case err != nil:
		return nil, err
	case next == t:
		return k.header(h.Revision, h.Term), nil
	}
	// The sequencer need not check the caller again, because it stores only the successor of the table that has permitted the change.
	reply, err := k.sequence(users.WithCaller(ctx, nil), pb.SequencerCall_KIND_SET_USERS, next.Stored(), len(next.Row()))
	if err != nil {
		return nil, err
	}
	k.users.keep(next)
	raise(&k.seen.users, int64(next.Summary().Version))
	header := reply.(*etcdpb.AuthStatusResponse).Header
	raise(&k.seen.revision, header.Revision)
	return k.header(header.Revision, header.RaftTerm), nil
}

// usersForSnapshot returns the head and the table of a snapshot. The file has the hashes of the passwords, so a grant to read the
// keys is enough only while there are none. admin says that the caller may manage the users without being one of them.
func (k *Keyspace) usersForSnapshot(ctx context.Context, admin bool) (*rows.Head, *users.Table, error) {
	h, t, err := k.permittedUsers(ctx, &etcdpb.SnapshotRequest{})
	if err != nil {
		return nil, nil, err
	}
	if isRoot := users.CallerOf(ctx) != nil && h.Users.Enabled; !admin && !isRoot && t.HasPasswords() {
		return nil, nil, etcdpb.ErrPermissionDenied
	}
	return h, t, nil
}
