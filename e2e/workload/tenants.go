package workload

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/shardd/shardd/e2e/history"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// TenantsName is the name with which Tenants calls its Pacer.
const TenantsName = "tenants"

const (
	rootUser = "root"
	// tokenTTL is what the reference promises, less a second for rounding.
	tokenTTL = time.Hour - time.Second
)

// tenantNames returns the users beside root. Each has a role and a password of the same name.
func tenantNames() []string { return []string{"blue", "green"} }

// Tenants is a workload in which an admin grants and revokes permissions through etcd's Auth service, while the users read, write
// and watch at random nodes. It must be the only client of its keyspace.
//
// A call with an unknown outcome may take effect at any later time. So each grant has a prefix of its own, is tried only once, and is
// revoked for good. A grant that was not acknowledged is never used.
type Tenants struct {
	// ClockError bounds the error of the nodes' wall clocks, by which tokens expire. Set it before Run.
	ClockError time.Duration

	k *Keyspace

	mu     sync.Mutex
	logins map[string]login // by user
	grants []*grant         // that were acknowledged, oldest first
	exists map[string]bool  // by the key of each put with a known outcome
}

// login is a token, and when the user has asked for it.
type login struct {
	token string
	began time.Time
}

// grant is the permission of one user to read and write below one prefix.
type grant struct {
	user, prefix string
	// ownRole says that the permission belongs to a role that is named like the prefix, and not to the role of the user.
	ownRole bool
	// revoking is set before the first attempt to revoke the grant, and revoked after an acknowledged one.
	revoking, revoked atomic.Bool
}

func (g *grant) keys() (key, end []byte) { return []byte(g.prefix + "/"), []byte(g.prefix + "0") }

// NewTenants creates the users and enables authentication, which needs a cluster without faults. It returns a workload that is not
// running. connect is as for NewKeyspace.
func NewTenants(t testing.TB, seed uint64, pace Pacer, connect func(*rand.Rand) grpc.ClientConnInterface) *Tenants {
	w := &Tenants{k: NewKeyspace(t, seed, pace, connect), logins: map[string]login{}, exists: map[string]bool{}}
	w.k.name = TenantsName
	c := w.k.newClient(t.Context())
	c.enableAuthentication(tenantNames()...)
	return w
}

// unless returns err, or nil if it is the harmless one.
func unless(err, harmless error) error {
	if errors.Is(err, harmless) {
		return nil
	}
	return err
}

// addUser is idempotent. It gives the password a hash that is cheap to check.
func (c *etcdClient) addUser(name string) error {
	hash, err := bcrypt.GenerateFromPassword([]byte(name), bcrypt.MinCost)
	if err != nil {
		return err
	}
	auth := etcdpb.NewAuthClient(c.conn)
	_, userErr := auth.UserAdd(c.ctx, &etcdpb.AuthUserAddRequest{Name: name, HashedPassword: base64.StdEncoding.EncodeToString(hash)})
	_, roleErr := auth.RoleAdd(c.ctx, &etcdpb.AuthRoleAddRequest{Name: name})
	_, err = auth.UserGrantRole(c.ctx, &etcdpb.AuthUserGrantRoleRequest{User: name, Role: name})
	return errors.Join(unless(userErr, etcdpb.ErrUserAlreadyExist), unless(roleErr, etcdpb.ErrRoleAlreadyExist), err)
}

// Run starts the clients. Call finish once all faults have ended. It stops the clients, and checks all grants and keys.
func (w *Tenants) Run() (finish func()) {
	ctx, clients := newClientGroup(context.Background(), w.k.t)
	for _, work := range []func(*etcdClient){w.administer, w.useRecentGrant, w.useRecentGrant} {
		c := w.k.newClient(ctx)
		clients.Go(func() {
			for c.wait() {
				work(c)
			}
		})
	}
	return func() {
		clients.stop()
		w.Check()
	}
}

// Succeeded is Keyspace.Succeeded.
func (w *Tenants) Succeeded() map[string]int { return w.k.Succeeded() }

