package programs

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/ctxutil"
)

// controlPlane is a Kubernetes control plane in the keyspace "kube". Each of its two API servers has a controller manager and a
// scheduler. All their timeouts are the defaults.
type controlPlane struct {
	t          *testing.T
	c          *secureCluster
	etcdctl    tool
	servers    []*apiServer
	components []*daemon

	mu struct {
		sync.Mutex
		scalings []time.Duration // how long each completed scaling has taken
	}
}

func TestAControlPlaneKeepsItsLeadersAndCachesThroughRestartsAndKills(t *testing.T) {
	need(t, "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "etcdctl")
	p := startControlPlane(t)
	elected := p.leaders()
	p.startWorkload()
	p.awaitScaling("before the faults")
	p.c.SplitKeyspace(p.c.db, "kube", 6)
	p.awaitCompaction()

	for i, n := range p.c.Nodes {
		code, err := n.Proc.Stop(harness.WaitTimeout)
		if err != nil || code != 0 {
			t.Fatalf("graceful stop of node %d: exit code %d, %v", i, code, err)
		}
		p.awaitScaling(fmt.Sprintf("while node %d is stopped", i))
		p.c.Start(i)
		p.c.WaitHealthy()
	}
	churn := p.c.StartChurn(p.c.db, "kube", calm)
	churn.During(func() { p.awaitScaling("while nodes are killed") })
	finish(t, p.c.Cluster, churn, "kube")
	p.awaitScaling("after the faults")

	p.checkLeaders(elected)
	for _, s := range p.servers {
		s.checkCaches()
	}
	p.checkNodes()
	scalings := p.scalings()
	slices.Sort(scalings)
	t.Logf("%d scalings: median %s, longest %s", len(scalings), scalings[len(scalings)/2], scalings[len(scalings)-1])
}

const kubeconfig = `
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: %q, certificate-authority: %q}}]
users: [{name: test, user: {token: %q}}]
`

func startControlPlane(t *testing.T) *controlPlane {
	t.Helper()
	c := startSecureCluster(t, slices.Repeat([]string{"kube"}, nodes)...)
	endpoints, own := urls("https", c.EtcdAddrs()), c.ca.Client("kube-apiserver")
	c.applyAccess(accessDocument, own)
	p := &controlPlane{t: t, c: c, etcdctl: secureEtcdctl(t, endpoints, own)}
	for i := range 2 {
		p.servers = append(p.servers,
			startAPIServer(t, c.Cluster, fmt.Sprint("kube-apiserver-", i), endpoints, own, "--etcd-compaction-interval", "20s"))
	}
	for _, s := range p.servers {
		s.awaitReady()
	}
	t.Log(p.servers[0].kubectl.run("version"))

	start := func(program string, server int, flags ...string) {
		name, s := fmt.Sprint(program, "-", server), p.servers[server]
		config := writeFile(t, filepath.Join(c.Dir, name+".yaml"), fmt.Sprintf(kubeconfig, s.url, s.caFile, adminToken))
		cmd := exec.Command(program, append(flags, "--kubeconfig", config, "--secure-port", "0")...)
		p.components = append(p.components, startDaemon(t, c.Cluster, name, cmd))
	}
	// The first two become the leaders. They use different API servers, so each pod has to pass through the watch caches of both.
	for i := range 2 {
		start("kube-controller-manager", i, "--flex-volume-plugin-dir", t.TempDir())
		start("kube-scheduler", 1-i)
		p.leaders()
	}
	return p
}

// election is the part of a Lease that changes with the leader.
type election struct {
	HolderIdentity, AcquireTime string
	LeaseTransitions            int
}

// leaders waits until the controller managers and the schedulers have held their elections.
func (p *controlPlane) leaders() (elected [2]election) {
	p.t.Helper()
	for i, name := range []string{"kube-controller-manager", "kube-scheduler"} {
		elected[i] = mustFetch[struct{ Spec election }](p.servers[i], "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/"+name).Spec
	}
	return elected
}

// checkLeaders requires that no Lease has changed hands. A leader that cannot renew its Lease also exits.
func (p *controlPlane) checkLeaders(elected [2]election) {
	p.t.Helper()
	p.mustRun()
	now := p.leaders()
	for i, e := range now {
		if e != elected[i] || e.HolderIdentity == "" || e.LeaseTransitions != 0 {
			p.t.Errorf("a Lease has changed from %+v to %+v", elected[i], e)
		}
	}
}

func (p *controlPlane) mustRun() {
	p.t.Helper()
	for _, s := range p.servers {
		s.mustRun()
	}
	for _, d := range p.components {
		d.mustRun()
	}
}

// checkNodes requires that the controller manager has seen the heartbeats of all nodes. It taints a node whose Lease is too old.
func (p *controlPlane) checkNodes() {
	p.t.Helper()
	p.servers[0].kubectl.expect(strings.Repeat("True,", kubeNodes), "get", "nodes", "-o",
		`jsonpath={range .items[*]}{.status.conditions[?(@.type=="Ready")].status}{.spec.taints},{end}`)
}

// awaitCompaction waits for the first compaction by an API server. After it, the watch of an idle resource can resume at another
// node only if the keyspace has kept it informed of the progress.
func (p *controlPlane) awaitCompaction() {
	p.t.Helper()
	until(p.t, "an API server compacts the keyspace", func() error {
		_, err := p.etcdctl.try("", "get", "/", "--rev", "1")
		if err == nil || !strings.Contains(err.Error(), "has been compacted") {
			return fmt.Errorf("a read at revision 1 returns %v", err)
		}
		return nil
	})
}

// startWorkload runs the simulated nodes, and scales a Deployment up and down, until the test ends.
func (p *controlPlane) startWorkload() {
	p.t.Helper()
	p.servers[0].apply(manifest("Namespace", "shop", 0))
	until(p.t, "register the nodes", func() error { return registerNodes(p.t.Context(), p.servers[0]) })
	p.repeat(2*time.Second, renewNodeLeases)
	p.repeat(pace, syncPods)

	replicas, other, began := 12, 3, time.Now()
	p.repeat(pace, func(ctx context.Context, s *apiServer) error {
		done, err := scale(ctx, s, replicas)
		if done {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.mu.scalings = append(p.mu.scalings, time.Since(began))
			replicas, other, began = other, replicas, time.Now()
		}
		return err
	})
}

// repeat calls step in the background, with each API server in turn. A fault may fail a step, so errors are only logged.
func (p *controlPlane) repeat(pause time.Duration, step func(context.Context, *apiServer) error) {
	ctx := p.t.Context()
	var running sync.WaitGroup
	p.t.Cleanup(running.Wait)
	running.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			if err := step(ctx, p.servers[i%len(p.servers)]); err != nil && ctx.Err() == nil {
				p.t.Logf("%s %.500v", time.Now().Format("15:04:05.000"), err)
			}
			ctxutil.Sleep(ctx, pause)
		}
	})
}

