package etcd

import (
	"encoding/pem"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// This test runs on the real clock, because it uses TCP.
func TestKeysOfTheV2APIAreNoticed(t *testing.T) {
	const empty, withKey = `{"action":"get","node":{"dir":true}}`, `{"action":"get","node":{"dir":true,"nodes":[{"key":"/a","value":"`
	for _, c := range []struct {
		name   string
		status int
		body   string
		want   bool
	}{
		{"a key", http.StatusOK, withKey + `1"}]}}`, true},
		{"a large key", http.StatusOK, withKey + strings.Repeat("x", 2*v2Bytes) + `"}]}}`, true},
		{"no key", http.StatusOK, empty, false},
		{"v2 is disabled", http.StatusNotFound, "404 page not found", false},
		{"v2 needs a login", http.StatusUnauthorized, `{"errorCode":110}`, false},
		{"a redirect", http.StatusFound, "", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Method != http.MethodGet || r.URL.Path != "/v2/keys/" {
					t.Errorf("the request is %s %s", r.Method, r.URL)
				}
				w.Header().Set("Location", "/elsewhere")
				w.WriteHeader(c.status)
				_, _ = io.WriteString(w, c.body) // the client may have read enough
			}))
			defer server.Close()
			ca := fileOf(t, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
			if got := connect(t, Config{CA: ca}, server.URL+"/").HasV2Keys(t.Context()); got != c.want {
				t.Errorf("got %t, want %t", got, c.want)
			}
		})
	}
}
