package node

import (
	"crypto/tls"
	"net/http"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/shardd/shardd/internal/etcd/api/v3rpc/rpctypes"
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
		wantEtcdError(t, "an unknown principal", read(p.etcdAddr, upTo(tls.VersionTLS12, "stranger")), rpctypes.ErrGRPCPermissionDenied)

		cbc := upTo(tls.VersionTLS12, "app", tls.TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA, tls.TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA)
		wantPortError(t, "a cipher suite with CBC", read(p.etcdAddr, cbc), codes.Unavailable, "handshake failure")
		wantPortError(t, "TLS 1.1", read(p.etcdAddr, upTo(tls.VersionTLS11, "app")), codes.Unavailable, "protocol version")
		wantPortError(t, "the main port", read(p.Addr(), upTo(tls.VersionTLS12, "app")), codes.Unavailable, "protocol version")
	})
}
