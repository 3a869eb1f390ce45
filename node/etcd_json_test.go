package node

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"strings"
	"testing"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

func TestJSONErrorsAlsoHaveTheFieldsOfOlderEtcd(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, web := startEtcd(t, 1, nil)[0], webClient(t, nil)
		post := func(path, body string, headers ...string) *json.Decoder {
			return json.NewDecoder(sendHTTP(t, web, "http://"+p.etcdAddr+path, strings.NewReader(body), headers...).Body)
		}
		wantNext := func(from *json.Decoder, text string) {
			t.Helper()
			var got, want map[string]any
			if err := json.Unmarshal([]byte(text), &want); err != nil {
				t.Fatal(err)
			}
			if err := from.Decode(&got); err != nil || !reflect.DeepEqual(got, want) {
				t.Errorf("got %v (%v), want %v", got, err, want)
			}
		}
		ofCall := func(code int, message string) string {
			return fmt.Sprintf(`{"code": %d, "message": %q, "error": %[2]q}`, code, message)
		}
		ofStream := func(code int, message string, httpCode int) string {
			return fmt.Sprintf(`{"error": {"code": %d, "grpc_code": %[1]d, "message": %q, "http_code": %d, "http_status": %q}}`,
				code, message, httpCode, http.StatusText(httpCode))
		}
		const tooLarge = "etcdserver: request is too large"
		wantNext(post("/v3/kv/put", `{"key":"aw==","lease":7}`), ofCall(5, "etcdserver: requested lease not found"))
		wantNext(post("/v3/nothing", `{}`), ofCall(5, "Not Found"))
		wantNext(post("/v3/kv/put", strings.Repeat(" ", 5<<20+1)), ofCall(3, tooLarge)) // it does not reach the gateway
		wantNext(post("/v3/lease/keepalive", strings.Repeat(" ", 40<<10)), ofStream(3, tooLarge, http.StatusBadRequest))

		watch := post("/v3/watch", `{"create_request":{"key":"aw=="}}`)
		if err := watch.Decode(new(json.RawMessage)); err != nil {
			t.Fatal(err)
		}
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		wantNext(watch, ofStream(14, "etcdserver: server stopped", http.StatusServiceUnavailable))
	})
}

// startEtcdWithLimits is startEtcd for one node with other limits.
func startEtcdWithLimits(t *testing.T, limit func(*memoryLimits)) *etcdProc {
	t.Helper()
	p := startEtcd(t, 1, nil)[0]
	if err := p.term(); err != nil {
		t.Fatal(err)
	}
	p.made = func(n *Node) { limit(&n.memory) }
	p.start().ready()
	p.countKeys()
	return p
}

// postRaw sends a request, and returns the body of the response as it is on the wire.
func postRaw(t *testing.T, addr, protocol, path, body string) *bufio.Reader {
	t.Helper()
	conn := dialRaw(t, addr)
	fmt.Fprintf(conn, "POST %s %s\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", path, protocol, len(body), body)
	in := bufio.NewReader(conn)
	for {
		if line, err := in.ReadString('\n'); err != nil {
			t.Fatal(err)
		} else if line == "\r\n" {
			return in
		}
	}
}

// nextJSONChunk returns the next HTTP chunk that is not just a line end. It must be one JSON value. The last chunk is empty.
func nextJSONChunk(t *testing.T, in *bufio.Reader) []byte {
	t.Helper()
	for {
		var size int
		if _, err := fmt.Fscanf(in, "%x\n", &size); err != nil {
			t.Fatal(err)
		}
		chunk := make([]byte, size+2)
		if _, err := io.ReadFull(in, chunk); err != nil || string(chunk[size:]) != "\r\n" {
			t.Fatalf("a chunk of %d bytes ends with %q: %v", size, chunk[size:], err)
		}
		if chunk = chunk[:size]; size == 0 || json.Valid(chunk) {
			return chunk
		} else if string(chunk) != "\n" {
			t.Fatalf("a chunk of %d bytes is not a whole message: %.100s", size, chunk)
		}
	}
}

func TestEachMessageOfAJSONStreamIsOneChunk(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		// The events of the deletion exceed a quarter of the memory for watches, so they pass through a file.
		p := startEtcdWithLimits(t, func(m *memoryLimits) { m.keyspaceWatches = 10 << 20 })
		const watchAll = `{"create_request":{"key":"AA==","range_end":"AA==","prev_kv":true}}`
		chunked, plain := postRaw(t, p.etcdAddr, "HTTP/1.1", "/v3/watch", watchAll), postRaw(t, p.etcdAddr, "HTTP/1.0", "/v3/watch", watchAll)
		wantMessage := func(word string, count int) {
			t.Helper()
			if got := bytes.Count(nextJSONChunk(t, chunked), []byte(word)); got != count {
				t.Errorf("the message has %s %d times, want %d", word, got, count)
			}
			wantStreamed(t, plain, word)
		}
		wantMessage(`"created"`, 1)
		sizes := []int{10, 1400, 3000, 200_000, 1 << 20, 1 << 20, 1 << 20}
		for i, size := range sizes {
			p.mustPut(fmt.Sprint(i), strings.Repeat("v", size), 0)
			wantMessage(`"kv"`, 1)
		}

		snapshot, messages := postRaw(t, p.etcdAddr, "HTTP/1.1", "/v3/maintenance/snapshot", "{}"), 0
		for len(nextJSONChunk(t, snapshot)) > 0 {
			messages++
		}
		if messages < 2 {
			t.Errorf("the snapshot has %d messages", messages)
		}

		if _, err := p.DeleteRange(testContext(t), &etcdpb.DeleteRangeRequest{Key: allKeys, RangeEnd: allKeys}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if p.scratchFiles() == 0 {
			t.Error("the events of the deletion are not in a file")
		}
		wantMessage(`"prev_kv"`, len(sizes))
		p.mustPut("k", "v", 0)
		wantMessage(`"kv"`, 1)
	})
}
