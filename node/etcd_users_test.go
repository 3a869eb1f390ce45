package node

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/keyspace/users"
)

// userClient makes calls with the token of a user, or without one. Its methods without an error result fail the test.
type userClient struct {
	*portClient
	t     *testing.T
	token string
}

func usersAt(c *portClient, t *testing.T) userClient { return userClient{portClient: c, t: t} }

func (u userClient) ctx() context.Context { return withEtcdToken(testContext(u.t), u.token) }

// at returns the same user at another connection.
func (u userClient) at(c *portClient) userClient { return userClient{c, u.t, u.token} }

func (u userClient) must(_ users.Request, err error) {
	u.t.Helper()
	if err != nil {
		u.t.Fatal(err)
	}
}

// cheapHash returns a hashedPassword of the lowest cost, which keeps logins quick.
func cheapHash(t *testing.T, password string) string {
	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	return base64.StdEncoding.EncodeToString(hash)
}

// addUser adds a user. The password and the role may be empty.
func (u userClient) addUser(name, password, role string) {
	u.t.Helper()
	u.must(u.UserAdd(u.ctx(), &etcdpb.AuthUserAddRequest{
		Name: name, HashedPassword: cheapHash(u.t, password), Options: &etcdpb.UserAddOptions{NoPassword: password == ""},
	}))
	if role != "" {
		u.must(u.UserGrantRole(u.ctx(), &etcdpb.AuthUserGrantRoleRequest{User: name, Role: role}))
	}
}

func (u userClient) addRole(name string, may etcdpb.Permission_Type, key, end string) {
	u.t.Helper()
	u.must(u.RoleAdd(u.ctx(), &etcdpb.AuthRoleAddRequest{Name: name}))
	u.must(u.RoleGrantPermission(u.ctx(), &etcdpb.AuthRoleGrantPermissionRequest{
		Name: name, Perm: &etcdpb.Permission{PermType: may, Key: []byte(key), RangeEnd: []byte(end)},
	}))
}

// addTenant adds a user whose password is its name, and who has the keys below that name.
func (u userClient) addTenant(name string) {
	u.t.Helper()
	u.addRole(name, etcdpb.Permission_READWRITE, name+"/", name+"0")
	u.addUser(name, name, name)
}

func (u userClient) enable() {
	u.t.Helper()
	u.must(u.AuthEnable(u.ctx(), &etcdpb.AuthEnableRequest{}))
}

func (u userClient) logIn(name, password string) userClient {
	u.t.Helper()
	resp, err := u.Authenticate(u.ctx(), &etcdpb.AuthenticateRequest{Name: name, Password: password})
	u.must(resp, err)
	return userClient{u.portClient, u.t, resp.Token}
}

func (u userClient) put(key string, lease int64) error {
	_, err := u.Put(u.ctx(), &etcdpb.PutRequest{Key: []byte(key), Lease: lease})
	return err
}

func (u userClient) get(key string, serializable bool) error {
	_, err := u.Range(u.ctx(), &etcdpb.RangeRequest{Key: []byte(key), Serializable: serializable})
	return err
}

func (u userClient) renew(lease int64) error {
	return u.callAny(u.ctx(), etcdpb.Lease_LeaseKeepAlive_FullMethodName, &etcdpb.LeaseKeepAliveRequest{ID: lease})
}

// watchDenial creates a watch, and returns the reason for which it was canceled.
func (u userClient) watchDenial(key, end string) string {
	u.t.Helper()
	ctx, cancel := context.WithCancel(u.ctx())
	defer cancel()
	w, err := u.Watch(ctx)
	u.must(nil, err)
	create := &etcdpb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(end)}
	u.must(nil, w.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}}))
	resp, err := w.Recv()
	u.must(resp, err)
	return resp.CancelReason
}

// startTenants starts a cluster without TLS whose keyspace has the users root, blue and red. It returns a connection to each node.
func startTenants(t *testing.T, nodes int) (ps []*etcdProc, ports []*portClient, root, blue, red userClient) {
	ps = startEtcd(t, nodes, nil)
	for _, p := range ps {
		ports = append(ports, dialPort(t, p.etcdAddr, nil, grpc.WithDefaultCallOptions(grpc.WaitForReady(true))))
	}
	nobody := usersAt(ports[0], t)
	nobody.addUser("root", "root", "root")
	nobody.addTenant("blue")
	nobody.addTenant("red")
	nobody.enable()
	return ps, ports, nobody.logIn("root", "root"), nobody.logIn("blue", "blue"), nobody.logIn("red", "red")
}

