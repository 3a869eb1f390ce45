package httpapi_test

import (
	"encoding/json"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node/internal/port/httpapi"
)

func TestTheDescriptionHasTheRoutesAndParametersOfTheServer(t *testing.T) {
	var served, described []string
	for _, r := range httpapi.Routes() {
		served = append(served, fmt.Sprint(r.Method, " ", r.Path, " ", slices.Sorted(slices.Values(r.Params))))
	}
	for path, item := range spec(t).Paths.Map() {
		for method, op := range item.Operations() {
			var params []string
			for _, p := range slices.Concat(item.Parameters, op.Parameters) {
				if p.Value.In == "query" {
					params = append(params, p.Value.Name)
				}
			}
			slices.Sort(params)
			described = append(described, fmt.Sprint(method, " ", path, " ", params))
		}
	}
	slices.Sort(served)
	slices.Sort(described)
	if !slices.Equal(served, described) {
		t.Errorf("the server has\n%s\nthe description has\n%s", strings.Join(served, "\n"), strings.Join(described, "\n"))
	}
	var ops []string
	for _, op := range spec(t).Components.Schemas["Step"].Value.Properties["op"].Value.Enum {
		ops = append(ops, op.(string))
	}
	if slices.Sort(ops); !slices.Equal(ops, httpapi.StepOps()) {
		t.Errorf("the server has the steps %v, and the description has %v", httpapi.StepOps(), ops)
	}
}

func TestKeysAndValuesArriveUnchanged(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		want := map[string]string{}
		for path, key := range map[string]string{
			"a/b": "a/b", "a//b": "a//b", "a/b/": "a/b/", "/a": "/a", "a/../b": "a/../b", "..a": "..a", "./a": "./a", "a%2F..%2Fc": "a/../c",
			"a%2Fc": "a/c", "a%252Fc": "a%2Fc", "100%25": "100%", "a+b": "a+b", "a%20b": "a b", "%3F%23": "?#", "a;b=c": "a;b=c",
			"%FF%00%0A": "\xff\x00\n", "é": "é", "page.html": "page.html",
			strings.Repeat("%FE", base.MaxKeySize): strings.Repeat("\xfe", base.MaxKeySize),
		} {
			value := "<script>a=1&b=%20+\"\\\r\n\u2028</script>" + key
			want[key] = value
			put := s.do("PUT /v1/kv/"+path, value, "Content-Type: application/x-www-form-urlencoded").want(200)
			row, err := s.kv().Get(t.Context(), &pb.GetRequest{Key: []byte(key)})
			if err != nil || string(row.Value) != value || put.body != fmt.Sprintf("{\"version\":\"%d\"}\n", row.Version) {
				t.Fatalf("PUT %.40s returned %s, and gRPC reads %.100v, %v", path, put.body, row, err)
			}
			get := s.do("GET /v1/kv/"+path, "", "Accept: text/html").wantValue(value)
			if get.Header.Get("Content-Type") != "application/octet-stream" || get.etag() != put.etag() {
				t.Errorf("GET %.40s: %v, after the ETag %s", path, get.Header, put.etag())
			}
			if rows, _ := s.scan("prefix=" + url.QueryEscape(key)); len(rows) == 0 || rows[0].key() != key {
				t.Errorf("a scan of the prefix %.40q begins with another key", key)
			}
		}
		// The text is long enough for several pieces, whose ends fall inside characters.
		for key, value := range map[string]string{"empty": "", "text": strings.Repeat("é\x01€", 30_000), "bytes": strings.Repeat("\xff", 100_001)} {
			want[key] = value
			s.do("PUT /v1/kv/"+key, value, "Transfer-Encoding: chunked").want(200)
			s.do("GET /v1/kv/"+key, "").wantValue(value)
			if head := s.do("HEAD /v1/kv/"+key, "").wantValue(""); head.ContentLength != int64(len(value)) {
				t.Errorf("HEAD %s: length %d, want %d", key, head.ContentLength, len(value))
			}
		}
		rows, _ := s.scan("limit=5")
		for _, row := range rows {
			if row.value() != want[row.key()] {
				t.Errorf("the scan has %.40q = %.40q", row.key(), row.value())
			}
		}
		if len(rows) != len(want) {
			t.Errorf("the scan has %d rows, want %d", len(rows), len(want))
		}
		s.do("GET /v1/kv?prefix=%C3%A9", "").want(200, `"key":"é","value":"<script>`)
		s.do("GET /v1/kv?prefix=%FF", "").want(200, `"key_base64":"/wAK"`)
	})
}

