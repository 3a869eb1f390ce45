package languages

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestPutWorksWhileAnyNodeIsDown(t *testing.T) {
	inEachLanguage(t, func(t *testing.T, p project) {
		c := newCluster(t)
		c.StartAll()
		c.Init(nil)
		db := c.DB()
		for i := range c.Nodes {
			c.Kill(i)
			got := p.start(t, c, "put").finish()
			row, err := db.All().Get(t.Context(), []byte("account/ada"))
			testutil.Must(t, err)
			if want := fmt.Sprintf("100 100 %d", row.Version); !slices.Equal(got, []string{want}) {
				t.Errorf("without node %d, the program printed %q, want %q", i, got, want)
			}
			c.Start(i)
			c.WaitHealthy()
		}
	})
}

// In each round, several programs compete to empty one account into another, which is in another shard. A node fails meanwhile.
// One watch runs through all rounds, and must see every balance exactly once.
func TestTransfersAndAWatchSurviveFailures(t *testing.T) {
	const balance, competitors = 150, 3
	inEachLanguage(t, func(t *testing.T, p project) {
		c := newCluster(t)
		c.StartAll()
		c.Init([][]byte{[]byte("account/b")})
		c.MustCtl("put", "account/ada", "0")
		watch := p.start(t, c, "watch")
		watch.await(1)

		watchersNode := func() int { return nodeOfTheWatch(c) }
		rounds := []struct {
			victim        func() int
			fail, recover func(int)
		}{
			{watchersNode, c.Kill, c.Start},
			{func() int { return leaderOf(c, "account/ada") }, c.Kill, c.Start},
			{watchersNode, c.Pause, c.Resume},
			{func() int { return leaderOf(c, "account/bob") }, c.Kill, c.Start},
			{watchersNode, c.Kill, c.Start},
		}
		want := []string{"KIND_ROW account/ada 0"}
		for round, r := range rounds {
			victim, before := r.victim(), len(want)
			c.MustCtl("put", "account/ada", strconv.Itoa(balance))
			want = append(want, fmt.Sprint("KIND_PUT account/ada ", balance))
			for i := 1; i <= balance; i++ {
				want = append(want, fmt.Sprint("KIND_PUT account/ada ", balance-i), fmt.Sprint("KIND_PUT account/bob ", round*balance+i))
			}
			var transfers []*program
			for range competitors {
				transfers = append(transfers, p.start(t, c, "transfer"))
			}
			watch.await(before + 20)
			r.fail(victim)
			if len(lines(t, watch.stdout)) == len(want) {
				t.Fatalf("round %d was over before the node failed", round)
			}

			moved := 0
			for _, transfer := range transfers {
				moved += len(transfer.finish())
			}
			if moved != balance {
				t.Fatalf("round %d: the programs report %d transfers from a balance of %d", round, moved, balance)
			}
			watch.await(len(want))
			r.recover(victim)
			c.WaitHealthy()
		}

		// Whatever the watch repeats comes before this last change.
		c.MustCtl("put", "account/bob", "end")
		want = append(want, "KIND_PUT account/bob end")
		got := watch.await(len(want))
		if got, want := byKey(got), byKey(want); !slices.Equal(got, want) {
			t.Errorf("the watch printed\n%q\nwant\n%q", got, want)
		}
		resumed := strings.Count(strings.Join(lines(t, watch.stderr), "\n"), "resuming:")
		if resumed < 3 {
			t.Errorf("the watch has resumed %d times, but its node has failed 3 times", resumed)
		}
		t.Logf("%d transfers and %d events in %d failures; the watch has resumed %d times", len(rounds)*balance, len(got), len(rounds), resumed)
	})
}

// byKey sorts the lines of a watch by key, and keeps the order of each key's events. A watch promises no other order.
func byKey(events []string) []string {
	return slices.SortedStableFunc(slices.Values(events), func(a, b string) int {
		return strings.Compare(strings.Fields(a)[1], strings.Fields(b)[1])
	})
}

// nodeOfTheWatch returns the index of the node that serves the cluster's only watch.
func nodeOfTheWatch(c *harness.Cluster) (index int) {
	c.Until("find the watch", func(ctx context.Context) error {
		list, err := c.Admin.ListWatches(ctx)
		if err != nil {
			return err
		}
		if len(list.GetWatches()) != 1 || len(list.GetSilentNodes()) > 0 {
			return fmt.Errorf("want one watch, have %v", list)
		}
		index = indexOf(c, list.GetWatches()[0].GetNodeId())
		return nil
	})
	return index
}

func TestATokenOpensASecureCluster(t *testing.T) {
	inEachLanguage(t, func(t *testing.T, p project) {
		dir := filepath.Join(p.dir, "certs")
		certs := func(args ...string) string {
			out, stderr, code := harness.Run(t, "", harness.Built().Shardctl, append([]string{"certs", "--dir", dir}, args...)...)
			if code != 0 {
				t.Fatalf("shardctl certs %q: exit code %d\n%s%s", args, code, out, stderr)
			}
			return out
		}
		flags := func(name string) []string {
			return []string{"--tls-ca", dir + "/ca.crt", "--tls-cert", dir + "/" + name + ".crt", "--tls-key", dir + "/" + name + ".key"}
		}
		certs("ca")
		certs("client", "admin")
		c := newCluster(t)
		for i, n := range c.Nodes {
			certs("node", strconv.Itoa(i+1), "--host", "shardd.internal")
			n.Args = append(n.Args, flags("node-"+strconv.Itoa(i+1))...)
		}
		secure, err := admin.Open(c.Addrs(), admin.WithTLS(dir+"/ca.crt", dir+"/client-admin.crt", dir+"/client-admin.key"))
		testutil.Must(t, err)
		testutil.Must(t, c.Admin.Close())
		c.Admin, c.CtlFlags = secure, flags("client-admin")
		c.StartAll()
		c.Init(nil)

		access := "principals:\n- {name: admin, grants: [{admin: true}]}\n- {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}]}\n"
		for line := range strings.Lines(certs("token-key")) {
			if yaml, indented := strings.CutPrefix(line, "  "); indented {
				access += yaml
			}
		}
		c.MustCtl("access", "apply", "--yes", writeFile(t, access))
		certs("token", "shop", "--out", filepath.Join(p.dir, "shop.token"))

		c.Kill(0)
		if got := p.start(t, c, "secure").finish(); len(got) != 1 {
			t.Errorf("the program printed %q, want a version", got)
		}
		if got := c.MustCtl("get", "--raw", "shop/1"); got != "apples" {
			t.Errorf("shop/1 is %q", got)
		}
	})
}
