package node

import (
	"crypto/tls"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
)

// A principal uses its keys and nothing else, in every way in which it can ask.
func TestAPrincipalMayDoWhatItsGrantsAllow(t *testing.T) {
	inVirtualTime(t, testAPrincipalMayDoWhatItsGrantsAllow)
}

func testAPrincipalMayDoWhatItsGrantsAllow(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	var ps []*proc
	for id := base.StoreID(1); id <= 3; id++ {
		ps = append(ps, newProc(t, fmt.Sprint(id)).withTLS(ca, id, "").start())
	}
	initAll(t, ps[0], ps, 1)
	settled(t, ps[0], 1)
	ctx := testContext(t)
	got, err := ps[1].admin().GetAccess(ctx, &pb.GetAccessRequest{})
	if err != nil || got.Version != 1 || got.AppliedBy != "ops" {
		t.Fatalf("whoever makes the cluster is its admin: %v %v", got, err)
	}
	yaml := got.Yaml + "  - name: shop\n    grants: [{on: {prefix: shop/}, may: [read, write]}]\n"
	if r, err := ps[2].admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: yaml}); err != nil || r.Version != 2 || len(r.Behind) > 0 {
		t.Fatalf("%v %v", r, err)
	}

	shop := ca.Client("shop")
	cc := ps[0].connect(dialAs(t, shop)...)
	kv, adm := pb.NewKVServiceClient(cc), pb.NewAdminServiceClient(cc)
	if _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("shop/1"), Value: []byte("v")}); err != nil {
		t.Error(err)
	}
	for name, call := range map[string]func() error{
		"put":    func() error { _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("other")}); return err },
		"scan":   func() error { _, err := kv.Scan(ctx, &pb.ScanRequest{}); return err },
		"apply":  func() error { _, err := adm.ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: yaml}); return err },
		"shards": func() error { _, err := adm.ListShards(ctx, &pb.ListShardsRequest{}); return err },
		"about ops": func() error {
			_, err := adm.ExplainAccess(ctx, &pb.ExplainAccessRequest{Principal: "ops", Key: []byte("a")})
			return err
		},
		"as a node": func() error { _, err := rpc.OpenBatch(ctx, cc, rpc.ClassNode); return err },
	} {
		if err := call(); status.Code(err) != codes.PermissionDenied && !strings.Contains(fmt.Sprint(err), "PermissionDenied") {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, err := adm.ClusterStatus(ctx, &pb.ClusterStatusRequest{}); err != nil {
		t.Errorf("status: %v", err)
	}

	db, err := openDB(ctx, t, addrs(ps), client.WithTLS(shop.CA, shop.Cert, shop.Key))
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if v, err := db.All().Get(ctx, []byte("shop/1")); err != nil || string(v.Bytes) != "v" {
		t.Errorf("%v %v", v, err)
	}
	began := time.Now()
	for name, call := range map[string]func() error{
		"get":    func() error { _, err := db.All().Get(ctx, []byte("other")); return err },
		"put":    func() error { _, err := db.All().Put(ctx, []byte("a"), nil); return err },
		"delete": func() error { return db.All().DeleteAll(ctx) },
	} {
		err := call()
		if !errors.Is(err, client.ErrDenied) || !strings.Contains(fmt.Sprint(err), "to the grants of shop: {on: ") {
			t.Errorf("client: %s: %v", name, err)
		}
	}
	more, err := db.Range([]byte("shop/"), nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := more.DeleteAll(ctx); !errors.Is(err, client.ErrDenied) {
		t.Errorf("client: delete more than is granted: %v", err)
	}
	if v, err := db.All().Get(ctx, []byte("shop/1")); err != nil || string(v.Bytes) != "v" {
		t.Errorf("a delete that was denied has taken the part that is granted: %v %v", v, err)
	}
	if took := time.Since(began); took > 5*time.Second {
		t.Errorf("denials took %s: they were tried again", took)
	}

	// A stream that is open loses its rights with the document.
	next := strings.Replace(yaml, "version: 1", "version: 2", 1) + "revoked: [{principal: shop}]\n"
	if r, err := ps[2].admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: next}); err != nil || len(r.Behind) > 0 {
		t.Fatalf("%v %v", r, err)
	}
	if _, err := db.All().Get(ctx, []byte("shop/1")); !errors.Is(err, client.ErrDenied) || !strings.Contains(err.Error(), "shop is revoked") {
		t.Errorf("after it was revoked: %v", err)
	}
	if _, err := kv.Get(ctx, &pb.GetRequest{Key: []byte("shop/1")}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("after it was revoked: %v", err)
	}
}

