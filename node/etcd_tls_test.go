package node

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func TestOnlyTheEtcdPortAcceptsTLS12(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startSecuredPort(t, "require", testKeyspace), testContext(t)
		p.grant("  - {name: app, grants: [{on: {prefix: _etcd/test/}, may: read}]}")
		upTo := func(version uint16, principal string, suites ...uint16) *tls.Config {
			config := p.tlsWith(p.ca.Client(principal))
			config.MinVersion, config.MaxVersion, config.CipherSuites = tls.VersionTLS10, version, suites
			return config
		}
		read := func(addr string, config *tls.Config) error { return dialPort(t, addr, config).readKey(ctx) }

		if err := read(p.etcdAddr, upTo(tls.VersionTLS12, "app")); err != nil {
			t.Errorf("gRPC: %v", err)
		}
		web := webClient(t, upTo(tls.VersionTLS12, "app"))
		wantHTTP(t, sendHTTP(t, web, "https://"+p.etcdAddr+"/v3/kv/range", strings.NewReader(`{"key":"aw=="}`)), http.StatusOK, `"header"`)
		wantEtcdError(t, "an unknown principal", read(p.etcdAddr, upTo(tls.VersionTLS12, "stranger")), etcdpb.ErrPermissionDenied)

		cbc := upTo(tls.VersionTLS12, "app", tls.TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA, tls.TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA)
		wantPortError(t, "a cipher suite with CBC", read(p.etcdAddr, cbc), codes.Unavailable, "handshake failure")
		wantPortError(t, "TLS 1.1", read(p.etcdAddr, upTo(tls.VersionTLS11, "app")), codes.Unavailable, "protocol version")
		wantPortError(t, "the main port", read(p.Addr(), upTo(tls.VersionTLS12, "app")), codes.Unavailable, "protocol version")
	})
}

func TestAUserNeedsACertificateUnlessTheOperatorMakesItOptional(t *testing.T) {
	for _, mode := range []string{"require", "accept"} { // only the first cluster has an access document
		for _, optional := range []bool{false, true} {
			t.Run(fmt.Sprintf("tls-mode=%s,optional=%t", mode, optional), func(t *testing.T) {
				inVirtualTime(t, func(t *testing.T) { checkUserCerts(t, mode, optional) })
			})
		}
	}
}

func checkUserCerts(t *testing.T, tlsMode string, optional bool) {
	p := startSecuredPort(t, tlsMode, "", func(c *Config) { c.Etcd.OptionalUserCerts = optional })
	mustCreateKeyspace(p.etcdProc, "open")
	as := func(principal, keyspace string) userClient {
		return usersAt(p.as(principal, grpc.WithAuthority(keyspace+".db1.example.com")), t)
	}
	for _, keyspace := range []string{testKeyspace, "open"} {
		as("ops", keyspace).addUser("root", "root", "root")
	}
	as("ops", testKeyspace).enable()
	root := as("ops", testKeyspace).logIn("root", "root")
	root.must(nil, root.put("k", 0))

	wantRefused := func(what string, u userClient) {
		t.Helper()
		for method, rpc := range documentedRPCs(t) {
			if rpc.needs == "nothing" || rpc.needs == "refused" || method == etcdpb.Cluster_MemberList_FullMethodName {
				continue
			}
			err := u.callAny(u.ctx(), method, sampleRequest(method))
			if what == "a user after AuthDisable" && method == etcdpb.Auth_AuthEnable_FullMethodName {
				wantEtcdError(t, what, err, etcdpb.ErrInvalidAuthToken) // etcd's client then logs in again
			} else if tlsMode == "accept" && !optional {
				wantPortError(t, what+" calls "+method, err, codes.Unauthenticated, "--etcd-user-certs optional")
			} else {
				wantEtcdError(t, what+" calls "+method, err, etcdpb.ErrUserEmpty)
			}
		}
	}
	login := &etcdpb.AuthenticateRequest{Name: "root", Password: "root"}
	nobody, ofOpen := as("", testKeyspace), as("", "open")
	wantRefused("a caller without a token", nobody)
	wantRefused("a caller of a keyspace without authentication", ofOpen)
	wantRefused("a user of another keyspace", root.at(ofOpen.portClient))
	if _, err := ofOpen.Authenticate(ofOpen.ctx(), login); err == nil {
		t.Error("a user has logged in although authentication is not enabled")
	}
	if !optional {
		wantRefused("a user with a token", root.at(nobody.portClient))
		if _, err := nobody.Authenticate(nobody.ctx(), login); err == nil {
			t.Error("a user has logged in without a certificate")
		}
		return
	}

	user := nobody.logIn("root", "root")
	user.must(nil, user.get("k", false))
	_, err := pb.NewKVServiceClient(dialPort(t, p.Addr(), p.tlsWith(pki.Files{})).conn).Get(user.ctx(), &pb.GetRequest{Key: []byte("k")})
	if code := status.Code(err); code != codes.Unauthenticated && code != codes.PermissionDenied {
		t.Errorf("a user at the main port: %v", err)
	}
	foreign := p.tlsWith(pkitest.New(t, p.ca.Cluster).Client("root"))
	// Go's client would not offer a certificate whose CA the server has not named.
	foreign.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &foreign.Certificates[0], nil }
	err = user.at(dialPort(t, p.etcdAddr, foreign, grpc.WithAuthority(testKeyspace+".db1.example.com"))).get("k", false)
	wantPortError(t, "a token beside the certificate of another CA", err, codes.Unavailable, "")

	user.must(user.AuthDisable(user.ctx(), &etcdpb.AuthDisableRequest{}))
	wantRefused("a user after AuthDisable", user)
	user = user.logIn("root", "root")
	wantEtcdError(t, "a new token while authentication is disabled", user.get("k", false), etcdpb.ErrUserEmpty)
	user.enable()
}

func TestACertificateWithoutANameCountsOnlyBesideAPassword(t *testing.T) {
	for _, mode := range []string{"require", "accept"} {
		runInVirtualTime(t, mode, func(t *testing.T) {
			p := startSecuredPort(t, mode, testKeyspace)
			files := p.ca.Nameless()
			ops, nameless := usersAt(p.as("ops"), t), usersAt(dialPort(t, p.etcdAddr, p.tlsWith(files)), t)
			wantEtcdError(t, "without authentication", nameless.get("k", false), etcdpb.ErrUserEmpty)
			ops.addUser("root", "root", "root")
			ops.enable()
			wantEtcdError(t, "without a password", nameless.get("k", false), etcdpb.ErrUserEmpty)
			root := nameless.logIn("root", "root")
			root.must(nil, root.get("k", false))
			wantPortError(t, "the main port", dialPort(t, p.Addr(), p.tlsWith(files)).readKey(root.ctx()), codes.Unavailable, "")
			p.grant(fmt.Sprintf("revoked: [{serial: %q}]", serialOf(t, files)))
			wantPortError(t, "a revoked certificate", dialPort(t, p.etcdAddr, p.tlsWith(files)).readKey(root.ctx()), codes.Unavailable, "")
		})
	}
}
