package httpapi_test

import (
	"encoding/binary"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"
	"unicode/utf16"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// These tests send what ordinary clients and proxies send, and Go's client does not.

const (
	chunked   = "Transfer-Encoding: chunked"
	lastChunk = "0\r\n\r\n"
	typeJSON  = "Content-Type: application/json"
)

func withEtcdPort(c *node.Config) { c.Etcd.Listen = "127.0.0.1:0" }

func TestAPathThatAProxyReadsAsAnotherRouteIsRejected(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		for _, path := range []string{
			"jobs/1/../../../../metrics", "../watch", "..", "a//..//../x", "./../x", "%2e%2E/.%2e/metrics", "a%2F..%2f..%2F..%2Fmetrics",
			"a%2Fb%2Fc/../../../metrics", `a\..\..\..\metrics`, "a%5C..%5C..%5C..%5Cmetrics", `a\b\c/../../../metrics`,
			"..;/..;/metrics", "../../metrics#/../v1/kv/a", "..#",
		} {
			for _, method := range []string{"PUT", "GET", "DELETE", "POST"} {
				s.sendHead(method+" /v1/kv/"+path).read().want(400, "leads out of /v1/kv/", `"outcome":"NOT_DONE"`)
			}
		}
		s.wantRows("", "")
		s.do("POST /v1/batch", `{"steps": [{"op": "put", "key": "../../metrics", "value": "1"}]}`).want(200)
		s.wantRows("prefix=../../metrics", "../../metrics=1")
	})
}

func TestDataHasASettingOfItsOwn(t *testing.T) {
	for _, c := range []struct {
		console, data          string
		page, local, elsewhere int // the page is requested from elsewhere
	}{
		{"open", "off", 200, 403, 403}, {"open", "auto", 200, 200, 403}, {"open", "console", 200, 200, 403},
		{"off", "auto", 404, 200, 403}, {"auto", "open", 403, 200, 200}, {"off", "console", 404, 403, 403}, {"open", "", 200, 200, 403},
	} {
		t.Run(c.console+" "+c.data, func(t *testing.T) {
			run(t, options{tune: func(cfg *node.Config) { cfg.Console.Mode, cfg.HTTPData = c.console, c.data }}, func(t *testing.T, s *server) {
				const proxied = "X-Forwarded-For: 192.0.2.1"
				s.sendHead("GET /metrics", proxied).read().want(200)
				s.sendHead("GET /console/api/session", proxied).read().want(c.page)
				s.do("PUT /v1/kv/a", "1").want(c.local)
				if r := s.do("GET /v1/kv/a", "", proxied).want(c.elsewhere); c.elsewhere == 403 {
					r.want(403, "--http-data")
				}
			})
		})
	}
}

func TestTheConsoleShowsNoValueWhileDataIsOff(t *testing.T) {
	run(t, options{tune: func(c *node.Config) { c.Console.Mode, c.HTTPData = "open", "off" }}, func(t *testing.T, s *server) {
		const value = "confidential"
		_, err := s.kv().Put(t.Context(), &pb.PutRequest{Key: []byte("a"), Value: []byte(value)})
		testutil.Must(t, err)
		for _, view := range []string{
			"session", "health", "nodes", "shards", "heat", "jobs", "shard?id=2", "node?id=1", "keyspaces", "backups", "requests",
			"eventlog", "key?key=a", "transactions",
		} {
			if r := s.sendHead("GET /console/api/" + view).read(); r.StatusCode == 404 || strings.Contains(r.body, value) {
				t.Errorf("%s: %s %s", view, r.Status, r.body)
			}
		}
	})
}

