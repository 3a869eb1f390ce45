package node

import (
	"errors"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestAnAddressBeyondLoopbackNeedsACertificateOrConsent(t *testing.T) {
	ports := map[string]func(*Config, string){
		"listen":      func(c *Config, addr string) { c.Listen = addr },
		"http":        func(c *Config, addr string) { c.HTTP = addr },
		"etcd-listen": func(c *Config, addr string) { c.Etcd.Listen = addr },
	}
	for addr, exposed := range map[string]bool{
		"127.0.0.1:1": false, "127.8.9.1:1": false, "[::1]:1": false, "[::ffff:127.0.0.1]:1": false, "LocalHost:1": false,
		":1": true, "0.0.0.0:1": true, "[::]:1": true, "192.0.2.1:1": true, "[fe80::1%eth0]:1": true, "localhost.example.com:1": true,
	} {
		for setting, set := range ports {
			for _, tls := range []TLS{{}, {Mode: "off"}, {Cert: "a", Key: "b", CA: "c"}} {
				cfg := Config{DataDir: "d", Listen: "127.0.0.1:7400", Advertise: "db1:7400", TLS: tls}
				set(&cfg, addr)
				err := cfg.Validate()
				refused := err != nil && strings.Contains(err.Error(), "at "+setting+" "+addr) && strings.Contains(err.Error(), "tls-mode: off")
				if want := exposed && tls.unset(); refused != want || !want && err != nil {
					t.Errorf("%s %s with %+v: %v", setting, addr, tls, err)
				}
			}
		}
	}
}

func TestASecuredNodeDoesNotStartWithoutItsTLSSettings(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "1").withTLS(pkitest.New(t, base.ClusterID{}), 1, "").start()
		lost := p.config()
		lost.TLS = TLS{}
		testutil.Must(t, lost.CheckData()) // there is no document yet
		initAll(t, p, []*proc{p}, 1)
		awaitReady(t, p)
		if err := lost.CheckData(); !errors.Is(err, ErrLostTLS) {
			t.Errorf("the check while the node runs: %v", err)
		}
		testutil.Must(t, p.term())

		start := func(tls TLS) error {
			p.tune = func(c *Config) { c.TLS = tls }
			return p.Start(p.build)
		}
		if err := start(TLS{}); !errors.Is(err, ErrLostTLS) {
			t.Fatalf("a start without the settings: %v", err)
		}
		testutil.Must(t, start(TLS{Mode: "off"}))
	})
}
