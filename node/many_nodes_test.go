package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
)

func awaitMetaVoters(t *testing.T, p *proc, want int) (d *base.Descriptor) {
	t.Helper()
	eventually(t, fmt.Sprintf("the meta shard has %d voters", want), func(context.Context) error {
		d = p.member().meta.Desc()
		for _, r := range d.Replicas {
			if r.Role != base.RoleVoter || len(d.Replicas) != want {
				return fmt.Errorf("it is %s", d)
			}
		}
		return nil
	})
	return d
}

func TestTheMetaShardOfSevenNodesSurvivesTwoLosses(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := labelledCluster(t, "zone", "abcabca", 3)
		awaitMetaVoters(t, ps[0], 5)
		atRest(t, ps[0])
		awaitZoneCheck(t, ps[0], "any one zone may be lost")
		on := awaitMetaVoters(t, ps[0], 5).Replicas
		lost, survivor := []*proc{ps[on[0].Store-1], ps[on[1].Store-1]}, ps[on[2].Store-1]
		for _, p := range lost {
			p.kill(100, 1)
		}
		eventually(t, "the meta shard takes a write", func(ctx context.Context) error {
			_, err := survivor.admin().ApplyZones(ctx, &pb.ApplyZonesRequest{Yaml: "rules: [{name: meta, shards: system, replicas: 3}]"})
			return err
		})
		for _, p := range lost {
			p.start()
		}
		awaitMetaVoters(t, survivor, 3)
	})
}

func TestTheMetaShardGrowsOnlyIfBothExtraVotersFit(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := labelledCluster(t, "zone", "abcabc", 1)
		atRest(t, ps[0])
		for _, p := range ps {
			p.Disk().SetCapacity(150 << 30)
			p.Disk().SetFree(freespace.LeastLow * 3 / 2) // enough for writes, but not for another replica
		}
		time.Sleep(5 * time.Second) // the stores measure their disks, and report
		before := ps[0].member().meta.Desc().Epoch
		seventh := newProc(t, "p6")
		seventh.tune, seventh.join = ps[0].tune, addrs(ps)
		seventh.start()
		seventh.ready()
		time.Sleep(15 * time.Second)
		if d := ps[0].member().meta.Desc(); d.Epoch != before {
			t.Errorf("with room for one more voter, the meta shard has changed to %s", d)
		}

		ps[4].Disk().SetFree(100 << 30)
		awaitMetaVoters(t, ps[2], 5)
		awaitZoneCheck(t, ps[0], "any one zone may be lost")
	})
}

func TestASurvivorOfTheMetaShardServesLookups(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 6, 2) // s3 begins at key, and is on the last three nodes
		key, empty := splitKeys(2)[0], joinProc(t, "empty", ps[0])
		testutil.Result(ps[3].kv().Put(testContext(t), &pb.PutRequest{Key: key, Value: key}))(t)
		ps[0].kill(100, 1)
		ps[1].kill(100, 1)
		for _, via := range []*proc{empty, ps[2]} {
			if got := testutil.Result(via.kv().Get(testContext(t), &pb.GetRequest{Key: key}))(t); string(got.Value) != string(key) {
				t.Errorf("%s reads %q", via.name, got.Value)
			}
			routes := testutil.Result(via.member().routes.Lookup(testContext(t), base.UserEnd(), true))(t)
			if len(routes) != 2 || routes[0].Desc.Shard != 3 {
				t.Errorf("in reverse, %s finds %v", via.name, routes)
			}
		}
		db := testutil.Result(openDB(testContext(t), t, []string{empty.Addr()}))(t)
		defer db.Close()
		testutil.Result(db.All().Put(testContext(t), key, nil))(t)
	})
}

func TestAShardIsFoundByIDBeyondTheFirstPageOfTheIndex(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 1, 300)
		routes := joinProc(t, "empty", ps[0]).member().routes
		if d := testutil.Result(routes.FindInIndex(testContext(t), 290))(t); d.Shard != 290 {
			t.Errorf("found %s", d)
		}
		if _, err := routes.FindInIndex(testContext(t), 400); status.Code(err) != codes.NotFound {
			t.Errorf("a shard that does not exist: %v", err)
		}
	})
}