// A token and the HTTP pages are for the same principals.
func TestTokensAndPagesFollowTheAccessDocument(t *testing.T) {
	inVirtualTime(t, testTokensAndPagesFollowTheAccessDocument)
}

func testTokensAndPagesFollowTheAccessDocument(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	p := newProc(t, "1").withTLS(ca, 1, "")
	p.http = "127.0.0.1:0"
	p.start()
	initAll(t, p, []*proc{p}, 1)
	ctx := testContext(t)
	signer, err := tokens.NewSigner()
	if err != nil {
		t.Fatal(err)
	}
	got, err := p.admin().GetAccess(ctx, &pb.GetAccessRequest{})
	if err != nil {
		t.Fatal(err)
	}
	yaml := got.Yaml + "  - name: shop\n    grants: [{on: {prefix: shop/}, may: read}]\ntokenKeys: [{name: k1, key: \"" +
		signer.Key().String() + "\"}]\n"
	if _, err := p.admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: yaml}); err != nil {
		t.Fatal(err)
	}
	other, err := tokens.NewSigner()
	if err != nil {
		t.Fatal(err)
	}
	shop := pki.Identity{Cluster: ca.Cluster, Principal: "shop"}
	for _, c := range []struct {
		name   string
		signer *tokens.Signer
		from   time.Time
		key    string
		want   codes.Code
	}{
		{"granted", signer, time.Now(), "shop/1", codes.NotFound},
		{"not granted", signer, time.Now(), "other", codes.PermissionDenied},
		{"expired", signer, time.Now().Add(-2 * time.Hour), "shop/1", codes.Unauthenticated},
		{"of another key", other, time.Now(), "shop/1", codes.Unauthenticated},
	} {
		token, err := c.signer.Token(shop, c.from, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		cc := p.connect(append(dialAs(t, pki.Files{CA: ca.File}), rpc.Token(token))...)
		if _, err := pb.NewKVServiceClient(cc).Get(ctx, &pb.GetRequest{Key: []byte(c.key)}); status.Code(err) != c.want {
			t.Errorf("token %s: %v, want %s", c.name, err, c.want)
		}
		cc.Close()
	}

	page := func(as string, path string) int {
		t.Helper()
		cfg := &tls.Config{InsecureSkipVerify: true} // certificates of nodes name no hosts
		if as != "" {
			f := ca.Client(as)
			pair, err := tls.LoadX509KeyPair(f.Cert, f.Key)
			if err != nil {
				t.Fatal(err)
			}
			cfg.Certificates = []tls.Certificate{pair}
		}
		resp, err := webClient(t, cfg).Get("https://" + p.n.HTTPAddr() + path)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		return resp.StatusCode
	}
	for _, c := range []struct {
		as, path string
		want     int
	}{
		{"", "/livez", 200}, {"", "/metrics", 403}, {"shop", "/metrics", 200}, {"stranger", "/metrics", 403},
		{"shop", "/debug/pprof/heap", 403}, {"ops", "/debug/pprof/heap", 404}, // it is not switched on
	} {
		if got := page(c.as, c.path); got != c.want {
			t.Errorf("%q gets %d for %s, want %d", c.as, got, c.path, c.want)
		}
	}
}
