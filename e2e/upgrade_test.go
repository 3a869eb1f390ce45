package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
)

// The upgrade follows the changelog and docs/howto/upgrade.md, with the shardctl of the last release until it is finalized. One node goes
// back in between, and a shard is split and merged while both releases work together.
func TestAClusterOfTheLastReleaseIsUpgradedUnderLoad(t *testing.T) {
	today := binaries(t)
	old := harness.Release(t, harness.Releases(t)[0]) // the compiler runs while no other test does
	parallel(t)
	for name, secure := range map[string]bool{"without TLS": false, "with TLS": true} {
		t.Run(name, func(t *testing.T) {
			parallel(t)
			upgradeUnderLoad(t, old, today, secure)
		})
	}
}

// useTLS gives certificates to the nodes and the operator of a cluster that has not started yet. It returns the option for a client.
func useTLS(t *testing.T, c *harness.Cluster) client.Option {
	ca := pkitest.New(t, base.ClusterID{})
	flags := func(f pki.Files) []string {
		return []string{"--tls-ca", f.CA, "--tls-cert", f.Cert, "--tls-key", f.Key}
	}
	for i, n := range c.Nodes {
		n.Args = append(n.Args, flags(ca.Node(base.StoreID(i+1)))...)
	}
	operator := ca.Client("admin")
	testutil.Must(t, c.Admin.Close())
	c.Admin = testutil.Result(admin.Open(c.Addrs(), admin.WithTLS(operator.CA, operator.Cert, operator.Key)))(t)
	c.CtlFlags = flags(operator)
	return client.WithTLS(operator.CA, operator.Cert, operator.Key)
}

func upgradeUnderLoad(t *testing.T, old, today harness.Binaries, secure bool) {
	const shards, newFormats = 6, clusterversion.Oldest < clusterversion.Latest
	c, seed := harness.New(t, old, 3), uint64(seeds.One(t))
	options := []client.Option{client.WithTimeout(harness.WaitTimeout)}
	if secure {
		options = append(options, useTLS(t, c))
	} else {
		for i, n := range c.Nodes {
			n.Args = append(n.Args, "--tls-mode", "off")
			c.ServeEtcd(i, "main")
		}
	}
	c.StartAll()
	splits := workload.Splits(shards)
	for _, keys := range workload.TransactionBoundaries() {
		splits = append(splits, keys[len(keys)/2])
	}
	slices.SortFunc(splits, bytes.Compare)
	c.Init(splits)
	db, finishKeyspace := c.DB(options...), func() {}
	l := newRegisters(t, db, shards, 3)
	stop := l.Run(1)
	finishTxns := workload.NewTransactions(t, c.DB(options[1:]...), c.DB(append(options[1:], client.WithoutSessions())...), seed).Run(1)
	if !secure {
		pace := func(ctx context.Context, _ string) { ctxutil.Sleep(ctx, 50*time.Millisecond) }
		finishKeyspace = workload.NewKeyspace(t, seed, pace, createSplitKeyspace(t, c, "main")).Run(2)
	}
	check := func(when string) {
		t.Helper()
		c.WaitHealthy()
		l.WaitWrites(when)
		checkTransactionCalls(t, db, when)
		c.MustCtl("put", "!last release", when)
		if got := c.MustCtl("scan", "--prefix", "!last"); !strings.Contains(got, when) {
			t.Errorf("%s, the shardctl of the last release scans %q", when, got)
		}
	}
	upgrade := func(i int, when string) {
		t.Helper()
		n := c.Nodes[i]
		args := slices.Concat([]string{"config", "check", "--data-dir", n.Dir, "--listen", n.Addr}, n.Args)
		if out, errOut, code := harness.Run(t, "", today.Shardd, args...); code != 0 {
			t.Fatalf("config check of node %d: exit code %d\n%s%s", i, code, out, errOut)
		}
		c.Replace(i, today)
		check(when)
	}
	check("before the upgrade")
	upgrade(0, "with one node upgraded")
	if out, _, code := c.Ctl("upgrade", "finalize"); newFormats && code == 0 {
		t.Errorf("an upgrade is finalized with nodes of the last release: %s", out)
	}
	c.Replace(0, old)
	check("with the node back at the last release")
	upgrade(0, "with the node upgraded again")
	upgrade(1, "with two nodes upgraded")
	var first *sharddv1.ShardInfo
	for _, s := range c.Shards() {
		if s.GetShardId() != 1 && (first == nil || string(s.GetStart()) < string(first.GetStart())) {
			first = s
		}
	}
	c.Do(harness.Split(first.GetShardId(), []byte("00/m")))
	c.WaitTiles() // the merge looks its right shard up in the index
	c.Do(&sharddv1.JobSpec{Kind: admin.KindMerge, ShardId: first.GetShardId()})
	check("after a split and a merge among nodes of both releases")
	upgrade(2, "with all nodes upgraded")
	c.MustCtl("upgrade", "finalize")
	c.WaitVersion(uint32(clusterversion.Latest))
	check("after the upgrade")
	stop()
	finishTxns()
	finishKeyspace()
	t.Logf("%d operations", l.Judge(1))
	c.Verify()

	c.Stop(0)
	c.Use(0, old)
	if newFormats {
		c.Launch(0)
		if code, err := c.Nodes[0].Proc.Wait(harness.WaitTimeout); err != nil || code != engine.ExitNewerFormat {
			t.Errorf("the last release on a directory of this one: exit code %d, %v", code, err)
		}
	} else { // the way back stays open
		c.Start(0)
		c.WaitHealthy()
		l.CompareLedger()
		c.Stop(0)
	}
	c.Use(0, today)
	c.Start(0)
	c.WaitHealthy()
	l.CompareLedger()
}

