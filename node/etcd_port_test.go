package node

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/keyspace/catalog"
)

// portClient is one connection to an etcd port.
type portClient struct {
	conn *grpc.ClientConn
	etcdpb.KVClient
	etcdpb.WatchClient
	etcdpb.LeaseClient
	etcdpb.ClusterClient
	etcdpb.MaintenanceClient
	etcdpb.AuthClient
}

// dialPort connects to an etcd port as a stock client does. config is nil for a connection without TLS.
func dialPort(t *testing.T, addr string, config *tls.Config, opts ...grpc.DialOption) *portClient {
	t.Helper()
	creds := insecure.NewCredentials()
	if config != nil {
		creds = credentials.NewTLS(config)
	}
	cc, err := grpc.NewClient("passthrough:///"+addr, append(opts, inMemory(t), grpc.WithTransportCredentials(creds))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { cc.Close() })
	return &portClient{
		cc, etcdpb.NewKVClient(cc), etcdpb.NewWatchClient(cc), etcdpb.NewLeaseClient(cc), etcdpb.NewClusterClient(cc),
		etcdpb.NewMaintenanceClient(cc), etcdpb.NewAuthClient(cc),
	}
}

func (c *portClient) readKey(ctx context.Context) error {
	_, err := c.Range(ctx, &etcdpb.RangeRequest{Key: []byte("k")})
	return err
}

// watchKey opens a watch on the key k, and waits until it is created.
func (c *portClient) watchKey(ctx context.Context, t *testing.T, from int64) etcdpb.Watch_WatchClient {
	t.Helper()
	p := &etcdProc{proc: &proc{t: t}, WatchClient: c.WatchClient}
	return p.openWatch(ctx, &etcdpb.WatchCreateRequest{Key: []byte("k"), StartRevision: from})
}

