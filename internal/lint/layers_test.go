package lint

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/shardd/shardd"

// layers gives the layer of each package. A package may import lower layers. Within its own layer it may import its parent,
// its sub-packages, and the packages of the same row. A name that ends in /... stands for all packages below it that have no
// row of their own. CONTRIBUTING.md has the picture.
var layers = map[string]int{
	"api/...":      0,
	"internal/...": 0, // these may import each other
	"backup":       0,

	"backup/errcode": 1,
	"backup/rowsort": 1,
	"engine/...":     1,
	"transport":      1,
	"placement/plan": 1,

	"shard/apply":          2,
	"shard/changelog":      2,
	"shard/liveness":       2,
	"shard/internal/...":   2,
	"snapshotter":          2,
	"placement/rules":      2,
	"internal/test/simnet": 2,

	"shard":                  3,
	"shard/shardtest":        3, // tests only
	"placement":              3,
	"placement/fitness":      3,
	"placement/jobs":         3,
	"placement/recoveryplan": 3,
	"placement/stores":       3,
	"placement/internal/sim": 3,
	"router/...":             3,

	"keyspace/...":   4,
	"backup/backups": 4,
	"backup/restore": 4,
	"client":         4,
	"client/admin":   4,

	"node":                       5,
	"node/internal/...":          5,
	"client/lock":                5,
	"client/examples/queue/jobs": 5, // the simulator and the benchmarks run it
	"bench":                      5,
	"bench/ycsb":                 5,
	"e2e/history":                5,

	"cmd/shardd":          6,
	"cmd/shardctl/...":    6,
	"embed/...":           6,
	"client/clienttest":   6, // runs nodes
	"client/examples/...": 6,
	"node/testkeyspace":   6,
	"e2e/workload":        6,

	"e2e/...":       7,
	"bench/figures": 7, // tests only
	"bench/publish": 8,
}

// groups are the large parts of a node, each with the other groups that it may import.
var groups = map[string][]string{
	"node/internal/port":    {"node/internal/cluster", "node/internal/kv", "node/internal/call", "keyspace"},
	"node/internal/cluster": {"node/internal/call", "backup/backups", "backup/restore"},
	"node/internal/kv":      nil,
	"node/internal/call":    nil,
	"keyspace":              nil,
	"backup/backups":        nil,
	"backup/restore":        nil,
}

// only names imports from outside that belong to few packages; each covers the packages below it, unless it ends in $.
var only = []struct {
	path  string
	users []string
	why   string
}{
	{"github.com/cockroachdb/pebble", []string{"engine/..."}, "engine is the only code that knows Pebble"},
	{"go.etcd.io/etcd/raft/v3$", []string{"engine/...", "shard", "shard/internal/overlap", "shard/internal/raftseed"},
		"shard drives raft; engine may use its storage interface and errors"},
	{"go.etcd.io/etcd/raft/v3/raftpb",
		[]string{"engine/...", "shard", "shard/apply", "shard/internal/overlap", "transport", "internal/test/simnet", "snapshotter",
			"internal/raftwire"},
		"raft messages are for the layers that carry, store and step them"},
	{"go.etcd.io/etcd/raft/v3/confchange", []string{"shard"}, "shard drives raft"},
	{"go.etcd.io/etcd/raft/v3/quorum", []string{"shard"}, "shard drives raft"},
	{"go.etcd.io/etcd/raft/v3/tracker", []string{"shard"}, "shard drives raft"},
	{"google.golang.org/grpc", []string{"api/...", "transport", "snapshotter", "node/...", "client", "client/admin", "client/clienttest",
		"embed", "backup/backups", "backup/errcode", "backup/restore", "keyspace/...", "internal/etcd/...", "internal/longjob",
		"internal/members", "internal/nodetls", "internal/rpc", "internal/rpcserver", "internal/scanqueue",
		"internal/test/etcdtest", "e2e/harness", "e2e/history", "e2e/workload"},
		"everything else goes through these"},
	{module + "/internal/etcd/protocol",
		[]string{"internal/etcd/...", "internal/test/etcdtest", "keyspace/...", "node/internal/port/etcdapi", "node/testkeyspace", "e2e/..."},
		"only keyspaces, import and export know etcd"},
	{"github.com/getkin/kin-openapi", nil, "only tests validate against the OpenAPI description"},
	{"go.etcd.io/bbolt", []string{"internal/etcd", "client/examples/copy"}, "only import and export know etcd, and one example needs another store"},
}

