package node

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/internal/test/pkitest"
)

// askConsole makes a GET, or with a body a POST.
func (v *visitor) askConsole(ctx context.Context, path, body string) (*http.Response, error) {
	method := http.MethodGet
	if body != "" {
		method = http.MethodPost
	}
	req, err := http.NewRequestWithContext(ctx, method, v.n.ConsoleURL()+"api/"+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	if v.token != "" {
		req.Header.Set("Authorization", "Bearer "+v.token)
	}
	return v.web.Do(req)
}

// consoleSays asks until the response has a status and a text, and returns it.
func (v *visitor) consoleSays(path, body string, code int, want string) (text string) {
	v.t.Helper()
	eventually(v.t, path+" says "+want, func(ctx context.Context) error {
		resp, err := v.askConsole(ctx, path, body)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		b, err := io.ReadAll(resp.Body)
		if text = string(b); err != nil || resp.StatusCode != code || !strings.Contains(text, want) {
			return fmt.Errorf("%s: %s (%v)", resp.Status, text, err)
		}
		return nil
	})
	return text
}

// watchConsole opens an event stream. until reads it up to a line with a text, or with "" to its end, and returns what it read.
func (v *visitor) watchConsole(views string) (until func(string) string) {
	v.t.Helper()
	ctx := testContext(v.t)
	resp, err := v.askConsole(ctx, "events?views="+views, "")
	if err != nil {
		v.t.Fatal(err)
	}
	v.t.Cleanup(func() { resp.Body.Close() })
	lines := bufio.NewScanner(resp.Body)
	return func(want string) string {
		v.t.Helper()
		var read strings.Builder
		for lines.Scan() {
			if read.Write(lines.Bytes()); want != "" && strings.Contains(lines.Text(), want) {
				return read.String()
			}
		}
		if want != "" || ctx.Err() != nil {
			v.t.Fatalf("%s: no %q (%v) in %s", views, want, lines.Err(), &read)
		}
		return read.String()
	}
}

func TestTheConsoleShowsAndDoesWhatTheGuardAllows(t *testing.T) {
	inVirtualTime(t, testTheConsoleShowsAndDoesWhatTheGuardAllows)
}

func testTheConsoleShowsAndDoesWhatTheGuardAllows(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	p := newProc(t, "1").withTLS(ca, 1, "")
	p.http = "127.0.0.1:0"
	log := p.audited(t)
	initAll(t, p.start(), []*proc{p}, 3)
	signer, err := tokens.NewSigner()
	if err != nil {
		t.Fatal(err)
	}
	token, err := signer.Token(pki.Identity{Cluster: ca.Cluster, Principal: "ada"}, time.Now(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	apply := func(adaMay, revoked string) {
		eventually(t, "apply", func(ctx context.Context) error {
			_, err := p.admin().ApplyAccess(ctx, &pb.ApplyAccessRequest{Yaml: fmt.Sprintf(`principals:
  - {name: ops, grants: [{admin: true}]}
  - {name: ada, grants: [%s]}
  - {name: shop, grants: [{on: {prefix: k001}, may: read}], limits: {streams: 1}}
revoked: [%s]
tokenKeys: [{name: k, key: %q}]
`, adaMay, revoked, signer.Key())})
			return err
		})
	}
	apply("{admin: true}", "")
	ops, shop, ada := &visitor{files: ca.Client("ops")}, &visitor{files: ca.Client("shop")}, &visitor{token: token}
	for _, v := range []*visitor{ops, shop, ada} {
		v.connect(t, p)
	}
	ada.consoleSays("session", "", 200, `"admin":true,"name":"ada"`)

	// The streams of the admins keep their responses in the cache while shop asks.
	opsSees, adaSees, shopSees := ops.watchConsole("shards,nodes,heat"), ada.watchConsole("shards"), shop.watchConsole("shards,jobs")
	opsSees("k002")
	adaSees("k002")
	seen := shopSees("may not call ListJobs")
	for _, view := range []string{"shards", "nodes"} {
		seen += shop.consoleSays(view, "", 200, `"start":"k001"`) + shop.consoleSays(view, "", 200, "hidden:")
	}
	seen += shop.consoleSays("heat", "", 200, "bounds")
	shop.consoleSays("events?views=nodes", "", 429, "limit")
	shop.consoleSays("action", `{"action": "pause"}`, 403, "for admins")
	ada.consoleSays("action", `{"action": "pause"}`, 200, `"paused":["all"]`)
	ada.consoleSays("action", `{"action": "split-at", "args": {"shard": "s2", "key": "a"}, "dry_run": true}`, 200, `"keys":["a"]`)
	ada.consoleSays("keyspaces", "", 200, `"keyspaces":[]`)
	ada.consoleSays("jobs", "", 200, `"jobs":[]`)
	ada.consoleSays("shard?id=s2", "", 200, `"summary"`)
	ada.consoleSays("node?id=n1", "", 200, `"summary"`)
	ada.consoleSays("action", `{"action": "split-at", "args": {"shard": "s4", "key": "k002-x"}}`, 200, `"job_id":1`)
	ada.consoleSays("eventlog", "", 200, `requested by ada (job j1)","key":"k002-x","summary":"Split s4"`)
	ada.consoleSays("key?key=k002", "", 200, `"shard_id":4`)
	seen += shop.consoleSays("eventlog", "", 200, `{"detail":"","key":"hidden:`) + shop.consoleSays("requests", "", 200, "p99_ms")
	seen += shop.consoleSays("key?key=k001-x", "", 200, `"shard_id":3`) + shop.consoleSays("key?key=other", "", 403, "may not")
	shop.consoleSays("backups", "", 403, "for admins")

	apply("{on: {prefix: ada/}, may: read}", "{principal: shop}")
	adaSees("the access document has changed")
	seen += adaSees("") + ada.consoleSays("shards", "", 200, "hidden:") + shopSees("event: end") + shopSees("")
	shop.consoleSays("nodes", "", 403, "shop is revoked")
	if strings.Contains(seen, "k002") {
		t.Errorf("a key was shown to somebody who may not read it: %s", seen)
	}

	if err := p.term(); err != nil { // with an open stream
		t.Fatal(err)
	}
	opsSees("")
	text, lines := auditLines(t, log)
	for _, want := range []map[string]any{
		{"who": "ada", "call": "SetBalance", "outcome": "ok", "host": "127.0.0.1"},
		{"who": "shop", "call": "ListJobs", "outcome": "denied"},
		{"who": "shop", "call": "/console/api/action", "outcome": "denied"},
	} {
		if len(find(lines, want)) == 0 {
			t.Errorf("no line with %v in\n%s", want, text)
		}
	}
	if strings.Contains(text, token) || strings.Contains(text, "/console/api/jobs") {
		t.Errorf("the audit log has a token, or a view that was allowed:\n%s", text)
	}
}

func TestTheConsoleOfAPlainCluster(t *testing.T) { inVirtualTime(t, testTheConsoleOfAPlainCluster) }

func testTheConsoleOfAPlainCluster(t *testing.T) {
	var ps []*proc
	for _, c := range []struct {
		mode   string
		remote int
	}{{"", 403}, {"open", 200}, {"off", 404}} {
		p := newProc(t, "console "+c.mode)
		p.http, p.tune = "127.0.0.1:0", func(cfg *Config) { cfg.Console.Mode = c.mode }
		ps = append(ps, p.start())
		for path, want := range map[string]int{"/console/api/session": c.remote, "/metrics": 200} {
			w := httptest.NewRecorder() // the request seems to come from another machine
			p.n.newHTTP().Handler.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "http://localhost"+path, nil))
			if w.Code != want {
				t.Errorf("mode %q: a remote caller gets %d for %s, want %d", c.mode, w.Code, path, want)
			}
		}
	}
	local := &visitor{plain: true}
	local.connect(t, ps[0])
	local.consoleSays("health", "", 200, "shardctl init")
	initAll(t, ps[0], ps, 1)
	sees := local.watchConsole("health")
	sees(`],"ok":true,"verdict":"healthy"`)
	ps[2].halt()
	sees("no response from " + ps[2].Addr())
	for _, want := range []string{"degraded but safe", "unavailable"} {
		time.Sleep(15 * time.Second)
		local.consoleSays("health", "", 200, `],"ok":false,"verdict":"`+want)
		ps[1].halt()
	}
}
