package console

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/http/httptest"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/memnet"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// manyShards is a backend with any number of shards. Package node tests the console with real nodes and the real guard.
type manyShards struct {
	pb.AdminServiceClient
	count atomic.Int64
}

func (b *manyShards) Identify(r *http.Request) (Viewer, error) {
	return Viewer{Admin: !r.URL.Query().Has("guest"), Client: b}, nil
}
func (b *manyShards) Peer(string) (pb.AdminServiceClient, error) { return b, nil }
func (b *manyShards) OpenStream(*http.Request) (func(), error)   { return func() {}, nil }

func (b *manyShards) ListShards(_ context.Context, req *pb.ListShardsRequest, _ ...grpc.CallOption) (*pb.ListShardsResponse, error) {
	resp := &pb.ListShardsResponse{}
	after, _ := strconv.ParseInt(string(req.After), 10, 64)
	for id := after + 1; id <= b.count.Load(); id++ {
		if len(resp.Shards) == int(req.Limit) {
			resp.Next = fmt.Append(nil, id-1)
			break
		}
		resp.Shards = append(resp.Shards, &pb.ShardInfo{ShardId: uint64(id)})
	}
	return resp, nil
}

func newConsole(t *testing.T, shards int64) (*Console, *manyShards, *http.ServeMux) {
	b := &manyShards{}
	b.count.Store(shards)
	c, mux := New(Config{Backend: b, MaxViewers: 2, Interval: 10 * time.Millisecond}), http.NewServeMux()
	t.Cleanup(c.Close)
	for _, r := range c.Routes() {
		mux.Handle(r.Pattern, r.Handler)
	}
	return c, b, mux
}

