package simulator

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/s3test"
)

// The clients of the first keyspace use all of etcd's API. The second one has a quota and a history age. The third one
// has a lock. Its rows follow the head of the first one, so the faults that aim at that head often strike it too. The same holds for
// the fourth one, which has users.
const keyspaceName, limitedName, locksName, tenantsName = "simulated", "limited", "waiters", "tenants"

// restoredName is the keyspace into which the tenants are restored at the end.
const restoredName = "restored"

// hasKeyspace reports whether a seed runs keyspaces beside the other workloads.
func hasKeyspace(seed int64) bool { return seed%3 == 1 }

// hasPasswords reports whether the clients of all keyspaces of such a seed have to log in.
func hasPasswords(seed int64) bool { return seed%6 == 4 }

// beginsSplit reports whether the keyspaces of such a seed are split before their clients begin.
func beginsSplit(seed int64) bool { return seed%15 != 7 }

// keyspace is the main keyspace of a simulation, with its clients and the workloads that run beside them.
type keyspace struct {
	*workload.Keyspace
	limited *workload.LimitedKeyspace
	locks   *workload.LockService
	tenants *workload.Tenants
	wide    *workload.WideRanges
	cluster *cluster
	prefix  []byte // of its rows
	dice    dice   // belongs to the goroutine of the test
	deck    []fault
	hosts   []*memnet.Host // of the clients
	// takeovers counts how often one sequencer has deposed another while both nodes believed that they lead.
	takeovers atomic.Int64
	// Large requests cost much CPU time, so each kind takes place once in a simulation.
	hadLargeValue, hadLargeChange atomic.Bool
	// trials has the trial of each round, or nil.
	trials []func()

	mu        sync.Mutex
	conns     map[etcdRoute]*grpc.ClientConn
	passwords map[string][]grpc.DialOption // by keyspace
}

type etcdRoute struct {
	from     *memnet.Host
	to       *member
	keyspace string
}

// etcdListener is the listener of a node's etcd port. The node asks it whether to believe that it leads the heads of all keyspaces.
type etcdListener struct {
	net.Listener
	member *member
}

// ClaimsLeadership makes the node run a sequencer, whoever leads the shard of the head.
func (l etcdListener) ClaimsLeadership() bool { return l.member.leadershipClaims.Load() > 0 }

// startKeyspace creates the keyspaces. It draws from dice of its own, so the rest of a seed's scenario does not depend on it.
func (s *simulation) startKeyspace(seed int64) *keyspace {
	k := &keyspace{cluster: s.cluster, dice: newDice(^uint64(seed)), conns: map[etcdRoute]*grpc.ClientConn{}}
	for _, name := range []string{"etcd-client1", "etcd-client2"} {
		host := s.machines.Net.NewHost(name)
		s.network.addHost(host)
		k.hosts = append(k.hosts, host)
	}
	s.t.Cleanup(k.disconnect)
	s.await("the keyspace is created", servedWithin, func(ctx context.Context) error {
		_, err := s.admin.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{Name: keyspaceName})
		return err
	})
	k.prefix = s.prefixOfRows(keyspaceName)
	k.Keyspace = workload.NewKeyspace(s.timeline, k.dice.Uint64(), s.rhythm.wait, func(rnd *rand.Rand) grpc.ClientConnInterface {
		return k.connect(dice{rnd}, pick(dice{rnd}, s.all()...))
	})
	s.await("the limited keyspace is created", servedWithin, func(ctx context.Context) error {
		_, err := s.admin.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{
			Name: limitedName, QuotaBytes: workload.LimitedQuota, HistoryAgeMs: workload.LimitedHistoryAge.Milliseconds(),
		})
		return err
	})
	k.limited = workload.NewLimitedKeyspace(s.timeline, k.dice.Uint64(), s.rhythm.wait, k.byHostName(limitedName))
	for _, name := range []string{locksName, tenantsName} {
		s.await("the keyspace "+name+" is created", servedWithin, func(ctx context.Context) error {
			_, err := s.admin.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{Name: name})
			return err
		})
	}
	if beginsSplit(seed) {
		s.splitKeyspaces(k.dice)
	}
	if hasPasswords(seed) {
		passwords := map[string][]grpc.DialOption{}
		for _, name := range []string{keyspaceName, limitedName, locksName} {
			workload.RequirePassword(s.timeline, k.byHostName(name))
			passwords[name] = workload.WithPassword()
		}
		k.disconnect()
		k.passwords = passwords
	}
	k.locks = workload.NewLockService(s.timeline, uint64(seed), s.rhythm.wait, k.byHostName(locksName))
	k.tenants = workload.NewTenants(s.timeline, ^uint64(seed), s.rhythm.wait, k.byHostName(tenantsName))
	k.tenants.ClockError = s.scenario.clockError
	k.wide = workload.NewWideRanges(s.timeline, s.db, s.ports(), s.rhythm.wait, k.dice.Uint64())
	k.trials = make([]func(), rounds)
	copy(k.trials, []func(){s.tryBacklog, s.tryFullDisks})
	k.trials = shuffled(k.dice, k.trials)
	return k
}

