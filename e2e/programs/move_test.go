package programs

import (
	"context"
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/time/rate"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/harness"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/testutil"
)

// move is a real etcd that is imported into the keyspace "kube" of three nodes.
type move struct {
	t      *testing.T
	c      *harness.Cluster
	source *harness.Source
	runs   int
}

func startMove(t *testing.T, members int) *move {
	m := &move{t: t, c: harness.New(t, harness.Built(), 3)}
	for i := range m.c.Nodes {
		m.c.ServeEtcd(i, "kube")
	}
	m.source = m.c.StartSource(members)
	m.c.StartAll()
	m.c.Init(nil)
	return m
}

func (m *move) kv(addr string) etcdpb.KVClient { return etcdpb.NewKVClient(m.c.DialEtcd(addr)) }

// start runs the import with --follow or --finish.
func (m *move) start(flag string) *daemon {
	m.runs++
	return startDaemon(m.t, m.c, fmt.Sprint("import-", m.runs), exec.Command(harness.Built().Shardctl, "import", "etcd",
		m.source.URLs(), "--keyspace", "kube", flag, "--endpoints", m.c.Endpoints()))
}

// await waits until the stored state of the import meets a condition. The run must not fail before that.
func (m *move) await(run *daemon, what string, holds func(*sharddv1.FollowedImport) bool) *sharddv1.FollowedImport {
	m.t.Helper()
	for end := time.Now().Add(5 * harness.WaitTimeout); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		running := run.Running()
		state, err := m.c.Admin.DescribeKeyspaceImport(m.t.Context(), "kube")
		if err == nil && holds(state) {
			m.t.Logf("%s: %d keys at revision %d", what, state.Keys, state.Position.Revision)
			return state
		}
		if !running {
			break
		}
	}
	m.t.Fatalf("%s has not reached the step %q", run.Name, what)
	return nil
}

func (m *move) wantSuccess(run *daemon) {
	m.t.Helper()
	if code, err := run.Wait(harness.WaitTimeout); code != 0 {
		m.t.Fatalf("%s: exit code %d, %v", run.Name, code, err)
	}
}

// load calls write from several goroutines at a total rate. The result stops that, and returns the number of successful writes.
func load(t *testing.T, perSecond rate.Limit, write func(ctx context.Context, n int) error) (stop func() int64) {
	const writers = 32
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	var begun, succeeded atomic.Int64
	limiter := rate.NewLimiter(perSecond, writers)
	for range writers {
		wg.Go(func() {
			for limiter.Wait(ctx) == nil {
				if write(t.Context(), int(begun.Add(1))) == nil {
					succeeded.Add(1)
				}
			}
		})
	}
	t.Cleanup(wg.Wait)
	return func() int64 {
		cancel()
		wg.Wait()
		return succeeded.Load()
	}
}

// writeObject makes the nth write of a mix of updates, deletions and events. Events have leases.
func (s *apiServer) writeObject(ctx context.Context, n int) error {
	name := fmt.Sprint("item-", n%97)
	switch n % 5 {
	case 0:
		_, err := s.request(ctx, http.MethodDelete, collection("ConfigMap")+"/"+name, "", "")
		return err
	case 1:
		_, err := s.request(ctx, http.MethodPost, collection("Event"), "application/json",
			fmt.Sprintf(`{"metadata": {"name": "event-%d"}, "involvedObject": {"kind": "Pod", "namespace": "shop", "name": "p"}}`, n))
		return err
	}
	return s.put(ctx, collection("ConfigMap")+"/"+name, manifest("ConfigMap", name, n))
}

