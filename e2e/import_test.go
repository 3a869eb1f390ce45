package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
)

// etcdMove is a real etcd that moves into the keyspace "moved".
type etcdMove struct {
	t        *testing.T
	c        *harness.Cluster
	source   *harness.Source
	follower *harness.Proc
	keys     int // of the ballast
}

func (m *etcdMove) args(flags ...string) []string {
	return append([]string{"import", "etcd", m.source.URLs(), "--keyspace", "moved"}, flags...)
}

func (m *etcdMove) log(flag string) string { return filepath.Join(m.c.Dir, "import"+flag+".log") }

func (m *etcdMove) start(flags ...string) *harness.Proc {
	args := append(m.args(flags...), "--endpoints", m.c.Endpoints())
	p := testutil.Result(harness.StartProc("import", m.log(flags[0]), harness.Built().Shardctl, args...))(m.t)
	m.t.Cleanup(p.Kill)
	return p
}

// await waits until the stored state meets a condition. The follower must not end before the import does.
func (m *etcdMove) await(what string, holds func(*sharddv1.FollowedImport) bool) (state *sharddv1.FollowedImport) {
	m.t.Helper()
	m.c.Until(what, func(ctx context.Context) (err error) {
		running := m.follower.Running()
		state, err = m.c.Admin.DescribeKeyspaceImport(ctx, "moved")
		switch {
		case err == nil && holds(state):
			return nil
		case !running:
			m.t.Fatalf("the follower has ended before %s:\n%s", what, harness.Tail(m.log("--follow"), 20))
		}
		return errors.Join(err, errors.New(harness.Tail(m.log("--follow"), 5)))
	})
	return state
}

// awaitStep waits until the follower stores something.
func (m *etcdMove) awaitStep() *sharddv1.FollowedImport {
	m.t.Helper()
	before := m.await("the import exists", func(*sharddv1.FollowedImport) bool { return true })
	return m.await("the import goes on", func(s *sharddv1.FollowedImport) bool {
		return s.ImportId != before.ImportId || s.Offset != before.Offset
	})
}

// write makes one random change.
func (m *etcdMove) write(ctx context.Context, kv etcdpb.KVClient, leases etcdpb.LeaseClient, random *rand.Rand) (err error) {
	n, lease := random.IntN(m.keys), 1+random.Int64N(50)
	put := harness.Ballast(n)
	put.Value = fmt.Append(nil, random.Uint64())
	switch random.IntN(12) {
	case 0:
		_, err = kv.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: put.Key, RangeEnd: harness.Ballast(n + 5).Key})
	case 1, 2:
		_, err = leases.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{ID: lease, TTL: 100_000 + lease})
	case 3:
		_, err = leases.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: lease})
	case 4, 5, 6:
		put.Lease = lease
		_, err = kv.Put(ctx, put)
	case 7:
		_, err = kv.Txn(ctx, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{
			{Request: &etcdpb.RequestOp_RequestPut{RequestPut: put}},
			{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: harness.Ballast((n + m.keys/2) % m.keys).Key}}},
		}})
	default:
		_, err = kv.Put(ctx, put)
	}
	return err
}

// load writes at each member. As Kubernetes does, it regularly compacts up to the revision of its last compaction.
func (m *etcdMove) load(seed uint64) (stop func() (writes int64)) {
	ctx, cancel := context.WithCancel(m.t.Context())
	var wg sync.WaitGroup
	var writes atomic.Int64
	for i, addr := range m.source.Addrs {
		conn, random := m.c.DialEtcd(addr), rand.New(rand.NewPCG(seed, uint64(i)))
		wg.Go(func() {
			for ctxutil.Sleep(ctx, 10*time.Millisecond) {
				if m.write(m.t.Context(), etcdpb.NewKVClient(conn), etcdpb.NewLeaseClient(conn), random) == nil { // it ends before stop does
					writes.Add(1)
				}
			}
		})
	}
	kv := etcdpb.NewKVClient(m.c.DialEtcd(m.source.Addrs[0]))
	wg.Go(func() {
		for last := int64(1); ctxutil.Sleep(ctx, time.Duration(scale(2, 10))*time.Second); {
			if resp, err := kv.Range(ctx, &etcdpb.RangeRequest{Key: []byte("/")}); err == nil {
				_, _ = kv.Compact(ctx, &etcdpb.CompactionRequest{Revision: last}) // etcd may be down, or may have had no write
				last = resp.Header.Revision
			}
		}
	})
	m.t.Cleanup(wg.Wait)
	return func() int64 {
		cancel()
		wg.Wait()
		return writes.Load()
	}
}

