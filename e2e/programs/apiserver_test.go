package programs

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

// adminToken gives its bearer every right at an API server.
const adminToken = "secret"

// apiServer is a kube-apiserver with its clients. The namespace of kubectl is "shop".
type apiServer struct {
	*daemon
	url, caFile string
	kubectl     tool
	http        *http.Client
}

// startAPIServer starts an API server that presents the certificate own to the etcd endpoints. It does not wait for it.
func startAPIServer(t *testing.T, c *harness.Cluster, name string, endpoints []string, own pki.Files, flags ...string) *apiServer {
	t.Helper()
	// Any key and any certificate for 127.0.0.1 serve for Kubernetes' own TLS and tokens.
	ca := pkitest.New(t, base.ClusterID{})
	serving, addr := ca.Node(1, "127.0.0.1"), harness.FreePorts(t, 1)[0]
	s := &apiServer{url: "https://" + addr, caFile: ca.File}
	tokens := writeFile(t, filepath.Join(c.Dir, name+"-tokens.csv"), adminToken+",admin,1,system:masters\n")
	s.daemon = startDaemon(t, c, name, exec.Command("kube-apiserver", append([]string{
		"--etcd-servers", strings.Join(endpoints, ","), "--etcd-cafile", own.CA, "--etcd-certfile", own.Cert, "--etcd-keyfile", own.Key,
		"--bind-address", "127.0.0.1", "--advertise-address", "127.0.0.1", "--secure-port", port(addr), "--endpoint-reconciler-type", "none",
		"--tls-cert-file", serving.Cert, "--tls-private-key-file", serving.Key,
		"--service-account-key-file", serving.Cert, "--service-account-signing-key-file", serving.Key,
		"--service-account-issuer", s.url, "--service-cluster-ip-range", "10.0.0.0/24", "--authorization-mode", "RBAC",
		"--token-auth-file", tokens}, flags...)...))

	t.Setenv("HOME", c.Dir) // kubectl must not read the user's configuration
	s.kubectl = tool{t, "kubectl", []string{"--server", s.url, "--certificate-authority", s.caFile, "--token", adminToken,
		"--namespace", "shop"}, regexp.MustCompile(etcdTransient.String() + `|\(Timeout\)|\(TooManyRequests\)`)}
	roots := x509.NewCertPool()
	roots.AddCert(ca.Pair.Cert)
	s.http = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	t.Cleanup(s.http.CloseIdleConnections)
	return s
}

func (s *apiServer) awaitReady() {
	s.t.Helper()
	until(s.t, s.Name+" is ready", func() error {
		s.mustRun()
		_, err := s.request(s.t.Context(), http.MethodGet, "/readyz", "", "")
		return err
	})
}

// apply creates or updates objects. Several manifests must be JSON. Unlike `kubectl create`, it may be repeated.
func (s *apiServer) apply(manifests ...string) {
	s.t.Helper()
	s.kubectl.pipe(strings.Join(manifests, "\n"), "apply", "--server-side", "--validate=false", "-f", "-")
}

// request sends one request. It is for loops, which would spend most of the CPU on starting kubectl.
func (s *apiServer) request(ctx context.Context, method, path, contentType, body string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, s.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Authorization", "Bearer "+adminToken)
	req.Header.Set("Content-Type", contentType)
	resp, err := s.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode >= http.StatusMultipleChoices {
		err = fmt.Errorf("%s %s at %s: %s: %.400s", method, path, s.Name, resp.Status, text)
	}
	return text, err
}

// put creates or updates the object at a path, with a server-side apply.
func (s *apiServer) put(ctx context.Context, path, manifest string) error {
	_, err := s.request(ctx, http.MethodPatch, path+"?fieldManager=test&force=true", "application/apply-patch+yaml", manifest)
	return err
}

// fetch reads the object or the list at a path.
func fetch[T any](ctx context.Context, s *apiServer, path string) (v T, err error) {
	text, err := s.request(ctx, http.MethodGet, path, "", "")
	if err == nil {
		err = json.Unmarshal(text, &v)
	}
	return v, err
}

// mustFetch repeats fetch until it succeeds.
func mustFetch[T any](s *apiServer, path string) (v T) {
	s.t.Helper()
	until(s.t, "read "+path, func() (err error) {
		v, err = fetch[T](s.t.Context(), s, path)
		return err
	})
	return v
}

var cacheInitializations = regexp.MustCompile(`(?m)^apiserver_watch_cache_initializations_total(\{.*\}) (\d+)$`)

// checkCaches requires that the API server still runs, and has filled each watch cache only once. It fills a cache again whenever the
// cache's watch on the keyspace fails, and then ends the watches of its own clients.
func (s *apiServer) checkCaches() {
	s.t.Helper()
	s.awaitReady()
	metrics, err := s.request(s.t.Context(), http.MethodGet, "/metrics", "", "")
	testutil.Must(s.t, err)
	caches := cacheInitializations.FindAllStringSubmatch(string(metrics), -1)
	if len(caches) == 0 {
		s.t.Fatalf("the metrics of %s show no watch cache", s.Name)
	}
	for _, match := range caches {
		labels, fills, allowed := match[1], testutil.Result(strconv.Atoi(match[2]))(s.t), 1
		if strings.Contains(labels, `"serviceaccounts"`) {
			allowed = 2 // the API server builds this storage twice when it starts
		}
		if fills > allowed {
			s.t.Errorf("%s has filled the watch cache %s %d times", s.Name, labels, fills)
		}
	}
	s.t.Logf("%s has %d watch caches", s.Name, len(caches))
}
