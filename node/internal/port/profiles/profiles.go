// Package profiles serves the profiles of the Go runtime at the paths of net/http/pprof. It does not import that package, whose
// init function would publish the profiles on http.DefaultServeMux in every program that embeds a node.
//
// If the program itself imports net/http/pprof, as shardd does, the requests go to that package's handlers. They can also serve
// the change of a profile over some seconds.
package profiles

import (
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"runtime"
	"runtime/pprof"
	"runtime/trace"
	"strconv"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Path is the prefix of all pages.
const Path = "/debug/pprof/"

// Serve answers a request for a page below Path.
func Serve(w http.ResponseWriter, r *http.Request) {
	probe := &http.Request{Method: http.MethodGet, URL: &url.URL{Path: r.URL.Path}}
	if h, pattern := http.DefaultServeMux.Handler(probe); strings.Contains(pattern, Path) {
		h.ServeHTTP(w, r)
		return
	}
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	switch name := strings.TrimPrefix(r.URL.Path, Path); name {
	case "":
		for _, p := range pprof.Profiles() {
			fmt.Fprintln(w, p.Name())
		}
		fmt.Fprintln(w, "cmdline\nprofile\nsymbol\ntrace")
	case "cmdline":
		fmt.Fprint(w, strings.Join(os.Args, "\x00"))
	case "symbol":
		symbols(w, r)
	case "profile":
		record(w, r, 30*time.Second, pprof.StartCPUProfile, pprof.StopCPUProfile)
	case "trace":
		record(w, r, time.Second, trace.Start, trace.Stop)
	default:
		named(w, r, name)
	}
}

// record runs a recorder for the requested seconds.
func record(w http.ResponseWriter, r *http.Request, d time.Duration, start func(io.Writer) error, stop func()) {
	if s, err := strconv.ParseFloat(r.FormValue("seconds"), 64); err == nil && s > 0 {
		d = time.Duration(s * float64(time.Second))
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	if err := start(w); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	defer stop()
	ctxutil.Sleep(r.Context(), d)
}

func named(w http.ResponseWriter, r *http.Request, name string) {
	p := pprof.Lookup(name)
	if p == nil {
		http.Error(w, "unknown profile", http.StatusNotFound)
		return
	}
	if r.FormValue("seconds") != "" {
		http.Error(w, "this profile takes seconds only if the program imports net/http/pprof: "+
			"fetch it twice, and compare with `go tool pprof -base`", http.StatusBadRequest)
		return
	}
	if gc, _ := strconv.Atoi(r.FormValue("gc")); name == "heap" && gc > 0 {
		runtime.GC()
	}
	debug, _ := strconv.Atoi(r.FormValue("debug"))
	if debug == 0 {
		w.Header().Set("Content-Type", "application/octet-stream")
	}
	_ = p.WriteTo(w, debug) // fails only if the client has gone
}

// symbols names the functions at the program counters in the request, which plus signs separate.
func symbols(w http.ResponseWriter, r *http.Request) {
	counters := r.URL.RawQuery
	if r.Method == http.MethodPost {
		body, _ := io.ReadAll(io.LimitReader(r.Body, 1<<20)) // what has arrived is answered
		counters = string(body)
	}
	fmt.Fprintln(w, "num_symbols: 1")
	for word := range strings.SplitSeq(counters, "+") {
		pc, _ := strconv.ParseUint(word, 0, 64)
		if f := runtime.FuncForPC(uintptr(pc)); f != nil {
			fmt.Fprintf(w, "%#x %s\n", pc, f.Name())
		}
	}
}