// keepAliveStream opens a stream of renewals, and waits until it is served.
func (c *portClient) keepAliveStream(ctx context.Context, t *testing.T) etcdpb.Lease_LeaseKeepAliveClient {
	t.Helper()
	s, err := c.LeaseKeepAlive(ctx)
	if err == nil {
		err = s.Send(&etcdpb.LeaseKeepAliveRequest{ID: 1})
	}
	if err == nil {
		_, err = s.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// memberURLs returns the id, the name and the client URLs of each member.
func (c *portClient) memberURLs(ctx context.Context, t *testing.T) (members []string) {
	t.Helper()
	resp, err := c.MemberList(ctx, &etcdpb.MemberListRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range resp.Members {
		members = append(members, fmt.Sprint(m.ID, " ", m.Name, " ", m.ClientURLs))
	}
	return members
}

func listedAs(p *etcdProc, url string) string {
	return fmt.Sprintf("%d %s [%s]", uint64(p.n.self()), p.n.self(), url)
}

// wantPortError fails unless err has the code and contains the words.
func wantPortError(t *testing.T, what string, err error, code codes.Code, words string) {
	t.Helper()
	if s := status.Convert(err); s.Code() != code || !strings.Contains(s.Message(), words) {
		t.Errorf("%s: got %v, want %s with %q", what, err, code, words)
	}
}

// wantEtcdError fails unless err has the code and the text of one of etcd's errors.
func wantEtcdError(t *testing.T, what string, err, want error) {
	t.Helper()
	if err == nil || err.Error() != want.Error() {
		t.Errorf("%s: got %v, want %v", what, err, want)
	}
}

// sendHTTP sends a POST, or a GET if body is nil. headers holds pairs of a name and a value.
func sendHTTP(t *testing.T, web *http.Client, url string, body io.Reader, headers ...string) *http.Response {
	t.Helper()
	method := http.MethodPost
	if body == nil {
		method = http.MethodGet
	}
	req, err := http.NewRequestWithContext(t.Context(), method, url, body)
	if err != nil {
		t.Fatal(err)
	}
	for pair := range slices.Chunk(headers, 2) {
		if req.Header.Set(pair[0], pair[1]); pair[0] == "Host" {
			req.Host = pair[1]
		}
	}
	resp, err := web.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { resp.Body.Close() })
	return resp
}

// wantHTTP fails unless the response has the code and contains the words.
func wantHTTP(t *testing.T, resp *http.Response, code int, words string) {
	t.Helper()
	text, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != code || !strings.Contains(string(text), words) {
		t.Errorf("%s: got %d %.300s (%v), want %d with %s", resp.Request.URL.Path, resp.StatusCode, text, err, code, words)
	}
}

// wantStreamed fails unless the next line of a streamed response contains the words.
func wantStreamed(t *testing.T, lines *bufio.Reader, words string) {
	t.Helper()
	if line, err := lines.ReadString('\n'); !strings.Contains(line, words) || !json.Valid([]byte(line)) {
		t.Fatalf("got %.300s (%v), want JSON with %s", line, err, words)
	}
}

func mustCreateKeyspace(p *etcdProc, name string) {
	p.t.Helper()
	if err := p.member().keyspaceManager().Create(testContext(p.t), name, catalog.Limits{}); err != nil {
		p.t.Fatal(err)
	}
}

func TestMemberListNamesOnlyPortsOfTheSameKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, func(c *Config) {
			if c.Labels["name"] == "node3" {
				c.Etcd.Keyspace = "other"
			}
		})
		ctx := testContext(t)
		want := []string{listedAs(ps[0], "http://"+ps[0].etcdAddr), listedAs(ps[1], "http://"+ps[1].etcdAddr)}
		slices.Sort(want)
		for _, p := range ps[:2] {
			if got := dialPort(t, p.etcdAddr, nil).memberURLs(ctx, t); !slices.Equal(got, want) {
				t.Errorf("at %s: got %q, want %q", p.name, got, want)
			}
		}

		ps[1].halt()
		time.Sleep(10 * time.Second)
		ps[0].countKeys()
		if got := dialPort(t, ps[0].etcdAddr, nil).memberURLs(ctx, t); !slices.Equal(got, want) {
			t.Errorf("while a member is down: got %q, want %q", got, want)
		}
	})
}

func TestTheAlarmFollowsTheQuota(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx, web := startEtcd(t, 1, nil)[0], testContext(t), webClient(t, nil)
		p.mustPut("k", "value", 0)
		disarm := &etcdpb.AlarmRequest{Action: etcdpb.AlarmRequest_DEACTIVATE, Alarm: etcdpb.AlarmType_NOSPACE}
		for _, quota := range []int64{1, 1 << 20} {
			if _, err := p.keyspaces().Configure(ctx, testKeyspace, &pb.KeyspaceLimits{QuotaBytes: &quota}); err != nil {
				t.Fatal(err)
			}
			full := quota == 1
			s, err := p.Status(ctx, &etcdpb.StatusRequest{})
			if err != nil || strings.Contains(fmt.Sprint(s.Errors), "NOSPACE") != full || s.Leader != s.Header.MemberId || s.DbSizeQuota != quota {
				t.Errorf("quota %d: status %v, %v", quota, s, err)
			}
			if list, err := p.Alarm(ctx, &etcdpb.AlarmRequest{}); err != nil || (len(list.Alarms) == 1) != full {
				t.Errorf("quota %d: alarms %v, %v", quota, list, err)
			}
			_, err = p.Alarm(ctx, disarm)
			health := sendHTTP(t, web, "http://"+p.etcdAddr+"/health", nil)
			if full {
				wantPortError(t, "disarm", err, codes.FailedPrecondition, "ends by itself")
				wantHTTP(t, health, http.StatusServiceUnavailable, `{"health":"false","reason":"ALARM NOSPACE"}`)
				health = sendHTTP(t, web, "http://"+p.etcdAddr+"/health?exclude=NOSPACE", nil)
			} else if err != nil {
				t.Errorf("disarm without an alarm: %v", err)
			}
			wantHTTP(t, health, http.StatusOK, `{"health":"true","reason":""}`)
		}
		_, err := p.Alarm(ctx, &etcdpb.AlarmRequest{Action: etcdpb.AlarmRequest_ACTIVATE, Alarm: etcdpb.AlarmType_NOSPACE})
		wantPortError(t, "activate", err, codes.Unimplemented, "shardctl")
	})
}