// never lists dependencies that the layers alone would allow: on packages of ours direct or not, on others direct only.
// Both sides cover what is below them, unless from ends in $.
var never = []struct {
	from string
	to   []string
	why  string
}{
	{"shard", []string{"transport", "snapshotter", "placement", "router"},
		"shard declares the small interfaces it needs and node injects them"},
	{"placement", []string{"engine", "shard"}, "placement works on an injected KV and on reports"},
	{"keyspace", []string{"engine", "shard", "placement"}, "keyspaces are a layer on ordinary rows"},
	{"router", []string{"engine", "shard", "placement", "transport"}, "the router also runs in clients"},
	{"client$", []string{"engine", "shard", "placement", "transport", "node"}, "a client is not a server"},
	{"client/admin", []string{"engine", "shard", "placement", "transport", "node"}, "a client is not a server"},
	{"client/examples", []string{"engine", "shard", "placement", "transport", "node"}, "a client is not a server"},
	// Rule S1: nothing below raft may see a clock, chance, the environment, or decide by logging.
	{"shard/apply", []string{"math/rand", "log", "time", "os"},
		"apply is a pure function of state and entry"},
	{"shard/liveness", []string{"engine", "shard/internal/sched", "transport", "go.etcd.io/etcd/raft/v3"},
		"store liveness knows stores and durations, and nothing of raft"},
	{"internal/longjob", []string{"backup"}, "views use it too; backup/errcode knows the errors of backup storage"},
	{"internal/wire", []string{"google.golang.org/protobuf"}, "what is stored has a layout written by hand"},
	{"internal/base", []string{"google.golang.org/protobuf"}, "what is stored has a layout written by hand"},
	{"engine", []string{"google.golang.org/protobuf"}, "what is stored has a layout written by hand"},
}

// goPackage is the part of go list's output that the rules need.
type goPackage struct {
	ImportPath   string
	Name         string
	GoFiles      []string
	Imports      []string
	Deps         []string
	TestImports  []string
	XTestImports []string
}

func TestImportsFollowTheLayers(t *testing.T) {
	pkgs := listPackages(t)
	if len(pkgs) < 5 {
		t.Fatalf("go list found %d packages", len(pkgs))
	}
	for _, b := range breaches(pkgs) {
		t.Error(b)
	}
}

func listPackages(t *testing.T) []goPackage {
	t.Helper()
	cmd := exec.Command("go", "list", "-json=ImportPath,Name,GoFiles,Imports,Deps,TestImports,XTestImports", "./...")
	cmd.Dir = root(t)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, stderr.String())
	}
	var pkgs []goPackage
	for dec := json.NewDecoder(bytes.NewReader(out)); ; {
		var p goPackage
		if err := dec.Decode(&p); errors.Is(err, io.EOF) {
			return pkgs
		} else if err != nil {
			t.Fatal(err)
		}
		pkgs = append(pkgs, p)
	}
}

// breaches returns one line for each breach of the tables above.
func breaches(pkgs []goPackage) []string {
	var out []string
	breach := func(format string, args ...any) { out = append(out, fmt.Sprintf(format, args...)) }
	deps := map[string][]string{}
	for _, p := range pkgs {
		deps[p.ImportPath] = p.Deps
	}
	for _, p := range pkgs {
		from := local(p.ImportPath)
		layer, ok := layerOf(from)
		if !ok {
			breach("%s is in no layer: add it to the table layers in internal/lint/layers_test.go", from)
			continue
		}
		for _, imp := range p.Imports {
			if to, ok := ours(imp); ok {
				f, known := layerOf(to)
				owner, isPart := ownerOf(from)
				if isPart && to == owner {
					breach("%s imports %s, which it is a part of: pass the part what it uses", from, to)
				}
				sideways := f == layer && (layer == 0 || related(from, to) || rowOf(from) == rowOf(to) || isPart && under(owner, to))
				if known && f >= layer && !sideways {
					breach("%s (layer %d) imports %s (layer %d): only lower layers may be imported", from, layer, to, f)
				}
				if g, h := groupOf(from), groupOf(to); g != "" && h != "" && g != h && !slices.Contains(groups[g], h) {
					breach("%s imports %s: the group %s may not use the group %s", from, to, g, h)
				}
			}
			for _, rule := range only {
				user := slices.ContainsFunc(rule.users, func(u string) bool { return matches(u, from) })
				if covers(rule.path, imp) && !user {
					breach("%s imports %s, which belongs to %s: %s", from, imp, strings.Join(rule.users, ", "), rule.why)
				}
			}
		}
		for _, rule := range never {
			if !covers(rule.from, from) {
				continue
			}
			for _, to := range rule.to {
				if hit := reaches(p, to); hit != "" {
					breach("%s depends on %s: %s", from, hit, rule.why)
				}
			}
		}
		for _, imp := range slices.Concat(p.Imports, p.TestImports, p.XTestImports) {
			if under("e2e", from) && under("bench", local(imp)) {
				breach("%s imports %s: the benchmarks build on e2e, so move what both need below them", from, local(imp))
			}
		}
		// Go itself lets an external test import what depends on its package; a test inside the package may not.
		for _, imp := range p.TestImports {
			if imp != p.ImportPath && slices.Contains(deps[imp], p.ImportPath) {
				breach("tests inside %s import %s, which depends on it: move them to package %s_test",
					from, local(imp), filepath.Base(from))
			}
		}
	}
	return out
}

