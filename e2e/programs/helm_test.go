package programs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

// helmRelease is the chart, installed as "shardd" in a Kubernetes whose pods a podRunner runs.
type helmRelease struct {
	*podRunner
	t     *testing.T
	helm  tool
	chart string
}

const (
	todaysImage = "shardd:0.0.0-dev"
	mostPods    = 6
)

// startHelm starts a control plane. images are those beside today's.
func startHelm(t *testing.T, images func() map[string]harness.Binaries) *helmRelease {
	t.Helper()
	programs := []string{"helm", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl"}
	for _, name := range programs {
		if _, err := exec.LookPath(name); err != nil {
			t.Skipf("%s is not on PATH", name)
		}
	}
	need(t, programs...)
	r := &podRunner{images: images(), pods: map[string]*startedPod{}}
	r.issuer.Store(pkitest.NewForAnyCluster(t))
	r.hold()
	r.images[todaysImage] = harness.Built()

	c := startSecureCluster(t, "kube")
	s := startAPIServer(t, c.Cluster, "kube-apiserver", urls("https", c.EtcdAddrs()), c.ca.Client("admin"))
	s.awaitReady()
	config := writeFile(t, filepath.Join(c.Dir, "kubeconfig"), fmt.Sprintf(kubeconfig, s.url, s.caFile, adminToken))
	flags := []string{"--kubeconfig", config, "--secure-port", "0", "--leader-elect=false"}
	startDaemon(t, c.Cluster, "kube-scheduler", exec.Command("kube-scheduler", flags...))
	startDaemon(t, c.Cluster, "kube-controller-manager", exec.Command("kube-controller-manager",
		append(flags, "--flex-volume-plugin-dir", t.TempDir(), "--pvclaimbinder-sync-period", "1s")...))
	s.apply(manifest("Namespace", "shop", 0))
	testutil.Must(t, registerNodes(t.Context(), s))

	ports := harness.FreePorts(t, 2*mostPods)
	r.s, r.dir, r.grpc, r.http = s, c.Dir, ports[:mostPods], ports[mostPods:]
	var loops sync.WaitGroup
	repeat := func(pause time.Duration, f func(context.Context) error) {
		loops.Go(func() {
			for ctx := t.Context(); ctxutil.Sleep(ctx, pause); {
				if err := f(ctx); err != nil && ctx.Err() == nil {
					t.Logf("will retry: %v", err)
				}
			}
		})
	}
	repeat(pace, r.sync)
	repeat(10*time.Second, func(ctx context.Context) error { return renewNodeLeases(ctx, s) })
	t.Cleanup(func() {
		loops.Wait()
		r.kill()
	})
	return &helmRelease{podRunner: r, t: t, chart: quickChart(t),
		helm: tool{t: t, name: "helm", flags: []string{"--kubeconfig", config, "--namespace", "shop"}}}
}

// quickChart returns a copy of the chart whose StatefulSet does not pause between two pods.
func quickChart(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	testutil.Must(t, os.CopyFS(dir, os.DirFS("../../tools/release/chart")))
	path := filepath.Join(dir, "templates", "statefulset.yaml")
	writeFile(t, path, strings.Replace(string(testutil.Result(os.ReadFile(path))(t)), "minReadySeconds: 10", "minReadySeconds: 0", 1))
	return dir
}

// try installs or upgrades the release, with these values beside the earlier ones.
func (h *helmRelease) try(values string, flags ...string) error {
	h.t.Logf("%s values: %s %s", time.Now().Format("15:04:05.000"), values, flags)
	_, err := h.helm.try(values, append([]string{"upgrade", "shardd", h.chart, "--install", "--reuse-values", "--timeout=2m", "--values=-",
		"--history-max=0", "--set=settings.memtable=16MiB,settings.cache=32MiB"}, flags...)...)
	return err
}

func (h *helmRelease) set(values string, flags ...string) {
	h.t.Helper()
	testutil.Must(h.t, h.try(values, flags...))
}

func (h *helmRelease) tryRollback(revision int, flags ...string) error {
	h.t.Logf("%s rollback to revision %d %s", time.Now().Format("15:04:05.000"), revision, flags)
	_, err := h.helm.try("", append([]string{"rollback", "shardd", fmt.Sprint(revision), "--timeout=2m", "--history-max=0"}, flags...)...)
	return err
}

func (h *helmRelease) rollback(revision int, flags ...string) {
	h.t.Helper()
	testutil.Must(h.t, h.tryRollback(revision, flags...))
}

// fails checks that Helm has failed for a reason.
func (h *helmRelease) fails(err error, reason string) {
	h.t.Helper()
	if err == nil || !strings.Contains(err.Error(), reason) {
		h.t.Fatalf("Helm ends with %v, want an error with %q", err, reason)
	}
}

// hookSays waits until a hook has printed a text.
func (h *helmRelease) hookSays(text string) {
	h.t.Helper()
	until(h.t, "a hook says "+text, func() error {
		logs, err := filepath.Glob(filepath.Join(h.dir, "shardd-shrink-*.log"))
		if !slices.ContainsFunc(logs, func(log string) bool { return strings.Contains(harness.Tail(log, 10), text) }) {
			return errors.Join(err, fmt.Errorf("it is not in %q", logs))
		}
		return nil
	})
}

func (h *helmRelease) expectClaims(count int) {
	h.t.Helper()
	var names []string
	for i := range count {
		names = append(names, fmt.Sprint("data-shardd-", i))
	}
	h.s.kubectl.expect(strings.Join(names, " "), "get", "pvc", "-o", "jsonpath={.items[*].metadata.name}")
}

// exec runs shardctl as `kubectl exec shardd-0` would.
func (h *helmRelease) exec(args ...string) (string, error) {
	p, err := fetch[pod](h.t.Context(), h.s, podsPath+"/shardd-0")
	if err != nil {
		return "", err
	}
	c := p.Spec.Containers[0]
	c.Command, c.Args = []string{"shardctl"}, append(args, "--endpoints=shardd-0.shardd:7400")
	cmd, err := h.command(h.t.Context(), p, c)
	if err != nil {
		return "", err
	}
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("shardctl %s: %w: %s", args, err, out)
	}
	return strings.TrimSpace(string(out)), err
}

