package etcd

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

// protect adds root and some tenants, and enables authentication. Each user's password and key are its name. cost is that of bcrypt.
func protect(t testing.TB, conn *grpc.ClientConn, cost int, tenants ...string) {
	auth, ctx := pb.NewAuthClient(conn), t.Context()
	for _, name := range append(tenants, "root") {
		hash := base64.StdEncoding.EncodeToString(must(bcrypt.GenerateFromPassword([]byte(name), cost))(t))
		must(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, HashedPassword: hash}))(t)
		must(auth.UserChangePassword(ctx, &pb.AuthUserChangePasswordRequest{Name: name, HashedPassword: hash}))(t) // etcd needs this
		must(auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name}))(t)
		permission := &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: []byte(name)}
		must(auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: name, Perm: permission}))(t)
		must(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))(t)
	}
	must(auth.AuthEnable(ctx, &pb.AuthEnableRequest{}))(t)
}

// securedServer is etcd or a keyspace, with a connection for each certificate.
type securedServer struct {
	t      *testing.T
	conns  map[string]*grpc.ClientConn
	tokens map[string]string
}

func newSecuredServer(t *testing.T, addr, caFile string, certificates map[string]pki.Files) *securedServer {
	s := &securedServer{t: t, conns: map[string]*grpc.ClientConn{}, tokens: map[string]string{"garbage": "garbage"}}
	for name, f := range certificates {
		config := &tls.Config{RootCAs: x509.NewCertPool()}
		config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(caFile))(t))
		if f.Cert != "" {
			cert := must(tls.LoadX509KeyPair(f.Cert, f.Key))(t)
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }
		}
		conn := must(grpc.NewClient("passthrough:///"+addr, grpc.WithNoProxy(), grpc.WithTransportCredentials(credentials.NewTLS(config))))(t)
		t.Cleanup(func() { _ = conn.Close() })
		s.conns[name] = conn
	}
	protect(t, s.conns["root"], bcrypt.MinCost, "user", "both", "revoked", "valid", "changed", "deleted")
	root, ctx := pb.NewAuthClient(s.conns["root"]), t.Context()
	for _, name := range []string{"valid", "changed", "deleted"} {
		s.tokens[name+" token"] = must(root.Authenticate(ctx, &pb.AuthenticateRequest{Name: name, Password: name}))(t).Token
	}
	must(root.UserChangePassword(ctx, &pb.AuthUserChangePasswordRequest{Name: "changed", HashedPassword: base64.StdEncoding.EncodeToString(
		must(bcrypt.GenerateFromPassword([]byte("new"), bcrypt.MinCost))(t))}))(t)
	must(root.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: "deleted"}))(t)
	return s
}

// try makes a request such as "get KEY" with a certificate, and a token or a login such as "USER password".
func (s *securedServer) try(certificate, secret, request string) (err error) {
	ctx, conn, token := s.t.Context(), s.conns[certificate], s.tokens[secret]
	if user, ok := strings.CutSuffix(secret, " password"); ok {
		resp, err := pb.NewAuthClient(conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: user})
		if err != nil {
			return err
		}
		token = resp.Token
	}
	switch verb, key, _ := strings.Cut(request, " "); verb {
	case "get":
		_, err = pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte(key)}, grpc.PerRPCCredentials(bearer{&token}))
	case "put":
		_, err = pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key)}, grpc.PerRPCCredentials(bearer{&token}))
	}
	return err
}

