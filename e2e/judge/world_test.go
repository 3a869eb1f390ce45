package judge

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/testutil"
)

const keyspace = "main"

// A world is one side of a comparison: the clusters of a set-up, with their backups. It stands in for the test, because a step that
// fails is a result to compare.
type world struct {
	testing.TB
	own, old release
	backups  string
	sites    []*site
	failure  string // why the last step has ended early
}

func (w *world) Fatal(args ...any) { w.Fatalf("%s", fmt.Sprint(args...)) }

func (w *world) Fatalf(format string, args ...any) {
	w.failure = fmt.Sprintf(format, args...)
	for _, s := range w.sites {
		for _, n := range s.Nodes {
			w.failure += fmt.Sprintf("\n\nlast lines of %s:\n%s", n.LogPath, harness.Tail(n.LogPath, 15))
		}
	}
	runtime.Goexit()
}

// main returns the first cluster.
func (w *world) main() *site { return w.sites[0] }

// A site is a cluster with its users.
type site struct {
	*harness.Cluster
	w        *world
	shardctl string
	certs    []string // the names of all certificates that were issued; the first is the admin's
	web      *http.Client
	callers  []*caller
}

// create starts a cluster, and waits until it is healthy. The nodes after the founders join it.
func (w *world) create(r release, nodes, founders int, options ...func(*site)) *site {
	s := &site{Cluster: harness.New(w, r.programs(), nodes), w: w, shardctl: r.programs().Shardctl, web: &http.Client{}}
	w.sites = append(w.sites, s)
	for i, n := range s.Nodes {
		n.Balance = true
		n.Args = []string{
			"--name", fmt.Sprint("db-", i), "--cache", "16MiB", "--memtable", "4MiB", "--backup-dir", w.backups, "--archive-interval", "1s",
		}
		s.ServeEtcd(i, keyspace)
	}
	for _, option := range options {
		option(s)
	}
	for i := range founders {
		s.Start(i)
	}
	s.must("init " + strings.Join(s.Addrs()[:founders], " "))
	for i := founders; i < nodes; i++ {
		s.Join(i)
	}
	s.settle()
	s.callers = []*caller{s.startCaller("Go client", w.own), s.startCaller("old Go client", w.old)}
	return s
}

// run runs shardctl with a certificate, if the cluster has TLS. $URL stands for the place of the backups.
func (s *site) run(cert, command string, timeout time.Duration) (stdout, stderr string, code int) {
	args := strings.Fields(command)
	if at := slices.Index(args, "$URL"); at >= 0 {
		args[at] = "file://" + s.w.backups + "/prod"
	}
	args = slices.Concat(args, s.tlsFlags(cert), []string{"--endpoints", s.Endpoints(), "--timeout", timeout.String()})
	return harness.Run(s.w, "", s.shardctl, args...)
}

// must runs shardctl as the admin. The step fails if the command does.
func (s *site) must(command string) {
	stdout, stderr, code := s.run(s.admin(), command, harness.Patience)
	if code != 0 {
		s.w.Fatalf("shardctl %s: exit code %d\n%s%s", command, code, stdout, stderr)
	}
}

func (s *site) settle() { s.must("health --wait") }

func (s *site) running() (count int) {
	for _, n := range s.Nodes {
		if n.Proc.Running() {
			count++
		}
	}
	return count
}

func (s *site) stop(i int) {
	code, err := s.Nodes[i].Proc.Stop(harness.Patience)
	if err != nil || code != 0 {
		s.w.Fatalf("stop node %d: exit code %d, %v", i, code, err)
	}
}

// restart stops node i for a time, and starts it with a release. It returns as soon as the cluster serves a read.
func (s *site) restart(r release, away time.Duration, i int) {
	s.stop(i)
	time.Sleep(away)
	s.Use(i, r.programs())
	s.Start(i)
	s.await(s.Nodes[i].HTTP, "GET /v1/kv/user/ada")
}

// await repeats a request until it succeeds.
func (s *site) await(addr, request string) {
	s.Until(request, func(ctx context.Context) error {
		status, body := s.request(ctx, addr, request)
		if status != http.StatusOK {
			return fmt.Errorf("status %d: %s", status, body)
		}
		return nil
	})
}

func (s *site) putEtcd() { s.await(s.Nodes[0].Etcd, etcdPut) }

// splitAll splits the rows, and the keyspace between its tables.
func (s *site) splitAll() {
	var options []client.Option
	if len(s.certs) > 0 {
		options = append(options, client.WithTLS(s.tlsFiles(s.admin())))
	}
	db := s.DB(options...)
	defer db.Close()
	prefix := testutil.Result(harness.PrefixOfRows(s.w.Context(), db, keyspace))(s.w)
	s.must(fmt.Sprintf("shards split --at %sv --at m --wait", prefix))
}

func (s *site) admin() string {
	if len(s.certs) == 0 {
		return ""
	}
	return s.certs[0]
}

func (s *site) tlsFiles(name string) (ca, cert, key string) {
	dir := filepath.Join(s.Dir, "certs")
	return filepath.Join(dir, "ca.crt"), filepath.Join(dir, name+".crt"), filepath.Join(dir, name+".key")
}

func (s *site) tlsFlags(name string) []string {
	if name == "" {
		return nil
	}
	ca, cert, key := s.tlsFiles(name)
	return []string{"--tls-ca", ca, "--tls-cert", cert, "--tls-key", key}
}

func (s *site) certify(args ...string) {
	_, stderr, code := harness.Run(s.w, "", s.shardctl, slices.Concat([]string{"certs", "--dir", filepath.Join(s.Dir, "certs")}, args)...)
	if code != 0 {
		s.w.Fatalf("shardctl certs %s: exit code %d\n%s", args, code, stderr)
	}
	if len(args) > 1 {
		s.certs = append(s.certs, args[0]+"-"+args[1])
	}
}

// certifyNode gives node i a new certificate with a number. Its flags replace earlier ones.
func (s *site) certifyNode(i, number int) {
	s.certify("node", fmt.Sprint(number), "--host", "127.0.0.1")
	s.Nodes[i].Args = append(s.Nodes[i].Args, s.tlsFlags(fmt.Sprint("node-", number))...)
}

// secured gives the cluster TLS, an admin, and a principal without rights.
func secured(s *site) {
	s.certify("ca")
	s.certify("client", "admin")
	s.certify("client", "guest")
	for i := range s.Nodes {
		s.certifyNode(i, i+1)
	}
	ca, cert, key := s.tlsFiles(s.admin())
	testutil.Must(s.w, s.Admin.Close())
	s.Admin = testutil.Result(admin.Open(s.Addrs(), admin.WithTLS(ca, cert, key)))(s.w)
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{testutil.Result(tls.LoadX509KeyPair(cert, key))(s.w)}}
	config.RootCAs.AppendCertsFromPEM(testutil.Result(os.ReadFile(ca))(s.w))
	s.web.Transport = &http.Transport{TLSClientConfig: config}
}