func (s *simulation) prefixOfRows(name string) (prefix []byte) {
	s.await("keyspace "+name+" has rows", servedWithin, func(ctx context.Context) (err error) {
		prefix, err = harness.PrefixOfRows(ctx, s.db, name)
		return err
	})
	return prefix
}

// splitKeyspaces splits each keyspace once, so neighbours share a shard and its fence.
func (s *simulation) splitKeyspaces(d dice) {
	for _, name := range []string{keyspaceName, limitedName, locksName, tenantsName} {
		key := append(s.prefixOfRows(name), pick[byte](d, 'v', 'x', 'y'))
		s.await("keyspace "+name+" is split", servedWithin, func(ctx context.Context) error {
			shards, err := s.shards(ctx)
			if err != nil || slices.ContainsFunc(shards, func(s *pb.ShardInfo) bool { return bytes.Equal(s.GetStart(), base.UserKey(key)) }) {
				return err
			}
			_, err = s.admin.StartJob(ctx, harness.Split(0, key), false)
			return cmp.Or(err, errors.New("the split has only begun"))
		})
	}
}

// byHostName returns a function that connects to a keyspace at a random node whose port is not bound.
func (k *keyspace) byHostName(name string) func(*rand.Rand) grpc.ClientConnInterface {
	return func(rnd *rand.Rand) grpc.ClientConnInterface {
		return k.connectTo(dice{rnd}, pick(dice{rnd}, k.unbound()...), name)
	}
}

// unbound returns the nodes whose etcd ports serve all keyspaces.
func (k *keyspace) unbound() []*member {
	return slices.DeleteFunc(k.cluster.all(), func(m *member) bool { return m.boundTo != "" })
}

// connect returns a connection from one of the clients' hosts to the main keyspace at a node.
func (k *keyspace) connect(d dice, m *member) *grpc.ClientConn {
	return k.connectTo(d, m, keyspaceName)
}

func (k *keyspace) connectTo(d dice, m *member, name string) *grpc.ClientConn {
	k.mu.Lock()
	defer k.mu.Unlock()
	route := etcdRoute{pick(d, k.hosts...), m, name}
	if k.conns[route] == nil {
		k.conns[route] = dialEtcd(route.from, m.etcdAddr, name, k.passwords[name]...)
	}
	return k.conns[route]
}

// dialEtcd returns a connection to an etcd port, with a host name that selects a keyspace.
func dialEtcd(from *memnet.Host, addr, name string, more ...grpc.DialOption) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+addr, append(slices.Clip(more), grpc.WithContextDialer(from.Dial), grpc.WithAuthority(name+".test"),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{BaseDelay: time.Second, Multiplier: 1.6, MaxDelay: 3 * time.Second}, MinConnectTimeout: 5 * time.Second,
		}))...)
	if err != nil {
		panic(err) // the options are constant
	}
	return conn
}

func (k *keyspace) disconnect() {
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, conn := range k.conns {
		_ = conn.Close() // it fails only if it is closed already
	}
	clear(k.conns)
}

