package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func TestViewsShowAPrincipalOnlyWhatItMayRead(t *testing.T) {
	inVirtualTime(t, testViewsShowAPrincipalOnlyWhatItMayRead)
}

func testViewsShowAPrincipalOnlyWhatItMayRead(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ca, ctx := pkitest.New(t, base.ClusterID{}), testContext(t)
	p := newProc(t, "1").withTLS(ca, 1, "").start()
	initAll(t, p, []*proc{p}, 1)
	var doc *pb.GetAccessResponse
	eventually(t, "the first access document", func(ctx context.Context) (err error) {
		if doc, err = p.admin().GetAccess(ctx, &pb.GetAccessRequest{}); err == nil && doc.Version == 0 {
			return errPending
		}
		return err
	})
	_, err := p.admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: doc.Yaml +
		"  - name: shop\n    grants: [{on: {prefix: a/}, may: [read, write]}, {on: {prefix: z/}, may: [read]}]\n"})
	check(err)
	files := ca.Client("shop")
	cc := p.connect(dialAs(t, files)...)
	shop, ops := pb.NewViewServiceClient(cc), pb.NewViewServiceClient(p.conn)

	others, err := ops.OpenView(ctx, &pb.OpenViewRequest{TtlMs: 600_000, Ranges: []*pb.ViewRange{{Start: []byte("a/"), End: []byte("secret")}}})
	check(err)
	own, err := shop.OpenView(ctx, &pb.OpenViewRequest{TtlMs: 600_000, Narrow: true})
	check(err)
	errOf := func(_ any, err error) error { return err }
	for what, err := range map[string]error{
		"open all keys":           errOf(shop.OpenView(ctx, &pb.OpenViewRequest{})),
		"get between its grants":  errOf(shop.GetInView(ctx, &pb.GetInViewRequest{ViewId: own.ViewId, Keys: [][]byte{[]byte("m")}})),
		"scan between its grants": errOf(shop.ScanView(ctx, &pb.ScanViewRequest{ViewId: own.ViewId, Start: []byte("a/"), End: []byte("z0")})),
		"read another's view":     errOf(shop.GetInView(ctx, &pb.GetInViewRequest{ViewId: others.ViewId, Keys: [][]byte{[]byte("a/1")}})),
		"renew another's view":    errOf(shop.RenewView(ctx, &pb.RenewViewRequest{ViewId: others.ViewId})),
		"close another's view":    errOf(shop.CloseView(ctx, &pb.CloseViewRequest{ViewId: others.ViewId})),
	} {
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s: %v", what, err)
		}
	}
	for who, sees := range map[pb.ViewServiceClient]bool{shop: false, ops: true} {
		list, err := who.ListViews(ctx, &pb.ListViewsRequest{})
		if check(err); len(list.Views) != 2 || strings.Contains(list.String(), "secret") != sees {
			t.Errorf("may see the bound: %t, and gets %v", sees, list)
		}
	}
	check(errOf(shop.RenewView(ctx, &pb.RenewViewRequest{ViewId: own.ViewId})))
	check(errOf(ops.CloseView(ctx, &pb.CloseViewRequest{ViewId: own.ViewId})))

	// A View that always loses ends on a snapshot of all that the principal has.
	db, err := openDB(ctx, t, []string{p.Addr()}, client.WithTLS(files.CA, files.Cert, files.Key))
	check(err)
	defer db.Close()
	runs := 0
	lose := func(tx *client.Txn) error {
		runs++
		keys := [][]byte{[]byte("a/1"), fmt.Append(nil, "z/", runs)}
		return errors.Join(errOf(tx.MultiGet(keys)), errOf(db.All().Put(ctx, keys[0], nil)), errOf(tx.MultiGet(keys)))
	}
	check(db.View(ctx, lose))
	if runs < 2 || runs > 3 {
		t.Errorf("%d runs, want a loss, at most one miss, and one more", runs)
	}
	check(db.Read(ctx, lose))
	if err := db.Read(ctx, func(tx *client.Txn) error { return errOf(tx.Get([]byte("secret"))) }); !errors.Is(err, client.ErrDenied) {
		t.Errorf("a Read of another's key: %v", err)
	}
}

func TestOnePrincipalLeavesViewsAndWatchesForOthers(t *testing.T) {
	inVirtualTime(t, testOnePrincipalLeavesViewsAndWatchesForOthers)
}

func testOnePrincipalLeavesViewsAndWatchesForOthers(t *testing.T) {
	if testing.Short() {
		t.Skip("opens hundreds of watches")
	}
	ca, ctx := pkitest.New(t, base.ClusterID{}), testContext(t)
	var ps []*proc
	for id := range base.StoreID(3) {
		p := newProc(t, fmt.Sprint(id+1))
		p.tune = func(c *Config) { c.Settings.MaxViews, c.Settings.MemoryBytes = 4, 128<<20 }
		ps = append(ps, p.withTLS(ca, id+1, "").start())
	}
	initAll(t, ps[0], ps, 1)
	settled(t, ps[0], 1)
	applyRights(t, ps[0], "  - {name: leaky, grants: [{on: all, may: [read]}]}\n  - {name: shop, grants: [{on: all, may: [read]}]}\n")
	var leaky []*grpc.ClientConn
	for _, p := range ps {
		leaky = append(leaky, p.connect(dialAs(t, ca.Client("leaky"))...))
	}
	shop := ps[0].connect(dialAs(t, ca.Client("shop"))...)
	open := func(cc *grpc.ClientConn) error {
		_, err := pb.NewViewServiceClient(cc).OpenView(ctx, &pb.OpenViewRequest{TtlMs: 600_000})
		return err
	}
	watching, stop := context.WithCancel(ctx)
	defer stop()
	watch := func(cc *grpc.ClientConn) error {
		stream, err := pb.NewWatchServiceClient(cc).Watch(watching, &pb.WatchRequest{Start: []byte("a"), End: []byte("b")})
		if err == nil {
			_, err = stream.Recv()
		}
		return err
	}
	for _, kind := range []struct {
		take  func(*grpc.ClientConn) error
		at    []*grpc.ClientConn
		share string
	}{{open, leaky, "leaky has 3 views"}, {watch, leaky[:1], "leaky has 375 watches"}} {
		var err error
		for i := 0; err == nil; i++ {
			err = kind.take(kind.at[i%len(kind.at)])
		}
		if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), kind.share) {
			t.Errorf("got %v, want %q", err, kind.share)
		}
		if err := kind.take(shop); err != nil {
			t.Errorf("after %q: %v", kind.share, err)
		}
	}
}
