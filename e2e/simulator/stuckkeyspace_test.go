package simulator

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/node"
)

// stuckKeyspace is a keyspace that a test drives into a limit on growth.
type stuckKeyspace struct {
	*cluster
	dice   dice
	conn   *grpc.ClientConn
	prefix []byte
	lost   []*member
}

// TestAStuckKeyspaceIsFreedByTheManual puts until a limit refuses that. The keyspace must then still end leases, delete keys and remove
// users. After the steps of docs/runbooks/alerts.md and docs/howto/keyspaces.md, it must take puts again, and be sound.
func TestAStuckKeyspaceIsFreedByTheManual(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates a whole cluster; not with -short")
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	type step = func(*stuckKeyspace)
	quota := func(bytes int64) step { return func(k *stuckKeyspace) { k.setQuota(bytes) } }
	free := func(bytes uint64) step { return func(k *stuckKeyspace) { k.setFree(bytes) } }
	smallShards := func(k *stuckKeyspace) {
		k.setBalance(&pb.SetBalanceRequest{Limits: &pb.BalanceLimits{SplitBytes: 1 << 20}})
	}
	resume := func(k *stuckKeyspace) { k.setBalance(&pb.SetBalanceRequest{Resume: []string{"all"}}) }
	for name, c := range map[string]struct{ limit, remedy step }{
		"quota is raised":            {quota(1 << 20), quota(1 << 30)},
		"quota after deletions":      {quota(1 << 20), (*stuckKeyspace).deleteAndCompact},
		"full shard is split":        {smallShards, resume},
		"full shard after deletions": {smallShards, (*stuckKeyspace).deleteAndCompact},
		"low disks get space":        {free(freespace.LeastLow / 2), free(freeBytes)},
		"backlog gets its quorum":    {(*stuckKeyspace).loseVersions, (*stuckKeyspace).startLost},
	} {
		t.Run(name, func(t *testing.T) {
			runReplayably(t, func(t *testing.T) {
				seed := seeds.One(t)
				k := startStuckKeyspace(t, seed)
				wantRelief := k.prepareRelief()
				c.limit(k)
				k.fill()
				wantRelief()
				c.remedy(k)
				k.await("the keyspace takes puts again", servedWithin, func(ctx context.Context) error { return k.put(ctx, "last", nil, 0) })
				k.await("the keyspace is sound", servedWithin, func(ctx context.Context) error {
					check, err := k.admin.CheckKeyspace(ctx, keyspaceName)
					if check.GetProblemCount() > 0 {
						t.Errorf("the check finds %v", check)
					}
					return err
				})
				for _, m := range k.all() {
					k.ended(m, m.Stop())
				}
			})
		})
	}
}

// startStuckKeyspace starts three nodes whose placement driver is paused. The versions of the keyspace have a shard of their own.
func startStuckKeyspace(t *testing.T, seed int64) *stuckKeyspace {
	sc := &scenario{nodes: 3, maxNodes: 5, keyspace: true, syncTime: time.Millisecond, settings: node.Settings{MemoryBytes: 512 << 20}}
	c := startCluster(t, seed, sc, &timeline{T: t}, slog.New(slog.DiscardHandler), newBackupStorage(t, seed))
	c.repair()
	k, db := &stuckKeyspace{cluster: c, dice: newDice(uint64(seed))}, c.openClient("client")
	k.setBalance(&pb.SetBalanceRequest{Pause: []string{"all", "repair"}})
	k.await("the keyspace is created", servedWithin, func(ctx context.Context) error {
		_, err := k.admin.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{Name: keyspaceName})
		return err
	})
	k.await("the keyspace has rows", servedWithin, func(ctx context.Context) (err error) {
		k.prefix, err = harness.PrefixOfRows(ctx, db, keyspaceName)
		return err
	})
	for _, table := range []byte{'v', 'x'} {
		k.runJob(harness.Split(0, append(slices.Clone(k.prefix), table)), table, func(*pb.ShardInfo) bool { return true })
	}
	host := c.machines.Net.NewHost("etcd-client")
	c.network.addHost(host)
	k.conn = dialEtcd(host, pick(k.dice, k.all()...).etcdAddr, keyspaceName)
	t.Cleanup(func() { k.conn.Close() })
	return k
}

// shardOf returns the shard that begins with a table of the keyspace, or nil.
func (k *stuckKeyspace) shardOf(ctx context.Context, table byte) (*pb.ShardInfo, error) {
	shards, err := k.shards(ctx)
	for _, s := range shards {
		if bytes.Equal(s.GetStart(), append(base.UserKey(k.prefix), table)) {
			return s, nil
		}
	}
	return nil, err
}

// runJob starts a job until the shard of a table exists and meets a condition.
func (k *stuckKeyspace) runJob(spec *pb.JobSpec, table byte, done func(*pb.ShardInfo) bool) {
	k.await("the job ends: "+spec.String(), servedWithin, func(ctx context.Context) error {
		if s, err := k.shardOf(ctx, table); err != nil || s != nil && done(s) {
			return err
		}
		_, err := k.admin.StartJob(ctx, spec, false)
		return cmp.Or(err, errors.New("the job has only begun"))
	})
}