// as makes a call as a user at a random node. It logs in first if the user has no token. It reports an error that is neither the
// expected one nor explained by a fault.
func (w *Tenants) as(c *etcdClient, user, what string, expected error, call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(c.ctx, oneOf(c.rnd, time.Second, 3*time.Second, 10*time.Second))
	defer cancel()
	l, err := w.loginOf(ctx, c, user)
	if err == nil {
		c.reconnect()
		err = call(metadata.AppendToOutgoingContext(ctx, etcdpb.TokenKey, l.token))
	}
	if errors.Is(err, etcdpb.ErrInvalidAuthToken) && time.Since(l.began)+2*w.ClockError >= tokenTTL {
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.logins, user)
	} else if err != nil && !errors.Is(err, expected) && !history.EtcdExcused(err) {
		c.t.Errorf("the %s: %s as %s fails: %v", c.name, what, user, err)
	}
	return err
}

func (w *Tenants) loginOf(ctx context.Context, c *etcdClient, user string) (login, error) {
	w.mu.Lock()
	l, found := w.logins[user]
	w.mu.Unlock()
	if found {
		return l, nil
	}
	l.began = time.Now()
	c.reconnect()
	resp, err := etcdpb.NewAuthClient(c.conn).Authenticate(ctx, &etcdpb.AuthenticateRequest{Name: user, Password: user})
	c.count("login", err == nil)
	if err != nil {
		return login{}, err
	}
	l.token = resp.Token
	w.mu.Lock()
	defer w.mu.Unlock()
	w.logins[user] = l
	return l, nil
}

// recent returns the last n grants, or all if there are fewer.
func (w *Tenants) recent(n int) []*grant {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.grants[max(0, len(w.grants)-n):]
}

// administer revokes the last grant or makes a new one. It then uses the grant at once, when a node is most likely to be behind.
func (w *Tenants) administer(c *etcdClient) {
	var g *grant
	if last := w.recent(1); len(last) > 0 && !last[0].revoked.Load() && (last[0].revoking.Load() || !c.oneIn(4)) {
		g = last[0]
		w.revoke(c, g)
	} else {
		g = w.grant(c)
	}
	if g != nil {
		_ = w.use(c, g.user, g) // it reports the errors that no fault explains
	}
}

