package lint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// ownSeeds are the directories whose tests need not follow package seeds: measurements, the simulator, the comparison with etcd,
// and the test that a replay seeds the global generator.
var ownSeeds = []string{"bench/", "tools/", "e2e/simulator/", "e2e/etcd/", "internal/test/seeds/", "internal/test/replay/testdata/"}

var seedFromTime = regexp.MustCompile(`(?i)(seed\w* :?= |rand\.New\w*\().*time\.Now\(\)`)

// unfixedSeeds returns the expressions of a test file that make it draw other numbers in each run. Benchmarks may do so.
func unfixedSeeds(t *testing.T, src []byte) (found []string) {
	file, err := parser.ParseFile(token.NewFileSet(), "", src, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	global := "" // the name under which the file imports the global generator
	for _, imp := range file.Imports {
		if strings.HasPrefix(imp.Path.Value, `"math/rand`) {
			global = "rand"
			if imp.Name != nil {
				global = imp.Name.Name
			}
		}
	}
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.FuncDecl:
			return !strings.HasPrefix(n.Name.Name, "Benchmark")
		case *ast.CallExpr:
			name := types.ExprString(n.Fun)
			switch {
			case strings.HasPrefix(name, global+".") && !strings.HasPrefix(name, global+".New"),
				name == "rapid.Check" && !strings.HasPrefix(types.ExprString(n.Args[0]), "seeds.Rapid("):
				found = append(found, name)
			case name == "os.Getenv":
				if arg := types.ExprString(n.Args[0]); strings.Contains(arg, "SEED") && arg != `"SHARDD_SEED"` {
					found = append(found, arg)
				}
			}
		}
		return true
	})
	return append(found, seedFromTime.FindAllString(string(src), -1)...)
}

func TestTestsTakeFixedSeeds(t *testing.T) {
	for _, name := range files(t) {
		exempt := slices.ContainsFunc(ownSeeds, func(dir string) bool { return strings.HasPrefix(name, dir) })
		if exempt || !strings.HasSuffix(name, "_test.go") || name == "internal/lint/seeds_test.go" {
			continue
		}
		if src := read(t, name); len(src) > 0 {
			for _, use := range unfixedSeeds(t, src) {
				t.Errorf("%s: %s does not follow SHARDD_SEED: use One, Rand, Each or Rapid of internal/test/seeds", name, use)
			}
		}
	}
}

func TestUnfixedSeedsAreFound(t *testing.T) {
	got := unfixedSeeds(t, []byte(`package p
import "math/rand/v2"
func BenchmarkA() { rand.Int() }
func TestFixed() {
	rand.New(rand.NewPCG(1, 2)).Int()
	rapid.Check(seeds.Rapid(t), f)
	os.Getenv("SHARDD_SEED")
}
func TestUnfixed() {
	rand.New(rand.NewPCG(rand.Uint64(), 2))
	rapid.Check(t, f)
	os.Getenv("MY_SEED")
	seed := time.Now().UnixNano()
}`))
	if want := []string{"rand.Uint64", "rapid.Check", `"MY_SEED"`, "seed := time.Now()"}; !slices.Equal(got, want) {
		t.Errorf("found %q, want %q", got, want)
	}
}