func TestTheEtcdPortServesJSON(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, web := startEtcd(t, 1, nil)[0], webClient(t, nil)
		url := "http://" + p.etcdAddr
		post := func(path, body string, headers ...string) *http.Response {
			return sendHTTP(t, web, url+path, strings.NewReader(body), headers...)
		}
		wantHTTP(t, sendHTTP(t, web, url+"/version", nil), 200, `{"etcdserver":"3.7.0","etcdcluster":"3.7.0"`)
		wantHTTP(t, sendHTTP(t, web, url+"/livez", nil), 200, "ok")
		wantHTTP(t, sendHTTP(t, web, url+"/readyz?verbose", nil), p.readyCode(), "] ")

		watch := bufio.NewReader(post("/v3/watch", `{"create_request":{"key":"aw=="}}`).Body)
		wantStreamed(t, watch, `"created":`)
		wantHTTP(t, post("/v3/kv/put", `{"key":"aw==","value":"dg==","unknown":1}`), 200, `"2"`)
		wantStreamed(t, watch, `"mod_revision":`)
		wantHTTP(t, post("/v3beta/kv/range", `{"key":"aw=="}`), 200, `"dg=="`)
		wantHTTP(t, post("/v3/kv/range", `{"key":"aw==","revision":9}`), 400, "required revision is a future revision")
		wantHTTP(t, post("/v3/lease/grant", `{"ID":7,"TTL":3600}`), 200, `"3600"`)
		wantHTTP(t, post("/v3/lease/keepalive", `{"ID":7}`), 200, `"3600"`)

		// A client may keep sending while it reads, and a stream may be idle for long.
		requests, send := io.Pipe()
		defer send.Close()
		renewals := bufio.NewReader(sendHTTP(t, web, url+"/v3/lease/keepalive", io.MultiReader(strings.NewReader(`{"ID":7}`), requests)).Body)
		wantStreamed(t, renewals, `"3600"`)
		time.Sleep(time.Minute)
		fmt.Fprint(send, `{"ID":7}`)
		wantStreamed(t, renewals, `"3600"`)
		fmt.Fprint(send, `{"ID":]`)
		wantStreamed(t, renewals, "invalid character")
		p.mustPut("k", strings.Repeat("v", 100_000), 0)
		wantStreamed(t, watch, "dnZ2dnZ2")
		wantHTTP(t, post("/v3/kv/lease/revoke", `{"ID":7}`), 200, `"header"`)

		for _, origin := range []string{"http://evil.example", "null", url} {
			wantHTTP(t, post("/v3/kv/deleterange", `{"key":"aw=="}`, "Origin", origin, "Content-Type", "text/plain"), 403, "web pages")
		}
		wantHTTP(t, sendHTTP(t, web, url+"/v3/kv/deleterange?key=aw==", nil), http.StatusNotImplemented, "Method Not Allowed")
		if count, revision := p.countKeys(); count != 1 || revision != 3 {
			t.Errorf("after the requests of a web page: %d keys at revision %d", count, revision)
		}
	})
}

// readyCode returns the status code of the node's own readiness probe.
func (p *etcdProc) readyCode() int {
	r, _ := http.NewRequest(http.MethodGet, "/readyz", nil)
	code, _ := p.n.readyz(r)
	return code
}

