package programs

import (
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// The API server of the test keeps no watch cache for ConfigMaps, so their lists and watches go straight to the keyspace. Secrets
// are served from the cache, as they are by default. Most steps use both.
var kinds = []string{"ConfigMap", "Secret"}

func resource(kind string) string { return strings.ToLower(kind) + "s" }

func collection(kind string) string { return "/api/v1/namespaces/shop/" + resource(kind) }

// kubernetes is an API server that keeps its events in the keyspace "events" and all else in "kube", over mutual TLS.
type kubernetes struct {
	*apiServer
	t            *testing.T
	c            *harness.Cluster
	db           *client.DB
	churn        *harness.Churn
	main, events tool // etcdctl with the API server's certificate
}

// The parts of Kubernetes' JSON that the test reads.
type (
	object struct {
		Metadata struct {
			Name, ResourceVersion, Continue string
			RemainingItemCount              int
			Annotations                     struct{ N string }
		}
		Data map[string]string
	}
	objectList struct {
		object
		Items []object
	}
)

func TestKubernetesRunsOnTwoKeyspaces(t *testing.T) {
	need(t, "kube-apiserver", "kubectl", "etcdctl")
	k := startKubernetes(t)
	k.churn = k.c.StartChurn(k.db, "kube", calm)
	var oldRevision string
	for _, step := range []struct {
		name string
		run  func()
	}{
		{"create", func() { oldRevision = k.createObjects() }},
		{"paged list", k.listInPages},
		{"watch", k.watchUpdates},
		{"custom resources", k.useCustomResources},
		{"large Secret", k.storeLargeSecret},
		{"events", k.storeEvent},
		{"compaction", func() { k.awaitCompaction(oldRevision) }},
		{"restore", k.restore},
	} {
		t.Logf("%s step: %s", time.Now().Format("15:04:05.000"), step.name)
		step.run()
		k.mustRun()
	}
	finish(t, k.c, k.churn, "kube")
	k.c.MustCtl("keyspace", "check", "events")
	k.awaitReady()
}

const accessDocument = `
principals:
  - name: admin
    grants: [{admin: true}]
  - name: kube-apiserver
    grants:
      - {on: {prefix: _etcd/kube/}, may: [read, write]}
      - {on: {prefix: _etcd/events/}, may: [read, write]}
`

func startKubernetes(t *testing.T) *kubernetes {
	t.Helper()
	// Each keyspace is bound to the ports of two nodes, because the test cannot make host names resolve.
	c := startSecureCluster(t, "kube", "kube", "events", "events")
	k := &kubernetes{t: t, c: c.Cluster, db: c.db}
	endpoints, own := urls("https", c.EtcdAddrs()), c.ca.Client("kube-apiserver")
	c.applyAccess(accessDocument, own)
	k.main, k.events = secureEtcdctl(t, endpoints[:2], own), secureEtcdctl(t, endpoints[2:], own)
	secureEtcdctl(t, endpoints[:2], c.ca.Client("stranger")).refuse("permission denied", "get", "/")

	k.apiServer = startAPIServer(t, k.c, "kube-apiserver", endpoints[:2], own,
		"--etcd-servers-overrides", "/events#"+strings.Join(endpoints[2:], ";"),
		"--etcd-compaction-interval", "20s", "--watch-cache-sizes", "configmaps#0")
	k.awaitReady()
	t.Log(k.kubectl.run("version"))
	return k
}

func manifest(kind, name string, n int) string {
	return fmt.Sprintf(`{"apiVersion": "v1", "kind": %q, "metadata": {"name": %q, "annotations": {"n": "%d"}}}`, kind, name, n)
}

func (k *kubernetes) list(kind, query string) objectList {
	k.t.Helper()
	return decode[objectList](k.t, k.kubectl.run("get", "--raw", collection(kind)+"?"+query))
}

// summary returns the name and the resource version of each object.
func summary(items []object) (out []string) {
	for _, o := range items {
		out = append(out, o.Metadata.Name+"@"+o.Metadata.ResourceVersion)
	}
	return out
}

const objectsPerKind = 100

// createObjects returns the revision after the last creation.
func (k *kubernetes) createObjects() string {
	k.apply(manifest("Namespace", "shop", 0))
	for _, kind := range kinds {
		var manifests []string
		for i := range objectsPerKind {
			manifests = append(manifests, manifest(kind, fmt.Sprintf("item-%03d", i), 0))
		}
		for batch := range slices.Chunk(manifests, 10) { // a fault makes kubectl repeat the whole batch
			k.apply(batch...)
		}
		if got := strings.Fields(k.kubectl.run("get", resource(kind), "--chunk-size", "7", "-o", "name")); len(got) != objectsPerKind {
			k.t.Fatalf("kubectl lists %d %s, want %d", len(got), resource(kind), objectsPerKind)
		}
	}
	return k.list("ConfigMap", "limit=1").Metadata.ResourceVersion
}

// listInPages changes objects between the pages. The pages must still show the objects as they were at the first page.
func (k *kubernetes) listInPages() {
	for _, kind := range kinds {
		want := k.list(kind, "").Items
		page := k.list(kind, "limit=30")
		got := page.Items
		for page.Metadata.Continue != "" {
			if left := page.Metadata.RemainingItemCount; left != len(want)-len(got) {
				k.t.Fatalf("after %d of %d %s, %d are said to remain", len(got), len(want), resource(kind), left)
			}
			next := want[len(got)].Metadata.Name
			k.apply(manifest(kind, next+"-new", 0), manifest(kind, want[len(got)+1].Metadata.Name, 1))
			k.kubectl.run("delete", resource(kind), next, "--ignore-not-found", "--wait=false")
			page = k.list(kind, "limit=30&continue="+page.Metadata.Continue)
			got = append(got, page.Items...)
		}
		if !slices.Equal(summary(got), summary(want)) {
			k.t.Fatalf("the pages of %s hold\n%s\nwant\n%s", resource(kind), summary(got), summary(want))
		}
	}
}

// watchUpdates requires that one watch for each kind sees every update once and in order, and never has to be started again.
func (k *kubernetes) watchUpdates() {
	var watches []*daemon
	for _, kind := range kinds {
		from := k.list(kind, "limit=1").Metadata.ResourceVersion
		cmd := k.kubectl.command("get", "--raw", collection(kind)+"?watch=true&resourceVersion="+from)
		watches = append(watches, startDaemon(k.t, k.c, "watch-"+resource(kind)+"-"+from, cmd))
	}
	var want []string
	k.churn.During(func() {
		var manifests []string
		n := len(want)
		for _, kind := range kinds {
			manifests = append(manifests, manifest(kind, "watched", n))
		}
		k.apply(manifests...)
		want = append(want, fmt.Sprint("MODIFIED watched ", n))
		time.Sleep(pace)
	})
	want[0] = "ADDED watched 0"
	for _, kind := range kinds {
		k.kubectl.run("delete", resource(kind), "watched", "--ignore-not-found", "--wait=false")
	}
	want = append(want, fmt.Sprint("DELETED watched ", len(want)-1))

	for _, watch := range watches {
		until(k.t, watch.Name+" catches up", func() error {
			if watch.mustRun(); len(watch.lines()) < len(want) {
				return fmt.Errorf("it has %d of %d events", len(watch.lines()), len(want))
			}
			return nil
		})
		var got []string
		for _, line := range watch.lines() {
			e := decode[struct {
				Type   string
				Object object
			}](k.t, line)
			got = append(got, strings.Join([]string{e.Type, e.Object.Metadata.Name, e.Object.Metadata.Annotations.N}, " "))
		}
		if !slices.Equal(got, want) {
			k.t.Fatalf("%s has seen\n%q\nwant\n%q", watch.Name, got, want)
		}
		watch.Kill()
	}
	k.t.Logf("each watch has seen %d events", len(want))
}

const widgetDefinition = `
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}
`

func widget(name string, size int) string {
	return fmt.Sprintf(`{"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": %q}, "size": %d}`, name, size)
}

const widgetSizes = "jsonpath={range .items[*]}{.metadata.name}={.size} {end}"

func (k *kubernetes) useCustomResources() {
	k.apply(widgetDefinition)
	until(k.t, "the API server serves widgets", func() error {
		_, err := k.kubectl.try("", "get", "widgets")
		return err
	})
	k.apply(widget("a", 1), widget("b", 2), widget("c", 3))
	k.apply(widget("b", 20))
	k.kubectl.run("delete", "widget", "c", "--ignore-not-found")
	k.kubectl.expect("a=1 b=20", "get", "widgets", "-o", widgetSizes)
}

// largeValue returns the most data that a Secret may hold, in base64. With its metadata, such a Secret is larger than a row of
// Shardd may be.
func largeValue(seed byte) string {
	data := make([]byte, 1<<20)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(data) // never fails
	return base64.StdEncoding.EncodeToString(data)
}

func (k *kubernetes) storeLargeSecret() {
	for seed := range byte(2) {
		k.apply(fmt.Sprintf(`{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "large"}, "data": {"v": %q}}`, largeValue(seed)))
		k.kubectl.expect(largeValue(seed), "get", "secret", "large", "-o", "jsonpath={.data.v}")
	}
	if stored := ask(k.main, "get", "/registry/secrets/shop/large").Kvs; len(stored) != 1 || len(stored[0].Value) <= base.MaxValueSize {
		k.t.Fatalf("the keyspace holds the Secret as %s", stored)
	}
}

func (k *kubernetes) storeEvent() {
	k.apply(`{"apiVersion": "v1", "kind": "Event", "metadata": {"name": "opened"}, "message": "The shop is open",
		"involvedObject": {"kind": "ConfigMap", "namespace": "shop", "name": "item-000"}}`)
	k.kubectl.expect("The shop is open", "get", "event", "opened", "-o", "jsonpath={.message}")
	if stored := ask(k.events, "get", "/registry/events/shop/opened").Kvs; len(stored) != 1 || stored[0].Lease == 0 {
		k.t.Fatalf("the keyspace for events holds %s, want one key with a lease", stored)
	}
	k.main.expect("", "get", "/registry/events/", "--prefix", "--keys-only")
	k.events.expect("", "get", "/registry/secrets/", "--prefix", "--keys-only")
}

// awaitCompaction waits for the API server's own compactor, which has to work in both keyspaces.
func (k *kubernetes) awaitCompaction(old string) {
	until(k.t, "the API server compacts both keyspaces", func() error {
		_, err := k.kubectl.try("", "get", "--raw", collection("ConfigMap")+"?resourceVersionMatch=Exact&resourceVersion="+old)
		if err == nil || !strings.Contains(err.Error(), "too old") {
			return fmt.Errorf("a list at revision %s returns %v", old, err)
		}
		if _, err = k.events.try("", "get", "/", "--rev", "1"); err == nil || !strings.Contains(err.Error(), "has been compacted") {
			return fmt.Errorf("a read of the events at revision 1 returns %v", err)
		}
		return nil
	})
}

// restore takes the keyspace back to a backup, under the running API server.
func (k *kubernetes) restore() {
	saved := map[string][]string{}
	for _, kind := range kinds {
		saved[kind] = summary(k.list(kind, "").Items)
	}
	k.c.MustCtl("backup", "create", "nightly", "--keyspace", "kube")
	for _, kind := range kinds {
		k.apply(manifest(kind, "after-the-backup", 0), manifest(kind, "item-001", 7))
		k.kubectl.run("delete", resource(kind), "item-002", "--ignore-not-found")
	}
	k.apply(widget("a", 100))
	lost := k.list("Secret", "limit=1").Metadata.ResourceVersion
	watch := startDaemon(k.t, k.c, "watch-restore",
		k.kubectl.command("get", "--raw", collection("Secret")+"?watch=true&resourceVersion="+lost))

	// The faults need a keyspace to split, so they pause while there is none.
	finish(k.t, k.c, k.churn, "kube")
	k.c.MustCtl("keyspace", "delete", "kube", "--yes")
	if out, err := k.kubectl.try("", "get", "configmaps", "--request-timeout", "3s"); err == nil {
		k.t.Fatalf("without its keyspace, the API server lists %q", out)
	}
	k.c.MustCtl("backup", "restore", "nightly", "--keyspace", "kube")
	k.churn = k.c.StartChurn(k.db, "kube", calm)

	// The resource version 0 asks for whatever the watch cache holds.
	for _, query := range []string{"", "resourceVersion=0"} {
		for _, kind := range kinds {
			until(k.t, "the API server shows the restored "+resource(kind), func() error {
				out, err := k.kubectl.try("", "get", "--raw", collection(kind)+"?"+query)
				if err != nil {
					return err
				}
				if got := summary(decode[objectList](k.t, out).Items); !slices.Equal(got, saved[kind]) {
					return fmt.Errorf("with %q it lists\n%s\nwant\n%s", query, got, saved[kind])
				}
				return nil
			})
		}
	}
	if _, err := watch.Wait(harness.WaitTimeout); err != nil {
		k.t.Fatalf("a watch from before the restore was not ended, so its client would not list again: %v", err)
	}
	k.kubectl.expect("a=1 b=20", "get", "widgets", "-o", widgetSizes)
	k.kubectl.expect(largeValue(1), "get", "secret", "large", "-o", "jsonpath={.data.v}")
	k.kubectl.expect("The shop is open", "get", "event", "opened", "-o", "jsonpath={.message}")

	before, err := strconv.ParseInt(lost, 10, 64)
	testutil.Must(k.t, err)
	if now := ask(k.main, "get", "/").Header.Revision; now <= before {
		k.t.Fatalf("the restore has taken the revision from %d back to %d", before, now)
	}
	k.watchUpdates()
}
