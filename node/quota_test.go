package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/wire"
)

// limited is a node whose access document limits the principal shop; web has the same grants and no limits.
type limited struct {
	*proc
	ca        *pkitest.CA
	shop, web pki.Files
	d         *base.Descriptor
	version   int
}

func newLimited(t *testing.T) *limited {
	ca := pkitest.New(t, base.ClusterID{})
	l := &limited{proc: newProc(t, "1").withTLS(ca, 1, "").start(), ca: ca, shop: ca.Client("shop"), web: ca.Client("web"), version: 1}
	initAll(t, l.proc, []*proc{l.proc}, 1)
	settled(t, l.proc, 1)
	l.d, _ = l.n.member.Load().store.Descriptor(2)
	return l
}

// limit applies an access document with these limits for shop.
func (l *limited) limit(limits string) {
	l.t.Helper()
	yaml := fmt.Sprintf(`version: %d
principals:
  - {name: ops, grants: [{admin: true}]}
  - {name: web, grants: [{on: all, may: [read, write]}]}
  - {name: shop, grants: [{on: all, may: [read, write]}], limits: {%s}}
`, l.version, limits)
	r, err := l.admin().ApplyAccess(testContext(l.t), &pb.ApplyAccessRequest{Yaml: yaml})
	if err != nil {
		l.t.Fatal(err)
	}
	l.version = int(r.Version)
}

func (l *limited) dialAs(f pki.Files) *grpc.ClientConn {
	l.t.Helper()
	return l.connect(dialAs(l.t, f)...)
}

func get(ctx context.Context, cc *grpc.ClientConn) error {
	_, err := pb.NewKVServiceClient(cc).Get(ctx, &pb.GetRequest{Key: []byte("a")})
	if status.Code(err) == codes.NotFound {
		return nil
	}
	return err
}

// used returns what the node counts for shop.
func (l *limited) used() (out map[string]*pb.LimitUsage) {
	l.t.Helper()
	r, err := l.admin().AccessUsage(testContext(l.t), &pb.AccessUsageRequest{})
	if err != nil {
		l.t.Fatal(err)
	}
	out = map[string]*pb.LimitUsage{}
	for _, c := range r.Callers {
		if c.Principal == "shop" {
			for _, u := range c.Limits {
				out[u.Limit] = u
			}
		}
	}
	return out
}

// free waits until nothing is counted for shop any more.
func (l *limited) free() {
	l.t.Helper()
	eventually(l.t, "everything is given back", func(context.Context) error {
		u := l.used()
		if u["connections"].GetUsed()+u["streams"].GetUsed()+u["bytes"].GetUsed() > 0 {
			return fmt.Errorf("%v", u)
		}
		return nil
	})
}

func (l *limited) wantRefused(err error, words string) {
	l.t.Helper()
	if status.Code(err) != codes.ResourceExhausted || rpc.OutcomeIn(err) != rpc.NotDone ||
		!strings.Contains(err.Error(), "shop is at the limit of "+words+" at one node; to allow more, set limits: {") {
		l.t.Errorf("%s: %v", words, err)
	}
}

func TestAPrincipalMayMakeSoManyRequestsASecond(t *testing.T) {
	inVirtualTime(t, testAPrincipalMayMakeSoManyRequestsASecond)
}