func TestConditionsUseETags(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		s.do("GET /v1/kv/a", "").want(404, `"code":"NOT_FOUND"`)
		s.do("HEAD /v1/kv/a", "").want(404)
		s.do("PUT /v1/kv/a", "0", "If-Match: *").want(412)
		s.do("DELETE /v1/kv/a", "", "If-Match: *").want(412)
		old := s.do("PUT /v1/kv/a", "1", "If-None-Match: *").want(200).etag()
		now := s.do("PUT /v1/kv/a", "2", "If-Match: "+old).want(200).etag()
		for _, line := range []string{"PUT /v1/kv/a", "PUT /v1/kv/a?ttl=1h", "DELETE /v1/kv/a", "POST /v1/kv/a?touch=1h"} {
			for _, header := range []string{"If-Match: " + old, "If-None-Match: *"} {
				s.do(line, "", header).want(412, `"error":"the key has version `+strings.Trim(now, `"`), `"outcome":"NOT_DONE"`)
			}
		}
		for _, tags := range []string{now, "W/" + now, old + ", " + now, "*"} {
			if r := s.do("GET /v1/kv/a", "", "If-None-Match: "+tags).want(304); r.etag() != now {
				t.Errorf("304 has the ETag %s, want %s", r.etag(), now)
			}
		}
		s.do("GET /v1/kv/a", "", "If-None-Match: "+old).wantValue("2")
		s.do("GET /v1/kv/a", "", "If-Match: "+now).wantValue("2")
		s.do("GET /v1/kv/a", "", "If-Match: "+old).want(412)
		s.do("PUT /v1/kv/a?ttl=1h", "3", "If-Match: "+strings.Trim(now, `"`)).want(200)
		now = s.do("PUT /v1/kv/a", "4", "If-Match: *").want(200).etag()
		s.do("GET /v1/kv/a?at_follower=true", "").wantValue("4")
		s.do("GET /v1/kv/a?max_staleness=5s", "").wantValue("4")
		s.do("DELETE /v1/kv/a", "", "If-Match: "+now).want(200)
		s.do("DELETE /v1/kv/a", "").want(200)
		s.wantRows("", "")
	})
}

func TestCountersAndTTLs(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		s.do("POST /v1/kv/n?add=9007199254740993&ttl=5s", "").want(200, `"number":"9007199254740993"`)
		s.do("POST /v1/kv/n?add=-9007199254740993", "").want(200, `"number":"0"`)
		s.do("POST /v1/kv/n?max=7", "").want(200, `"number":"7"`)
		s.do("POST /v1/kv/n?min=9", "", "Shardd-Priority: low").want(200, `"number":"7"`)
		s.do("GET /v1/kv/n", "").wantValue("7")
		for _, key := range []string{"expires", "kept", "cleared", "touched"} {
			s.do("PUT /v1/kv/"+key+"?ttl=5s", "x").want(200)
		}
		s.do("POST /v1/kv/expires?add=1", "").want(400, "number")
		s.do("PUT /v1/kv/kept", "y", "If-Match: *").want(200)
		s.do("PUT /v1/kv/cleared", "y").want(200)
		s.do("POST /v1/kv/touched?touch=1h", "").want(200)
		s.do("POST /v1/kv/absent?touch=1h", "").want(404)
		header := s.do("GET /v1/kv/touched?with_expiry=true", "").wantValue("x").Header.Get("Shardd-Expires")
		if at, err := time.Parse(time.RFC3339, header); err != nil || (time.Until(at)-time.Hour).Abs() > time.Second {
			t.Errorf("the key expires at %q, want in an hour (%v)", header, err)
		}
		s.do("GET /v1/kv?prefix=t&with_expiry=true", "").want(200, `"expires":"`+header)
		time.Sleep(6 * time.Second)
		s.wantRows("", "cleared=y touched=x")
	})
}