func (h *helmRelease) ctl(args ...string) string {
	h.t.Helper()
	return testutil.Result(h.exec(args...))(h.t)
}

// await waits until the StatefulSet has finished its work, its pods run these images, and the cluster is healthy.
func (h *helmRelease) await(images ...string) {
	h.t.Helper()
	h.awaitSet(images...)
	until(h.t, "the cluster is healthy", func() error {
		_, err := h.exec("health")
		return err
	})
}

func (h *helmRelease) awaitSet(images ...string) {
	h.t.Helper()
	until(h.t, fmt.Sprint("the pods run ", images), func() error {
		set, err := fetch[struct {
			Metadata struct{ Generation int }
			Spec     struct {
				UpdateStrategy struct{ RollingUpdate struct{ Partition int } }
			}
			Status struct{ ObservedGeneration, ReadyReplicas, UpdatedReplicas int }
		}](h.t.Context(), h.s, "/apis/apps/v1/namespaces/shop/statefulsets/shardd")
		pods, failed := fetch[podList](h.t.Context(), h.s, podsPath+"?labelSelector=app.kubernetes.io/name=shardd")
		var got []string
		for _, p := range pods.Items {
			got = append(got, p.Spec.Containers[0].Image+p.Metadata.DeletionTimestamp)
		}
		isUpdated := set.Status.ObservedGeneration == set.Metadata.Generation &&
			set.Status.UpdatedReplicas >= len(images)-set.Spec.UpdateStrategy.RollingUpdate.Partition
		if !isUpdated || set.Status.ReadyReplicas != len(images) || !slices.Equal(got, images) {
			return errors.Join(err, failed, fmt.Errorf("the set is %+v, with %v", set, got))
		}
		return errors.Join(err, failed)
	})
}

func (h *helmRelease) awaitPods(n int) {
	h.t.Helper()
	h.await(slices.Repeat([]string{todaysImage}, n)...)
}

type listedNode struct{ Name, Commission string }