func testAPrincipalMayMakeSoManyRequestsASecond(t *testing.T) {
	l := newLimited(t)
	l.limit("requests: 40")
	ctx, shop, web := testContext(t), l.dialAs(l.shop), l.dialAs(l.web)
	done := 0
	var err error
	for began := time.Now(); err == nil && time.Since(began) < waitTimeout; done++ {
		err = get(ctx, shop)
	}
	l.wantRefused(err, "40 requests a second")
	if done < 40 {
		t.Errorf("refused after %d", done)
	}
	if err := get(ctx, web); err != nil {
		t.Errorf("another principal: %v", err)
	}

	// The client waits for its turn, and says why if the deadline comes first.
	db, err := openDB(ctx, t, []string{l.Addr()}, client.WithTLS(l.shop.CA, l.shop.Cert, l.shop.Key))
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	errs := make(chan error)
	for i := range 60 {
		go func() {
			_, err := db.All().Put(ctx, fmt.Append(nil, i), []byte("v"))
			errs <- err
		}()
	}
	for range 60 {
		if err := <-errs; err != nil {
			t.Errorf("the client gives up: %v", err)
		}
	}
	hasty, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
	defer cancel()
	for i := range 200 {
		go func() {
			_, err := db.All().Get(hasty, fmt.Append(nil, i))
			errs <- err
		}()
	}
	late := 0
	for range 200 {
		if err := <-errs; errors.Is(err, client.ErrOverloaded) && strings.Contains(err.Error(), "shop is at the limit of 40 requests a second") {
			late++
		}
	}
	if late < 50 {
		t.Errorf("%d of 200 were told why they had to wait", late)
	}
	l.limit("requests: none") // no restart, and open streams follow
	for range 100 {
		if err := get(ctx, shop); err != nil {
			t.Fatal(err)
		}
	}
}

func TestAPrincipalMayHaveSoManyStreams(t *testing.T) {
	inVirtualTime(t, testAPrincipalMayHaveSoManyStreams)
}

func testAPrincipalMayHaveSoManyStreams(t *testing.T) {
	l := newLimited(t)
	l.limit("streams: 2")
	ctx, cc := testContext(t), l.dialAs(l.shop)
	first, err := rpc.OpenBatch(ctx, cc, rpc.ClassClient)
	if err != nil {
		t.Fatal(err)
	}
	short, cancel := context.WithCancel(ctx)
	if _, err := rpc.OpenBatch(short, cc, rpc.ClassClient); err != nil {
		t.Fatal(err)
	}
	_, err = rpc.OpenBatch(ctx, cc, rpc.ClassClient)
	l.wantRefused(err, "2 streams and calls")
	l.wantRefused(get(ctx, cc), "2 streams and calls")
	db, err := openDB(ctx, t, []string{l.Addr()}, client.WithTLS(l.shop.CA, l.shop.Cert, l.shop.Key))
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	hasty, stop := context.WithTimeout(ctx, 200*time.Millisecond)
	defer stop()
	if _, err := db.All().Put(hasty, []byte("k"), nil); !errors.Is(err, client.ErrOverloaded) || errors.Is(err, client.ErrAmbiguous) ||
		!strings.Contains(err.Error(), "limit of 2 streams") {
		t.Errorf("the client says: %v", err)
	}
	if s, err := rpc.OpenBatch(ctx, l.dialAs(l.web), rpc.ClassClient); err != nil {
		t.Errorf("another principal: %v", err)
	} else {
		s.Close()
	}
	cancel()
	if _, err := db.All().Put(ctx, []byte("k"), nil); err != nil {
		t.Errorf("when one has gone: %v", err)
	}
	first.Close()
	db.Close()
	cc.Close()
	l.free()
}

func TestAPrincipalMayHaveSoManyBytesUnderWay(t *testing.T) {
	inVirtualTime(t, testAPrincipalMayHaveSoManyBytesUnderWay)
}