func TestK10ARevocationHoldsAtEveryNodeOnceItIsAcknowledged(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		_, ports, root, blue, _ := startTenants(t, 3)
		lease, err := blue.LeaseGrant(blue.ctx(), &etcdpb.LeaseGrantRequest{TTL: 100})
		blue.must(lease, errors.Join(err, blue.put("blue/k", lease.GetID())))
		wantAll := func(want error) {
			t.Helper()
			for i, port := range ports {
				u := blue.at(port)
				for what, err := range map[string]error{
					"serializable get": u.get("blue/k", true), "get": u.get("blue/k", false), "put": u.put("blue/l", 0), "renewal": u.renew(lease.ID),
				} {
					if !errors.Is(err, want) {
						t.Errorf("%s at node %d: got %v, want %v", what, i+1, err, want)
					}
				}
				if got := u.watchDenial("blue/", "blue0"); want == nil && got != "" || want != nil && got != want.Error() {
					t.Errorf("watch at node %d: got %q, want %v", i+1, got, want)
				}
			}
		}
		for _, port := range ports {
			wantAll(nil)
			root.must(port.UserRevokeRole(root.ctx(), &etcdpb.AuthUserRevokeRoleRequest{Name: "blue", Role: "blue"}))
			wantAll(etcdpb.ErrPermissionDenied)
			root.must(port.UserGrantRole(root.ctx(), &etcdpb.AuthUserGrantRoleRequest{User: "blue", Role: "blue"}))
		}

		// Writes that race with a revocation are either ordered before it, or refused.
		var writers sync.WaitGroup
		for i := range 30 {
			writers.Go(func() {
				err := error(nil)
				for err == nil {
					err = blue.at(ports[i%3]).put(fmt.Sprint("blue/", i), 0)
				}
				wantEtcdError(t, "the last put", err, etcdpb.ErrPermissionDenied)
			})
		}
		revoked, err := root.RoleDelete(root.ctx(), &etcdpb.AuthRoleDeleteRequest{Role: "blue"})
		root.must(revoked, err)
		writers.Wait()
		if last, err := root.Range(root.ctx(), &etcdpb.RangeRequest{Key: allKeys}); err != nil || last.Header.Revision != revoked.Header.Revision {
			t.Errorf("revoked at revision %d, but now: %v, %v", revoked.Header.Revision, last, err)
		}
	})
}

func TestUsersCannotReachEachOtherThroughLeasesAndLocks(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		_, ports, root, blue, red := startTenants(t, 1)
		denied := etcdpb.ErrPermissionDenied
		for _, ttl := range []int64{60, 3600} { // the renewal of a long lease takes another path
			lease, err := blue.LeaseGrant(blue.ctx(), &etcdpb.LeaseGrantRequest{TTL: ttl})
			blue.must(lease, err)
			id := lease.ID
			blue.must(nil, errors.Join(red.renew(id), blue.put("blue/1", id), blue.put("blue/2", id), blue.renew(id)))
			wantEtcdError(t, "attach", red.put("red/1", id), denied)
			wantEtcdError(t, "renew", red.renew(id), denied)
			_, err = red.LeaseRevoke(red.ctx(), &etcdpb.LeaseRevokeRequest{ID: id})
			wantEtcdError(t, "revoke", err, denied)
			_, err = red.LeaseTimeToLive(red.ctx(), &etcdpb.LeaseTimeToLiveRequest{ID: id, Keys: true})
			wantEtcdError(t, "keys", err, denied)
			_, err = red.LeaseLeases(red.ctx(), &etcdpb.LeaseLeasesRequest{})
			wantEtcdError(t, "list", err, denied)
			red.must(red.LeaseTimeToLive(red.ctx(), &etcdpb.LeaseTimeToLiveRequest{ID: id}))
			blue.must(blue.LeaseLeases(blue.ctx(), &etcdpb.LeaseLeasesRequest{}))

			root.must(nil, root.put("z", id)) // it lies behind the keys that the check skips
			wantEtcdError(t, "a lease with a key of root", blue.renew(id), denied)
			root.must(nil, root.put("z", 0))
			blue.must(blue.LeaseRevoke(blue.ctx(), &etcdpb.LeaseRevokeRequest{ID: id}))
		}

		// Of two users that race for an empty lease, only one attaches a key, even if both puts are in one group.
		for id := int64(1); id <= 20; id++ {
			blue.must(blue.LeaseGrant(blue.ctx(), &etcdpb.LeaseGrantRequest{ID: id, TTL: 60}))
			var errs [2]error
			var both sync.WaitGroup
			both.Go(func() { errs[0] = blue.put(fmt.Sprint("blue/", id), id) })
			both.Go(func() { errs[1] = red.put(fmt.Sprint("red/", id), id) })
			both.Go(func() { _ = root.put("other", 0) }) // keeps the sequencer busy
			both.Wait()
			if (errs[0] == nil) == (errs[1] == nil) {
				t.Fatalf("lease %d: %v", id, errs)
			}
		}

		locks, lock := etcdpb.NewLockClient(ports[0].conn), &etcdpb.LockRequest{Name: []byte("blue/lock")}
		held, err := locks.Lock(blue.ctx(), lock)
		blue.must(held, err)
		_, err = locks.Lock(red.ctx(), lock)
		wantEtcdError(t, "lock", err, denied)
		_, err = locks.Unlock(red.ctx(), &etcdpb.UnlockRequest{Key: held.Key})
		wantEtcdError(t, "unlock", err, denied)
		time.AfterFunc(time.Second, func() { _, _ = locks.Unlock(blue.ctx(), &etcdpb.UnlockRequest{Key: held.Key}) })
		blue.must(locks.Lock(blue.ctx(), lock))
	})
}