const (
	deploymentPath = "/apis/apps/v1/namespaces/shop/deployments/web"
	deployment     = `
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: %d
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: web}]}
`
)

// scale sets the size of the Deployment. It reports whether exactly that many pods exist, and the Deployment counts them as ready.
func scale(ctx context.Context, s *apiServer, replicas int) (done bool, err error) {
	if err := s.put(ctx, deploymentPath, fmt.Sprintf(deployment, replicas)); err != nil {
		return false, err
	}
	d, err := fetch[struct{ Status struct{ ReadyReplicas int } }](ctx, s, deploymentPath)
	if err != nil || d.Status.ReadyReplicas != replicas {
		return false, err
	}
	pods, err := fetch[podList](ctx, s, podsPath)
	return err == nil && len(pods.Items) == replicas, err
}

func (p *controlPlane) scalings() []time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.mu.scalings)
}

// awaitScaling waits until the Deployment has been scaled both up and down, not counting the scaling that is in flight.
func (p *controlPlane) awaitScaling(when string) {
	p.t.Helper()
	want := len(p.scalings()) + 3
	until(p.t, "the Deployment is scaled "+when, func() error {
		p.mustRun()
		if got := len(p.scalings()); got < want {
			return fmt.Errorf("%d of %d scalings are done", got, want)
		}
		return nil
	})
	p.t.Logf("%s scaled %s", time.Now().Format("15:04:05.000"), when)
}