// expectMembers compares the names of the nodes that are not removed. One that is out of commission has that after its name.
func (h *helmRelease) expectMembers(want string) {
	h.t.Helper()
	var got []string
	for _, n := range decode[[]listedNode](h.t, h.ctl("nodes", "list", "-o", "json")) {
		if n.Commission != "removed" {
			got = append(got, n.Name+strings.TrimSuffix(n.Commission, "none"))
		}
	}
	slices.Sort(got)
	if strings.Join(got, " ") != want {
		h.t.Fatalf("the members are %q, want %s", got, want)
	}
}

func (h *helmRelease) writeRows() {
	h.t.Helper()
	h.ctl("put", "a", "1")
	h.ctl("put", "z", "2")
}

func (h *helmRelease) checkRows() {
	h.t.Helper()
	if got := h.ctl("get", "a") + h.ctl("get", "z"); got != "12" {
		h.t.Fatalf("the rows have %q", got)
	}
}

// vacate moves all replicas off some pods, so that the last pods have replicas.
func (h *helmRelease) vacate(pods ...string) {
	h.t.Helper()
	for _, name := range pods {
		h.ctl("nodes", "drain", name, "--replicas", "--wait")
	}
	for _, name := range pods {
		h.ctl("nodes", "undrain", name)
	}
}

func noOtherImages() map[string]harness.Binaries { return map[string]harness.Binaries{} }

func TestHelmEmptiesNodesBeforeItLowersReplicas(t *testing.T) {
	h := startHelm(t, noOtherImages)
	h.set(`{replicas: 3, settings: {tls-mode: "off"}}`)
	h.awaitPods(3)
	h.writeRows()
	h.ctl("shards", "split", "--at", "m", "--wait")
	h.set(`replicas: 5`)
	h.awaitPods(5)
	h.vacate("shardd-1")

	// Two of the nodes can be emptied, but not the third.
	h.fails(h.try(`replicas: 2`), "pre-upgrade hooks failed")
	h.hookSays("wants 3 replicas")
	h.awaitPods(5)
	h.expectMembers("shardd-0 shardd-1 shardd-2 shardd-3 shardd-4")

	h.set(`replicas: 3`)
	h.awaitPods(3)
	h.expectMembers("shardd-0 shardd-1 shardd-2")
	h.expectClaims(3)

	h.set(`replicas: 4`)
	h.awaitPods(4)
	h.expectMembers("shardd-0 shardd-1 shardd-2 shardd-3")
	h.checkRows()
}

func TestAPodWithAReplacedVolumeJoinsUnderTLS(t *testing.T) {
	h := startHelm(t, noOtherImages)
	h.set(fmt.Sprintf(`tls: {issuer: ca, clusterID: %q}`, h.issuer.Load().Cluster))
	h.awaitPods(3)
	h.writeRows()
	first := filepath.Join(h.dir, mustFetch[pod](h.s, podsPath+"/shardd-2").Metadata.UID)
	useFirstKey := func() error {
		_, err := h.exec("get", "a", "--tls-cert", filepath.Join(first, "tls.crt"), "--tls-key", filepath.Join(first, "tls.key"), "--timeout=2s")
		return err
	}

	h.s.kubectl.run("delete", "pvc", "data-shardd-2", "--wait=false")
	h.s.kubectl.run("delete", "pod", "shardd-2")
	h.awaitPods(3)
	h.expectMembers("shardd-0 shardd-1 shardd-2")
	if list := h.ctl("nodes", "list"); !strings.Contains(list, "n1003") {
		t.Fatalf("the new node is not n1003:\n%s", list)
	}

	testutil.Must(t, useFirstKey())
	h.ctl("nodes", "remove", "n3", "--dead", "--yes")
	if err := useFirstKey(); err == nil || !strings.Contains(err.Error(), "removed") {
		t.Fatalf("the key of the removed node gets %v", err)
	}
	h.awaitPods(3)

	// The name of a pod can be used again after its node was removed.
	for _, replicas := range []int{4, 3, 4} {
		time.Sleep(time.Second) // certificates tell their time in seconds
		h.set(fmt.Sprint("replicas: ", replicas))
		h.awaitPods(replicas)
	}
	h.checkRows()
}