func TestScansAndDeletionsOfRanges(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		for _, key := range []string{"a/1", "a/2", "a/3", "b", "x", "y"} {
			s.do("PUT /v1/kv/"+key, "v").want(200)
		}
		s.wantRows("prefix=a/&limit=2", "a/1=v a/2=v a/3=v")
		s.wantRows("start=a/2&end=y&limit=1&reverse=true&keys_only=true", "x= b= a/3= a/2=")
		s.wantRows("start=b&reverse=false", "b=v x=v y=v")
		if rows, pages := s.scan("limit=2"); len(rows) != 6 || pages != 3 {
			t.Errorf("%d rows in %d pages, want 6 in 3", len(rows), pages)
		}
		s.do("DELETE /v1/kv?prefix=a/", "").want(200, `{"shards":1}`)
		s.do("DELETE /v1/kv?start=b&end=y", "").want(200, `{"shards":2}`)
		s.wantRows("", "y=v")
	})
}

func TestPagesAndStatesShowOneState(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		write := func(value string) {
			s.do("POST /v1/batch", strings.ReplaceAll(`{"steps": [{"op": "put", "key": "a", "value": "V"}, {"op": "put", "key": "z", "value": "V"}]}`,
				"V", value)).want(200)
		}
		fields := func(r response) (f struct{ Next, State string }) {
			testutil.Must(t, json.Unmarshal([]byte(r.body), &f))
			return f
		}
		write("1")
		state, page := fields(s.do("POST /v1/begin", "").want(200)).State, fields(s.do("GET /v1/kv?limit=1", "").want(200)).Next
		latest := fields(s.do("GET /v1/kv?limit=1&latest=true", "").want(200)).Next
		write("2")
		s.do("GET /v1/kv?limit=1&page="+page, "").want(200, `"value":"1"`)
		s.do("GET /v1/kv?limit=1&latest=true&page="+latest, "").want(200, `"value":"2"`)
		s.do("GET /v1/kv/a?state="+state, "").wantValue("1")
		s.wantRows("limit=1&state="+state, "a=1 z=1")
		s.do("GET /v1/kv/a?state=", "").want(400, "state is empty")
		s.do("POST /v1/begin?release=true&state="+state, "").want(200)

		time.Sleep(2 * time.Minute)
		s.do("GET /v1/kv/a?state="+state, "").want(410, "too old")
		page = fields(s.do("GET /v1/kv?limit=1&page="+page, "").want(410, "too old")).Next
		s.do("GET /v1/kv?limit=1&page="+page, "").want(200, `"key":"z","value":"2"`)
	})
}

func TestBatchesAreAtomic(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		batch := func(steps string) response { return s.do("POST /v1/batch", `{"steps": [`+steps+`]}`) }
		version := s.do("PUT /v1/kv/a", "1").want(200).etag()
		batch(`{"op": "put", "key": "d/1", "value": ""}, {"op": "put", "key": "e1", "value": ""}, {"op": "put", "key": "f", "value": ""},
			{"op": "put", "key": "t", "value": "t"}`).want(200)
		batch(`{"op": "if-absent", "key": "z"}, {"op": "if-value", "key": "a", "value": "2"}, {"op": "put", "key": "z", "value": "1"}`).
			want(409, "step 1 does not hold", `"outcome":"NOT_DONE"`)
		batch(`{"op": "if-version", "key": "a", "version": ` + version + `}, {"op": "if-version", "key": "z", "version": "0"},
			{"op": "if-absent", "key": "y"}, {"op": "if-present", "key": "a"}, {"op": "if-value", "key": "a", "value": "1"},
			{"op": "del", "key": "f"}, {"op": "del-prefix", "prefix": "d/"}, {"op": "del-range", "start": "e", "end_base64": "Zg=="},
			{"op": "append", "key": "a", "value": "\ud83d\ude00\\ud83d"}, {"op": "put-if-greater", "key": "g", "value": "g"},
			{"op": "add", "key": "n1", "number": 9007199254740993}, {"op": "max", "key": "n2", "number": "2"},
			{"op": "min", "key": "n3", "number": -3, "ttl": "1s"}, {"op": "touch", "key": "t", "ttl": "1s"},
			{"op": "put", "key": "u", "value": "u", "ttl": "1s"}, {"op": "put", "key_base64": "/w==", "value_base64": "/gA="}`).want(200)
		s.wantRows("", "a=1😀\\ud83d g=g n1=9007199254740993 n2=2 n3=-3 t=t u=u \xff=\xfe\x00")
		batch("{}"+strings.Repeat(",{}", 500_000)).want(400, "too many elements")
		batch(`{"op": "add", "key": "n2", "number": 1}`).want(200, `"number":"3"`)
		time.Sleep(2 * time.Second)
		s.wantRows("start=n2&end=z", "n2=3")
		batch(`{"op": "put-stamped", "prefix": "log/", "value": "1"}, {"op": "put-stamped", "prefix_base64": "/w==", "value": "2", "ttl": "1s"}`).
			want(200, `"stamped":[{"key":"log/00`, `"},{"key_base64":"/zAw`)
		batch(`{"op": "put-stamped", "prefix": "", "value": "1"}`).want(400, "step 0: the prefix of a stamped key has 0 bytes")
		batch(`{"op": "put-stamped", "prefix": "log/", "value": "3"}, {"op": "index-stamped", "key": "last"}`).want(200, `"stamped"`)
		s.do("GET /v1/kv/last", "").want(200, "log/00")
		batch(`{"op": "index-stamped", "key": "last"}`).want(400, "no stamped put comes before it")
	})
}

