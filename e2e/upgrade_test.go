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
	"google.golang.org/grpc/credentials/insecure"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/seeds"
	"github.com/shardd/shardd/internal/testutil"
)

// testedReleases returns the releases to upgrade from, the latest first. The short run takes only the latest, because each older one
// has other dependencies to compile. Package node opens the data of all releases in every run.
func testedReleases(t *testing.T) []string {
	all := harness.Releases(t)
	return all[:scale(1, len(all))]
}

// A cluster of each release is upgraded node by node under load, one of the nodes goes back in between, a shard is split and
// merged while both releases work together, and the upgrade is finalized. If that raises the cluster version, the old release
// then refuses its directory. Otherwise it still serves from it.
func TestAClusterIsUpgradedUnderLoad(t *testing.T) {
	today, releases := binaries(t), map[string]harness.Binaries{}
	for _, commit := range testedReleases(t) {
		releases[commit] = harness.Release(t, today, commit) // the compiler runs while no other test does
	}
	parallel(t)
	for commit, old := range releases {
		t.Run("from "+commit, func(t *testing.T) {
			parallel(t)
			upgradeUnderLoad(t, old, today)
		})
	}
}

func upgradeUnderLoad(t *testing.T, old, today harness.Binaries) {
	const shards = 6
	c := harness.New(t, today, 3)
	for i := range c.Nodes {
		c.Use(i, old)
		c.Nodes[i].Args = []string{"--disk-low", "256MiB"} // older releases want a share of the whole disk to be free
	}
	c.StartAll()
	splits := workload.Splits(shards)
	for _, keys := range workload.TransactionBoundaries() {
		splits = append(splits, keys[len(keys)/2])
	}
	slices.SortFunc(splits, bytes.Compare)
	c.Init(splits)
	var before clusterversion.Version
	c.Until("the cluster version", func(ctx context.Context) error {
		st, err := c.Admin.NodeStatus(ctx)
		before = max(clusterversion.V1, clusterversion.Version(st.GetVersions().GetCluster())) // the first release names none
		return err
	})
	raises := before < clusterversion.Latest
	t.Logf("from cluster version %s to %s", before, clusterversion.Latest)
	l := newRegisters(t, c.DB(client.WithTimeout(20*time.Second)), shards, 3)
	stop, finishTxns, checkCalls := l.Run(1), func() {}, func(string) {}
	if before >= clusterversion.V2 {
		finishTxns = workload.NewTransactions(t, c.DB(), c.DB(client.WithoutSessions()), uint64(seeds.One(t))).Run(1)
		db := c.DB(client.WithTimeout(harness.Patience))
		checkCalls = func(when string) { checkTransactionCalls(t, db, when) }
	}
	checkCalls("before the upgrade")
	change := func(i int, bin harness.Binaries, what string) {
		t.Helper()
		if code, err := c.Nodes[i].Proc.Stop(harness.Patience); err != nil || code != 0 {
			t.Fatalf("%s: node %d ended with %d, %v", what, i, code, err)
		}
		c.Use(i, bin)
		c.Start(i)
		c.WaitHealthy()
		l.WaitWrites(what)
	}
	change(0, today, "with one node upgraded")
	if out, _, code := c.Ctl("upgrade", "finalize"); raises && code == 0 {
		t.Errorf("an upgrade is finalized with nodes of the older release: %s", out)
	}
	change(0, old, "with the node back at the older release")
	change(0, today, "with the node upgraded again")
	change(1, today, "with two nodes upgraded")
	var first *sharddv1.ShardInfo
	for _, s := range c.Shards() {
		if s.GetShardId() != 1 && (first == nil || string(s.GetStart()) < string(first.GetStart())) {
			first = s
		}
	}
	c.Do(harness.Split(first.GetShardId(), []byte("00/m")))
	c.WaitTiles() // the merge looks its right shard up in the index
	c.Do(&sharddv1.JobSpec{Kind: admin.KindMerge, ShardId: first.GetShardId()})
	l.WaitWrites("after a split and a merge among nodes of both releases")
	checkCalls("among nodes of both releases")
	change(2, today, "with all nodes upgraded")
	out, errOut, code := c.Ctl("upgrade", "finalize", "--timeout", "60s")
	if code != 0 || !strings.Contains(out, "version  "+clusterversion.Latest.String()) {
		t.Fatalf("finalize: %d\n%s%s", code, out, errOut)
	}
	l.WaitWrites("after the upgrade")
	checkCalls("after the upgrade")
	stop()
	finishTxns()
	t.Logf("%d operations", l.Judge(1))
	c.Verify()

	if !raises {
		stop = l.Run(2)
		change(0, old, "with a node back at the older release after the upgrade")
		stop()
		l.Judge(2)
		c.Verify()
		return
	}
	if code, err := c.Nodes[0].Proc.Stop(harness.Patience); err != nil || code != 0 {
		t.Fatal(code, err)
	}
	c.Use(0, old)
	c.Launch(0)
	if code, err := c.Nodes[0].Proc.Wait(harness.Patience); err != nil || code != engine.ExitNewerFormat {
		t.Errorf("the older release on a directory of the newer one: exit code %d, %v", code, err)
	}
	c.Use(0, today)
	c.Start(0)
	c.WaitHealthy()
	l.CompareLedger()
}

