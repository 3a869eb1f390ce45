package judge

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/testutil"
)

// A stable command runs twice, for its piped text and for its JSON. None changes what another shows.
var (
	// basicCommands also run with every certificate, and without a majority, where most commands only wait for their timeout.
	basicCommands = []string{"status", "health", "get user/ada", "put scratch/ctl x", "backup schedule list"}

	commands = []string{
		"get user/nobody", "get user/ada --follower", "scan user/ --prefix", "export - user/ --prefix", "ttl session", "ttl user/ada",
		"cas user/ada 1 x", "add user/ada", "add scratch/count", "del scratch/none", "txn put a/ctl x put z/ctl x", "txn if-absent user/ada put a/ctl y",
		"health --all", "doctor node --all --strict", "doctor cluster --all --strict", "doctor settings --all --strict",
		"version", "upgrade status", "nodes list", "nodes drain n9999 --dry-run",
		"shards list", "shards locate user/ada", "shards show s9999", "zones show", "zones explain s2", "balance limits", "snapshots limits",
		"keyspace list", "keyspace show main", "keyspace check main", "keyspace show none", "access show", "access explain guest user/ada",
		"backup status", "backup list $URL", "backup list $URL --direct", "backup verify $URL", "backup verify $URL --direct",
		"backup restore $URL --dry-run",
	}

	// The rows and values of these commands depend on the load, the machine or the driver's choices. Only their exit codes and the
	// types of their fields outside lists count.
	volatileCommands = []string{
		"doctor", "top", "hot shards", "hot map", "debug latency", "nodes liveness", "shards show s2", "shards log s2", "why s2", "why n1",
		"balance status", "balance simulate", "jobs list", "snapshots list", "views list", "watches", "locks",
	}
)

// A request is a method, a path and a body, with blanks between them.
const etcdPut = `POST /v3/kv/put {"key":"YQ==","value":"Yg=="}`

var (
	basicRequests = []string{"GET /livez", "GET /readyz", "GET /v1/kv/user/ada", "PUT /v1/kv/scratch/http x"}
	requests      = []string{
		"GET /v1/kv/user/nobody", "GET /v1/kv?prefix=user/&limit=1", "GET /v1/kv?limit=many", "POST /v1/kv/user/ada?add=1",
		"DELETE /v1/kv/scratch/none", `POST /v1/batch {"steps":[{"op":"if-absent","key":"user/ada"}]}`,
	}
	etcdRequests = []string{etcdPut, `POST /v3/kv/range {"key":"YQ=="}`, `POST /v3/kv/range {"key":"YQ==","revision":"9000000000000000000"}`}
)

const probeTimeout = 5 * time.Second

// A probe asks a cluster something. Its name is the same in both worlds.
type probe struct {
	name string
	ask  func(s *site) result
}

// probes returns what to ask a cluster in its present state.
func (s *site) probes() []probe {
	var list []probe
	addCommands := func(commands []string, cert string, stable bool) {
		for _, command := range commands {
			list = append(list, commandProbe(command+" -o json", cert, stable))
			if stable {
				list = append(list, commandProbe(command, cert, stable))
			}
		}
	}
	addRequests := func(requests []string, port func(*harness.Node) string) {
		for _, request := range requests {
			list = append(list, requestProbe(request, port))
		}
	}
	web, etcd := func(n *harness.Node) string { return n.HTTP }, func(n *harness.Node) string { return n.Etcd }

	addCommands(basicCommands, "", true)
	addRequests(basicRequests, web)
	if 2*s.running() <= len(s.Nodes) {
		return list
	}
	addCommands(commands, "", true)
	addCommands(volatileCommands, "", false)
	for _, cert := range s.certs {
		addCommands(basicCommands, cert, false)
	}
	addRequests(requests, web)
	addRequests(etcdRequests, etcd)
	for i, c := range s.callers {
		list = append(list, probe{c.name, func(s *site) result { return s.callers[i].ask("patient") }})
	}
	return list
}

// commandProbe runs shardctl with a certificate, or as the admin if cert is "".
func commandProbe(command, cert string, stable bool) probe {
	name := command
	if cert != "" {
		name += " as " + cert
	}
	return probe{name, func(s *site) result {
		stdout, stderr, code := s.run(cmp.Or(cert, s.admin()), command, probeTimeout)
		r := newResult(code, stdout+stderr)
		switch {
		case strings.Contains(stderr, "unknown command") || strings.Contains(stderr, "unknown flag"):
			clear(r.facts) // a release without the command promises nothing
		case strings.HasSuffix(command, "-o json"):
			r.addJSON(stdout, stable)
		default:
			r.addRows(stdout)
		}
		return r
	}}
}

// requestProbe sends a request to a port of the first node.
func requestProbe(request string, port func(*harness.Node) string) probe {
	return probe{request, func(s *site) result {
		ctx, cancel := context.WithTimeout(s.w.Context(), probeTimeout)
		defer cancel()
		status, body := s.request(ctx, port(s.Nodes[0]), request)
		r := newResult(status, body)
		r.addJSON(body, true)
		return r
	}}
}

// request returns the status and the body of the response, or 0 and an error's text.
func (s *site) request(ctx context.Context, addr, request string) (status int, body string) {
	method, rest, _ := strings.Cut(request, " ")
	path, payload, _ := strings.Cut(rest, " ")
	scheme := "http://"
	if len(s.certs) > 0 {
		scheme = "https://"
	}
	response, err := s.web.Do(testutil.Result(http.NewRequestWithContext(ctx, method, scheme+addr+path, strings.NewReader(payload)))(s.w))
	if err != nil {
		return 0, err.Error()
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return 0, err.Error()
	}
	return response.StatusCode, string(text)
}

// A caller is a process of the program in ./caller, which lives as long as its cluster.
type caller struct {
	name string
	in   io.Writer
	out  *bufio.Reader
}

func (s *site) startCaller(name string, r release) *caller {
	cmd := exec.CommandContext(s.w.Context(), filepath.Join(r.out, "caller"), s.Endpoints())
	if len(s.certs) > 0 {
		ca, cert, key := s.tlsFiles(s.admin())
		cmd.Args = append(cmd.Args, ca, cert, key)
	}
	cmd.Stderr = s.w.Output()
	c := &caller{name, testutil.Result(cmd.StdinPipe())(s.w), bufio.NewReader(testutil.Result(cmd.StdoutPipe())(s.w))}
	testutil.Must(s.w, cmd.Start())
	s.w.Cleanup(func() { _ = cmd.Wait() }) // the end of the test kills it
	if _, err := c.out.ReadString('\n'); err != nil {
		s.w.Fatalf("the %s does not connect: %v", name, err)
	}
	return c
}

// ask has the caller make its calls. A caller that has died gives a result without facts.
func (c *caller) ask(manner string) result {
	fmt.Fprintln(c.in, manner)
	line, _ := c.out.ReadString('\n')
	r := result{facts: map[fact]int{}, text: strings.ReplaceAll(line, "},", "},\n")}
	r.addJSON(line, true)
	return r
}

// firstReads has the idle clients read with a short deadline. Only a success is a fact, because a faster release breaks nothing.
func (c *caller) firstReads() result {
	r := c.ask("prompt")
	failed := r.text == "" || strings.Contains(r.text, `"ok":false`)
	clear(r.facts)
	if !failed {
		r.facts[fact{subject: "the prompt success of its first reads"}] = 1
	}
	return r
}
