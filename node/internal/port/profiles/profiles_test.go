package profiles

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"reflect"
	"strings"
	"testing"
)

func get(method, page string) (code int, body string) {
	w := httptest.NewRecorder()
	Serve(w, httptest.NewRequest(method, Path+page, nil))
	return w.Code, w.Body.String()
}

func TestProfilesAreServedWithoutTheStandardPackage(t *testing.T) {
	const gzipMagic = "\x1f\x8b"
	for _, c := range []struct {
		page string
		code int
		want string
	}{
		{"", 200, "goroutine\n"},
		{"cmdline", 200, os.Args[0]},
		{"goroutine?debug=1", 200, "profiles.named"},
		{"heap?gc=1", 200, gzipMagic},
		{"profile?seconds=0.01", 200, gzipMagic},
		{"trace?seconds=0.01", 200, " trace"},
		{fmt.Sprintf("symbol?%#x", reflect.ValueOf(Serve).Pointer()), 200, "profiles.Serve\n"},
		{"heap?seconds=1", 400, "imports net/http/pprof"},
		{"nothing", 404, "unknown profile"},
	} {
		if code, body := get(http.MethodGet, c.page); code != c.code || !strings.Contains(body, c.want) {
			t.Errorf("%s: got %d %.80q, want %d with %q", c.page, code, body, c.code, c.want)
		}
	}
}

func TestTheStandardPackageIsUsedIfTheProgramHasIt(t *testing.T) {
	defer func(mux *http.ServeMux) { http.DefaultServeMux = mux }(http.DefaultServeMux)
	http.DefaultServeMux = http.NewServeMux()
	http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "the program's own site") })
	if _, body := get(http.MethodGet, "cmdline"); !strings.Contains(body, os.Args[0]) {
		t.Errorf("without the standard package: %q", body)
	}
	http.HandleFunc("GET "+Path, func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, "standard ", r.Method) })
	if _, body := get(http.MethodPost, "symbol"); body != "standard POST" {
		t.Errorf("with the standard package: %q", body)
	}
}