func testAPrincipalMayHaveSoManyBytesUnderWay(t *testing.T) {
	l := newLimited(t)
	l.limit("bytes: 8MiB")
	l.conn.Close()
	l.conn = l.dialAs(l.shop)
	c := openOps(t, l.proc, rpc.ClassClient)
	large := strings.Repeat("v", base.MaxValueSize-100)
	var ops []wire.Op
	for i := range 10 {
		ops = append(ops, op(l.d, wire.OpPut, uint64(i), "k", large))
	}
	c.send(ops...) // one frame: none is answered before all are taken in
	refused := 0
	for _, resp := range c.responses(10) {
		if resp.Code == wire.Busy && strings.Contains(string(resp.Payload), "shop is at the limit of 8MiB of requests in flight") {
			refused++
		} else if resp.Code != wire.OK {
			t.Errorf("%v %s", resp.Code, resp.Payload)
		}
	}
	if refused != 2 {
		t.Errorf("%d refused, want 2", refused)
	}
	for i := range 3 { // what has its response is free again; what breaks off too
		c.send(ops[:8]...)
		if i == 1 {
			c.stop()
			c = openOps(t, l.proc, rpc.ClassClient)
			continue
		}
		for _, resp := range c.responses(8) {
			if resp.Code != wire.OK {
				t.Errorf("round %d: %v %s", i, resp.Code, resp.Payload)
			}
		}
	}
	c.send(ops[:8]...)
	l.conn.Close()
	l.conn = l.dialAs(l.ca.Client("ops"))
	l.free()
	if u := l.used()["bytes"]; u.GetRefused() != 2 || u.GetMost() != 8<<20 {
		t.Errorf("usage: %v", u)
	}
}

func TestAPrincipalMayHaveSoManyConnections(t *testing.T) {
	inVirtualTime(t, testAPrincipalMayHaveSoManyConnections)
}

func testAPrincipalMayHaveSoManyConnections(t *testing.T) {
	l := newLimited(t)
	l.limit("connections: 2")
	ctx := testContext(t)
	one, two, three := l.dialAs(l.shop), l.dialAs(l.shop), l.dialAs(l.shop)
	for _, cc := range []*grpc.ClientConn{one, two} {
		if err := get(ctx, cc); err != nil {
			t.Fatal(err)
		}
	}
	l.wantRefused(get(ctx, three), "2 connections")
	hasty, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if db, err := openDB(hasty, t, []string{l.Addr()}, client.WithTLS(l.shop.CA, l.shop.Cert, l.shop.Key)); err == nil {
		db.Close()
		t.Error("the client has one more")
	} else if !strings.Contains(err.Error(), "shop is at the limit of 2 connections") {
		t.Errorf("the client says: %v", err)
	}
	if err := get(ctx, l.dialAs(l.web)); err != nil {
		t.Errorf("another principal: %v", err)
	}
	if u := l.used()["connections"]; u.GetUsed() != 2 || u.GetRefused() == 0 {
		t.Errorf("usage: %v", u)
	}
	one.Close()
	eventually(t, "there is room again", func(ctx context.Context) error { return get(ctx, three) })
	two.Close()
	three.Close()
	l.free()
}

// One host that opens all it can leaves some for others, and for nodes on the same host.
func TestOneHostDoesNotGetAllConnections(t *testing.T) {
	inVirtualTime(t, testOneHostDoesNotGetAllConnections)
}

func testOneHostDoesNotGetAllConnections(t *testing.T) {
	p := newProc(t, "a")
	p.tune = func(c *Config) { c.MaxFiles = 400 }
	p.start()
	initAll(t, p, []*proc{p}, 1)
	most := int(p.n.defaultQuotas()[quota.Connections])
	if clients := p.n.files.conns - p.n.files.kept; most >= clients || most < clients*3/4 {
		t.Fatalf("one host may have %d of %d connections", most, clients)
	}
	for range most {
		dialRaw(t, p.Addr())
	}
	eventually(t, "the host has all that it may have", func(context.Context) error {
		for _, u := range p.n.auth.Quotas.Usage() {
			if u.Who.Host == "127.0.0.1" && u.Used[quota.Connections] == int64(most) {
				return nil
			}
		}
		return errors.New("not yet")
	})
	cc := p.connect()
	if err := get(testContext(t), cc); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("one more: %v", err)
	}
	if _, err := rpc.OpenBatch(testContext(t), cc, rpc.ClassNode); err != nil {
		t.Errorf("a node: %v", err)
	}
}
