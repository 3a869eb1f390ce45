package httpapi

import (
	"bytes"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// badBatches maps a body to a part of its error.
var badBatches = map[string]string{
	``:               "one JSON object",
	`{}`:             "one JSON object",
	`{"steps": [1]}`: "step 0: the body must be one JSON object",
	`[]`:             "one JSON object",
	`{"Steps": []}`:  "one JSON object",
	`{"steps": []}`:  "no steps",
	`{"steps": [{"op": "del", "key": "a"}], "if": 1}`:                     "one JSON object",
	`{"steps": [{"op": "del", "key": "a"}]} {}`:                           "one JSON object",
	`{"steps": [{"op": "del", "key": "a"}`:                                "one JSON object",
	`{"steps": [{"op": "del", "key": "a"},]}`:                             "malformed",
	`{"steps": [{"op": "delete", "key": "a"}]}`:                           "must be one of add, append, del,",
	`{"steps": [{"op": "del", "Key": "a"}]}`:                              "unknown field",
	`{"steps": [{"op_base64": "ZGVs", "key": "a"}]}`:                      "unknown field",
	`{"steps": [{"op": "del", "key": "a", "key": "b"}]}`:                  "given twice",
	`{"steps": [{"op": "del", "key": "a", "key_base64": "YQ=="}]}`:        "given twice",
	`{"steps": [{"op": "del", "key": "a", "version": "1"}]}`:              "del takes no field version",
	`{"steps": [{"op": "del", "key_base64": "a"}]}`:                       "not standard base64",
	`{"steps": [{"op": "del", "key": "\ud800"}]}`:                         "not valid UTF-8",
	`{"steps": [{"op": "del", "key": "\udc00\ud800"}]}`:                   "not valid UTF-8",
	"{\"steps\": [{\"op\": \"del\", \"key\": \"\xff\"}]}":                 "not valid UTF-8",
	`{"steps": [{"op": "put", "key": "a"}]}`:                              "needs the field value",
	`{"steps": [{"op": "put", "key": "a", "value": null}]}`:               "must be a JSON string",
	`{"steps": [{"op": "put", "key": "a", "value": {"b": 1}}]}`:           "must be a JSON string",
	`{"steps": [{"op": "if-version", "key": "a", "version": 1}]}`:         "must be a JSON string",
	`{"steps": [{"op": "if-version", "key": "a", "version": ""}]}`:        "must be a version",
	`{"steps": [{"op": "add", "key": "a", "number": 1e3}]}`:               "whole number",
	`{"steps": [{"op": "del-prefix", "prefix": ""}]}`:                     "not empty",
	`{"steps": [{"op": "del-range", "start": "a", "end": ""}]}`:           "not empty",
	`{"steps": [{"op": "del", "key": "a"}, {"op": "touch", "key": "a"}]}`: "step 1: touch needs the field ttl",
}

func TestBatchesWithMistakesAreRejected(t *testing.T) {
	for body, want := range badBatches {
		if _, err := parseBatch([]byte(body)); status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", body, err, want)
		}
	}
}

// A batch that is accepted is valid JSON, and has the steps and keys that encoding/json finds in it.
func FuzzParseBatch(f *testing.F) {
	for body := range badBatches {
		f.Add([]byte(body))
	}
	f.Add([]byte(`{"steps": [{"op": "put", "key": "\ud83d\ude00\\", "value_base64": "/w==", "ttl": "1s"}, {"op": "add", "key": "n", "number": -1}]}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		steps, err := parseBatch(body)
		if err != nil {
			if status.Code(err) != codes.InvalidArgument {
				t.Fatal(err)
			}
			return
		}
		var want struct{ Steps []struct{ Key string } }
		if err := json.Unmarshal(body, &want); err != nil || len(want.Steps) != len(steps) {
			t.Fatalf("%d steps, but encoding/json finds %d (%v)", len(steps), len(want.Steps), err)
		}
		for i, s := range steps {
			key := bytes.Join([][]byte{s.GetPut().GetKey(), s.GetDelete().GetKey(), s.GetCheck().GetKey(), s.GetModify().GetKey()}, nil)
			if s.GetStep() == nil || want.Steps[i].Key != "" && want.Steps[i].Key != string(key) {
				t.Fatalf("step %d is %v, want the key %q", i, s, want.Steps[i].Key)
			}
		}
	})
}

// A condition header never leads to an unconditional write, and a deletion never gets an open start.
func FuzzParseRequest(f *testing.F) {
	for _, seed := range []string{"", "*", `"7"`, "7", `"`, `W/"7"`, `"7", "8"`, "prefix=a%FF", "start=a&end=", "prefix=&prefix=a", "%"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		for _, name := range []string{"If-Match", "If-None-Match"} {
			c, err := parseCondition(http.Header{name: {text}})
			if err == nil && !c.given() {
				t.Fatalf("%s: %q is no condition", name, text)
			}
			for _, v := range append(c.match.versions, c.noneMatch.versions...) {
				if !strings.Contains(text, strconv.FormatUint(v, 10)) {
					t.Fatalf("%q is read as the version %d", text, v)
				}
			}
		}
		if p, err := parseParams(text, rangeParams); err == nil {
			if start, _ := p.rangeToDelete(); p.err == nil && len(start) == 0 {
				t.Fatalf("%q deletes from the first key", text)
			}
		}
	})
}

func FuzzBytesSurviveJSON(f *testing.F) {
	for _, seed := range []string{"", "a\"\\\n\x00\u2028<é>", "\xff", "\xed\xa0\x80", "€"} {
		f.Add([]byte(seed), uint16(1))
		f.Add([]byte(seed), uint16(20_000))
	}
	f.Fuzz(func(t *testing.T, part []byte, times uint16) {
		value, w := bytes.Repeat(part, min(int(times), 2*piece/max(len(part), 1))), httptest.NewRecorder()
		out := (&exchange{w: w, control: http.NewResponseController(w)}).beginJSON()
		out.bytes("value", value)
		out.endResponse()
		var got struct {
			Value  string
			Base64 []byte `json:"value_base64"`
		}
		if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil || got.Value+string(got.Base64) != string(value) {
			t.Fatalf("%.100q is written as %.100s (%v)", value, w.Body, err)
		}
	})
}