// checkTransactionCalls makes each kind of transaction, on keys of the first and the last shard.
func checkTransactionCalls(t *testing.T, db *client.DB, when string) {
	t.Helper()
	ctx, low, high := t.Context(), []byte("!calls"), []byte("~calls")
	raise := func() error {
		return db.Update(ctx, func(tx *client.Txn) error { return errors.Join(tx.Add(low, 1), tx.Add(high, 1)) })
	}
	testutil.Must(t, raise())
	for name, run := range map[string]func(context.Context, func(*client.Txn) error) error{"Read": db.Read, "View": db.View, "Update": db.Update} {
		runs := 0
		err := run(ctx, func(tx *client.Txn) error {
			runs++
			first, errFirst := tx.Get(low)
			if runs == 1 {
				testutil.Must(t, raise())
			}
			second, errSecond := tx.Get(high)
			if first.Version != second.Version {
				return fmt.Errorf("it has seen %+v and %+v", first, second)
			}
			return errors.Join(errFirst, errSecond)
		})
		if err != nil || (name == "Read") != (runs == 1) {
			t.Errorf("%s, %s has run %d times: %v", when, name, runs, err)
		}
	}
	for _, want := range []error{client.ErrConflict, nil} {
		tx := testutil.Result(db.Begin(ctx))(t)
		testutil.Result(tx.Get(low))(t)
		if want != nil {
			testutil.Must(t, raise())
		}
		if err := errors.Join(tx.Delete(high), tx.Commit(ctx)); !errors.Is(err, want) {
			t.Errorf("%s, Commit returns %v, want %v", when, err, want)
		}
	}
	testutil.Result(db.All().Batch(ctx, client.NewBatch().Delete(low).Delete(high)))(t)
}

// createSplitKeyspace returns a function that connects to the new keyspace at a random node.
func createSplitKeyspace(t *testing.T, c *harness.Cluster, name string) func(*rand.Rand) grpc.ClientConnInterface {
	c.MustCtl("keyspace", "create", name)
	c.SplitTables(t, name)
	var conns []grpc.ClientConnInterface
	for _, addr := range c.EtcdAddrs() {
		conns = append(conns, dialPlain(t, addr))
	}
	return func(rnd *rand.Rand) grpc.ClientConnInterface { return conns[rnd.IntN(len(conns))] }
}
