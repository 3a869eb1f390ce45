package etcd

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"reflect"
	"slices"
	"strings"

	"github.com/google/go-cmp/cmp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// compareGateway sends the JSON that random requests lack: watches, the other paths of leases, and bodies that people write.
func compareGateway(p *pair) {
	p.mustCall(&pb.LeaseGrantRequest{ID: 5, TTL: 7200})
	p.mustCall(&pb.PutRequest{Key: []byte("a"), Value: []byte("1"), Lease: 5})
	p.mustCall(&pb.PutRequest{Key: []byte("a"), Value: []byte{0xfb, 0xff}})
	p.mustCall(&pb.DeleteRangeRequest{Key: []byte("a")})
	for _, r := range []struct {
		path, body string
		messages   int
	}{
		{"/v3/watch", `{"create_request": {"key": "YQ==", "start_revision": 4, "prev_kv": true}}`, 2},
		{"/v3/watch", `{"createRequest": {"key": "YQ==", "startRevision": "3", "filters": ["NODELETE"], "watch_id": 9}}`, 2},
		{"/v3/watch", `{"create_request": {"key": "Yg==", "range_end": "YQ=="}}`, 1},
		{"/v3/watch", `{"create_request": {"key": "YQ=="}} {"cancel_request": {}}`, 2},
		{"/v3/lease/keepalive", `{"ID": 5} {"ID": "6"}`, 2},
		{"/v3/kv/lease/timetolive", `{"ID": 5, "keys": true}`, 1},
		{"/v3/kv/lease/leases", ``, 1},
		{"/v3/lease/revoke", `{"ID": 5}`, 1},
		{"/v3/kv/put", `{"key": "YQ", "value": "-_8", "unknown": 1, "lease": null}`, 1},
		{"/v3/kv/range", `{"key": "YQ==", "limit": 1, "sort_order": "DESCEND"}`, 1},
		{"/v3beta/kv/range", `{"key": "YQ=="}`, 1},
		{"/v3/kv/range", ``, 1},
		{"/v3/kv/range", `{"key": "not base64!"}`, 1},
		{"/v3/kv/range", `{"key": `, 1},
		{"/v3/kv/txn", `{"success": [{}]}`, 1},
	} {
		p.postText(r.path, []byte(r.body), r.messages)
	}
	p.finish()
}

// jsonResponse is a response of the JSON gateway.
type jsonResponse struct {
	Status      int
	ContentType string
	Messages    []map[string]any
}

// post compares the responses of the JSON gateways to a request that has one response.
func (p *pair) post(path string, req proto.Message) {
	p.postText(path, must(protojson.MarshalOptions{UseProtoNames: p.gen.oneIn(2), UseEnumNumbers: p.gen.oneIn(2)}.Marshal(req))(p.t), 1)
}

// postText compares the first messages of the responses. It compares JSON values, so the spelling of names and numbers counts.
func (p *pair) postText(path string, body []byte, messages int) {
	want, got := p.postTo(p.reference, path, body, messages), p.postTo(p.nodeFor(body), path, body, messages)
	if !reflect.DeepEqual(want, got) {
		p.t.Fatalf("POST %s %.3000s\n(-etcd +keyspace)\n%.6000s", path, body, cmp.Diff(want, got))
	}
	if want.Status != http.StatusOK {
		p.errors++
		return
	}
	p.responses++
	p.asJSON++
}

func (p *pair) postTo(e endpoint, path string, body []byte, messages int) jsonResponse {
	req := must(http.NewRequestWithContext(p.t.Context(), http.MethodPost, "http://"+e.addr+path, bytes.NewReader(body)))(p.t)
	req.Host = e.host
	if *e.token != "" {
		req.Header.Set("Authorization", *e.token)
	}
	resp := must(e.http.Do(req))(p.t)
	defer resp.Body.Close()
	out, decoder := jsonResponse{Status: resp.StatusCode, ContentType: resp.Header.Get("Content-Type")}, json.NewDecoder(resp.Body)
	for range messages {
		var message map[string]any
		if err := decoder.Decode(&message); err != nil {
			p.t.Fatalf("POST %s %.3000s to %s: %v after %v", path, body, e.host, err, out)
		}
		normalizeJSON(message)
		out.Messages = append(out.Messages, message)
	}
	return out
}

// normalizeJSON is normalize for a JSON object.
func normalizeJSON(body map[string]any) {
	if result, ok := body["result"].(map[string]any); ok {
		body = result
	}
	if header, ok := body["header"].(map[string]any); ok {
		for _, name := range []string{"cluster_id", "member_id", "raft_term"} {
			if _, ok := header[name].(string); ok {
				header[name] = "1"
			}
		}
	}
	if _, ok := body["token"].(string); ok {
		body["token"] = "1"
	}
	if ofStream, ok := body["error"].(map[string]any); ok { // a keyspace also has these fields of etcd 3.5
		delete(ofStream, "grpc_code")
		delete(ofStream, "http_code")
		delete(ofStream, "http_status")
	}
	if text, ok := body["message"].(string); ok {
		if body["error"] == text { // a keyspace also has this field of etcd 3.5
			delete(body, "error")
		}
		// The protobuf library chooses one of two kinds of space for its errors, by a hash of the program.
		body["message"] = strings.ReplaceAll(text, "\u00a0", " ")
	}
	if _, ok := body["TTL"].(string); ok && body["grantedTTL"] != nil {
		body["TTL"] = body["grantedTTL"]
	}
	for _, name := range []string{"keys", "leases"} {
		list, _ := body[name].([]any)
		slices.SortFunc(list, func(a, b any) int { return strings.Compare(fmt.Sprint(a), fmt.Sprint(b)) })
	}
}
