package node

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/testutil"
)

func TestTransactionsFallBackUntilTheClusterIsUpgraded(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx, key := newProc(t, "p"), t.Context(), []byte("k")
		p.made = func(n *Node) { n.versions.Supported.Greatest = clusterversion.V5 }
		p.tune = func(cfg *Config) { cfg.Settings.UpgradeSettle = time.Second }
		initAll(t, p.start(), []*proc{p}, 1)
		settled(t, p, 1)
		db := testutil.Result(openDB(ctx, t, addrs([]*proc{p})))(t)
		defer db.Close()
		testutil.Result(db.All().Put(ctx, key, nil))(t)
		runs := 0
		readTwice := func(tx *client.Txn) error {
			runs++
			before, _ := tx.Get(key)
			testutil.Result(db.All().Put(ctx, key, nil))(t)
			if after, _ := tx.Get(key); after.Version != before.Version {
				return errors.New("the row has changed")
			}
			return nil
		}
		binary := func(tx *client.Txn) error { return tx.AddBinary([]byte("n"), 1) }
		large := func(tx *client.Txn) (err error) {
			for i := range 5 {
				err = tx.Put(fmt.Append(nil, i), make([]byte, 1<<20))
			}
			return err
		}
		if err := errors.Join(db.Read(ctx, readTwice), db.View(ctx, readTwice)); err != nil || runs != 1+2 {
			t.Errorf("%d runs at version 5: %v", runs, err)
		}
		for _, err := range []error{db.Update(ctx, binary), db.Update(ctx, large)} {
			if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "cluster version 6") {
				t.Errorf("at version 5: %v", err)
			}
		}
		p.upgrade()
		reached(t, []*proc{p}, clusterversion.Latest)
		runs = 0
		err := errors.Join(db.Update(ctx, binary), db.Update(ctx, large), db.Read(ctx, readTwice), db.View(ctx, readTwice))
		if err != nil || runs != 1+1 {
			t.Errorf("%d runs after the upgrade: %v", runs, err)
		}
	})
}
