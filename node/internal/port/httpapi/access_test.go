package httpapi_test

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func TestEachModeAdmitsTheSameCallersToDataAsToTheConsole(t *testing.T) {
	callers := []string{"Host: localhost", "X-Forwarded-For: 192.0.2.1", "Host: 192.0.2.7", "Host: db.example", "Host: rebound.example"}
	for mode, admitted := range map[string]int{"auto": 1, "open": 4, "off": 0} { // how many of the callers get in
		t.Run(mode, func(t *testing.T) {
			inMode := func(c *node.Config) { c.Console, c.HTTPData = node.Console{Mode: mode, Host: "db.example"}, mode }
			run(t, options{tune: inMode}, func(t *testing.T, s *server) {
				for i, header := range callers {
					for _, line := range []string{"PUT /v1/kv/a", "GET /v1/kv/a", "GET /v1/kv"} {
						if i < admitted {
							s.do(line, "", header).want(200)
						} else {
							s.do(line, "", header).want(403, "start")
						}
					}
					for path, want := range map[string]bool{"/console/api/session": i < admitted, "/metrics": true} {
						resp, err := s.web.Do(s.newRequest("GET "+path, "", []string{header}))
						testutil.Must(t, err)
						resp.Body.Close()
						if (resp.StatusCode == 200) != want {
							t.Errorf("%s with %s: %s", path, header, resp.Status)
						}
					}
				}
			})
		})
	}
}

func TestAForeignPageCannotReadOrWrite(t *testing.T) {
	run(t, options{tls: true}, func(t *testing.T, s *server) { // the client has a certificate, as a browser might
		s.do("PUT /v1/kv/a", "1", "Sec-Fetch-Site: same-origin").want(200)
		for _, header := range []string{"Sec-Fetch-Site: cross-site", "Sec-Fetch-Site: same-site", "Origin: https://other.example", "Origin: null"} {
			for _, line := range []string{"GET /v1/kv/a", "GET /v1/kv", "GET /v1/watch", "PUT /v1/kv/a", "POST /v1/kv/a?add=1", "DELETE /v1/kv/a"} {
				s.do(line, "", header).want(403, "another site")
			}
			s.do("POST /v1/batch", `{"steps": [{"op": "del", "key": "a"}]}`, header, "Content-Type: text/plain").want(403)
			s.do("OPTIONS /v1/kv/a", "", header, "Access-Control-Request-Method: PUT").want(405)
		}
		s.do("GET /v1/kv/a", "", "Sec-Fetch-Site: none").wantValue("1")
	})
}

