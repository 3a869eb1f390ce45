package httpapi_test

import (
	"bufio"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// setUp matches a section of the page on proxies: its title, the flags of its node, and its block for nginx.
var setUp = regexp.MustCompile("(?s)\n## ([^\n]+)\n\n    shardd start ([^\n]+)\n\n```nginx\n(.*?)```")

var signedIn = "Authorization: Basic " + base64.StdEncoding.EncodeToString([]byte("ada:secret"))

// This test runs on the real clock, because nginx is a process. It changes only the addresses in what the page prints.
func TestTheDocumentedProxiesWorkWithNginx(t *testing.T) {
	if _, err := exec.LookPath("nginx"); err != nil {
		t.Skip("nginx is not on PATH")
	}
	page, err := os.ReadFile("../../../../docs/howto/proxy.md")
	testutil.Must(t, err)
	tests := map[string]func(*testing.T, *proxied){"Metrics and probes": metricsProxy, "The console": consoleProxy, "Data": dataProxy}
	sections := setUp.FindAllStringSubmatch(string(page), -1)
	if len(sections) != len(tests) {
		t.Fatalf("the page has %d set-ups, want %d", len(sections), len(tests))
	}
	for _, section := range sections {
		t.Run(section[1], func(t *testing.T) {
			p := startProxied(t, section[2], section[3])
			for _, path := range []string{"/metrics", "/livez", "/console/api/session"} {
				for _, up := range []string{"a/../../..", "a%2F..%2F..%2F..", "%2e%2e/%2e%2e"} {
					if r := p.do("PUT /v1/kv/"+up+path, "1", signedIn); r.StatusCode < 400 {
						t.Errorf("%s: %s", up+path, r.Status)
					}
				}
			}
			rows, err := p.kv.Scan(t.Context(), &pb.ScanRequest{})
			if err != nil || len(rows.Rows) > 0 {
				t.Errorf("the node has the rows %v (%v)", rows, err)
			}
			tests[section[1]](t, p)
		})
	}
}

func metricsProxy(_ *testing.T, p *proxied) {
	p.do("GET /metrics", "").want(200, "shardd_node_connections")
	p.do("GET /livez", "").want(200)
	p.do("GET /readyz?verbose", "").want(200, "[+]")
	p.do("GET /console/api/session", "").want(404)
	p.do("PUT /v1/kv/a", "1").want(404)
}

func consoleProxy(_ *testing.T, p *proxied) {
	p.do("GET /metrics", "").want(200, "shardd_node_connections")
	p.do("GET /console/api/session", "").want(401)
	p.do("GET /console/", "", signedIn).want(200, "<html")
	p.do("POST /console/api/action", `{"action": "undrain", "args": {"node": "n1"}}`, signedIn, typeJSON, "Origin: http://"+proxyHost).want(200)
	p.awaitLine("GET /console/api/events?views=health", "event: health")
	p.do("PUT /v1/kv/a", "1", signedIn).want(404)
}

func dataProxy(t *testing.T, p *proxied) {
	key, value := "a//b/../"+strings.Repeat("%FF", 4000), strings.Repeat("v", base.MaxValueSize)
	p.do("PUT /v1/kv/a", "1").want(401)
	etag := p.do("PUT /v1/kv/"+key, value, signedIn).want(200).etag()
	row, err := p.kv.Get(t.Context(), &pb.GetRequest{Key: []byte("a//b/../" + strings.Repeat("\xff", 4000))})
	if err != nil || string(row.Value) != value {
		t.Errorf("the key or the value has changed on its way: %v", err)
	}
	p.do("PUT /v1/kv/"+key, value+"v", signedIn).want(413, "NOT_DONE")
	p.do("DELETE /v1/kv/"+key, "", signedIn, "If-Match: "+etag).want(200)
	p.do("POST /v1/batch", `{"steps": [{"op": "put", "key": "b", "value": "`+value+`"}]}`, signedIn).want(200)
	p.awaitLine("GET /v1/watch?key=a", `"kind":"mark"`)
	p.do("GET /console/api/session", "", signedIn).want(404)
}

const proxyHost = "db1.example.com:7481"

// proxied is a node behind nginx.
type proxied struct {
	t      *testing.T
	kv     pb.KVServiceClient
	socket string // where nginx listens
}

func startProxied(t *testing.T, flags, server string) *proxied {
	flag := func(name string) string {
		_, rest, _ := strings.Cut(flags, "--"+name+" ")
		value, _, _ := strings.Cut(rest, " ")
		return value
	}
	dir, err := os.MkdirTemp("", "nginx") // the name of t.TempDir may be too long for a socket
	testutil.Must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	n, err := node.New(node.Config{
		DataDir: filepath.Join(dir, "data"), Listen: "127.0.0.1:0", HTTP: "127.0.0.1:0", Logger: slog.New(slog.DiscardHandler),
		Console: node.Console{Mode: flag("console"), Host: flag("console-host")}, HTTPData: flag("http-data"),
		Settings: node.Settings{CacheBytes: 1 << 20, MemTableBytes: 8 << 20, ReserveBytes: -1, Tick: 20 * time.Millisecond},
	})
	testutil.Must(t, err)
	ended := make(chan error)
	go func() { ended <- n.Run(t.Context()) }()
	t.Cleanup(func() { testutil.Must(t, <-ended) })
	conn, err := grpc.NewClient(n.Addr(), grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	testutil.Must(t, err)
	t.Cleanup(func() { conn.Close() })
	_, err = pb.NewAdminServiceClient(conn).Init(t.Context(), &pb.InitRequest{Nodes: []string{n.Addr()}})
	testutil.Must(t, err)

	p := &proxied{t: t, kv: pb.NewKVServiceClient(conn), socket: filepath.Join(dir, "socket")}
	conf := "daemon off; master_process off; pid pid; error_log stderr; events {}\nhttp { access_log off;\n"
	for _, kind := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		conf += kind + "_temp_path temp;\n"
	}
	conf += strings.NewReplacer("10.0.0.1:7481", "unix:"+p.socket, flag("http"), n.HTTPAddr()).Replace(server) + "}\n"
	if os.Geteuid() == 0 { // nginx would look up the group of its build, which this machine may lack
		group, err := user.LookupGroupId("0")
		testutil.Must(t, err)
		conf += "user root " + group.Name + ";\n"
	}
	testutil.Must(t, os.WriteFile(filepath.Join(dir, "nginx.conf"), []byte(conf), 0o600))
	testutil.Must(t, os.WriteFile(filepath.Join(dir, "shardd.htpasswd"), []byte("ada:{PLAIN}secret\n"), 0o600))
	args := []string{"-e", "stderr", "-p", dir, "-c", filepath.Join(dir, "nginx.conf")}
	if out, err := exec.Command("nginx", append(args, "-t")...).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	_ = os.Remove(p.socket) // the check may leave it behind
	nginx := exec.CommandContext(t.Context(), "nginx", args...)
	nginx.Stderr = t.Output()
	testutil.Must(t, nginx.Start())
	t.Cleanup(func() { _ = nginx.Wait() }) // it is killed

	web, err := net.Dial("tcp", n.HTTPAddr())
	testutil.Must(t, err)
	defer web.Close()
	eventually(t, func() error {
		c, err := net.Dial("unix", p.socket)
		if err != nil {
			return err
		}
		c.Close()
		if r := (rawConn{web, t, bufio.NewReader(web)}).sendHead("GET /readyz").read(); r.StatusCode != 200 {
			return errors.New(r.body)
		}
		_, err = p.kv.Scan(t.Context(), &pb.ScanRequest{})
		return err
	})
	return p
}

// send writes the request itself, because Go's client would clean or escape some paths.
func (p *proxied) send(line, body string, headers ...string) rawConn {
	p.t.Helper()
	c, err := net.Dial("unix", p.socket)
	testutil.Must(p.t, err)
	context.AfterFunc(p.t.Context(), func() { c.Close() })
	testutil.Must(p.t, c.SetDeadline(time.Now().Add(time.Minute)))
	head := append([]string{line + " HTTP/1.1", "Host: " + proxyHost, fmt.Sprint("Content-Length: ", len(body))}, headers...)
	return rawConn{c, p.t, bufio.NewReader(c)}.send(strings.Join(head, "\r\n") + "\r\n\r\n" + body)
}

func (p *proxied) do(line, body string, headers ...string) response {
	p.t.Helper()
	r := p.send(line, body, headers...).read()
	r.what = fmt.Sprintf("%.100s", line)
	return r
}

// awaitLine checks that a line of a stream arrives while the stream is open.
func (p *proxied) awaitLine(line, text string) {
	p.t.Helper()
	c := p.send(line, "", signedIn)
	defer c.Close()
	resp, err := http.ReadResponse(c.in, nil)
	testutil.Must(p.t, err)
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		if strings.Contains(lines.Text(), text) {
			return
		}
	}
	p.t.Errorf("%s: %s, without %s (%v)", line, resp.Status, text, lines.Err())
}