func TestTheTokenOfAUserOutlivesARestartButNotItsPassword(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, ports, root, blue, red := startTenants(t, 1)
		nobody, invalid := usersAt(ports[0], t), etcdpb.ErrInvalidAuthToken
		wantEtcdError(t, "no token", nobody.get("blue/k", true), etcdpb.ErrUserEmpty)
		wantEtcdError(t, "no token", nobody.put("blue/k", 0), etcdpb.ErrUserEmpty)
		wantEtcdError(t, "garbage", userClient{ports[0], t, "garbage"}.put("blue/k", 0), invalid)
		if err := ps[0].term(); err != nil {
			t.Fatal(err)
		}
		ps[0].start()
		eventually(t, "a put after the restart", func(context.Context) error { return blue.put("blue/k", 0) })
		wantHTTP(t, sendHTTP(t, webClient(t, nil), "http://"+ps[0].etcdAddr+"/v3/kv/range", strings.NewReader(`{"key":"Ymx1ZS9r"}`),
			"Authorization", blue.token), http.StatusOK, `"count":"1"`)

		root.must(root.UserChangePassword(root.ctx(), &etcdpb.AuthUserChangePasswordRequest{Name: "blue", Password: "new"}))
		wantEtcdError(t, "after a new password", blue.put("blue/k", 0), invalid)
		_, err := blue.Authenticate(blue.ctx(), &etcdpb.AuthenticateRequest{Name: "blue", Password: "blue"})
		wantEtcdError(t, "the old password", err, etcdpb.ErrAuthFailed)
		blue = blue.logIn("blue", "new")
		blue.must(nil, errors.Join(blue.put("blue/k", 0), red.put("red/k", 0)))

		root.must(root.UserDelete(root.ctx(), &etcdpb.AuthUserDeleteRequest{Name: "red"}))
		root.addUser("red", "red", "red")
		wantEtcdError(t, "a new user of the same name", red.get("red/k", false), invalid)

		// A stream that is open goes on after its token has expired.
		renewals := blue.keepAliveStream(withEtcdToken(t.Context(), blue.token), t)
		renew := func() {
			blue.must(nil, renewals.Send(&etcdpb.LeaseKeepAliveRequest{ID: 1}))
			blue.must(renewals.Recv())
		}
		renew()
		if testing.Short() {
			ps[0].Clock.SetOffset(users.TokenTTL) // an idle hour takes 20 seconds under the race detector
		} else {
			time.Sleep(users.TokenTTL)
		}
		wantEtcdError(t, "after an hour", blue.get("blue/k", false), invalid)
		renew()
	})
}

func TestAUserCannotReadWithoutAQuorum(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, ports, _, blue, _ := startTenants(t, 3)
		blue.must(nil, blue.get("blue/k", true))
		if err := errors.Join(ps[1].term(), ps[2].term()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		nobody := usersAt(ports[0], t)
		for _, u := range []userClient{blue, nobody} {
			if err := u.get("blue/k", true); status.Code(err) != codes.Unavailable {
				t.Errorf("a serializable read: %v", err)
			}
		}
		blue.must(blue.Status(blue.ctx(), &etcdpb.StatusRequest{}))
		_, err := nobody.Status(nobody.ctx(), &etcdpb.StatusRequest{})
		wantEtcdError(t, "Status without a user", err, etcdpb.ErrUserEmpty)
	})
}