func TestIdleClientsOutlastAllTheNodesThatTheyKnew(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		old := startSettled(t, 1, 1)[0]
		db := testutil.Result(openDB(testContext(t), t, []string{old.Addr()}))(t)
		defer db.Close()
		a := testutil.Result(admin.Open([]string{old.Addr()}, inMemory(t)))(t)
		defer a.Close()
		for generation := range 2 {
			next := joinProc(t, fmt.Sprint("next", generation), old)
			for _, id := range allShards(1) {
				next.add(id, next.store())
			}
			time.Sleep(10 * time.Second)
			eventually(t, "the old node is replaced", func(ctx context.Context) (err error) {
				for _, id := range allShards(1) {
					_, _, failed := next.member().shards.TransferLeader(ctx, id, next.store())
					err = errors.Join(err, failed)
				}
				return err
			})
			for _, id := range allShards(1) {
				next.change(id, hasRole(old.store(), base.RoleLearner), shard.ReplicaChange{Op: shard.Demote, Store: old.store()})
				next.change(id, gone(old.store()), shard.ReplicaChange{Op: shard.Remove, Store: old.store()})
			}
			old.kill(100, 1)
			old = next
		}
		testutil.Result(db.All().Put(testContext(t), []byte("k"), nil))(t)
		if st := testutil.Result(a.ClusterStatus(testContext(t)))(t); st.MetaLeader != uint64(old.store()) {
			t.Errorf("the status is %v", st)
		}
		if _, err := a.Health(testContext(t)); !errors.Is(err, admin.ErrUnreachable) {
			t.Errorf("the health of an endpoint that is gone: %v", err)
		}
	})
}

// trackedConn calls a function when it is closed.
type trackedConn struct {
	net.Conn
	closed func()
}

func (c *trackedConn) Close() error {
	c.closed()
	return c.Conn.Close()
}

func TestNodesThatNoLongerShareAShardDisconnect(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		first := startSettled(t, 1, 1)[0]
		stays, leaves := joinProc(t, "stays", first), newProc(t, "leaves")
		leaves.join = []string{first.Addr()}
		var open atomic.Int64 // from leaves to stays
		testutil.Must(t, leaves.Start(func(env testcluster.Env[*engine.FS]) (testcluster.Process, error) {
			dial := env.Dial
			env.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				c, err := dial(ctx, addr)
				if err != nil || addr != stays.Addr() {
					return c, err
				}
				open.Add(1)
				return &trackedConn{c, sync.OnceFunc(func() { open.Add(-1) })}, nil
			}
			return leaves.build(env)
		}))
		defer func() { testutil.Must(t, leaves.Stop()) }()
		id, kv := leaves.member().self, pb.NewKVServiceClient(leaves.connect())
		first.add(2, stays.store())
		first.add(2, id)
		testutil.Result(first.admin().TransferLeader(testContext(t), &pb.TransferLeaderRequest{ShardId: 2, ToNode: uint64(stays.store())}))(t)
		testutil.Result(kv.Put(testContext(t), &pb.PutRequest{Key: []byte("k")}))(t)
		if open.Load() == 0 {
			t.Fatal("the nodes of a shard are not connected")
		}
		first.change(2, hasRole(id, base.RoleLearner), shard.ReplicaChange{Op: shard.Demote, Store: id})
		first.change(2, gone(id), shard.ReplicaChange{Op: shard.Remove, Store: id})
		time.Sleep(3*cluster.IdleTimeout + 10*time.Second) // first the stream of the put, and then its connection
		if n := open.Load(); n != 0 {
			t.Errorf("%d connections are still open", n)
		}
		testutil.Result(kv.Put(testContext(t), &pb.PutRequest{Key: []byte("k")}))(t)
		first.add(2, id)
	})
}