func TestAnEmptyChunkedBodyIsNoBody(t *testing.T) {
	run(t, options{tune: withEtcdPort}, func(t *testing.T, s *server) {
		c := s.dial(s.node.HTTPAddr()) // the connection stays usable
		for _, line := range []string{
			"PUT /v1/kv/a", "GET /v1/kv/a", "GET /v1/kv", "POST /v1/kv/n?add=1", "POST /v1/kv/a?touch=1h", "DELETE /v1/kv/a",
			"DELETE /v1/kv?prefix=n", "GET /livez", "GET /metrics", "GET /console/api/session",
		} {
			c.sendHead(line, chunked).send(lastChunk).read().want(200)
		}
		s.dial(s.node.EtcdAddr()).sendHead("GET /version", chunked).send(lastChunk).read().want(200)
		s.sendHead("DELETE /v1/kv/a", chunked).send("1\r\nx\r\n"+lastChunk).read().want(400, "takes no body")
		s.sendHead("DELETE /v1/kv/a", chunked).read().want(408)
		s.sendHead("GET /livez", chunked).read().want(400, "incomplete")

		// The time limit for the body does not end a stream.
		for _, line := range []string{"GET /v1/watch", "GET /console/api/events?views=health"} {
			stream := s.sendHead(line, chunked).send(lastChunk)
			for began := time.Now(); time.Since(began) < 25*time.Second; {
				got, err := stream.in.ReadString('\n')
				if err != nil || strings.Contains(got, `"error"`) {
					t.Fatalf("%s has ended after %s: %q, %v", line, time.Since(began), got, err)
				}
			}
			stream.Close()
		}
	})
}

func TestAClientThatSendsAllBeforeItReadsGetsTheRejection(t *testing.T) {
	run(t, options{tune: withEtcdPort}, func(t *testing.T, s *server) {
		body, web := strings.Repeat("v", 10<<20), s.node.HTTPAddr()
		for _, c := range []struct {
			addr, line, header string
			status             int
			text               string
		}{
			{web, "PUT /v1/kv/a", typeJSON, 413, `"outcome":"NOT_DONE"`},
			{web, "POST /v1/batch", typeJSON, 413, "the limit"},
			{web, "PUT /v1/kv/a", "Via: proxy", 403, "--http-data"},
			{web, "PUT /v1/kv/a?tll=1s", typeJSON, 400, "unknown parameter"},
			{web, "PUT /v1/keys/a", typeJSON, 404, "no such route"},
			{web, "POST /console/api/action", typeJSON, 413, "the limit"},
			{s.node.EtcdAddr(), "POST /v3/kv/put", typeJSON, 400, "too large"},
		} {
			s.dial(c.addr).sendHead(c.line, c.header, fmt.Sprint("Content-Length: ", len(body))).send(body).read().want(c.status, c.text)
			s.dial(c.addr).sendHead(c.line, c.header, chunked).send(fmt.Sprintf("%x\r\n%s\r\n%s", len(body), body, lastChunk)).
				read().want(c.status, c.text)
		}
		s.wantRows("", "")
	})
}

func TestARejectedBodyIsDiscardedOnlyForAWhile(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		began := time.Now()
		c := s.sendHead("PUT /v1/kv/a", chunked).send(fmt.Sprintf("fffffff\r\n%s", strings.Repeat("v", base.MaxValueSize+1)))
		c.read().want(413)
		if took, held := time.Since(began), testutil.Metric(s.t, s.node.Metrics(), "shardd_node_unfinished_message_bytes"); took > time.Second || held != 0 {
			t.Errorf("the response took %s, and %v bytes are still reserved", took, held)
		}
		for err := error(nil); err == nil; time.Sleep(time.Second) {
			if time.Since(began) > 25*time.Second {
				t.Fatal("the node still reads the body")
			}
			_, err = io.WriteString(c, "v")
		}
	})
}

func TestAPoolMayOpenItsConnectionsBeforeItUsesThem(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		s.do("PUT /v1/kv/a", "1").want(200)
		var pool []rawConn
		for range 400 {
			pool = append(pool, s.dial(s.node.HTTPAddr()))
		}
		s.sendHead("GET /livez").read().want(200)
		time.Sleep(10 * time.Second)
		for _, c := range pool {
			c.sendHead("GET /v1/kv/a").read().wantValue("1")
		}
	})
}

