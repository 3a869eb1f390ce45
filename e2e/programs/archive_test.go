package programs

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
)

// The API server and the controller manager keep running while their keyspace is replaced from an archive in S3.
func TestKubernetesGetsADeletedNamespaceBackFromTheArchive(t *testing.T) {
	need(t, "kube-apiserver", "kube-controller-manager", "kubectl", "etcdctl", "minio")
	bucket, flags := harness.StartMinIO(t)
	c := startSecureClusterWith(t, flags, "kube", "kube", "kube")
	own := c.ca.Client("kube-apiserver")
	c.applyAccess(accessDocument, own)
	c.MustCtl("backup", "schedule", "set", "prod", bucket, "--continuous")
	k := &kubernetes{t: t, apiServer: startAPIServer(t, c.Cluster, "kube-apiserver", urls("https", c.EtcdAddrs()), own)}
	k.main = secureEtcdctl(t, urls("https", c.EtcdAddrs()), own)
	k.awaitReady()
	c.AwaitRestorePoint(time.Time{}) // so the namespace is only in the archive, and in no backup

	items := func(query string) (all []string) {
		for _, kind := range kinds {
			all = append(all, summary(k.list(kind, query).Items)...)
		}
		return slices.DeleteFunc(all, func(name string) bool { return !strings.HasPrefix(name, "item-") }) // the controllers add their own
	}
	k.createObjects()
	k.storeLargeSecret()
	config := writeFile(t, filepath.Join(c.Dir, "kubeconfig.yaml"), fmt.Sprintf(kubeconfig, k.url, k.caFile, adminToken))
	controllers := startDaemon(t, c.Cluster, "kube-controller-manager", exec.Command("kube-controller-manager",
		"--kubeconfig", config, "--secure-port", "0", "--flex-volume-plugin-dir", t.TempDir()))
	saved := items("")
	point := c.AwaitRestorePoint(c.AwaitRestorePoint(time.Now())) // the first may have its cut before the last write
	at := point.Truncate(time.Second).Add(time.Second)
	time.Sleep(time.Until(at))

	k.apply(manifest("Namespace", "later", 0))
	k.kubectl.run("delete", "namespace", "shop") // it waits until the controller manager has deleted all objects
	if left := items(""); len(left) > 0 {
		t.Fatalf("the deleted namespace still has %s", left)
	}
	c.AwaitRestorePoint(time.Now())
	t.Log(c.MustCtl("backup", "list", bucket))
	t.Log(c.MustCtl("backup", "restore", bucket, "--at", at.UTC().Format(time.RFC3339), "--keyspace", "kube", "--replace-keyspaces"))

	// The resource version 0 asks for whatever the watch cache holds.
	for _, query := range []string{"", "resourceVersion=0"} {
		until(t, "the API server shows the restored objects", func() error {
			for _, kind := range kinds { // a cache that is being filled again rejects lists
				if _, err := k.kubectl.try("", "get", "--raw", collection(kind)+"?"+query); err != nil {
					return err
				}
			}
			if got := items(query); !slices.Equal(got, saved) {
				return fmt.Errorf("with %q it lists\n%s\nwant\n%s", query, got, saved)
			}
			return nil
		})
	}
	k.kubectl.expect("Active", "get", "namespace", "shop", "-o", "jsonpath={.status.phase}")
	k.kubectl.expect(largeValue(1), "get", "secret", "large", "-o", "jsonpath={.data.v}")
	k.kubectl.refuse("not found", "get", "namespace", "later")

	// The controller manager gives each new namespace a service account.
	k.apply(manifest("Namespace", "after-the-restore", 0))
	until(t, "the controller manager works", func() error {
		controllers.mustRun()
		_, err := k.kubectl.try("", "get", "--raw", "/api/v1/namespaces/after-the-restore/serviceaccounts/default")
		return err
	})
	if got := items(""); !slices.Equal(got, saved) {
		t.Fatalf("once the controllers work again, the namespace has\n%s\nwant\n%s", got, saved)
	}
	c.MustCtl("keyspace", "check", "kube")
	c.AwaitRestorePoint(time.Now())
	t.Log(c.MustCtl("backup", "verify", bucket))
}
