package embed_test

import (
	"context"
	"errors"
	"expvar"
	"flag"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"runtime"
	"runtime/metrics"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel"
	"go.uber.org/goleak"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/resolver"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/embed"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/node"
)

// The tests in this file run on the real clock, because they are about real files, real sockets and the state of the process.

// patient keeps the tests independent of the speed of the disk.
var patient = client.WithTimeout(2 * time.Minute)

// awaitGoroutines fails if other goroutines than the given ones remain. Those of gRPC end shortly after their connections close.
func awaitGoroutines(t *testing.T, earlier goleak.Option) {
	t.Helper()
	for began := time.Now(); ; {
		if err := goleak.Find(earlier); err == nil {
			return
		} else if time.Since(began) > 30*time.Second {
			t.Error(err)
			return
		}
	}
}

// processState describes what a guest could change in its process.
func processState(t *testing.T) []string {
	t.Helper()
	samples := []metrics.Sample{{Name: "/gc/gogc:percent"}, {Name: "/gc/gomemlimit:bytes"}}
	metrics.Read(samples)
	var files, core syscall.Rlimit
	dir, err := os.Getwd()
	families, gatherErr := prometheus.DefaultGatherer.Gather()
	if err := errors.Join(err, gatherErr, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files), syscall.Getrlimit(syscall.RLIMIT_CORE, &core)); err != nil {
		t.Fatal(err)
	}
	state := append(os.Environ(),
		fmt.Sprint("runtime ", samples[0].Value.Uint64(), samples[1].Value.Uint64(), runtime.GOMAXPROCS(0), runtime.SetMutexProfileFraction(-1)),
		fmt.Sprint("limits ", files, core), "directory "+dir,
		fmt.Sprintf("logs %p %p %d", slog.Default(), log.Writer(), log.Flags()),
		fmt.Sprintf("OpenTelemetry %p %p %p", otel.GetTracerProvider(), otel.GetTextMapPropagator(), otel.GetErrorHandler()),
		fmt.Sprintf("gRPC %T %T %s", encoding.GetCodecV2("proto"), resolver.Get("dns"), resolver.GetDefaultScheme()))
	for _, f := range families {
		if name := f.GetName(); !strings.HasPrefix(name, "go_") && !strings.HasPrefix(name, "process_") {
			t.Errorf("Prometheus' default registry has %s", name)
		}
	}
	return state
}