// record makes a GET, or with a body a POST. header is "Name: value" or empty.
func record(h http.Handler, path, body, header string) *httptest.ResponseRecorder {
	r := httptest.NewRequest(http.MethodGet, Path+path, strings.NewReader(body))
	if body != "" {
		r.Method = http.MethodPost
		r.Header.Set("Content-Type", "application/json")
	}
	if name, value, ok := strings.Cut(header, ": "); ok {
		r.Header.Set(name, value)
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w
}

func TestThePageIsSmallAndNeedsNoOutsideFile(t *testing.T) {
	_, _, mux := newConsole(t, 0)
	names, _ := fs.Glob(static, "static/*")
	banned := regexp.MustCompile(`https?://|innerHTML|outerHTML|insertAdjacentHTML|eval\(`)
	uses := regexp.MustCompile(`(?:from '\./|"static/)([\w.]+)`)
	size := 0
	for _, name := range append(names, "") {
		w := record(mux, name, "", "")
		size += w.Body.Len()
		if w.Code != http.StatusOK || w.Header().Get("Content-Type") == "" || w.Header().Get("Content-Security-Policy") != contentPolicy {
			t.Errorf("%s: %d %v", name, w.Code, w.Header())
		}
		if found := banned.FindString(w.Body.String()); found != "" && path.Ext(name) != ".svg" { // its namespace is a URL
			t.Errorf("%s has %s", name, found)
		}
		for _, m := range uses.FindAllStringSubmatch(w.Body.String(), -1) {
			if !slices.Contains(names, "static/"+m[1]) {
				t.Errorf("%s needs %s, which is missing", name, m[1])
			}
		}
	}
	if size >= 200_000 {
		t.Errorf("the page has %d bytes, want under 200 KB", size)
	}
}

func TestBadRequestsAreRefusedBeforeAnyCall(t *testing.T) {
	_, _, mux := newConsole(t, 0)
	const pause = `{"action": "pause"}`
	for _, c := range []struct {
		path, body, header string
		code               int
		says               string
	}{
		{"action", pause, "Sec-Fetch-Site: cross-site", 403, "another site"},
		{"action", pause, "Sec-Fetch-Site: same-site", 403, "another site"},
		{"action", pause, "Origin: http://example.com:81", 403, "another site"},
		{"action", pause, "Origin: null", 403, "another site"},
		{"events?views=shards", "", "Sec-Fetch-Site: cross-site", 403, "another site"},
		{"action", pause, "Content-Type: text/plain", 400, "application/json"},
		{"action", "", "", 405, ""},
		{"action", `{"action": "x"}`, "Origin: http://example.com", 400, "lists the actions"},
		{"action", `{"action": "pause", "dryrun": true}`, "", 400, "unknown field"},
		{"action", `{"action": "pause", "dry_run": true}`, "", 400, "no dry run"},
		{"action", `{"action": "split", "args": {"shard": "s2", "key": "k"}}`, "", 400, "takes the arguments"},
		{"action", `{"action": "verify", "args": {"shard": "s0"}}`, "", 400, "such as s2"},
		{"action", `{"action": "split-at", "args": {"shard": "s2", "key": "\"a"}}`, "", 400, "quoted key"},
		{"action", strings.Repeat(" ", maxActionBytes) + pause, "", 400, "too large"},
		{"node?id=s2", "", "", 400, "such as n2"},
		{"heat?back=1y", "", "", 400, "1m to 168h"},
		{"heat?by=size", "", "", 400, "requests, bytes or cpu"},
		{"shards?after=x", "", "", 400, "next"},
		{"key", "", "", 400, "quoted key"},
		{"key?key=%22a", "", "", 400, "quoted key"},
		{"key?key=" + strings.Repeat("k", base.MaxKeySize+1), "", "", 400, "the limit is 4096"},
		{"eventlog?limit=1001", "", "", 400, "1 to 1000"},
		{"eventlog?topic=" + strings.Repeat("t", 33), "", "", 400, "such as nodes"},
		{"events", "", "", 400, "health, heat"},
		{"events?views=jobs,jobs", "", "", 400, "twice"},
	} {
		if w := record(mux, "api/"+c.path, c.body, c.header); w.Code != c.code || !strings.Contains(w.Body.String(), c.says) {
			t.Errorf("%s %.80s %s: %d %s, want %d %s", c.path, c.body, c.header, w.Code, w.Body, c.code, c.says)
		}
	}
}

func TestAnonymousCallersAreLocalUnlessTheConsoleIsOpen(t *testing.T) {
	for _, c := range []struct {
		from, host, header string
		auto, open         bool
	}{
		{"127.0.0.1:1", "localhost:80", "", true, true},
		{"[::1]:1", "[::1]", "", true, true},
		{"127.0.0.1:1", "127.0.0.1:80", "X-Forwarded-For", false, true},
		{"127.0.0.1:1", "localhost.example:80", "", false, false},
		{"127.0.0.1:1", "", "", false, false},
		{"192.0.2.1:1", "localhost:80", "", false, true},
		{"192.0.2.1:1", "192.0.2.2:80", "", false, true},
		{"192.0.2.1:1", "DB.example:80", "", false, true},
	} {
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.RemoteAddr, r.Host = c.from, c.host
		r.Header.Set(c.header, "x")
		for remote, want := range map[bool]bool{false: c.auto, true: c.open} {
			if err := (Anonymous{Remote: remote, Hosts: []string{"", "db.example"}}).Check(r); (err == nil) != want {
				t.Errorf("%+v, remote %t: %v", c, remote, err)
			}
		}
	}
}

func TestKeysAreShownSoThatTheyCanBeTypedBack(t *testing.T) {
	long := strings.Repeat("k", maxKey)
	for key, want := range map[string]string{
		"": "", "<b>é": "<b>é", "a b": `"a b"`, "\xff\n": `"\xff\n"`, "a\u202e": `"a\u202e"`, long + "k": `"` + long + `"…`,
	} {
		if got := keyText(base.UserKey([]byte(key))); got != want {
			t.Errorf("%q is shown as %s, want %s", key, got, want)
		}
	}
}

func TestShardsComeInPages(t *testing.T) {
	_, _, mux := newConsole(t, pageShards+1)
	var first, second shardPage
	for _, page := range []*shardPage{&first, &second} {
		if err := json.Unmarshal(record(mux, "api/shards?after="+first.Next, "", "").Body.Bytes(), page); err != nil {
			t.Fatal(err)
		}
	}
	if len(first.Shards) != pageShards || !slices.Equal(second.Order, []uint64{pageShards + 1}) || second.Next != "" {
		t.Errorf("%d shards, then %d and %q", len(first.Shards), len(second.Order), second.Next)
	}
}

func TestStreamsSendChangesAreBoundedAndEndWithTheConsole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, backend, mux := newConsole(t, 3)
		host := memnet.New(1).NewHost("test")
		lis, err := host.Listen("127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		server := &http.Server{Handler: mux}
		go server.Serve(lis)
		t.Cleanup(func() { server.Close() })
		web := &http.Client{Timeout: time.Minute, Transport: &http.Transport{
			DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) },
		}}
		open := func(query string, want int) *bufio.Scanner {
			t.Helper()
			resp, err := web.Get("http://" + lis.Addr().String() + Path + "api/events?views=shards" + query)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { resp.Body.Close() })
			if resp.StatusCode != want {
				t.Fatalf("%s, want %d", resp.Status, want)
			}
			return bufio.NewScanner(resp.Body)
		}
		lines := open("", http.StatusOK)
		expect := func(changed, all int) {
			t.Helper()
			for lines.Scan() && lines.Text() != "event: shards" {
			}
			lines.Scan()
			var page shardPage
			err := json.Unmarshal([]byte(strings.TrimPrefix(lines.Text(), "data: ")), &page)
			if err != nil || len(page.Shards) != changed || len(page.Order) != all {
				t.Fatalf("%s (%v), want %d changed of %d", lines.Text(), err, changed, all)
			}
		}
		expect(3, 3)
		backend.count.Store(4)
		expect(1, 4)
		backend.count.Store(3)
		expect(0, 3)

		open("&guest", http.StatusTooManyRequests)
		open("", http.StatusOK)
		open("", http.StatusTooManyRequests)
		c.Close()
		if c.mu.streams != 0 {
			t.Errorf("%d streams after Close", c.mu.streams)
		}
		open("", http.StatusServiceUnavailable)
	})
}