// run starts the clients of a round, if there is a keyspace.
func (k *keyspace) run(round int) (finish func()) {
	if k == nil {
		return func() {}
	}
	finishMain, finishLimited, finishWide := k.Run(round), k.limited.Run(round), k.wide.Run()
	finishLocks, finishTenants := k.locks.Run(), k.tenants.Run()
	return func() {
		finishWide()
		k.cluster.must("wide ranges", nil)
		finishMain()
		finishLimited()
		finishLocks()
		finishTenants()
		k.cluster.must("the lock service and the tenants", nil)
		k.check()
		k.disconnect()
	}
}

// check does what `shardctl keyspace check` does.
func (k *keyspace) check() {
	for _, name := range []string{keyspaceName, limitedName, locksName, tenantsName} {
		k.cluster.await("keyspace "+name+" can be checked", servedWithin, func(ctx context.Context) error {
			result, err := k.cluster.admin.CheckKeyspace(ctx, name)
			if result.GetProblemCount() > 0 {
				k.cluster.timeline.Errorf("the check of keyspace %s finds %d problems: %q", name, result.GetProblemCount(), result.GetProblems())
			}
			return err
		})
	}
}

// finishKeyspace runs the trials that change the clocks. It then checks that a keyspace without clients keeps nothing but its live
// keys, that it can be salvaged, and that its deletion leaves nothing.
func (s *simulation) finishKeyspace() {
	k := s.keyspace
	s.tryFreezes()
	s.tryClockJumps()
	live := k.Finish()
	limitedKeys, limitedRevision := k.limited.Keys()
	k.disconnect()
	k.check()
	s.checkOnlyLiveRowsRemain(live)
	s.await("each idle keyspace has only its sequencer", time.Minute, func(context.Context) error { return checkKeyspaceGoroutines(4) })
	s.checkSalvage(keyspaceContent{keyspaceName, live, k.Revision()}, keyspaceContent{limitedName, limitedKeys, limitedRevision})
	s.checkUsersAreRestored()
	for _, name := range []string{keyspaceName, limitedName, locksName, tenantsName, restoredName} {
		k.disableAuthentication(name)
	}
	s.await("the keyspaces are deleted", servedWithin, func(ctx context.Context) error {
		all, err := s.admin.ListKeyspaces(ctx)
		for _, info := range all {
			err = errors.Join(err, s.admin.DeleteKeyspace(ctx, info.GetName()), errors.New(info.GetName()+" was still listed"))
		}
		return err
	})
	s.await("the deleted keyspace has no rows and no goroutines", time.Minute, func(ctx context.Context) error {
		rows, err := s.countKeyspaceRows(ctx)
		if len(rows) > 0 {
			return fmt.Errorf("its tables have these numbers of rows: %v", rows)
		}
		return errors.Join(err, checkKeyspaceGoroutines(0))
	})
	s.timeline.Logf("the keyspace has left nothing behind")
}

// disableAuthentication lets the simulator, which has no identity at the main port, read the rows of a keyspace and delete it.
func (k *keyspace) disableAuthentication(name string) {
	k.cluster.await("keyspace "+name+" needs no password", servedWithin, func(ctx context.Context) error {
		conn := dialEtcd(k.hosts[0], k.unbound()[0].etcdAddr, name, workload.WithPassword()...)
		_, err := etcdpb.NewAuthClient(conn).AuthDisable(ctx, &etcdpb.AuthDisableRequest{})
		return errors.Join(err, conn.Close())
	})
}

func (k *keyspace) enableAuthentication(name string) {
	k.cluster.await("keyspace "+name+" needs a password again", servedWithin, func(ctx context.Context) error {
		conn := dialEtcd(k.hosts[0], k.unbound()[0].etcdAddr, name, workload.WithPassword()...)
		_, err := etcdpb.NewAuthClient(conn).AuthEnable(ctx, &etcdpb.AuthEnableRequest{})
		return errors.Join(err, conn.Close())
	})
}