// At each step, the test kills the node and the member that the command uses first, and then the command.
func TestKubernetesMovesFromEtcdUnderLoadAndFaults(t *testing.T) {
	need(t, "etcd", "kube-apiserver", "kubectl")
	m := startMove(t, 3)
	m.source.Fill(100_000) // so that the copy takes long enough to be interrupted
	old := startAPIServer(t, m.c, "old-apiserver", urls("http", m.source.Addrs), pki.Files{}, "--etcd-compaction-interval", "20s",
		"--lease-reuse-duration-seconds", "5")
	old.awaitReady()
	old.apply(manifest("Namespace", "shop", 0))
	stopLoad := load(t, 30, old.writeObject)

	killServers := func() {
		m.c.Kill(0)
		m.source.Members[0].Kill()
	}
	startServers := func() {
		m.source.Start(0)
		m.c.Start(0)
		m.c.Until("the member serves", func(ctx context.Context) error {
			_, err := m.kv(m.source.Addrs[0]).Range(ctx, &etcdpb.RangeRequest{Key: []byte("/")})
			return err
		})
	}
	copying := func(keys int64) func(*sharddv1.FollowedImport) bool {
		return func(s *sharddv1.FollowedImport) bool { return s.Keys > keys && !s.Position.Copied }
	}
	following := func(revision int64) func(*sharddv1.FollowedImport) bool {
		return func(s *sharddv1.FollowedImport) bool { return s.Position.Copied && s.Position.Revision > revision }
	}
	follower := m.start("--follow")
	state := m.await(follower, "copying", copying(0))
	killServers()
	m.await(follower, "copying without a node and a member", copying(state.Keys+20_000))
	follower.Kill()
	startServers()
	m.c.SplitTables(t, "kube")

	follower = m.start("--follow")
	state = m.await(follower, "following", following(0))
	killServers()
	state = m.await(follower, "following without a node and a member", following(state.Position.Revision+200))
	follower.Kill()
	startServers()

	follower = m.start("--follow")
	m.await(follower, "following again", following(state.Position.Revision+200))
	early := m.start("--finish")
	if code, _ := early.Wait(harness.WaitTimeout); code == 0 || !strings.Contains(strings.Join(early.lines(), "\n"), "still being written") {
		t.Fatalf("a finish under load: exit code %d, %q", code, early.lines())
	}
	follower.Kill() // the first finisher shall have to catch up
	state = m.await(follower, "no longer following", following(0))
	old.apply(manifest("ConfigMap", "last", 0))
	t.Logf("the API server has accepted %d writes", stopLoad())
	want := summary(mustFetch[objectList](old, collection("ConfigMap")).Items)
	old.Kill()

	for _, step := range []struct {
		name  string
		holds func(*sharddv1.FollowedImport) bool
	}{
		{"catching up", following(state.Position.Revision)},
		{"storing leases", func(s *sharddv1.FollowedImport) bool { return s.Position.Finisher != 0 }},
		{"activating", func(s *sharddv1.FollowedImport) bool { return s.Ended }},
	} {
		finisher := m.start("--finish")
		m.await(finisher, step.name, step.holds)
		killServers()
		finisher.Kill()
		startServers()
	}
	m.wantSuccess(m.start("--finish"))
	if m.source.Compare("kube") == 0 {
		t.Error("Kubernetes has granted no lease")
	}

	moved := startAPIServer(t, m.c, "new-apiserver", urls("http", m.c.EtcdAddrs()), pki.Files{})
	moved.awaitReady()
	if got := summary(mustFetch[objectList](moved, collection("ConfigMap")).Items); len(want) == 0 || !slices.Equal(got, want) {
		t.Errorf("the moved API server has %q, want %q", got, want)
	}
	moved.apply(manifest("ConfigMap", "after-the-move", 0))
}

// The test measures the time from when the writers are told to stop until the keyspace has accepted a write.
func TestWritersStopBrieflyWhenAMillionKeysMove(t *testing.T) {
	need(t, "etcd")
	const keys, perSecond, limit = 1_000_000, 500, 5 * time.Second
	m := startMove(t, 1)
	m.source.Fill(keys)
	source, target, began := m.kv(m.source.Addrs[0]), m.kv(m.c.EtcdAddrs()[0]), time.Now()
	stopLoad := load(t, perSecond, func(ctx context.Context, n int) error {
		put := harness.Ballast(n * 7919 % keys)
		put.Value = harness.Ballast(n).Value
		_, err := source.Put(ctx, put)
		return err
	})
	follower := m.start("--follow")
	until := func(what string, holds func(*sharddv1.FollowedImport) bool) *sharddv1.FollowedImport {
		return m.await(follower, what, func(s *sharddv1.FollowedImport) bool {
			time.Sleep(pace) // the test must not take the CPU
			return holds(s)
		})
	}
	state := until("copied", func(s *sharddv1.FollowedImport) bool { return s.Position.Copied })
	t.Logf("the copy took %s", time.Since(began).Round(time.Second))
	until("followed", func(s *sharddv1.FollowedImport) bool {
		return s.Position.Revision > state.Position.Revision+10*perSecond && s.Position.IdleMs <= 1000 // it has found no slow writer
	})

	stopped := time.Now()
	writes := stopLoad()
	m.wantSuccess(m.start("--finish"))
	testutil.Result(target.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("first")}))(t)
	took := time.Since(stopped)
	t.Logf("after %.0f writes a second, the writers stopped for %s", float64(writes)/stopped.Sub(began).Seconds(), took.Round(10*time.Millisecond))
	t.Log(strings.Join(follower.lines(), "\n"))
	if took > limit {
		t.Errorf("the writers stopped for more than %s", limit)
	}
	m.wantSuccess(follower)
	testutil.Result(target.DeleteRange(t.Context(), &etcdpb.DeleteRangeRequest{Key: []byte("first")}))(t)
	m.source.Compare("kube")
}
