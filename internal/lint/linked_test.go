package lint

import (
	"bytes"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// clientModules are the modules that the Go client links, each with the reason. Every user of the client has to download, build
// and audit them, so add one only if there is no other way.
var clientModules = map[string]string{
	"google.golang.org/grpc":                    "the protocol",
	"google.golang.org/protobuf":                "the protocol",
	"google.golang.org/genproto/googleapis/rpc": "gRPC needs it",
	"golang.org/x/net":                          "gRPC needs it",
	"golang.org/x/sys":                          "gRPC needs it",
	"golang.org/x/text":                         "gRPC needs it",

	"github.com/prometheus/client_golang": "the released WithRegisterer takes its type",
	"github.com/prometheus/client_model":  "client_golang needs it",
	"github.com/prometheus/common":        "client_golang needs it",
	"github.com/prometheus/procfs":        "client_golang needs it",
	"github.com/beorn7/perks":             "client_golang needs it",
	"github.com/cespare/xxhash/v2":        "checksums of spans; client_golang and OpenTelemetry need it too",
	"github.com/munnerz/goautoneg":        "client_golang needs it",
	"github.com/pandatix/go-abnf":         "client_golang needs it",

	"go.opentelemetry.io/otel/trace": "the released WithTracerProvider takes its type",
	"go.opentelemetry.io/otel":       "otel/trace needs it",

	"github.com/google/btree": "the ordered maps of routes, mirrors and transactions; it has no dependencies",
}

// clientPackages are the packages of Shardd that the Go client links. None of them may hold code that only a node needs.
var clientPackages = []string{
	"api/shardd/v1", "client", "client/admin", "client/lock", "router", "router/mux",
	"internal/base", "internal/ctxutil", "internal/feed", "internal/hedge", "internal/members", "internal/pki",
	"internal/promutil", "internal/rpc", "internal/tracing", "internal/userfile", "internal/wire",
}

// linked returns the packages that a program on Linux links if it imports the given ones, each with its module. The standard
// library has the module "".
func linked(t *testing.T, imports ...string) map[string]string {
	t.Helper()
	cmd := exec.Command("go", append([]string{"list", "-deps", "-f", "{{.ImportPath}} {{with .Module}}{{.Path}}{{end}}"}, imports...)...)
	cmd.Dir, cmd.Env = root(t), append(os.Environ(), "GOOS=linux", "CGO_ENABLED=0")
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, &stderr)
	}
	modules := map[string]string{}
	for line := range strings.Lines(string(out)) {
		pkg, from, _ := strings.Cut(line, " ")
		modules[pkg] = strings.TrimSpace(from)
	}
	return modules
}

func TestTheClientLinksOnlyWhatIsListed(t *testing.T) {
	var modules, packages []string
	for pkg, from := range linked(t, "./client", "./client/admin", "./client/lock") {
		switch {
		case from == module:
			packages = append(packages, local(pkg))
		case from != "" && !slices.Contains(modules, from):
			modules = append(modules, from)
		case pkg == "net/http/pprof" || pkg == "testing":
			t.Errorf("the client links %s", pkg)
		}
	}
	compare := func(list string, got, want []string) {
		for _, name := range got {
			if !slices.Contains(want, name) {
				t.Errorf("the client links %s, which is not in %s: avoid the import, or list it", name, list)
			}
		}
		for _, name := range want {
			if !slices.Contains(got, name) {
				t.Errorf("the client no longer links %s: remove it from %s", name, list)
			}
		}
	}
	compare("clientModules", modules, slices.Collect(maps.Keys(clientModules)))
	compare("clientPackages", packages, clientPackages)
}
