// Package etcdtest runs a real etcd, 3.4 or later, on loopback for a test. It never installs one.
package etcdtest

import (
	"bufio"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// Server is a cluster of one member.
type Server struct {
	URL, Dir string
	CtlFlags []string // for each call of Ctl
	t        testing.TB
}

// Start runs etcd with more flags until the test ends; with --cert-file it speaks TLS. It skips the test if there is no etcd.
func Start(t testing.TB, flags ...string) *Server {
	t.Helper()
	if testing.Short() {
		t.Skip("starts etcd; not with -short")
	}
	for _, program := range []string{"etcd", "etcdctl"} {
		if _, err := exec.LookPath(program); err != nil {
			t.Skipf("NOT TESTED against a running etcd: %s is not on PATH", program)
		}
	}
	const anyPort = "127.0.0.1:0"
	s, scheme := &Server{Dir: t.TempDir(), t: t}, "http://"
	if slices.Contains(flags, "--cert-file") {
		scheme = "https://"
	}
	cmd := exec.CommandContext(t.Context(), "etcd", append([]string{"--data-dir", s.Dir, "--logger=zap", "--enable-grpc-gateway=false",
		"--listen-client-urls", scheme + anyPort, "--advertise-client-urls", scheme + anyPort, "--listen-peer-urls=http://" + anyPort,
		"--initial-advertise-peer-urls=http://" + anyPort, "--initial-cluster=default=http://" + anyPort,
		"--heartbeat-interval=20", "--election-timeout=100", "--bcrypt-cost=4", "--unsafe-no-fsync"}, flags...)...)
	cmd.Env = []string{} // ETCD_ variables are meant for another etcd
	log, err := cmd.StderrPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // the test's context has killed it
	serving := regexp.MustCompile(`serving client traffic.*"address":"(.+?)"`)
	var said []string
	lines := bufio.NewScanner(log)
	for lines.Scan() {
		said = append(said, lines.Text())
		if m := serving.FindStringSubmatch(lines.Text()); m != nil {
			go func() {
				for lines.Scan() { // or etcd would stall on a full pipe
				}
			}()
			s.URL = scheme + m[1]
			return s
		}
	}
	t.Fatalf("etcd has ended (%v):\n%s", lines.Err(), strings.Join(said, "\n"))
	return nil
}

// Ctl runs etcdctl and returns its output.
func (s *Server) Ctl(args ...string) string {
	s.t.Helper()
	cmd := exec.Command("etcdctl", slices.Concat([]string{"--endpoints", s.URL, "--dial-timeout=1m", "--command-timeout=1m"}, s.CtlFlags, args)...)
	var stderr strings.Builder
	cmd.Env, cmd.Stderr = []string{}, &stderr
	out, err := cmd.Output()
	if err != nil {
		s.t.Fatalf("etcdctl %q: %v\n%s", args, err, &stderr)
	}
	return string(out)
}