func (k *stuckKeyspace) setBalance(req *pb.SetBalanceRequest) {
	k.await("the placement driver is set", servedWithin, func(ctx context.Context) error {
		_, err := k.admin.SetBalance(ctx, req)
		return err
	})
}

func (k *stuckKeyspace) setQuota(bytes int64) {
	_, err := k.admin.SetKeyspaceLimits(k.t.Context(), &pb.SetKeyspaceLimitsRequest{Name: keyspaceName, QuotaBytes: &bytes})
	k.must("set the quota", err)
}

func (k *stuckKeyspace) setFree(bytes uint64) {
	for _, m := range k.all() {
		m.Disk().SetFree(bytes)
	}
}

// loseVersions moves two replicas of the shard of the versions to new nodes, and stops those.
func (k *stuckKeyspace) loseVersions() {
	versions, err := k.shardOf(k.t.Context(), 'v')
	k.must("list the shards", err)
	for _, from := range shuffled(k.dice, k.all())[:2] {
		to := k.addMember()
		k.must("start", k.start(to))
		k.awaitMembers()
		k.runJob(harness.Move(versions.GetShardId(), from.id.Load(), to.id.Load()), 'v', func(s *pb.ShardInfo) bool {
			return !slices.ContainsFunc(s.GetReplicas(), func(r *pb.ReplicaInfo) bool { return r.GetNodeId() == from.id.Load() })
		})
		k.lost = append(k.lost, to)
	}
	for _, m := range k.lost {
		k.ended(m, m.Stop())
	}
}

func (k *stuckKeyspace) startLost() {
	for _, m := range k.lost {
		k.must("restart", k.launch(m))
	}
}

func (k *stuckKeyspace) put(ctx context.Context, key string, value []byte, lease int64) error {
	_, err := etcdpb.NewKVClient(k.conn).Put(ctx, &etcdpb.PutRequest{Key: []byte(key), Value: value, Lease: lease})
	return err
}

// fill puts new keys until that is refused.
func (k *stuckKeyspace) fill() {
	value, noise := make([]byte, pick(k.dice, 64<<10, 200<<10)), rand.NewChaCha8([32]byte{})
	for i := range 200 {
		_, _ = noise.Read(value) // never fails
		if err := k.put(k.t.Context(), fmt.Sprint("fill/", i), value, 0); err != nil {
			k.timeline.Logf("put %d is refused: %v", i, err)
			return
		}
		time.Sleep(200 * time.Millisecond)
	}
	k.must("fill the keyspace", errors.New("no put is refused"))
}

// prepareRelief adds a key, a lease, a user and a role. Its result removes them, each at the first attempt.
func (k *stuckKeyspace) prepareRelief() (wantRelief func()) {
	ctx, kv, leases, auth := k.t.Context(), etcdpb.NewKVClient(k.conn), etcdpb.NewLeaseClient(k.conn), etcdpb.NewAuthClient(k.conn)
	const lease = 7
	k.await("the keyspace serves", servedWithin, func(ctx context.Context) error { return k.put(ctx, "garbage", nil, 0) })
	k.must("grant", errorOf(leases.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{ID: lease, TTL: 3600})))
	k.must("lock", k.put(ctx, "lock", nil, lease))
	k.must("add a user", errorOf(auth.UserAdd(ctx, &etcdpb.AuthUserAddRequest{Name: "u", Options: &etcdpb.UserAddOptions{NoPassword: true}})))
	k.must("add a role", errorOf(auth.RoleAdd(ctx, &etcdpb.AuthRoleAddRequest{Name: "r"})))
	k.must("grant a role", errorOf(auth.UserGrantRole(ctx, &etcdpb.AuthUserGrantRoleRequest{User: "u", Role: "r"})))
	return func() {
		k.must("revoke a lease", errorOf(leases.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: lease})))
		k.must("delete a key", errorOf(kv.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte("garbage")})))
		k.must("revoke a role", errorOf(auth.UserRevokeRole(ctx, &etcdpb.AuthUserRevokeRoleRequest{Name: "u", Role: "r"})))
		k.must("delete a role", errorOf(auth.RoleDelete(ctx, &etcdpb.AuthRoleDeleteRequest{Role: "r"})))
		k.must("delete a user", errorOf(auth.UserDelete(ctx, &etcdpb.AuthUserDeleteRequest{Name: "u"})))
	}
}

func errorOf[T any](_ T, err error) error { return err }

func (k *stuckKeyspace) deleteAndCompact() {
	ctx, kv := k.t.Context(), etcdpb.NewKVClient(k.conn)
	deleted, err := kv.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte("fill/"), RangeEnd: []byte("fill0")})
	k.must("delete the keys", err)
	_, err = kv.Compact(ctx, &etcdpb.CompactionRequest{Revision: deleted.Header.Revision})
	if !errors.Is(err, etcdpb.ErrCompacted) { // a keyspace at its quota compacts itself
		k.must("compact", err)
	}
}
