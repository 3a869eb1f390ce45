package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func TestAWatchEndsWithItsRights(t *testing.T) { inVirtualTime(t, testAWatchEndsWithItsRights) }

func testAWatchEndsWithItsRights(t *testing.T) {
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
	version := doc.Version
	apply := func(principals string) {
		yaml := strings.Replace(doc.Yaml, fmt.Sprint("version: ", doc.Version), fmt.Sprint("version: ", version), 1)
		version++
		if _, err := p.admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: yaml + principals}); err != nil {
			t.Fatal(err)
		}
	}
	mayRead := func(prefix string) string {
		return "  - name: shop\n    grants: [{on: {prefix: " + prefix + "}, may: [read]}]\n"
	}
	apply(mayRead("a/"))
	files := ca.Client("shop")
	db, err := openDB(ctx, t, []string{p.Addr()}, client.WithTLS(files.CA, files.Cert, files.Key))
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if _, err := db.All().Mirror(ctx); !errors.Is(err, client.ErrDenied) {
		t.Fatalf("mirror of all keys: %v", err)
	}
	for _, step := range []struct{ prefix, then string }{{"a/", mayRead("b/")}, {"b/", ""}} {
		m, err := db.Prefix([]byte(step.prefix)).Mirror(ctx)
		if err != nil {
			t.Fatal(err)
		}
		defer m.Close()
		apply(step.then)
		put, err := p.kv().Put(ctx, &pb.PutRequest{Key: []byte(step.prefix)})
		if err == nil {
			err = m.Wait(ctx, []byte(step.prefix), put.Version)
		}
		if !errors.Is(err, client.ErrDenied) || m.Len() != 0 {
			t.Fatalf("without the right to %s: %d rows, %v", step.prefix, m.Len(), err)
		}
	}
}

func TestAnOpenWatchOfARevokedPrincipalEndsAsADenial(t *testing.T) {
	inVirtualTime(t, testAnOpenWatchOfARevokedPrincipalEndsAsADenial)
}

func testAnOpenWatchOfARevokedPrincipalEndsAsADenial(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	p := securedProcs(t, ca, 1)[0]
	const shop = "  - {name: shop, grants: [{on: all, may: [watch]}]}\n"
	applyRights(t, p, shop)
	stream, err := pb.NewWatchServiceClient(p.connect(dialAs(t, ca.Client("shop"))...)).Watch(testContext(t), &pb.WatchRequest{})
	if err == nil {
		_, err = stream.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	applyRights(t, p, shop+"revoked: [{principal: shop}]\n")
	for err == nil {
		_, err = stream.Recv()
	}
	if status.Code(err) != codes.PermissionDenied {
		t.Error(err)
	}
}