func TestHelmUpgradesOnePodFirstAndRollsBack(t *testing.T) {
	const old, today = "shardd:0.7.0", todaysImage
	h := startHelm(t, func() map[string]harness.Binaries {
		return map[string]harness.Binaries{old: harness.Release(t, harness.Releases(t)[0])}
	})
	type versions struct{ Version, Accepted, Next int }
	status := func() versions { return decode[versions](t, h.ctl("upgrade", "status", "-o", "json")) }

	// Without the hold, this variable has an upgrade finalized at once.
	h.set(`{image: {tag: 0.7.0}, settings: {tls-mode: "off"}, extraEnv: [{name: SHARDD_UPGRADE_SETTLE, value: "0"}]}`)
	h.await(old, old, old)
	h.writeRows()
	before, latest := status().Version, int(clusterversion.Latest) // equal if this release has no new formats

	h.set(`{image: {tag: 0.0.0-dev}, upgrade: {canary: true, hold: true}}`)
	h.await(old, old, today)
	h.s.kubectl.run("delete", "pod", "shardd-1")
	h.await(old, old, today)

	h.set(`upgrade: {canary: false}`)
	h.await(today, today, today)
	until(t, "all nodes support the next version", func() error {
		if v := status(); before < latest && v.Next != latest {
			return fmt.Errorf("the versions are %+v", v)
		}
		return nil
	})
	time.Sleep(5 * time.Second) // several reports of each node
	if v := status(); v.Accepted != before {
		t.Fatalf("the upgrade was not held: %+v", v)
	}
	h.rollback(1)
	h.await(old, old, old)
	h.checkRows()

	h.set(`image: {tag: 0.0.0-dev}`)
	h.await(today, today, today)
	until(t, "an upgrade without the hold is finalized", func() error {
		if v := status(); v.Version != latest {
			return fmt.Errorf("the versions are %+v", v)
		}
		return nil
	})
}

const certManagerType = `{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "%[2]s.cert-manager.io"},
	"spec": {"group": "cert-manager.io", "scope": "Namespaced", "names": {"kind": %[1]q, "plural": %[2]q}, "versions": [{"name": "v1",
	"served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}`

// rootIssuer is a CA issuer with a root that cert-manager has created with its defaults.
const rootIssuer = `
{"apiVersion": "cert-manager.io/v1", "kind": "Issuer", "metadata": {"name": "ca"}, "spec": {"ca": {"secretName": "root-key"}}}
{"apiVersion": "cert-manager.io/v1", "kind": "Certificate", "metadata": {"name": "root"}, "spec": {"isCA": true, "secretName": "root-key"}}
{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "root-key", "annotations": {"cert-manager.io/certificate-name": "root"}},
	"data": {"ca.crt": "QQ==", "tls.crt": "QQ=="}}`

func TestTheClusterOutlastsACAWithANewKey(t *testing.T) {
	h := startHelm(t, noOtherImages)
	h.s.apply(fmt.Sprintf(certManagerType, "Issuer", "issuers"), fmt.Sprintf(certManagerType, "Certificate", "certificates"))
	h.s.kubectl.run("wait", "--for=condition=Established", "crd", "--all")
	h.s.apply(rootIssuer)
	trust := func(cas ...*pkitest.CA) {
		var text []byte
		for _, ca := range cas {
			text = append(text, ca.Pair.CertPEM()...)
		}
		h.s.apply(fmt.Sprintf(`{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "trusted"}, "data": {"ca.crt": %q}}`, text))
		testutil.Result(h.project(t.Context(), "trusted"))(t)
	}
	restart := func(pod string) {
		h.s.kubectl.run("delete", "pod", pod)
		h.awaitPods(3)
		h.checkRows()
	}
	old, next := h.issuer.Load(), pkitest.NewForAnyCluster(t)

	h.fails(h.try(fmt.Sprintf(`tls: {issuer: ca, clusterID: %q}`, old.Cluster)), "renew the CA root with a new key")
	trust(old)
	h.set(fmt.Sprintf(`tls: {issuer: ca, clusterID: %q, caBundle: trusted}`, old.Cluster))
	h.awaitPods(3)
	h.writeRows()

	h.issuer.Store(next)
	trust(old, next)
	restart("shardd-2")
	h.rollback(1) // its hook has a certificate of the new CA, and two nodes have one of the old
	h.ctl("put", "a", "1")
	restart("shardd-1")
	restart("shardd-0")
	trust(next)
	restart("shardd-2")
}