// stalled is the connection of a client that reads nothing.
type stalled struct{ net.Conn }

func (stalled) Header() http.Header { return http.Header{} }
func (stalled) WriteHeader(int)     {}

func TestAViewerThatDoesNotReadIsDroppedAndDelaysNoStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _, mux := newConsole(t, 3)
		watch := func() {
			conn, _ := net.Pipe()
			mux.ServeHTTP(stalled{conn}, httptest.NewRequest(http.MethodGet, Path+"api/events?views=shards", nil))
		}
		began := time.Now()
		watch()
		go watch()
		synctest.Wait()
		c.Close()
		if took := time.Since(began); took != ioTimeout {
			t.Errorf("took %s, want %s for the first viewer and no time for the stop", took, ioTimeout)
		}
	})
}

func TestViewersOfAScopeShareReadsAndLeaveNothingBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c cache
		expect := func(what string, want int64, s cachedView, scopes ...string) {
			var reads atomic.Int64
			for _, scope := range scopes {
				go c.get(t.Context(), cacheKey{scope: scope}, func() *cachedView {
					reads.Add(1)
					time.Sleep(time.Millisecond) // of the fake clock: the others arrive meanwhile
					return &cachedView{body: s.body, err: s.err, expires: time.Now().Add(time.Minute)}
				})
			}
			time.Sleep(time.Second)
			if reads.Load() != want {
				t.Errorf("%s: %d reads, want %d", what, reads.Load(), want)
			}
		}
		expect("at the same time", 2, cachedView{}, "a", "a", "a", "b")
		expect("while it is fresh", 0, cachedView{}, "a", "b")
		expect("denials", 2, cachedView{err: status.Error(codes.PermissionDenied, "")}, "c", "c")
		for range 2 {
			expect("too large to keep", 1, cachedView{body: make([]byte, cacheBytes/2)}, "d")
		}
		synctest.Sleep(time.Hour)
		if len(c.entries) != 0 || c.bytes != 0 {
			t.Errorf("%d entries of %d bytes are left", len(c.entries), c.bytes)
		}
	})
}