func TestGrantsQuotasAndTheAuditLogAreThoseOfGRPC(t *testing.T) {
	log := filepath.Join(t.TempDir(), "audit.log")
	audited := func(c *node.Config) { c.Audit = node.Audit{Log: log, PlainKeys: true} }
	run(t, options{tls: true, tune: audited}, func(t *testing.T, s *server) {
		signer, err := tokens.NewSigner()
		testutil.Must(t, err)
		token, err := signer.Token(pki.Identity{Cluster: s.c.ca.Cluster, Principal: "ada"}, time.Now(), time.Hour)
		testutil.Must(t, err)
		otherSigner, err := tokens.NewSigner()
		testutil.Must(t, err)
		apply := func(keys *tokens.Signer) {
			eventually(t, func() error {
				_, err := pb.NewAdminServiceClient(s.conn).ApplyAccess(t.Context(), &pb.ApplyAccessRequest{Yaml: fmt.Sprintf(`principals:
  - {name: ops, grants: [{admin: true}]}
  - {name: ada, grants: [{on: {prefix: ada/}, may: [read, write]}, {on: {prefix: inbox/}, may: [write]}]}
  - {name: slow, grants: [{on: all, may: [read]}], limits: {requests: 1, connections: 1}}
tokenKeys: [{name: k, key: %q}]
`, keys.Key())})
				return err
			})
		}
		apply(signer)
		ada, bearer := s.as(pki.Files{}), "Authorization: Bearer "+token
		if r := ada.do("GET /v1/kv/ada/1", "").want(401, "--cert"); r.Header.Get("WWW-Authenticate") != "Bearer" {
			t.Errorf("401 has the headers %v", r.Header)
		}
		ada.do("PUT /v1/kv/ada/1", "1", bearer).want(200)
		ada.do("GET /v1/kv/ada/1", "").want(401) // the connection does not remember the token
		ada.do("PUT /v1/kv/inbox/1?ttl=1h", "1", bearer).want(200)
		ada.do("PUT /v1/kv/inbox/1", "2", bearer, "If-Match: *").want(403, "may not read")
		ada.do("PUT /v1/kv/ada/../bob", "1", bearer).want(200)
		ada.do("PUT /v1/kv/bob", "1", bearer, "Shardd-Hop: 1").want(403, "ada may not write key bob")
		ada.do("GET /v1/kv", "", bearer).want(403)
		ada.do("DELETE /v1/kv/ada/1", "", bearer, "Origin: https://other.example").want(403)

		slow := s.as(s.c.ca.Client("slow"))
		slow.do("GET /v1/kv/ada/1", "").wantValue("1")
		if r := slow.do("GET /v1/kv/ada/1", "").want(429, "limit of 1 requests a second"); r.Header.Get("Retry-After") == "" {
			t.Error("429 has no Retry-After")
		}
		s.as(s.c.ca.Client("slow")).do("GET /v1/kv/ada/1", "").want(429, "limit of 1 connections")

		w := ada.watch("GET /v1/watch?key=ada/1", "", bearer)
		w.want("row ada/1 1")
		apply(otherSigner)
		w.want("error UNAVAILABLE")
		w.wantEnd()
		ada.do("GET /v1/watch?key=ada/1", "", bearer).want(401)

		testutil.Must(t, s.Stop())
		text, err := os.ReadFile(log)
		testutil.Must(t, err)
		for _, want := range [][]string{
			{`"who":"ada"`, `"host":"127.0.0.1"`, `"call":"Put"`, `"key":"bob"`, `"outcome":"denied"`},
			{`"call":"Get"`, "a token is needed"},
			{`"call":"Delete"`, "another site"},
		} {
			if !slices.ContainsFunc(strings.Split(string(text), "\n"), func(line string) bool {
				return !slices.ContainsFunc(want, func(part string) bool { return !strings.Contains(line, part) })
			}) {
				t.Errorf("no line has %q in\n%s", want, text)
			}
		}
	})
}

func TestBodiesAreBoundedBeforeTheyAreRead(t *testing.T) {
	const unfinished = "shardd_node_unfinished_message_bytes"
	run(t, options{tune: func(c *node.Config) { c.Settings.MessageBytes = base.MaxValueSize }}, func(t *testing.T, s *server) {
		large, value := fmt.Sprint("Content-Length: ", base.MaxValueSize), strings.Repeat("v", base.MaxValueSize)
		s.sendHead("PUT /v1/kv/a", large, "Expect: 100-continue", "Via: proxy").read().want(403)
		s.sendHead("PUT /v1/kv/a", large+"0").read().want(413, "1048576 bytes")
		s.sendHead("POST /v1/batch", large+"0").read().want(413, "8388608 bytes")
		s.do("PUT /v1/kv/a", value+"v", "Transfer-Encoding: chunked").want(413)

		stalled := s.sendHead("PUT /v1/kv/a", large)
		s.awaitMetric(unfinished, base.MaxValueSize)
		s.sendHead("PUT /v1/kv/a", large).read().want(429, "memory")
		s.do("PUT /v1/kv/small", "1").want(200)
		stalled.read().want(408, `"outcome":"NOT_DONE"`)
		s.awaitMetric(unfinished, 0)

		cut := s.sendHead("PUT /v1/kv/a", large)
		_, err := io.WriteString(cut, "the beginning")
		testutil.Must(t, err)
		s.awaitMetric(unfinished, base.MaxValueSize)
		cut.Close()
		s.awaitMetric(unfinished, 0)
		s.do("GET /v1/kv/a", "").want(404)
		s.do("PUT /v1/kv/a", value, "Transfer-Encoding: chunked").want(200)
		s.do("GET /v1/kv/a", "").wantValue(value)
	})
}

