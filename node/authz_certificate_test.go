package node

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func TestARefusedCertificateIsADenialOnceMostNodesRefuseIt(t *testing.T) {
	inVirtualTime(t, testARefusedCertificateIsADenialOnceMostNodesRefuseIt)
}

func testARefusedCertificateIsADenialOnceMostNodesRefuseIt(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	ps := securedProcs(t, ca, 3)
	const shop = "  - {name: shop, grants: [{on: all, may: [read, write]}]}\n"
	applyRights(t, ps[0], shop)
	ctx, files, key := testContext(t), ca.Client("shop"), []byte("k")
	serial, endpoints := serialOf(t, files), []string{ps[0].Addr(), ps[1].Addr(), ps[2].Addr()}
	open := func() (*client.DB, error) {
		return openDB(ctx, t, endpoints, client.WithTLS(files.CA, files.Cert, files.Key))
	}
	db, err := open()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	operator, err := admin.Open(endpoints, admin.WithTLS(files.CA, files.Cert, files.Key), inMemory(t))
	if err != nil {
		t.Fatal(err)
	}
	defer operator.Close()
	calls := map[string]func(context.Context) error{
		"put": func(ctx context.Context) error {
			_, err := db.All().Put(ctx, key, key)
			return err
		},
		"get": func(ctx context.Context) error {
			if _, err := db.All().Get(ctx, key); !errors.Is(err, client.ErrNotFound) {
				return err
			}
			return nil
		},
		"snapshot": func(ctx context.Context) error {
			s, err := db.Snapshot(ctx, db.All())
			if err == nil {
				s.Close()
			}
			return err
		},
		"watch": func(ctx context.Context) (err error) {
			for _, err = range db.All().Watch(ctx) {
				break
			}
			return err
		},
		"open": func(context.Context) error {
			other, err := open()
			if err == nil {
				err = other.Close()
			}
			return err
		},
		"admin": func(ctx context.Context) error {
			_, err := operator.NodeStatus(ctx)
			if errors.Is(err, admin.ErrDenied) {
				return client.ErrDenied
			}
			return err
		},
	}

	// A call that needs the one node that refuses waits for another leader. No call is denied.
	for _, p := range ps {
		p.n.secure.tls.Revoke(func(c *x509.Certificate) bool { return pki.Serial(c) == serial })
		for name, call := range calls {
			short, cancel := context.WithTimeout(ctx, time.Second)
			err := call(short)
			cancel()
			if errors.Is(err, client.ErrDenied) || err != nil && name != "put" && name != "get" {
				t.Errorf("%s, while only n%s refuses: %v", name, p.name, err)
			}
		}
		p.n.secure.tls.Revoke(func(*x509.Certificate) bool { return false })
		time.Sleep(2 * time.Second) // gRPC reports its last error until it dials again
	}

	applyRights(t, ps[0], shop+fmt.Sprintf("revoked: [{serial: %q}]\n", serial))
	wantDenials := func(when string) {
		time.Sleep(changeLimit)
		for name, call := range calls {
			began := time.Now()
			if err := call(ctx); !errors.Is(err, client.ErrDenied) || errors.Is(err, client.ErrUnavailable) || time.Since(began) > changeLimit {
				t.Errorf("%s, %s: after %s: %v", name, when, time.Since(began), err)
			}
		}
	}
	wantDenials("with all nodes up")
	ps[0].halt()
	wantDenials("with a node down")
}

func TestAWriteInFlightStaysAmbiguousWhenItsCertificateIsRevoked(t *testing.T) {
	inVirtualTime(t, testAWriteInFlightStaysAmbiguousWhenItsCertificateIsRevoked)
}

func testAWriteInFlightStaysAmbiguousWhenItsCertificateIsRevoked(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	p := securedProcs(t, ca, 1)[0]
	ctx, files, key, cluster := testContext(t), ca.Client("ops"), []byte("k"), clusterOf(t)
	db, err := openDB(ctx, t, []string{p.Addr()}, client.WithTLS(files.CA, files.Cert, files.Key))
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if _, err := db.All().Put(ctx, key, key); err != nil { // opens the stream
		t.Fatal(err)
	}
	cluster.Net.ChangeLink(cluster.Clients, p.Host, func(l *memnet.Link) { l.Cut = true })
	serial, done := serialOf(t, files), make(chan error)
	go func() {
		_, err := db.All().Put(ctx, key, key)
		done <- err
	}()
	time.Sleep(100 * time.Millisecond)
	p.n.secure.tls.Revoke(func(c *x509.Certificate) bool { return pki.Serial(c) == serial })
	cluster.Net.Heal()
	began := time.Now()
	if err := <-done; !errors.Is(err, client.ErrAmbiguous) || errors.Is(err, client.ErrDenied) || time.Since(began) > changeLimit {
		t.Errorf("after %s: %v", time.Since(began), err)
	}
}