// checkUsersAreRestored backs the keyspace of the tenants up, and restores it under another name.
func (s *simulation) checkUsersAreRestored() {
	const url = "s3://" + s3test.Bucket + "/tenants"
	prefix := base.KeyspacePrefix(tenantsName)
	ctx, cancel := context.WithTimeout(context.Background(), backupWithin)
	defer cancel()
	job, err := s.admin.CreateBackup(ctx, &pb.BackupSpec{Url: url, StartKey: prefix, EndKey: base.PrefixEnd(prefix)})
	s.must("back up the tenants", err)
	_, err = s.admin.WaitBackup(ctx, job.GetId(), nil)
	s.must("wait for the backup of the tenants", err)
	_, err = s.admin.Restore(ctx, &pb.RestoreRequest{Url: url, Prefix: prefix, ToPrefix: base.KeyspacePrefix(restoredName), OnlyKeyspaces: true}, nil)
	s.must("restore the tenants", err)
	s.keyspace.tenants.CheckCopy(s.keyspace.byHostName(restoredName))
	s.keyspace.disconnect()
	s.must("the restored tenants", nil)
}

// checkpointRow stays once a keyspace has had a log.
const checkpointRow = "yc"

// countKeyspaceRows counts the rows by the letter of their table.
func (s *simulation) countKeyspaceRows(ctx context.Context) (map[string]int, error) {
	rows := map[string]int{}
	for row, err := range s.db.Prefix(s.keyspace.prefix).Scan(ctx) {
		if err != nil {
			return nil, err
		}
		if suffix := string(row.Key[len(s.keyspace.prefix):]); suffix == checkpointRow {
			rows[suffix]++
		} else {
			rows[suffix[:1]]++
		}
	}
	return rows, nil
}

// checkOnlyLiveRowsRemain checks a keyspace that was compacted physically to its last revision, which has one put.
func (s *simulation) checkOnlyLiveRowsRemain(live []*etcdpb.KeyValue) {
	const overhead = 96 // that the quota counts for each version
	wantRows, wantBytes := map[string]int{"c": len(live), "v": len(live), "x": 1, "y": 1, "z": 1}, int64(0)
	if s.keyspace.passwords != nil {
		wantRows["u"] = 1
		s.keyspace.disableAuthentication(keyspaceName)
		defer s.keyspace.enableAuthentication(keyspaceName)
		s.await("the change of the users has left the log", servedWithin, func(ctx context.Context) error {
			for row, err := range s.db.Prefix(slices.Concat(s.keyspace.prefix, []byte("yl"))).Scan(ctx, client.KeysOnly()) {
				return cmp.Or(err, fmt.Errorf("the log still has the row %q", row.Key))
			}
			return nil
		})
	}
	for _, kv := range live {
		wantBytes += int64(len(kv.Key) + len(kv.Value) + overhead)
	}
	s.await("the rows of the keyspace can be counted", servedWithin, func(ctx context.Context) error {
		rows, err := s.countKeyspaceRows(ctx)
		if err != nil {
			return err
		}
		delete(rows, checkpointRow)
		resp, err := s.admin.DescribeKeyspace(ctx, keyspaceName)
		if got := resp.GetKeyspace().GetBytes(); err == nil && (got != wantBytes || !maps.Equal(rows, wantRows)) {
			s.timeline.Errorf("the compacted keyspace has the rows %v and counts %d bytes, want %v and %d", rows, got, wantRows, wantBytes)
		}
		return err
	})
}

// checkKeyspaceGoroutines fails unless so many sequencers run, and nothing else works for a keyspace. A sequencer may have a
// goroutine that waits to hand its leases over, and an indexer. Each node keeps the loop that starts sequencers, and its streams.
func checkKeyspaceGoroutines(sequencers int) error {
	running, handovers, indexers := 0, 0, 0
	for _, stack := range goroutineStacks() {
		has := func(function string) bool { return strings.Contains(stack, "."+function) }
		switch frames, _, _ := strings.Cut(stack, "\ncreated by "); {
		case !strings.Contains(frames, "github.com/shardd/shardd/keyspace"), has("(*Manager).Tidy("):
		case has("(*Indexer).Run("):
			indexers++
		case has("(*sequencer).run("):
			running++
		case has("(*sequencer).startHandover."):
			handovers++
		case !slices.ContainsFunc([]string{"(*Service).Run(", "(*Service).Sequence", "(*link).run"}, has):
			return fmt.Errorf("this one is left: %s", stack)
		}
	}
	if running != sequencers || max(handovers, indexers) > sequencers {
		return fmt.Errorf("%d sequencers, %d handovers and %d indexers run, want %d sequencers", running, handovers, indexers, sequencers)
	}
	return nil
}