func TestMistakesAreRejectedAndChangeNothing(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		version := s.do("PUT /v1/kv/a", "1").want(200).etag()
		for _, c := range []struct {
			line, body, header string
			status             int
			text               string
		}{
			{"PUT /v1/kv/a?tll=5s", "2", "", 400, "this operation takes ttl"},
			{"PUT /v1/kv/a?ttl=5", "2", "", 400, "with a unit"},
			{"PUT /v1/kv/a?ttl=", "2", "", 400, "with a unit"},
			{"PUT /v1/kv/a?ttl=0s", "2", "", 400, "above 0"},
			{"PUT /v1/kv/a?ttl=1s&ttl=2s", "2", "", 400, "give it once"},
			{"PUT /v1/kv/a?ttl=1s;x=1", "2", "", 400, "malformed"},
			{"PUT /v1/kv/a", "2", "If-Macth: 1", 400, "use If-Match"},
			{"PUT /v1/kv/a", "2", "If-Match: ", 400, "list of ETags"},
			{"PUT /v1/kv/a", "2", "If-Match: 0", 400, "If-None-Match: *"},
			{"PUT /v1/kv/a", "2", `If-Match: *, "1"`, 400, "list of ETags"},
			{"PUT /v1/kv/a", "2", `If-None-Match: "1`, 400, "list of ETags"},
			{"PUT /v1/kv/a", "2", "If-Unmodified-Since: Sat, 01 Jan 2000 00:00:00 GMT", 400, "use If-Match"},
			{"PUT /v1/kv/a", "2", "Content-Range: bytes 0-0/9", 400, "whole value"},
			{"PUT /v1/kv/a", "2", "Content-Encoding: gzip", 415, "as it is"},
			{"PUT /v1/kv/a", "2", "Idempotency-Key: ", 400, "1 to 128"},
			{"PUT /v1/kv/a", "2", "Idempotency-Key: " + strings.Repeat("k", 129), 400, "1 to 128"},
			{"PUT /v1/kv/a", "2", "Shardd-Priority: high", 400, "low or normal"},
			{"PUT /v1/kv/", "2", "", 400, "the key is empty"},
			{"PUT /v1/kv/" + strings.Repeat("k", base.MaxKeySize+1), "2", "", 400, "1 to 4096"},
			{"PATCH /v1/kv/a", "2", "", 405, "GET, HEAD, PUT"},
			{"GET /v1/keys/a", "", "", 404, "/v1/kv/KEY"},
			{"POST /v1/kv/a", "2", "", 400, "curl -X PUT"},
			{"POST /v1/kv/a", "", "", 400, "needs an operation"},
			{"POST /v1/kv/a?add=1.5", "", "", 400, "whole number"},
			{"POST /v1/kv/a?add=1&max=5", "", "", 400, "cannot be combined"},
			{"DELETE /v1/kv/a?prefix=true", "", "", 400, "takes no parameters"},
			{"DELETE /v1/kv/", "", "", 400, "the key is empty"},
			{"DELETE /v1/kv", "", "", 400, "not empty"},
			{"DELETE /v1/kv?prefix=", "", "", 400, "not empty"},
			{"DELETE /v1/kv?start=&end=z", "", "", 400, "not empty"},
			{"DELETE /v1/kv?start=a&end=", "", "", 400, "not empty"},
			{"DELETE /v1/kv?prefix=a&end=b", "", "", 400, "cannot be combined"},
			{"DELETE /v1/kv?prefix=a", "", "If-Match: 1", 400, "only to one key"},
			{"DELETE /v1/kv?prefix=a", "end=a", "", 400, "takes no body"},
			{"GET /v1/kv?limit=0", "", "", 400, "at least 1"},
			{"GET /v1/kv?limit=4294967297", "", "", 400, "at most 100000"},
			{"GET /v1/kv?reverse=yes", "", "", 400, "true or false"},
			{"GET /v1/kv?prefix=b&page=YQ", "", "", 400, "does not belong"},
			{"GET /v1/kv?end=b&reverse=true&page=%0A", "", "", 400, "does not belong"},
			{"GET /v1/watch?key=a&prefix=a", "", "", 400, "cannot be combined"},
			{"GET /v1/watch?key=", "", "", 400, "the key is empty"},
			{"GET /v1/watch?cursor=", "", "", 400, "cursor"},
			{"POST /v1/batch", "", "", 400, "one JSON object"},
			{"POST /v1/batch", `{"steps": [{"op": "del", "key": "a", "if_version": "1"}]}`, "", 400, "step 0: unknown field"},
		} {
			var headers []string
			if c.header != "" {
				headers = []string{c.header}
			}
			s.do(c.line, c.body, headers...).want(c.status, c.text, `"outcome":"NOT_DONE"`)
		}
		if rows, _ := s.scan(""); len(rows) != 1 || `"`+rows[0].Version+`"` != version {
			t.Errorf("the rows have changed: %v", rows)
		}
	})
}