func TestConcurrentChangesOfUsersAtAllNodesAreAllKept(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		_, ports, root, _, _ := startTenants(t, 3)
		var changes sync.WaitGroup
		for i := range 30 {
			changes.Go(func() {
				if _, err := ports[i%3].RoleAdd(root.ctx(), &etcdpb.AuthRoleAddRequest{Name: fmt.Sprint(i)}); err != nil {
					t.Error(err)
				}
			})
		}
		changes.Wait()
		if list, err := root.RoleList(root.ctx(), &etcdpb.AuthRoleListRequest{}); err != nil || len(list.Roles) != 32 || !slices.IsSorted(list.Roles) {
			t.Errorf("roles: %v, %v", list, err)
		}
	})
}

func TestACallerWithAnUnknownTokenIsServedOrToldToLogIn(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, invalid := startSecuredPort(t, "require", ""), etcdpb.ErrInvalidAuthToken
		p.grant("  - {name: reader, grants: [{on: {prefix: _etcd/test/}, may: read}]}")
		as := func(principal, keyspace string) userClient {
			return userClient{p.as(principal, grpc.WithAuthority(keyspace+".db1.example.com")), t, "AbCdEfGhIjKlMnOp.5"}
		}
		ops, reader, blue, machine := as("ops", testKeyspace), as("reader", testKeyspace), as("blue", testKeyspace), as("machine", testKeyspace)
		wantEtcdError(t, "without users", reader.put("blue/k", 0), etcdpb.ErrPermissionDenied)
		ops.addUser("root", "", "root")
		ops.addTenant("blue")
		ops.enable()

		ops.must(nil, errors.Join(blue.put("blue/k", 0), reader.get("blue/k", false)))
		wantEtcdError(t, "beyond a grant", reader.put("blue/k", 0), invalid)
		wantEtcdError(t, "beyond the certificate's user", blue.put("red/k", 0), invalid)
		wantEtcdError(t, "a certificate of no user", machine.get("blue/k", false), invalid)
		wantEtcdError(t, "a stream", machine.renew(1), invalid)
		wantEtcdError(t, "a keyspace that does not exist", as("machine", "absent").get("blue/k", false), invalid)
		if reason := blue.watchDenial("red/k", ""); reason != invalid.Error() {
			t.Errorf("a watch is canceled with %q", reason)
		}
		machine = machine.logIn("blue", "blue")
		machine.must(nil, machine.put("blue/k", 0))
		wantEtcdError(t, "after the login", machine.put("red/k", 0), etcdpb.ErrPermissionDenied)
	})
}