// A keyspace decides as etcd does. An access document only adds its grants, for callers that have not logged in, and its revocations.
func TestEveryCombinationOfCredentialsBesideEtcd(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	certificates := map[string]pki.Files{"none": {}, "nameless": ca.Nameless(), "foreign": pkitest.New(t, base.ClusterID{}).Client("root")}
	for _, name := range []string{"root", "ops", "user", "both", "granted", "stranger", "deleted", "revoked"} {
		certificates[name] = ca.Client(name)
	}
	own, ops := ca.Node(1, "127.0.0.1"), certificates["ops"]
	c := harness.StartKeyspace(t, binaries, 1, "main", "--tls-ca", ca.File, "--tls-cert", own.Cert, "--tls-key", own.Key,
		"--tls-mode", "accept", "--etcd-user-certs", "optional")
	cfg, secured := etcdConfig(t), harness.FreePorts(t, 1)[0]
	cfg.ListenClientUrls = append(cfg.ListenClientUrls, url.URL{Scheme: "https", Host: secured})
	info := &cfg.ClientTLSInfo
	info.CertFile, info.KeyFile, info.TrustedCAFile, info.ClientCertAuth = own.Cert, own.Key, ca.File, true
	startEtcd(t, cfg)
	etcd, keyspace := newSecuredServer(t, secured, ca.File, certificates), newSecuredServer(t, c.Nodes[0].Etcd, ca.File, certificates)
	etcd.conns["none"] = connect(t, cfg.ListenClientUrls[0].Host, "localhost", new("")).conn // its certificates cannot be optional

	const head = "revoked: [{principal: revoked}]\nprincipals:\n- {name: ops, grants: [{admin: true}]}\n"
	for _, stage := range []struct {
		name, document string
		grants         map[string]string
	}{
		{name: "no document"},
		{"grants", head + "- {name: granted, grants: [{on: all, may: [read, write]}]}\n- {name: both, grants: [{on: all, may: read}]}",
			map[string]string{"ops": "get put", "granted": "get put", "both": "get"}},
		{"withdrawn grants", head, map[string]string{"ops": "get put"}},
	} {
		hasDocument := stage.document != ""
		if hasDocument {
			file := filepath.Join(t.TempDir(), "access.yaml")
			testutil.Must(t, os.WriteFile(file, []byte(stage.document), 0o600))
			c.MustCtl("access", "apply", file, "--yes", "--tls-ca", ca.File, "--tls-cert", ops.Cert, "--tls-key", ops.Key)
		}
		check := func(certificate, secret, request string) {
			got, anonymous := keyspace.try(certificate, secret, request), certificate == "none" || certificate == "nameless"
			suffices := func() bool { return hasDocument && keyspace.try(certificate, "", request) == nil }
			if secret == "garbage" && (anonymous || suffices()) { // it could be the token of a principal, which a certificate overrides
				secret = ""
			}
			want := etcd.try(certificate, secret, request)
			same := errors.Is(got, want)
			switch {
			case hasDocument && certificate == "revoked":
				same = got != nil
			case secret == "" && strings.Contains(stage.grants[certificate], request[:3]):
				same = got == nil
			case certificate == "foreign" || anonymous && secret == "":
				same = got != nil && want != nil
			}
			if !same {
				t.Errorf("%s: %s with the certificate %q and %q: got %v, and from etcd %v", stage.name, request, certificate, secret, got, want)
			}
		}
		for certificate := range certificates {
			for _, secret := range []string{
				"", "garbage", "valid token", "changed token", "deleted token", "valid password", "changed password", "deleted password",
			} {
				for _, request := range []string{"get valid", "put valid", "get " + certificate, "put " + certificate} {
					check(certificate, secret, request)
				}
			}
		}
	}

	for _, s := range []*securedServer{etcd, keyspace} {
		root := pb.NewAuthClient(s.conns["root"])
		must(root.AuthDisable(t.Context(), &pb.AuthDisableRequest{}))(t)
		must(root.AuthEnable(t.Context(), &pb.AuthEnableRequest{}))(t)
	}
}

func TestWatchesWithPasswordsOutlastARestart(t *testing.T) {
	clients := 2000
	if testing.Short() {
		clients = 300
	}
	c := harness.StartKeyspace(t, binaries, 3, "main")
	addrs, tenants := c.EtcdAddrs(), []string{"a", "b", "c", "d"}
	protect(t, connect(t, addrs[0], "localhost", new("")).conn, bcrypt.DefaultCost, tenants...)
	open := func(addr, user string) *clientv3.Client {
		client := must(clientv3.New(clientv3.Config{Endpoints: []string{addr}, Username: user, Password: user, Logger: zap.NewNop()}))(t)
		t.Cleanup(func() { _ = client.Close() })
		return client
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*requestLimit)
	defer cancel()
	root, watches := open(addrs[0], "root"), make([]clientv3.WatchChan, clients)
	for i := range watches {
		user := tenants[i%len(tenants)]
		watches[i] = open(addrs[i%len(addrs)], user).Watch(ctx, user, clientv3.WithRev(1))
	}
	c.KillAll()
	began := time.Now()
	c.StartAll()
	for _, key := range tenants {
		c.Until("a put succeeds", func(ctx context.Context) error {
			_, err := root.Put(ctx, key, "")
			return err
		})
	}
	for i, watch := range watches {
		if resp := <-watch; len(resp.Events) == 0 {
			t.Fatalf("watch %d has ended: %v", i, resp.Err())
		}
	}
	t.Logf("all %d watches have their event %s after the kill", clients, time.Since(began).Round(100*time.Millisecond))
}