func TestAWatchResumesAtAnotherNode(t *testing.T) {
	run(t, options{nodes: 3}, func(t *testing.T, s *server) {
		other := s.c.nodes[1]
		s.do("PUT /v1/kv/a/1", "1").want(200)
		w := s.watch("GET /v1/watch?prefix=a/", "")
		w.want("row a/1 1")
		w.want("mark")
		one := other.watch("GET /v1/watch?key=a/2&now=true", "")
		one.want("mark")
		s.do("PUT /v1/kv/a/22", "\xff").want(200)
		w.want("put a/22 \xff")
		put := s.do("PUT /v1/kv/a/2?ttl=1s", "2").want(200)
		if ev := w.want("put a/2 2"); `"`+ev.Version+`"` != put.etag() || ev.Expires == "" {
			t.Errorf("the event of the put with the ETag %s is %+v", put.etag(), ev)
		}
		one.want("put a/2 2")
		w.want("expire a/2")
		other.watch("GET /v1/watch?key=a/2&version="+strings.Trim(put.etag(), `"`), "").want("expire a/2")
		s.do("DELETE /v1/kv/a/1", "").want(200)
		w.want("delete a/1")
		cursor := w.want("mark").Cursor

		testutil.Must(t, s.Stop())
		w.want("error UNAVAILABLE")
		w.wantEnd()
		other.do("DELETE /v1/kv?start=a/2&end=a/3", "").want(200)
		other.watch("GET /v1/watch?prefix=a/&cursor="+cursor, "").want("delete-range a/2 a/3")
		other.watch("POST /v1/watch?prefix=a/", cursor).want("delete-range a/2 a/3")
	})
}

func TestWatchesThatShareAResponseBothGetIt(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		first, second := s.watch("GET /v1/watch?prefix=a/", ""), s.watch("GET /v1/watch?prefix=a/", "")
		first.want("mark")
		second.want("mark")
		second.want("mark") // it has joined the first by now
		s.do("PUT /v1/kv/a/1", "1").want(200)
		first.want("put a/1 1")
		second.want("put a/1 1")
	})
}