// grant returns nil unless the new grant is acknowledged.
func (w *Tenants) grant(c *etcdClient) *grant {
	g := &grant{user: oneOf(c.rnd, tenantNames()...), ownRole: c.oneIn(3)}
	g.prefix = fmt.Sprintf("%s/%d", g.user, c.serials.Add(1))
	err := w.as(c, rootUser, "the grant of "+g.prefix, nil, func(ctx context.Context) error {
		auth, role := etcdpb.NewAuthClient(c.conn), g.user
		if g.ownRole {
			role = g.prefix
			if _, err := auth.RoleAdd(ctx, &etcdpb.AuthRoleAddRequest{Name: role}); err != nil {
				return err
			}
			if _, err := auth.UserGrantRole(ctx, &etcdpb.AuthUserGrantRoleRequest{User: g.user, Role: role}); err != nil {
				return err
			}
		}
		perm := &etcdpb.Permission{PermType: etcdpb.Permission_READWRITE}
		perm.Key, perm.RangeEnd = g.keys()
		_, err := auth.RoleGrantPermission(ctx, &etcdpb.AuthRoleGrantPermissionRequest{Name: role, Perm: perm})
		return err
	})
	c.count("grant", err == nil)
	if err != nil {
		return nil
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.grants = append(w.grants, g)
	return g
}

func (w *Tenants) revoke(c *etcdClient, g *grant) {
	repeated := g.revoking.Swap(true)
	err := w.as(c, rootUser, "the revocation of "+g.prefix, nil, func(ctx context.Context) (err error) {
		auth, gone := etcdpb.NewAuthClient(c.conn), etcdpb.ErrPermissionNotGranted
		if g.ownRole {
			gone = etcdpb.ErrRoleNotFound
			_, err = auth.RoleDelete(ctx, &etcdpb.AuthRoleDeleteRequest{Role: g.prefix})
		} else {
			key, end := g.keys()
			_, err = auth.RoleRevokePermission(ctx, &etcdpb.AuthRoleRevokePermissionRequest{Role: g.user, Key: key, RangeEnd: end})
		}
		if repeated {
			return unless(err, gone)
		}
		return err
	})
	c.count("revocation", err == nil)
	g.revoked.Store(err == nil)
}

func (w *Tenants) useRecentGrant(c *etcdClient) {
	if grants := w.recent(2); len(grants) > 0 {
		g := oneOf(c.rnd, grants...)
		_ = w.use(c, oneOf(c.rnd, append(tenantNames(), g.user, g.user, g.user)...), g) // it reports the errors that no fault explains
	}
}

// use reads, writes or watches the keys of a grant as any user, and checks the decision. It returns an error if there was none.
func (w *Tenants) use(c *etcdClient, user string, g *grant) error {
	kind, mustBeDenied := oneOf(c.rnd, "put", "put", "range", "txn", "watch"), user != g.user || g.revoked.Load()
	key, end := g.keys()
	written := fmt.Sprint(string(key), c.serials.Add(1))
	err := w.as(c, user, "a "+kind+" below "+g.prefix, etcdpb.ErrPermissionDenied, func(ctx context.Context) (err error) {
		kv, read := etcdpb.NewKVClient(c.conn), &etcdpb.RangeRequest{Key: key, RangeEnd: end}
		switch kind {
		case "put":
			_, err = kv.Put(ctx, &etcdpb.PutRequest{Key: []byte(written)})
		case "range":
			_, err = kv.Range(ctx, read)
		case "txn":
			_, err = kv.Txn(ctx, &etcdpb.TxnRequest{Success: ops(rangeOp(read))})
		case "watch":
			err = createWatch(ctx, c.conn, &etcdpb.WatchCreateRequest{Key: key, RangeEnd: end})
		}
		return err
	})
	allowed, denied := err == nil, errors.Is(err, etcdpb.ErrPermissionDenied)
	c.count("allowed "+kind, allowed)
	c.count("denied "+kind, denied)
	switch {
	case !allowed && !denied:
		return err
	case allowed && mustBeDenied:
		c.t.Errorf("the %s: a %s below %s is allowed for %s, who had no such permission when it began", c.name, kind, g.prefix, user)
	case denied && user == g.user && !g.revoking.Load():
		c.t.Errorf("the %s: a %s below %s is denied to %s, although the grant was acknowledged", c.name, kind, g.prefix, user)
	case kind == "put":
		w.mu.Lock()
		defer w.mu.Unlock()
		w.exists[written] = allowed
	}
	return nil
}

// createWatch returns the error with which a watch is refused, or nil. The watch ends with ctx.
func createWatch(ctx context.Context, conn grpc.ClientConnInterface, r *etcdpb.WatchCreateRequest) error {
	stream, err := etcdpb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return err
	}
	_ = stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: r}}) // Recv has the reason
	resp, err := stream.Recv()
	if err != nil || !resp.Canceled {
		return err
	}
	for _, known := range []error{etcdpb.ErrPermissionDenied, etcdpb.ErrInvalidAuthToken} {
		if resp.CancelReason == known.Error() {
			return known
		}
	}
	return errors.New(resp.CancelReason)
}

// Check tries the recent grants, and checks that each acknowledged put has happened, and no denied one. The clients must have stopped,
// and the cluster must have no faults.
func (w *Tenants) Check() {
	c := w.k.newClient(w.k.t.Context())
	for _, g := range w.recent(6) {
		c.until("a request below "+g.prefix+" is allowed or denied", WaitTimeout, func() error { return w.use(c, g.user, g) })
	}
	var all *etcdpb.RangeResponse
	c.until("root reads all keys", WaitTimeout, func() error {
		return w.as(c, rootUser, "a range of all keys", nil, func(ctx context.Context) (err error) {
			all, err = etcdpb.NewKVClient(c.conn).Range(ctx, &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys})
			return err
		})
	})
	found := map[string]bool{}
	for _, kv := range all.Kvs {
		found[string(kv.Key)] = true
	}
	for key, allowed := range w.exists {
		if found[key] != allowed {
			c.t.Errorf("the %s: the put of %s was allowed: %t, but the key exists: %t", c.name, key, allowed, found[key])
		}
	}
	c.t.Logf("the %s: %d grants and %d puts were checked", c.name, len(w.grants), len(w.exists))
}

// CheckCopy is Check for a copy of the keyspace that was made after the clients had stopped. The users log in again.
func (w *Tenants) CheckCopy(connect func(*rand.Rand) grpc.ClientConnInterface) {
	k := NewKeyspace(w.k.t, w.k.seeds.Uint64(), w.k.pace, connect)
	k.name = "copy of the " + TenantsName
	k.serials.Store(w.k.serials.Load())
	(&Tenants{k: k, logins: map[string]login{}, grants: w.grants, exists: maps.Clone(w.exists)}).Check()
}