// reaches returns the dependency of p that is to or below it, or "".
func reaches(p goPackage, to string) string {
	if _, ok := layerOf(to); ok {
		for _, imp := range p.Deps {
			if o, ok := ours(imp); ok && under(to, o) {
				return o
			}
		}
		return ""
	}
	for _, imp := range p.Imports {
		if under(to, imp) {
			return imp
		}
	}
	return ""
}

func layerOf(pkg string) (int, bool) {
	layer, ok := layers[rowOf(pkg)]
	return layer, ok
}

// rowOf returns the most specific name in layers that stands for pkg, or "".
func rowOf(pkg string) string {
	if _, ok := layers[pkg]; ok {
		return pkg
	}
	row := ""
	for pattern := range layers {
		if matches(pattern, pkg) && len(pattern) > len(row) {
			row = pattern
		}
	}
	return row
}

func groupOf(pkg string) string {
	for g := range groups {
		if under(g, pkg) {
			return g
		}
	}
	return ""
}

// matches reports whether pkg is what pattern names, where x/... names x and all below it.
func matches(pattern, pkg string) bool {
	if dir, ok := strings.CutSuffix(pattern, "/..."); ok {
		return under(dir, pkg)
	}
	return pattern == pkg
}

func under(dir, pkg string) bool { return pkg == dir || strings.HasPrefix(pkg, dir+"/") }

// ownerOf returns X for a package below X/internal.
func ownerOf(pkg string) (string, bool) {
	owner, _, ok := strings.Cut(pkg, "/internal/")
	return owner, ok
}

func related(a, b string) bool { return under(a, b) || under(b, a) }

// covers is under, except that a $ at the end stands for exactly this path.
func covers(path, imp string) bool {
	if exact, ok := strings.CutSuffix(path, "$"); ok {
		return imp == exact
	}
	return under(path, imp)
}

func ours(imp string) (string, bool) {
	if imp == module {
		return ".", true
	}
	return strings.CutPrefix(imp, module+"/")
}

func local(imp string) string {
	if pkg, ok := ours(imp); ok {
		return pkg
	}
	return imp
}