func TestTheHostNameChoosesTheKeyspace(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startEtcd(t, 1, func(c *Config) { c.Etcd.Keyspace = "" })[0], testContext(t)
		mustCreateKeyspace(p, "other")
		at := func(host string) *portClient { return dialPort(t, p.etcdAddr, nil, grpc.WithAuthority(host)) }
		if _, err := at("Test.example.com:2379").Put(ctx, &etcdpb.PutRequest{Key: []byte("k"), Value: []byte("v")}); err != nil {
			t.Fatal(err)
		}
		// All these requests share one connection.
		web := webClient(t, nil)
		read := func(host string) *http.Response {
			return sendHTTP(t, web, "http://"+p.etcdAddr+"/v3/kv/range", strings.NewReader(`{"key":"aw==","revision":2}`), "Host", host)
		}
		wantHTTP(t, read("test"), 200, `"dg=="`)
		wantHTTP(t, read("other.example.com"), 400, "future revision")
		wantHTTP(t, read("test.example.com:1"), 200, `"dg=="`)

		wantPortError(t, "an address", at(p.etcdAddr).readKey(ctx), codes.NotFound, "names no keyspace")
		wantPortError(t, "another name", at("tset.example.com").readKey(ctx), codes.NotFound, "begins with tset, but no keyspace")
		if names, err := p.keyspaces().Catalog().Names(ctx); err != nil || !slices.Equal(names, []string{"other", testKeyspace}) {
			t.Errorf("keyspaces %q, %v", names, err)
		}
		want := []string{listedAs(p, "http://other.example.com:443")}
		if got := at("other.example.com:443").memberURLs(ctx, t); !slices.Equal(got, want) {
			t.Errorf("members %q, want %q", got, want)
		}
		got := testutil.Series(p.t, p.n.reg, "shardd_etcd_keyspace_requests_total")
		if len(got) != 2 || got["test"] != 3 || got["other"] != 2 {
			t.Errorf("requests by keyspace: %v", got)
		}
		got = testutil.Series(p.t, p.n.reg, "shardd_etcd_requests_total")
		if got["OK KV/Range"] != 2 || got["NotFound KV/Range"] != 2 || got["OutOfRange KV/Range"] != 1 || got["OK KV/Put"] != 1 {
			t.Errorf("requests by code and method: %v", got)
		}
	})
}

func TestAGracefulStopFinishesEtcdCallsAndEndsStreams(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startEtcd(t, 1, nil)[0], testContext(t)
		c := dialPort(t, p.etcdAddr, nil)
		if resp, err := healthpb.NewHealthClient(c.conn).Check(ctx, &healthpb.HealthCheckRequest{}); err != nil {
			t.Errorf("gRPC health: %v, %v", resp, err)
		}
		// This call has begun, but its request arrives only during the stop.
		put, err := c.conn.NewStream(ctx, &grpc.StreamDesc{}, etcdpb.KV_Put_FullMethodName)
		if err != nil {
			t.Fatal(err)
		}
		watch, renewals := c.watchKey(ctx, t, 0), c.keepAliveStream(ctx, t)
		lines := bufio.NewReader(sendHTTP(t, webClient(t, nil), "http://"+p.etcdAddr+"/v3/watch",
			strings.NewReader(`{"create_request":{"key":"aw=="}}`)).Body)
		wantStreamed(t, lines, `"created":`)
		dialRaw(t, p.etcdAddr) // it never sends anything

		stopped := make(chan error, 1)
		go func() { stopped <- p.term() }()
		_, err = watch.Recv()
		wantEtcdError(t, "watch", err, etcdpb.ErrStopped)
		_, err = renewals.Recv()
		wantEtcdError(t, "renewals", err, etcdpb.ErrStopped)
		wantStreamed(t, lines, "etcdserver: server stopped")
		time.Sleep(time.Second)
		if err = put.SendMsg(&etcdpb.PutRequest{Key: []byte("k")}); err == nil {
			err = put.RecvMsg(&etcdpb.PutResponse{})
		}
		if err != nil {
			t.Errorf("the call in flight: %v", err)
		}
		if err := <-stopped; err != nil {
			t.Error(err)
		}
	})
}