func TestProbesAndClientsGetInWhileUnusedConnectionsFillTheNode(t *testing.T) {
	const files = 256
	run(t, options{tls: true, tune: func(c *node.Config) { c.MaxFiles = files }}, func(t *testing.T, s *server) {
		var unused []rawConn
		open := func(count int) {
			for range count {
				unused = append(unused, s.dial(s.node.HTTPAddr()))
			}
		}
		stillOpen := func() (count int) {
			time.Sleep(time.Second)
			for _, c := range unused {
				testutil.Must(t, c.SetReadDeadline(time.Now().Add(time.Millisecond)))
				if _, err := c.in.Peek(1); err != io.EOF {
					count++
				}
			}
			return count
		}
		open(files)
		s.sendHead("GET /livez").read().want(200)
		before := stillOpen()
		if before <= files/16 || before > files/2 {
			t.Fatalf("%d connections are open with a limit of %d files", before, files)
		}

		// Clients of gRPC take back the slots that were lent.
		clients := testutil.Metric(s.t, s.node.Metrics(), "shardd_node_connections")
		for range 10 {
			s.dial(s.Addr())
		}
		if after := stillOpen(); after > before-9 || testutil.Metric(s.t, s.node.Metrics(), "shardd_node_connections") != clients+10 {
			t.Errorf("10 new clients have left %d of %d connections open", after, before)
		}

		// One principal takes its share of the slots for data, and others take the rest. A probe is served even if many
		// connections follow it at once.
		ops := s.c.ca.Client("ops")
		for s.as(ops).do("GET /v1/kv/a", "").StatusCode != 429 {
		}
		for range files / 16 {
			s.dial(s.Addr())
		}
		open(files / 8)
		probe := s.sendHead("GET /livez")
		open(files / 8)
		probe.read().want(200)
		if after := stillOpen(); after > files/16 {
			t.Errorf("%d unused connections are open although no slot is free", after)
		}
	})
}

func TestConditionsOfWritesFollowRFC9110(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		const date = "Sat, 01 Jan 2000 00:00:00 GMT"
		for _, c := range []struct {
			headers         string // V is the key's version; | separates headers
			present, absent bool   // whether the write happens
		}{
			{`If-Match: "1", "V"`, true, false},
			{`If-Match: "V","18446744073709551614"`, true, false},
			{`If-Match: "1"|If-Match: "V"`, true, false},
			{`If-Match: , "a,b" ,, W/"1", "V",`, true, false},
			{`If-Match: "1", "2"`, false, false},
			{`If-Match: W/"V"`, false, false},
			{`If-Match: "abc"`, false, false},
			{`If-Match: "a,V,b"`, false, false},
			{`If-Match: "0"`, false, false},
			{`If-Match: ""`, false, false},
			{`If-None-Match: "V"`, false, true},
			{`If-None-Match: "1", W/"V"`, false, true},
			{`If-None-Match: "1"`, true, true},
			{`If-None-Match: "abc", "18446744073709551614"`, true, true},
			{`If-Match: *|If-None-Match: "1"`, true, false},
			{`If-Match: *|If-None-Match: "V"`, false, false},
			{`If-Match: *|If-None-Match: *`, false, false},
			{`If-Match: "V"|If-None-Match: "V"`, false, false},
			{`If-Match: "V"|If-Unmodified-Since: ` + date, true, false},
			{`If-Modified-Since: ` + date + `|If-Range: "1"`, true, true},
		} {
			for _, line := range []string{"PUT /v1/kv/a", "PUT /v1/kv/a?ttl=1h", "DELETE /v1/kv/a", "POST /v1/kv/a?add=1", "POST /v1/kv/a?touch=1h"} {
				for _, exists := range []bool{true, false} {
					if !exists && strings.Contains(line, "touch") {
						continue
					}
					before := s.do("PUT /v1/kv/a", "1").want(200).etag()
					headers := strings.Split(strings.ReplaceAll(c.headers, "V", strings.Trim(before, `"`)), "|")
					happens, status := c.present, 412
					if !exists {
						s.do("DELETE /v1/kv/a", "").want(200)
						happens, before = c.absent, ""
					}
					if happens {
						status = 200
					}
					s.do(line, "", headers...).want(status)
					changes := happens && (exists || !strings.HasPrefix(line, "DELETE"))
					if after := s.do("GET /v1/kv/a", "").etag(); (after != before) != changes {
						t.Errorf("%s with %s: the ETag was %s, and is %s", line, headers, before, after)
					}
				}
			}
		}
		s.do("POST /v1/kv/absent?touch=1h", "", `If-None-Match: "1"`).want(412)
		s.do("PUT /v1/kv/a?ttl=1h", "1").want(200)
		s.do("PUT /v1/kv/a", "2", `If-None-Match: "1"`).want(200)
		if s.do("GET /v1/kv/a?with_expiry=true", "").wantValue("2").Header.Get("Shardd-Expires") == "" {
			t.Error("a conditional put has removed the TTL")
		}
	})
}

