package lint

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

// processWide matches, by import path, the names that end the process or change what its other packages share.
var processWide = map[string]string{
	"os":                    "Exit|Setenv|Unsetenv|Clearenv|Chdir",
	"os/signal":             ".*",
	"syscall":               systemCalls,
	"golang.org/x/sys/unix": systemCalls,
	"log":                   "(Fatal|Panic|Set|Print).*",
	"log/slog":              "Set.*",
	"flag":                  ".*",
	"expvar":                ".*",
	"mime":                  "AddExtensionType",
	"math/rand":             "Seed",
	"net/http":              "Handle|HandleFunc|Default(ServeMux|Client|Transport)",
	"runtime":               "Set(Block|Mutex|CPU|Default).*|MemProfileRate", // and GOMAXPROCS with another argument than 0
	"runtime/debug":         "Set(GC|Max|Memory|Traceback|Crash).*|FreeOSMemory",

	"github.com/prometheus/client_golang/prometheus":          "Default(Registerer|Gatherer)|MustRegister|Register|Unregister",
	"github.com/prometheus/client_golang/prometheus/promauto": "New.*",
	"github.com/prometheus/client_golang/prometheus/promhttp": "Handler",
	"github.com/cockroachdb/pebble/v2":                        "DefaultLogger",
	"go.etcd.io/etcd/raft/v3":                                 "SetLogger|ResetDefaultLogger",
	"go.opentelemetry.io/otel":                                "Set.*",
	"google.golang.org/grpc":                                  "EnableTracing",
	"google.golang.org/grpc/balancer":                         "Register",
	"google.golang.org/grpc/encoding":                         "Register.*|GetCodec.*",
	"google.golang.org/grpc/experimental":                     "Set.*",
	"google.golang.org/grpc/grpclog":                          ".*",
	"google.golang.org/grpc/resolver":                         "Register|SetDefaultScheme",
}

const systemCalls = "Exit|Exec|Kill|Setenv|Chdir|Chroot|Dup[23]|Umask|Setrlimit|Prlimit|Setpriority|Set[ug]id|Prctl|Madvise|Mlockall|" +
	"SchedSetaffinity"

// guestExceptions lists the uses of such names that an embedded node never reaches, or that only read.
var guestExceptions = map[string]string{
	"engine/open.go: os.Exit":                                       "only without Options.Fatal, which package embed always sets",
	"node/internal/otlp/otlp.go: os.Setenv":                         "not with KeepEnvironment, which is set for an embedded node",
	"node/internal/port/profiles/profiles.go: http.DefaultServeMux": "it only looks for the handlers of net/http/pprof",
}

func TestWhatAProgramLinksLeavesItsProcessAlone(t *testing.T) {
	packages := linked(t, "./embed", "./client/admin", "./client/lock")
	for _, pkg := range []string{"net/http/pprof", "os/signal"} {
		if _, ok := packages[pkg]; ok {
			t.Errorf("package embed links %s", pkg)
		}
	}
	seen := map[string]bool{}
	for _, name := range files(t) {
		src := []byte(nil)
		if packages[module+"/"+path.Dir(name)] != "" && strings.HasSuffix(name, ".go") && !strings.HasSuffix(name, "_test.go") {
			src = read(t, name)
		}
		if src == nil {
			continue
		}
		for _, use := range processWideUses(t, src) {
			use = name + ": " + use
			if seen[use] = true; guestExceptions[use] == "" {
				t.Errorf("%s: programs link this file through package embed, and the process is theirs; do this in cmd/shardd", use)
			}
		}
	}
	for use := range guestExceptions {
		if !seen[use] {
			t.Errorf("%s is gone: remove it from guestExceptions", use)
		}
	}
}

var majorVersion = regexp.MustCompile(`/v\d+$`)

// processWideUses returns the names in a file that processWide matches, and the imports that are made only for their effects.
func processWideUses(t *testing.T, src []byte) (uses []string) {
	t.Helper()
	file, err := parser.ParseFile(token.NewFileSet(), "", src, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	banned := map[string]*regexp.Regexp{}
	for _, spec := range file.Imports {
		imp, _ := strconv.Unquote(spec.Path.Value) // the file has been parsed
		name := path.Base(majorVersion.ReplaceAllString(imp, ""))
		if spec.Name != nil {
			name = spec.Name.Name
		}
		if name == "_" && imp != "embed" && imp != "unsafe" {
			uses = append(uses, "import _ "+imp)
		} else if names, ok := processWide[imp]; ok {
			banned[name] = regexp.MustCompile("^(" + names + ")$")
		}
	}
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.SelectorExpr:
			if pkg, ok := n.X.(*ast.Ident); ok && banned[pkg.Name] != nil && banned[pkg.Name].MatchString(n.Sel.Name) {
				uses = append(uses, pkg.Name+"."+n.Sel.Name)
			}
		case *ast.CallExpr:
			if f, ok := n.Fun.(*ast.SelectorExpr); ok && f.Sel.Name == "GOMAXPROCS" && len(n.Args) == 1 {
				if arg, ok := n.Args[0].(*ast.BasicLit); !ok || arg.Value != "0" {
					uses = append(uses, "runtime.GOMAXPROCS")
				}
			}
		}
		return true
	})
	return uses
}

func TestProcessWideUsesAreFound(t *testing.T) {
	for _, c := range []struct{ imp, code, want string }{
		{`"os"`, "os.Exit(1)", "os.Exit"},
		{`system "os"`, "exit := system.Exit", "system.Exit"},
		{`"os"`, `os.Getenv("A")`, ""},
		{`"log"`, `log.Fatalf("")`, "log.Fatalf"},
		{`"log/slog"`, `log.Fatalf("")`, ""},
		{`"runtime"`, "runtime.GOMAXPROCS(2)", "runtime.GOMAXPROCS"},
		{`"runtime"`, "runtime.GOMAXPROCS(0)", ""},
		{`"go.etcd.io/etcd/raft/v3"`, "raft.SetLogger(nil)", "raft.SetLogger"},
		{`_ "net/http/pprof"`, "", "import _ net/http/pprof"},
	} {
		got := processWideUses(t, fmt.Appendf(nil, "package x\n\nimport %s\n\nfunc f() { %s }\n", c.imp, c.code))
		if strings.Join(got, ", ") != c.want {
			t.Errorf("%s with import %s: got %q, want %q", c.code, c.imp, got, c.want)
		}
	}
}