func TestAGracefulStopOfTheSequencerFailsNoWrite(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, nil)
		for _, from := range ps {
			for _, to := range ps {
				clusterOf(t).Net.ChangeLink(from.Host, to.Host, func(l *memnet.Link) { l.Latency = 5 * time.Millisecond })
			}
		}
		for range ps {
			ps[0].mustPut("k", "v", 0)
			sequencer, others := sequencerOf(ps)
			ctx := testContext(t)
			writing, stop := context.WithCancel(ctx)
			var writers sync.WaitGroup
			// With several writers, the sequencer always has a batch in flight.
			for _, p := range slices.Repeat(others, 3) {
				writers.Go(func() {
					for writing.Err() == nil {
						if _, err := p.Put(ctx, &etcdpb.PutRequest{Key: []byte("k")}); err != nil {
							t.Errorf("a put at %s while %s stops: %v", p.name, sequencer.name, err)
							return
						}
					}
				})
			}
			time.Sleep(100 * time.Millisecond)
			err := sequencer.term()
			stop()
			writers.Wait()
			testutil.Must(t, err)
			sequencer.start()
			settled(t, others[0].proc, 1)
		}
	})
}

func TestAStartingNodeFailsNoEtcdCall(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, nil)
		_, others := sequencerOf(ps)
		p := others[0]
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		// A node asks its peers whether its data is current before it serves.
		for _, peer := range ps {
			if peer != p {
				clusterOf(t).Net.ChangeLink(p.Host, peer.Host, func(l *memnet.Link) { l.Latency = 50 * time.Millisecond })
			}
		}
		p.start()
		time.Sleep(20 * time.Millisecond)
		if p.n.member.Load() != nil {
			t.Fatal("the node serves too early for this test")
		}
		if _, err := dialPort(t, p.etcdAddr, nil).AuthStatus(testContext(t), &etcdpb.AuthStatusRequest{}); err != nil {
			t.Error(err)
		}
	})
}

func TestANodeWithoutAClusterTellsEtcdClientsWhy(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, addr := newProc(t, "1"), clusterOf(t).Net.NewAddr()
		p.tune = func(c *Config) { c.Etcd.Listen = addr }
		p.start()
		wantPortError(t, "read", dialPort(t, addr, nil).readKey(testContext(t)), codes.Unavailable, "init")
		wantHTTP(t, sendHTTP(t, webClient(t, nil), "http://"+addr+"/health", nil), http.StatusServiceUnavailable, `"health":"false"`)
	})
}

func TestBadEtcdSettingsAreRejected(t *testing.T) {
	for want, etcd := range map[string]Etcd{
		"is not host:port":      {Listen: "2379"},
		"listen address":        {Listen: ":7400"},
		"http address":          {Listen: "127.0.0.1:7401"},
		"not a keyspace name":   {Listen: ":2379", Keyspace: "My Keys"},
		"set --etcd-listen too": {Keyspace: "kube"},
		"etcd-advertise: ":      {Listen: ":2379", Advertise: "db1"},
		"to etcd-advertise :1":  {Listen: ":2379", Advertise: ":1"},
		"to etcd-advertise a:0": {Listen: ":2379", Advertise: "a:0"},
		"etcd-advertise is set": {Advertise: "db1:2379"},
		"etcd-user-certs":       {OptionalUserCerts: true},
	} {
		err := Config{DataDir: "data", Listen: "127.0.0.1:7400", HTTP: "127.0.0.1:7401", Etcd: etcd}.Validate()
		if err == nil || !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), "etcd-") {
			t.Errorf("%+v: got %v, want %q", etcd, err, want)
		}
	}
}