func TestAWriteWithAListOfETagsHappensOnce(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		for i, header := range []string{`If-Match: V, "18446744073709551614"`, `If-None-Match: "1"`, `If-None-Match: "18446744073709551614"`} {
			header = strings.ReplaceAll(header, "V", s.do("PUT /v1/kv/n", "1").want(200).etag())
			id := fmt.Sprint("Idempotency-Key: ", i)
			first := s.do("POST /v1/kv/n?add=1", "", header, id).want(200)
			s.do("POST /v1/kv/n?add=1", "", header, id).wantValue(first.body)
			s.do("GET /v1/kv/n", "").wantValue("2")
			s.do("DELETE /v1/kv/n", "").want(200)
			s.do("POST /v1/kv/n?add=1", "", header, id).wantValue(first.body)
			s.do("GET /v1/kv/n", "").want(404)
		}
	})
}

func inUTF16(text string, order binary.AppendByteOrder) string {
	var b []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		b = order.AppendUint16(b, unit)
	}
	return string(b)
}

func TestHTTPAcceptsWhatShardctlAccepts(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		for ttl, days := range map[string]time.Duration{"365d": 365, "2y": 730} {
			s.do("PUT /v1/kv/a?ttl="+ttl, "1").want(200)
			at, err := time.Parse(time.RFC3339, s.sendHead("GET /v1/kv/a?with_expiry=True&max_staleness=1d").read().want(200).Header.Get("Shardd-Expires"))
			if err != nil || (time.Until(at)-days*24*time.Hour).Abs() > time.Minute {
				t.Errorf("with a TTL of %s, the key expires at %s (%v)", ttl, at, err)
			}
		}
		s.sendHead("POST /v1/kv/a?add=+2").read().want(200, `"number":"3"`)
		s.sendHead("GET /console/api/heat?back=7d").read().want(200)

		post := func(path, body string) response {
			return s.sendHead("POST "+path, typeJSON, fmt.Sprint("Content-Length: ", len(body))).send(body).read()
		}
		for name, save := range map[string]func(string) string{
			"UTF-8 with a mark":    func(text string) string { return "\ufeff" + text },
			"UTF-16LE with a mark": func(text string) string { return inUTF16("\ufeff"+text, binary.LittleEndian) },
			"UTF-16BE with a mark": func(text string) string { return inUTF16("\ufeff"+text, binary.BigEndian) },
		} {
			cursor := s.watch("GET /v1/watch?key=b&now=true", "").want("mark").Cursor
			value := name + " é😀"
			post("/v1/batch", save("{\"steps\": [\r\n"+`{"op": "PUT", "key": "b", "value": "`+value+`", "ttl": "30d"}]}`+"\r\n")).want(200)
			s.do("GET /v1/kv/b", "").wantValue(value)
			s.watch("POST /v1/watch?key=b", save(cursor+"\r\n")).want("put b " + value)
			post("/console/api/action", save(`{"action": "undrain", "args": {"node": "N1"}}`+"\r\n")).want(200)
			s.do("PUT /v1/kv/raw", save("text\r\n")).want(200) // a value is bytes
			s.do("GET /v1/kv/raw", "").wantValue(save("text\r\n"))
		}
		whole := inUTF16("\ufeff"+`{"steps": [{"op": "del", "key": "😀"}]}`, binary.LittleEndian)
		post("/v1/batch", strings.Replace(whole, "\x00\xde", "", 1)).want(400, "incomplete character")
	})
}
