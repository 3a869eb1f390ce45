package node

import (
	"errors"
	"strings"
	"testing"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func TestADeniedScanNamesTheGrantThatWouldAllowIt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca := pkitest.New(t, base.ClusterID{})
		ps := securedProcs(t, ca, 1)
		applyRights(t, ps[0], "  - {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}]}\n")
		ps[0].splitAsNode(ca, "h")
		ctx, db := testContext(t), newFenceClient(t, ps[0], ca, "shop").db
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