// TestBreachesAreFound keeps the rules honest: each of these must be refused, and in these words.
func TestBreachesAreFound(t *testing.T) {
	const m = module + "/"
	for _, c := range []struct {
		name string
		pkgs []goPackage
		want string // empty: allowed
	}{
		{"lower layer", []goPackage{{ImportPath: m + "shard", Imports: []string{m + "engine", m + "shard/apply"},
			Deps: []string{m + "engine", m + "shard/apply"}}}, ""},
		{"sub-package in the same layer", []goPackage{{ImportPath: m + "client/admin", Imports: []string{m + "client"}}},
			""},
		{"internal imports internal", []goPackage{{ImportPath: m + "internal/wire", Imports: []string{m + "internal/base"}}},
			""},
		{"part imports another part", []goPackage{{ImportPath: m + "engine/internal/wal",
			Imports: []string{m + "engine/internal/layout"}}}, ""},
		{"part imports its owner", []goPackage{{ImportPath: m + "node/internal/port/admin", Imports: []string{m + "node"}}},
			"which it is a part of"},
		{"a port uses the cluster", []goPackage{{ImportPath: m + "node/internal/port/admin",
			Imports: []string{m + "node/internal/cluster/health"}}}, ""},
		{"the cluster uses a port", []goPackage{{ImportPath: m + "node/internal/cluster/health",
			Imports: []string{m + "node/internal/port/admin"}}}, "may not use the group node/internal/port"},
		{"kv uses keyspaces", []goPackage{{ImportPath: m + "node/internal/kv/serve", Imports: []string{m + "keyspace/rows"}}},
			"may not use the group keyspace"},
		{"same layer", []goPackage{{ImportPath: m + "engine", Imports: []string{m + "transport"}}}, "only lower layers"},
		{"higher layer", []goPackage{{ImportPath: m + "engine", Imports: []string{m + "shard"}}}, "only lower layers"},
		{"sub-package in a higher layer", []goPackage{{ImportPath: m + "shard/apply", Imports: []string{m + "shard"}}},
			"only lower layers"},
		{"internal imports engine", []goPackage{{ImportPath: m + "internal/x", Imports: []string{m + "engine"}}},
			"only lower layers"},
		{"testcluster imports engine", []goPackage{{ImportPath: m + "internal/test/testcluster", Imports: []string{m + "engine"}}},
			"only lower layers"},
		{"e2e imports bench", []goPackage{{ImportPath: m + "e2e/workload", Imports: []string{m + "bench/ycsb"}}}, "build on e2e"},
		{"a test of e2e imports bench", []goPackage{{ImportPath: m + "e2e", TestImports: []string{m + "bench/ycsb"}}}, "build on e2e"},
		{"unknown package", []goPackage{{ImportPath: m + "newthing"}}, "newthing is in no layer: add it"},
		{"unknown sub-package", []goPackage{{ImportPath: m + "shard/newthing"}}, "is in no layer"},
		{"pebble in shard", []goPackage{{ImportPath: m + "shard", Imports: []string{"github.com/cockroachdb/pebble/v2"}}},
			"only code that knows Pebble"},
		{"pebble's vfs in node", []goPackage{{ImportPath: m + "node",
			Imports: []string{"github.com/cockroachdb/pebble/v2/vfs"}}}, "only code that knows Pebble"},
		{"raft in engine", []goPackage{{ImportPath: m + "engine", Imports: []string{"go.etcd.io/etcd/raft/v3"}}}, ""},
		{"raft in transport", []goPackage{{ImportPath: m + "transport", Imports: []string{"go.etcd.io/etcd/raft/v3"}}},
			"shard drives raft"},
		{"raftpb in transport", []goPackage{{ImportPath: m + "transport",
			Imports: []string{"go.etcd.io/etcd/raft/v3/raftpb"}}}, ""},
		{"raftpb in client", []goPackage{{ImportPath: m + "client",
			Imports: []string{"go.etcd.io/etcd/raft/v3/raftpb"}}}, "carry, store and step"},
		{"grpc in router", []goPackage{{ImportPath: m + "router", Imports: []string{"google.golang.org/grpc/status"}}},
			"goes through these"},
		{"grpc in api", []goPackage{{ImportPath: m + "api/shardd/v1", Imports: []string{"google.golang.org/grpc"}}}, ""},
		{"grpc in a test", []goPackage{{ImportPath: m + "router", TestImports: []string{"google.golang.org/grpc"}}}, ""},
		{"higher layer in a test", []goPackage{{ImportPath: m + "engine", XTestImports: []string{m + "node"}}}, ""},
		{"shard reaches transport", []goPackage{{ImportPath: m + "shard", Deps: []string{m + "transport"}}},
			"shard depends on transport"},
		{"shard/internal/sched reaches snapshotter", []goPackage{{ImportPath: m + "shard/internal/sched", Deps: []string{m + "snapshotter"}}},
			"depends on snapshotter"},
		{"placement reaches shard/internal/sched", []goPackage{{ImportPath: m + "placement", Deps: []string{m + "shard/internal/sched"}}},
			"depends on shard/internal/sched"},
		{"router reaches engine", []goPackage{{ImportPath: m + "router", Deps: []string{m + "engine"}}}, "depends on engine"},
		{"apply reads the clock", []goPackage{{ImportPath: m + "shard/apply", Imports: []string{"time"}}}, "pure function"},
		{"apply draws", []goPackage{{ImportPath: m + "shard/apply", Imports: []string{"math/rand/v2"}}}, "pure function"},
		{"apply's engine reads the clock", []goPackage{{ImportPath: m + "shard/apply", Deps: []string{"time", "os"}}}, ""},
		{"cycle through a test", []goPackage{
			{ImportPath: m + "engine", TestImports: []string{m + "node"}},
			{ImportPath: m + "node", Imports: []string{m + "engine"}, Deps: []string{m + "engine"}},
		}, "move them to package engine_test"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := strings.Join(breaches(c.pkgs), "\n")
			if (c.want == "") != (got == "") || !strings.Contains(got, c.want) {
				t.Fatalf("got %q, want %q", got, c.want)
			}
		})
	}
}
