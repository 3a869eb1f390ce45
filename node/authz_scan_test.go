package node

import (
	"errors"
	"strings"
	"testing"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestADeniedScanNamesTheGrantThatWouldAllowIt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca := pkitest.New(t, base.ClusterID{})
		ps := securedProcs(t, ca, 1)
		applyRights(t, ps[0], "  - {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}]}\n")
		ps[0].splitAsNode(ca, "h")
		ctx, db := testContext(t), newGuardedClient(t, ps[0], ca, "shop").db
		for prefix, grant := range map[string]string{"hr/": "{prefix: hr/}", "zz/": "{prefix: zz/}", "": "to: shop/}"} {
			for _, opts := range [][]client.ScanOption{nil, {client.Reverse()}, {client.Parallel(2)}} {
				_, plain := keysIn(db.Prefix([]byte(prefix)).Scan(ctx, opts...))
				inTxn := db.View(ctx, func(tx *client.Txn) error {
					_, err := keysIn(tx.Scan(db.Prefix([]byte(prefix)), opts...))
					return err
				})
				for _, err := range []error{plain, inTxn} {
					if !errors.Is(err, client.ErrDenied) || !strings.Contains(err.Error(), grant+", may: [read]}") {
						t.Errorf("a scan of %q: got %v, want a denial that suggests %s", prefix, err, grant)
					}
				}
			}
		}
	})
}

// Begin and Read over all keys cannot ask every shard for a version if the caller may read only some of the keys.
func TestBeginAndReadNeedGrantsOnlyOnTheKeysThatTheyUse(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca := pkitest.New(t, base.ClusterID{})
		ps := securedProcs(t, ca, 1)
		applyRights(t, ps[0], "  - {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}]}\n")
		ps[0].splitAsNode(ca, "h")
		ctx, db := testContext(t), newGuardedClient(t, ps[0], ca, "shop").db
		from, to := []byte("shop/from"), []byte("shop/to")
		testutil.Result(db.All().Put(ctx, from, []byte("pens")))(t)

		tx := testutil.Result(db.Begin(ctx))(t)
		defer tx.Rollback()
		testutil.Must(t, tx.Put(to, testutil.Result(tx.Get(from))(t).Bytes), tx.Commit(ctx))

		testutil.Must(t, db.Read(ctx, func(tx *client.Txn) error {
			got, err := tx.Get(to)
			if string(got.Bytes) != "pens" {
				t.Errorf("Read got %q, %v", got.Bytes, err)
			}
			return err
		}))

		outside := testutil.Result(db.Begin(ctx))(t)
		defer outside.Rollback()
		if _, err := outside.Get([]byte("hr/pay")); !errors.Is(err, client.ErrDenied) {
			t.Errorf("a key outside the grant: got %v, want ErrDenied", err)
		}
	})
}
