package lint

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	guaranteesPage = "docs/guarantees.md"
	guaranteeTests = "internal/lint/testdata/guarantees.txt"
)

var (
	// namedTest is how a text names a test: package and function in one pair of backquotes. A script is named as a subtest.
	namedTest = regexp.MustCompile("`([a-z0-9/]+) (Test[A-Za-z0-9]+(?:/[a-z0-9_]+)*)`")
	promise   = regexp.MustCompile(`(?m)^- (.+)$`)
	// promiseEntry is the first words of a promise, followed by its tests on indented lines.
	promiseEntry = regexp.MustCompile(`(?m)^([^#\s].*)\n((?:\t.+\n)*)`)
)

// guaranteeProblems checks that the promises of a page and the entries of a list match one to one, and that each entry names
// tests that exist.
func guaranteeProblems(page, list string, tests map[string]bool) (problems []string) {
	var untested []string
	for _, m := range promise.FindAllStringSubmatch(inlineLink.ReplaceAllString(page, "$1"), -1) {
		untested = append(untested, m[1])
	}
	for _, m := range promiseEntry.FindAllStringSubmatch(list, -1) {
		opening, named := m[1], m[2]
		before := len(untested)
		untested = slices.DeleteFunc(untested, func(p string) bool { return strings.HasPrefix(p, opening) })
		if n := before - len(untested); n != 1 {
			problems = append(problems, fmt.Sprintf("%d promises begin with %q, want 1", n, opening))
		}
		if named == "" {
			problems = append(problems, fmt.Sprintf("%q names no test", opening))
		}
		for line := range strings.Lines(named) {
			if test := strings.TrimSpace(line); !tests[test] {
				problems = append(problems, fmt.Sprintf("%q names %s, which does not exist", opening, test))
			}
		}
	}
	for _, p := range untested {
		problems = append(problems, fmt.Sprintf("no entry for the promise %q", p))
	}
	return problems
}

// testNames returns every test function of the repository as "folder Name".
func testNames(t *testing.T) map[string]bool {
	t.Helper()
	out := map[string]bool{}
	for _, name := range files(t) {
		if script, ok := strings.CutPrefix(name, "shard/shardtest/testdata/"); ok {
			out["shard/shardtest TestScripts/"+script] = true
		}
		if !strings.HasSuffix(name, "_test.go") {
			continue
		}
		f, err := parser.ParseFile(token.NewFileSet(), name, read(t, name), parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range f.Decls {
			if fn, ok := d.(*ast.FuncDecl); ok && fn.Recv == nil && strings.HasPrefix(fn.Name.Name, "Test") {
				out[path.Dir(name)+" "+fn.Name.Name] = true
			}
		}
	}
	return out
}

// Hazard: the manual makes a promise that nothing checks, or the test of a promise is deleted.
func TestEveryGuaranteeHasATest(t *testing.T) {
	for _, p := range guaranteeProblems(fileText(t, guaranteesPage), fileText(t, guaranteeTests), testNames(t)) {
		t.Errorf("%s: %s", guaranteeTests, p)
	}
}

func TestProblemsOfTheGuaranteesAreFound(t *testing.T) {
	const page = "# Page\n\n- A [write](a.md) lasts.\n- A read is fresh.\n"
	const first = "# Comment\nA write lasts\n\tengine TestA\n"
	tests := map[string]bool{"engine TestA": true}
	for list, want := range map[string]int{
		first + "A read\n\tengine TestA\n": 0,
		first:                              1,
		first + "A read\n":                 1,
		first + "A read\n\tengine TestA\n\tengine TestGone\n": 1,
		first + "A read\n\tshard TestA\n":                     1,
		first + "A scan\n\tengine TestA\n":                    2,
		"A\n\tengine TestA\n":                                 1,
	} {
		if got := guaranteeProblems(page, list, tests); len(got) != want {
			t.Errorf("%q: %d problems, want %d: %v", list, len(got), want, got)
		}
	}
}