// moveFault kills or pauses the first members of etcd, the first nodes, or the follower.
type moveFault struct {
	victim string
	kill   bool
	count  int
}

func (m *etcdMove) inflict(f moveFault, lasts time.Duration) {
	m.t.Logf("%+v for %s", f, lasts)
	procs := []*harness.Proc{m.follower}
	switch f.victim {
	case "etcd":
		procs = m.source.Members[:f.count]
	case "nodes":
		procs = nil
		for _, n := range m.c.Nodes[:f.count] {
			procs = append(procs, n.Proc)
		}
	}
	for _, p := range procs {
		if f.kill {
			p.Kill()
		} else {
			testutil.Must(m.t, p.Signal(syscall.SIGSTOP))
		}
	}
	time.Sleep(lasts)
	for i, p := range procs {
		switch {
		case !f.kill:
			testutil.Must(m.t, p.Signal(syscall.SIGCONT))
		case f.victim == "etcd":
			m.source.Start(i)
		case f.victim == "nodes":
			m.c.Start(i)
		default:
			m.follower = m.start("--follow")
		}
	}
}

func TestAnEtcdMovesInWhileEverythingIsKilledAndPaused(t *testing.T) {
	parallel(t)
	if _, err := exec.LookPath("etcd"); err != nil {
		t.Skip("NOT TESTED against a running etcd: it is not on PATH")
	}
	seed := uint64(seeds.One(t))
	random := rand.New(rand.NewPCG(seed, 99))
	m := &etcdMove{t: t, c: harness.New(t, binaries(t), 3), keys: scale(20_000, 300_000)}
	for i := range m.c.Nodes {
		m.c.ServeEtcd(i, "moved")
	}
	m.source = m.c.StartSource(3)
	m.c.StartAll()
	m.c.Init(nil)
	m.source.Fill(m.keys)
	stopLoad := m.load(seed)
	m.follower = m.start("--follow")
	m.await("the copy begins", func(*sharddv1.FollowedImport) bool { return true })

	// The first faults meet the copy. So do later ones, whenever a compaction has overtaken the follower.
	for round := range scale(1, 6) {
		for _, n := range random.Perm(6) {
			f := moveFault{victim: []string{"etcd", "nodes", "the command"}[n/2], kill: n%2 == 0, count: 3 - round%3}
			m.inflict(f, time.Duration(scale(2, 1+random.IntN(45)))*time.Second)
			m.awaitStep()
		}
	}
	m.await("the copy ends", func(s *sharddv1.FollowedImport) bool { return s.Position.Copied })
	if _, said, code := m.c.Ctl(m.args("--finish")...); code == 0 {
		t.Fatalf("an etcd under load was activated: %s", said)
	}
	t.Logf("etcd has accepted %d writes", stopLoad())
	kv := etcdpb.NewKVClient(m.c.DialEtcd(m.source.Addrs[0]))
	last := testutil.Result(kv.Put(t.Context(), harness.Ballast(0)))(t).Header.Revision
	m.await("the follower catches up", func(s *sharddv1.FollowedImport) bool { return s.Position.Copied && s.Position.Revision >= last })

	finisher := m.start("--finish", "--idle=1s")
	m.await("a finish begins", func(s *sharddv1.FollowedImport) bool { return s.Position.Finisher != 0 })
	finisher.Kill()
	m.c.MustCtl(m.args("--finish", "--idle=1s")...)
	if code, err := m.follower.Wait(harness.WaitTimeout); code != 0 {
		t.Fatalf("the follower: exit code %d, %v\n%s", code, err, harness.Tail(m.log("--follow"), 20))
	}
	t.Logf("the copy began again %d times", strings.Count(testutil.ReadFile(t, m.log("--follow")), "copied again"))
	if m.source.Compare("moved") == 0 {
		t.Error("the load has left no lease")
	}
}