func TestDataClientsLeaveRoomForProbes(t *testing.T) {
	run(t, options{tune: func(c *node.Config) { c.MaxFiles = 256 }}, func(t *testing.T, s *server) {
		const probeConns = 256 / 16
		var conns []rawConn
		for refused := false; !refused; {
			c := s.sendHead("GET /v1/kv/a")
			r := c.read()
			if refused = r.StatusCode == 429; !refused {
				r.want(404)
				conns = append(conns, c)
			}
			if len(conns) > 256 {
				t.Fatal("the node accepts more connections than it has files")
			}
		}
		if len(conns) <= probeConns {
			t.Errorf("only %d data connections were accepted", len(conns))
		}
		s.sendHead("GET /livez").read().want(200)
		before := testutil.Metric(s.t, s.node.Metrics(), "shardd_node_connections")
		conns[0].Close()
		s.awaitMetric("shardd_node_connections", before-1)
		s.sendHead("GET /v1/kv/a").read().want(404)
	})
}

func TestClientsThatDoNotReadAreDisconnectedAndDelayNoStop(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		for _, key := range []string{"a", "b", "c"} { // more than a connection buffers
			s.do("PUT /v1/kv/"+key, strings.Repeat("v", base.MaxValueSize)).want(200)
		}
		before := testutil.Metric(s.t, s.node.Metrics(), "shardd_node_connections")
		stall := func() {
			s.sendHead("GET /v1/kv")
			s.sendHead("GET /v1/watch")
			s.awaitMetric("shardd_node_connections", before+2)
			time.Sleep(2 * time.Second)
			if testutil.Metric(s.t, s.node.Metrics(), "shardd_watch_unsent_bytes") == 0 {
				t.Error("the unread events are not counted")
			}
		}
		stall()
		time.Sleep(20 * time.Second)
		for name, want := range map[string]float64{"shardd_node_connections": before, "shardd_watch_open": 0, "shardd_watch_unsent_bytes": 0} {
			if got := testutil.Metric(s.t, s.node.Metrics(), name); got != want {
				t.Errorf("%s is %v, want %v", name, got, want)
			}
		}
		stall()
		began := time.Now()
		if testutil.Must(t, s.Stop()); time.Since(began) > 10*time.Second {
			t.Errorf("the stop took %s of virtual time", time.Since(began))
		}
	})
}

// A write that a stop cancels has an unknown outcome. The test uses reads, because a change of the leader cannot make them fail.
func TestAGracefulStopCancelsNoRequest(t *testing.T) {
	run(t, options{nodes: 3}, func(t *testing.T, s *server) {
		s.do("PUT /v1/kv/a", "1", "Idempotency-Key: 1").want(200)
		for _, other := range s.c.nodes[1:] {
			s.c.Net.ChangeLink(s.Host, other.Host, func(l *memnet.Link) { l.Latency = 20 * time.Millisecond })
		}
		// The node marks itself as stopping just before the API refuses calls. The service rejects a request that arrives in between.
		rejected := func(body string) bool {
			return strings.Contains(body, "the node is stopping") || strings.Contains(body, `"error":"node `+s.Addr()+` is stopping"`)
		}
		var readers sync.WaitGroup
		for range 4 {
			req := s.newRequest("GET /v1/kv/a", "", nil)
			readers.Go(func() {
				for ; ; time.Sleep(time.Millisecond) {
					resp, err := s.web.Do(req)
					if err != nil {
						return // the port is closed
					}
					body, err := io.ReadAll(resp.Body)
					resp.Body.Close()
					if resp.StatusCode != 200 {
						if err == nil && !rejected(string(body)) {
							t.Errorf("%s: %s", resp.Status, body)
						}
						return
					}
				}
			})
			time.Sleep(5 * time.Millisecond) // so that some request is always in flight
		}
		err := s.Stop()
		readers.Wait()
		testutil.Must(t, err)
	})
}
