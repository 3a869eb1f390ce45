package access

import (
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/quota"
)

const limitedSample = `limits: {requests: 5000, bytes: 64MiB}
principals:
  - name: ops
    grants: [{admin: true}]
  - name: shop
    limits: {requests: none, streams: 10}
  - name: web
`

func TestTheNearestLimitHolds(t *testing.T) {
	d := mustParse(t, limitedSample)
	node := quota.Limits{100, 200, 1 << 30, quota.None}
	for who, want := range map[string]quota.Limits{
		"shop":     {100, 10, 64 << 20, quota.None},
		"web":      {100, 200, 64 << 20, 5000},
		"stranger": {100, 200, 64 << 20, 5000},
	} {
		if got := d.Compile().LimitsOf(who, node); got != want {
			t.Errorf("%s: %v, want %v", who, got, want)
		}
	}
	if got := (*Set)(nil).LimitsOf("shop", node); got != node {
		t.Errorf("without a document: %v", got)
	}
	canonical := string(d.Marshal())
	if again := mustParse(t, canonical); string(again.Marshal()) != canonical || len(Diff(d, again)) > 0 {
		t.Errorf("the canonical text says something else:\n%s", canonical)
	}
	next := mustParse(t, strings.Replace(limitedSample, "requests: none, streams: 10", "requests: 7", 1))
	want := []string{"+ limit of shop: requests 7", "- limit of shop: requests none", "- limit of shop: streams 10"}
	if got := Diff(d, next); !slices.Equal(got, want) {
		t.Errorf("%q", got)
	}
}

func TestLimitsThatAreNoneAreRefused(t *testing.T) {
	for limits, want := range map[string]string{
		"{requests: 0}":          "f:4: requests: want a whole number from 1 to 1000000000, or none; not \"0\"",
		"{streams: -1}":          "streams: want a whole number",
		"{connections: many}":    "connections: want a whole number",
		"{bytes: 1MiB}":          "bytes: want at least 8MiB, which is enough for one large batch, or none",
		"{bytes: 1e99}":          "bytes: want at least",
		"{bytes: nan}":           "bytes: want at least",
		"{request: 5}":           `unknown key "request"; did you mean "requests"?`,
		"{requests: [5]}":        "requests: want a single string",
		"{requests: 5, bytes: }": "bytes has no value",
		"5":                      "limits: want `key: value` pairs",
	} {
		_, err := Parse("f", []byte("principals:\n  - name: ops\n    grants: [{admin: true}]\n    limits: "+limits+"\n"))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %s", limits, err, want)
		}
	}
}