func TestANodeLeavesItsProcessAsItWas(t *testing.T) {
	defer awaitGoroutines(t, goleak.IgnoreCurrent())
	t.Setenv("OTEL_EXPORTER_OTLP_HEADERS", "malformed") // shardd removes this
	before := processState(t)
	cfg := embed.Config{Dir: t.TempDir(), Configure: func(c *node.Config) {
		c.PProf, c.HTTP, c.Settings.ReserveBytes = true, "127.0.0.1:0", -1
		c.Tracing.Endpoint = "http://127.0.0.1:1" // never dialled
		c.DialTracing = func(context.Context, string) (net.Conn, error) { return nil, syscall.ECONNREFUSED }
	}}
	for run := range int64(2) {
		n, db, err := embed.Open(t.Context(), cfg, patient)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := db.All().Add(t.Context(), []byte("runs"), 1); err != nil || got != run+1 || n.Addr() != "" {
			t.Errorf("run %d at %q counts %d: %v", run+1, n.Addr(), got, err)
		}
		for _, line := range processState(t) {
			if !slices.Contains(before, line) {
				t.Errorf("this has changed: %s", line)
			}
		}
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// The libraries of gRPC and Prometheus register what is allowed here. docs/howto/embed.md lists it.
func TestImportingThePackageRegistersNoPagesFlagsOrVariables(t *testing.T) {
	for _, path := range []string{"/", "/metrics", "/debug/pprof/", "/debug/pprof/heap"} {
		if _, pattern := http.DefaultServeMux.Handler(&http.Request{Method: http.MethodGet, URL: &url.URL{Path: path}}); pattern != "" {
			t.Errorf("http.DefaultServeMux serves %s", pattern)
		}
	}
	flag.VisitAll(func(f *flag.Flag) {
		if !strings.HasPrefix(f.Name, "test.") {
			t.Errorf("there is a flag -%s", f.Name)
		}
	})
	expvar.Do(func(v expvar.KeyValue) {
		if v.Key != "cmdline" && v.Key != "memstats" {
			t.Errorf("expvar has %s", v.Key)
		}
	})
}

func TestARunningNodeServesOtherClientsAndKeepsItsDirectoryAndAddress(t *testing.T) {
	defer awaitGoroutines(t, goleak.IgnoreCurrent())
	t.Chdir(t.TempDir())
	small := func(c *node.Config) { c.Settings.ReserveBytes = -1 }
	n, db, err := embed.Open(t.Context(), embed.Config{Dir: "nodes/1", Listen: "127.0.0.1:0", Configure: small}, patient)
	if err != nil {
		t.Fatal(err)
	}
	defer n.Close()
	if _, err := db.All().Put(t.Context(), []byte("k"), []byte("v")); err != nil {
		t.Fatal(err)
	}
	outside, err := client.Open(t.Context(), []string{n.Addr()}, patient)
	if err != nil {
		t.Fatal(err)
	}
	defer outside.Close()
	if v, err := outside.All().Get(t.Context(), []byte("k")); err != nil || string(v.Bytes) != "v" {
		t.Errorf("a client over TCP reads %q: %v", v.Bytes, err)
	}

	abs, err := filepath.Abs("nodes/1")
	if err := errors.Join(err, os.Symlink("nodes", "link")); err != nil {
		t.Fatal(err)
	}
	for _, dir := range []string{"nodes/1", abs, "link/1"} {
		if second, err := embed.Start(embed.Config{Dir: dir, Configure: small}); err == nil {
			t.Errorf("a second node runs in %s", dir)
			second.Close()
		} else if engine.ExitCode(err) != engine.ExitInUse {
			t.Errorf("%s: %v", dir, err)
		}
	}
	if _, err := embed.Start(embed.Config{Dir: "nodes/2", Listen: n.Addr()}); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("a second node at the same address: %v", err)
	}
}

func TestABadConfigurationIsRefusedBeforeAnythingIsCreated(t *testing.T) {
	const a, b = "127.0.0.1:7401", "127.0.0.1:7402"
	for want, cfg := range map[string]embed.Config{
		"Config.Dir is empty":           {},
		"needs at least 134217728":      {MemoryBytes: 512},
		"Config.MemoryBytes is -1":      {MemoryBytes: -1},
		"both Config.Peers and":         {Listen: a, Peers: []string{a}, Join: []string{b}},
		"Config.Listen is empty":        {Peers: []string{a, b}},
		`"7401" is not host:port`:       {Listen: "7401"},
		"names no host: set Advertise":  {Listen: ":7401"},
		`Advertise has "0.0.0.0:7401"`:  {Listen: a, Advertise: "0.0.0.0:7401"},
		`Peers has "127.0.0.1:0"`:       {Listen: "127.0.0.1:0", Peers: []string{"127.0.0.1:0"}},
		`Peers has ""`:                  {Listen: a, Peers: []string{a, ""}},
		`Peers has "` + a + "," + b:     {Listen: a, Peers: []string{a + "," + b}},
		`Peers has "` + b + `" twice`:   {Listen: a, Peers: []string{a, b, b}},
		"lacks this node's address":     {Listen: "localhost:7401", Peers: []string{a, b}},
		`Join has "localhost"`:          {Listen: a, Join: []string{"localhost"}},
		"could reach it at listen":      {Listen: "192.0.2.1:7401"},
		"Join names only this node":     {Listen: a, Join: []string{a}},
		"are needed together":           {TLS: node.TLS{Cert: "node.crt"}},
		"stop timeout -1ns is negative": {Configure: func(c *node.Config) { c.StopTimeout = -1 }},
	} {
		dir := filepath.Join(t.TempDir(), "data")
		if want != "Config.Dir is empty" {
			cfg.Dir = dir
		}
		if n, err := embed.Start(cfg); err == nil {
			t.Errorf("a node starts, want %q", want)
			n.Close()
		} else if !strings.Contains(err.Error(), want) {
			t.Errorf("got %q, want %q", err, want)
		}
		if _, err := os.Stat(dir); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%s: the directory exists", want)
		}
	}
}

func TestTheDefaultSizesDoNotFollowTheMachine(t *testing.T) {
	var s node.Settings
	_, err := embed.Start(embed.Config{Dir: t.TempDir(), Configure: func(c *node.Config) { s, c.StopTimeout = c.Settings, -1 }})
	if err == nil {
		t.Fatal("the node has started")
	}
	caches := s.CacheBytes + 4*s.MemTableBytes + s.EntryCacheBytes + s.RowCacheBytes
	if s.MemoryBytes != 512<<20 || caches != 176<<20 || s.MaxCacheBytes != 0 || s.MaxMemTableBytes != 0 ||
		max(s.Workers, s.ApplyWorkers, s.MaxCompactions) > 4 {
		t.Errorf("the defaults are %+v", s)
	}
}