// checkTransactionCalls makes the calls that work in another way below cluster version 6, on keys of the first and the last shard.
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
	err := db.Update(ctx, func(tx *client.Txn) error { return errors.Join(tx.Delete(low), tx.AddBinary(high, 1)) })
	if _, absent := db.All().Get(ctx, high); (err != nil && !errors.Is(err, client.ErrInvalid)) || (err == nil) != (absent == nil) {
		t.Errorf("%s, AddBinary returns %v, and a read of its key %v", when, err, absent)
	}
	testutil.Result(db.All().Batch(ctx, client.NewBatch().Delete(low).Delete(high)))(t)
}

// The clients of split keyspaces go on while the nodes are upgraded from the last release without a log. A lock lasts from before the
// first restart until the keyspaces have their logs, and the watchers get every revision.
func TestSplitKeyspacesAreUpgradedUnderLoad(t *testing.T) {
	today := binaries(t)
	old := harness.Release(t, today, "cb76d125")
	parallel(t)
	c := harness.New(t, today, 3)
	for i := range c.Nodes {
		c.Use(i, old)
		c.ServeEtcd(i, "")
	}
	c.StartAll()
	c.Init(nil)
	pace := func(ctx context.Context, _ string) { ctxutil.Sleep(ctx, 50*time.Millisecond) }
	keys := workload.NewKeyspace(t, uint64(seeds.One(t)), pace, createSplitKeyspace(t, c, "keys"))
	toLocks := createSplitKeyspace(t, c, "locks")
	finishKeys, finishLocks := keys.Run(2), workload.NewLockService(t, uint64(seeds.One(t)), pace, toLocks).Run()

	holder := createSplitKeyspace(t, c, "held")(rand.New(rand.NewPCG(0, 0)))
	lease := testutil.Result(etcdpb.NewLeaseClient(holder).LeaseGrant(t.Context(), &etcdpb.LeaseGrantRequest{TTL: 3600}))(t).ID
	lock := testutil.Result(etcdpb.NewLockClient(holder).Lock(t.Context(), &etcdpb.LockRequest{Name: []byte("lock"), Lease: lease}))(t).Key
	awaitWrites := func() {
		from := keys.Revision()
		c.Until("further writes", func(context.Context) error {
			if now := keys.Revision(); now < from+50 {
				return fmt.Errorf("the keyspace has come from revision %d to %d", from, now)
			}
			return nil
		})
	}
	for i, n := range c.Nodes {
		awaitWrites()
		if code, err := n.Proc.Stop(harness.Patience); err != nil || code != 0 {
			t.Fatalf("node %d ended with %d, %v", i, code, err)
		}
		c.Use(i, today)
		c.Start(i)
		c.WaitHealthy()
	}
	c.MustCtl("upgrade", "finalize", "--timeout", "60s")
	db := c.DB()
	for _, name := range []string{"keys", "locks", "held"} {
		c.Until("the checkpoint of the log of "+name, func(ctx context.Context) error {
			prefix, err := harness.PrefixOfRows(ctx, db, name)
			if err != nil {
				return err
			}
			for _, err := range db.Prefix(append(prefix, "yc"...)).Scan(ctx) {
				return err
			}
			return errors.New("there is none")
		})
		c.MustCtl("keyspace", "check", name)
	}
	awaitWrites()
	finishKeys()
	finishLocks()
	left, err := etcdpb.NewLeaseClient(holder).LeaseTimeToLive(t.Context(), &etcdpb.LeaseTimeToLiveRequest{ID: lease, Keys: true}, grpc.WaitForReady(true))
	if err != nil || len(left.Keys) != 1 || !bytes.Equal(left.Keys[0], lock) {
		t.Errorf("the lease of the lock %q is %v, %v", lock, left, err)
	}
}

// createSplitKeyspace returns a function that connects to the new keyspace at a random node.
func createSplitKeyspace(t *testing.T, c *harness.Cluster, name string) func(*rand.Rand) grpc.ClientConnInterface {
	c.MustCtl("keyspace", "create", name)
	c.SplitTables(t, name)
	var conns []grpc.ClientConnInterface
	for _, addr := range c.EtcdAddrs() {
		conn := testutil.Result(grpc.NewClient(addr, grpc.WithAuthority(name+".test"), grpc.WithTransportCredentials(insecure.NewCredentials())))(t)
		t.Cleanup(func() { _ = conn.Close() })
		conns = append(conns, conn)
	}
	return func(rnd *rand.Rand) grpc.ClientConnInterface { return conns[rnd.IntN(len(conns))] }
}