func TestAWatchSaysWhenChangesAreLost(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		w := s.watch("GET /v1/watch?prefix=a/", "")
		cursor := w.want("mark").Cursor
		s.do("PUT /v1/kv/a/1", "1").want(200)
		testutil.Must(t, s.Stop()) // the history is in memory
		s.start(nil)
		eventually(t, func() error {
			_, err := s.kv().Put(t.Context(), &pb.PutRequest{Key: []byte("a/1"), Value: []byte("2")})
			return err
		})
		w = s.watch("GET /v1/watch?prefix=a/&cursor="+cursor, "")
		w.want("lost OUT_OF_RANGE")
		w.wantEnd()
		w = s.watch("GET /v1/watch?prefix=a/&reset_if_lost=true&cursor="+cursor, "")
		w.want("reset a/ a0")
		w.want("row a/1 2")
		s.do("GET /v1/watch?prefix=a/&version=2", "").want(410, `"code":"OUT_OF_RANGE"`)
	})
}

func TestErrorsSayWhetherAWriteMayHaveHappened(t *testing.T) {
	run(t, options{nodes: 3}, func(t *testing.T, s *server) {
		s.do("PUT /v1/kv/a", "1").want(200)
		eventually(t, func() error {
			_, err := pb.NewAdminServiceClient(s.conn).TransferLeader(t.Context(), &pb.TransferLeaderRequest{ShardId: 2, ToNode: 1})
			return err
		})
		s.do("PUT /v1/kv/a", "2").want(200)
		for _, other := range s.c.nodes[1:] {
			other.Host.Unplug()
		}
		// The leader appends this write to its log, and cannot commit it.
		if r := s.do("PUT /v1/kv/a", "3").want(504, `"outcome":"OUTCOME_UNKNOWN"`); r.Header.Get("Retry-After") != "" {
			t.Error("the node invites a retry that could write twice")
		}
		if r := s.do("GET /v1/kv/a", "").want(503, `"outcome":"NOT_DONE"`); r.Header.Get("Retry-After") == "" {
			t.Error("503 has no Retry-After")
		}
		s.do("PUT /v1/kv/a", "4").want(503, `"outcome":"NOT_DONE"`)
		for _, other := range s.c.nodes[1:] {
			other.Host.Plug()
		}
	})
}

func TestAWriteWithAnIdempotencyKeyHappensOnce(t *testing.T) {
	run(t, options{nodes: 3}, func(t *testing.T, s *server) {
		other := s.c.nodes[1]
		for i, c := range []struct{ line, body string }{
			{"PUT /v1/kv/a", "1"}, {"PUT /v1/kv/a?ttl=1h", "1"}, {"POST /v1/kv/a?add=1", ""}, {"POST /v1/kv/a?touch=1h", ""},
			{"DELETE /v1/kv/a", ""}, {"DELETE /v1/kv?start=a&end=z", ""},
			{"POST /v1/batch", `{"steps": [{"op": "add", "key": "a", "number": 1}, {"op": "add", "key": "x", "number": 1}]}`},
		} {
			id := fmt.Sprint("Idempotency-Key: ", i)
			first := s.do(c.line, c.body, id).want(200)
			later := s.do("PUT /v1/kv/a", "7").want(200)
			other.do(c.line, c.body, id).wantValue(first.body)
			s.do("GET /v1/kv/a", "", "If-Match: "+later.etag()).wantValue("7")
		}
		for range 2 {
			s.do("PUT /v1/kv/new", "1", "If-None-Match: *", "Idempotency-Key: create").want(200)
			s.do("PUT /v1/kv/a", "1", "If-None-Match: *", "Idempotency-Key: conflict").want(412, `"outcome":"NOT_DONE"`)
			s.do("DELETE /v1/kv/a", "").want(200)
		}
		// A rejection says nothing about earlier attempts.
		s.do("POST /v1/kv/a?add=1", "", "Idempotency-Key: 2", "Via: proxy").want(403, `"outcome":"OUTCOME_UNKNOWN"`)
		broken := s.sendHead("PUT /v1/kv/a", "Idempotency-Key: 0", "Transfer-Encoding: chunked")
		_, err := fmt.Fprint(broken, "no chunk\r\n")
		testutil.Must(t, err)
		broken.read().want(400, "incomplete", `"outcome":"OUTCOME_UNKNOWN"`)
	})
}