func TestUsersCountOnlyWhileAnAdminHasEnabledThem(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, denied := startSecuredPort(t, "require", "", withOptionalUserCerts), etcdpb.ErrPermissionDenied
		mustCreateKeyspace(p.etcdProc, "other")
		p.grant("  - {name: app, grants: [{on: {prefix: _etcd/test/}, may: [read, write]}]}")
		as := func(principal, keyspace string) userClient {
			return usersAt(p.as(principal, grpc.WithAuthority(keyspace+".db1.example.com")), t)
		}
		ops, opsOfOther, certified := as("ops", testKeyspace), as("ops", "other"), as("blue", testKeyspace)
		for _, admin := range []userClient{ops, opsOfOther} {
			admin.addUser("root", "", "root")
			admin.addTenant("blue")
		}
		wantEtcdError(t, "before AuthEnable", certified.put("blue/k", 0), denied)
		_, err := as("", testKeyspace).Authenticate(testContext(t), &etcdpb.AuthenticateRequest{Name: "blue", Password: "blue"})
		wantEtcdError(t, "a login before AuthEnable", err, etcdpb.ErrAuthFailed)
		if resp, err := ops.AuthStatus(ops.ctx(), &etcdpb.AuthStatusRequest{}); err != nil || resp.Enabled {
			t.Errorf("AuthStatus for an admin: %v, %v", resp, err)
		}

		ops.enable()
		blue := as("", testKeyspace).logIn("blue", "blue")
		blue.must(nil, errors.Join(certified.put("blue/k", 0), blue.put("blue/k", 0), as("app", testKeyspace).put("any", 0)))
		wantEtcdError(t, "another key", certified.put("red/k", 0), denied)
		wantEtcdError(t, "another keyspace", as("blue", "other").put("blue/k", 0), denied)
		wantEtcdError(t, "a keyspace that does not exist", as("blue", "absent").put("blue/k", 0), denied)
		opsOfOther.enable()
		wantEtcdError(t, "the token in another keyspace", blue.at(as("", "other").portClient).put("blue/k", 0), etcdpb.ErrInvalidAuthToken)

		// Not even root gets anything at the node's own port.
		_, err = pb.NewKVServiceClient(p.connect(dialAs(t, p.ca.Client("root"))...)).Get(testContext(t), &pb.GetRequest{Key: []byte("blue/k")})
		wantPortError(t, "the certificate at the main port", err, codes.PermissionDenied, "does not name this principal")
		withToken := metadata.AppendToOutgoingContext(testContext(t), "authorization", "Bearer "+blue.token)
		_, err = pb.NewKVServiceClient(dialPort(t, p.n.Addr(), p.tlsWith(pki.Files{})).conn).Get(withToken, &pb.GetRequest{Key: []byte("blue/k")})
		wantPortError(t, "the token at the main port", err, codes.Unauthenticated, "token")

		// The access document can revoke the certificate of a user, even on an open stream.
		red := as("red", testKeyspace)
		ops.addUser("red", "", "root")
		watch := red.watchKey(t.Context(), t, 0)
		p.grant("revoked: [{principal: red}]")
		_, err = watch.Recv()
		wantEtcdError(t, "a revoked user's watch", err, denied)

		root := as("root", testKeyspace)
		root.must(root.AuthDisable(root.ctx(), &etcdpb.AuthDisableRequest{}))
		wantEtcdError(t, "a certificate after AuthDisable", certified.put("blue/k", 0), denied)
		wantEtcdError(t, "a token after AuthDisable", blue.get("blue/k", true), etcdpb.ErrUserEmpty)
		_, err = certified.AuthEnable(certified.ctx(), &etcdpb.AuthEnableRequest{})
		wantEtcdError(t, "AuthEnable by a tenant", err, denied)
		root.enable()
		wantEtcdError(t, "an old token after AuthEnable", blue.put("blue/k", 0), etcdpb.ErrInvalidAuthToken)

		ops.must(nil, p.term())
		text, lines := auditLines(t, p.auditLog)
		for _, want := range []map[string]any{
			{"who": "ops", "call": "etcd UserGrantRole", "outcome": "ok", "request": "map[keyspace:test name:blue role:blue]"},
			{"who": "root", "call": "etcd AuthDisable", "outcome": "ok"},
			{"who": "blue", "call": "etcd Put", "reason": `keyspace test has refused user "blue": etcdserver: permission denied`},
		} {
			if len(find(lines, want)) == 0 {
				t.Errorf("want a line with %v:\n%s", want, text)
			}
		}
		if strings.Contains(text, blue.token) || strings.Contains(text, "blue/") {
			t.Errorf("the log has a token or a key:\n%s", text)
		}
	})
}

func TestAResponseInAFileNeedsTheSamePermissions(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, func(cfg *Config) { cfg.Settings.MemoryBytes = 256 << 20 })[0]
		const keys = 30 // MiB, which is too much for the response to a read or a write in memory
		for i := range keys {
			p.mustPut(fmt.Sprint("blue/", i), strings.Repeat("v", 1<<20), 0)
		}
		nobody := usersAt(dialPort(t, p.etcdAddr, nil, grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30))), t)
		nobody.addUser("root", "", "root")
		nobody.addTenant("blue")
		nobody.addRole("writer", etcdpb.Permission_WRITE, "blue/", "blue0")
		nobody.addUser("writer", "writer", "writer")
		nobody.enable()
		blue, writer := nobody.logIn("blue", "blue"), nobody.logIn("writer", "writer")
		all := &etcdpb.RangeRequest{Key: []byte("blue/"), RangeEnd: []byte("blue0")}
		deletion := &etcdpb.DeleteRangeRequest{Key: all.Key, RangeEnd: all.RangeEnd, PrevKv: true}
		_, err := writer.DeleteRange(writer.ctx(), deletion)
		wantEtcdError(t, "a deletion with prev_kv", err, etcdpb.ErrPermissionDenied)
		if resp, err := blue.Range(blue.ctx(), all); len(resp.GetKvs()) != keys {
			t.Errorf("read %d keys: %v", len(resp.GetKvs()), err)
		}
		if resp, err := blue.DeleteRange(blue.ctx(), deletion); len(resp.GetPrevKvs()) != keys {
			t.Errorf("deleted %d keys: %v", len(resp.GetPrevKvs()), err)
		}
	})
}
