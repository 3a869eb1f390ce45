package judge

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/testutil"
)

// allLines makes a script go on after a failure, so that a line which is allowed to fail hides no other.
func allLines(file string) patch {
	return patch{file, "RequireExplicitExec: true", "RequireExplicitExec: true, ContinueOnError: true"}
}

var scriptSuites = []struct {
	pkg, tests string
	patch      patch
}{
	{"cmd/shardctl", "^Test(Scripts|OpenViewsAreListedAndClosed|WatchPrintsRowsAndChanges)", allLines("cmd/shardctl/script_test.go")},
	{"cmd/shardd", "^TestScripts", allLines("cmd/shardd/shardd_test.go")},
}

// Most scripts run the command and its nodes inside the test program, in virtual time. So today's test program runs them, in the
// old release's folder, where it finds the old testdata.
func TestScripts(t *testing.T) {
	tr := newTrial(t)
	for _, suite := range scriptSuites {
		t.Run(filepath.Base(suite.pkg), func(t *testing.T) {
			program := tr.today.buildTests(t, suite.pkg, suite.patch)
			tr.judge(t, func(differences) differences {
				return tr.runTests(t, suite.pkg, exec.Command(program, "-test.run", suite.tests))
			})
		})
	}
}

// otherPrograms makes a harness take the programs that the environment names, instead of building its own.
var otherPrograms = patch{"e2e/harness/main.go", "Build(dir)", `(Binaries{os.Getenv("JUDGED_SHARDD"), os.Getenv("JUDGED_SHARDCTL")}), nil`}

// ownUpgrades are the tests that expect the programs to end at the cluster version of the tests' own release. Today's versions of
// them upgrade from that release.
const ownUpgrades = "UpgradedUnderLoad"

func TestEndToEnd(t *testing.T) {
	tr := newTrial(t)
	tr.today.build(t)
	program, today := tr.old.buildTests(t, "e2e", otherPrograms), tr.today.programs()
	// The old tests build still older releases from the history, which their own folder lacks.
	history := testutil.Result(exec.Command("git", "-C", tr.root, "rev-parse", "--absolute-git-dir").Output())(t)
	tr.judge(t, func(suspects differences) differences {
		tests := *endToEnd
		var failed []string
		for line := range suspects {
			failed = append(failed, testName.FindAllString(line, 1)...)
		}
		if len(failed) > 0 {
			tests = "^(" + strings.Join(failed, "|") + ")$"
		}
		cmd := exec.Command(program, "-test.run", tests, "-test.skip", ownUpgrades, "-test.parallel", "8")
		cmd.Env = append(os.Environ(), "SHARDD_E2E=short", "GIT_DIR="+strings.TrimSpace(string(history)),
			"JUDGED_SHARDD="+today.Shardd, "JUDGED_SHARDCTL="+today.Shardctl)
		return tr.runTests(t, "e2e", cmd)
	})
}

var (
	testName   = regexp.MustCompile(`Test\w+`)
	testEnd    = regexp.MustCompile(`(?m)^ *--- (PASS|FAIL): (\S+)`)
	failedLine = regexp.MustCompile(`FAIL: \S*testdata/(\S+?(\w+)\.txt:\d+)`)
)

// runTests runs a test program in a package of the old release, and returns the lines of scripts and the tests that fail.
func (tr *trial) runTests(t *testing.T, pkg string, cmd *exec.Cmd) differences {
	cmd.Dir, cmd.Args = filepath.Join(tr.old.src, pkg), append(cmd.Args, "-test.v", "-test.timeout", "30m")
	out, err := cmd.CombinedOutput()
	text := string(out)
	more := "see " + tr.keep(t, pkg+".log", text)
	found, explained := differences{}, map[string]bool{}
	for _, m := range failedLine.FindAllStringSubmatch(text, -1) {
		found[fmt.Sprintf("%s/testdata/%s fails", pkg, m[1])] = more
		explained[m[2]] = true
	}
	ends := testEnd.FindAllStringSubmatch(text, -1)
	for _, m := range ends {
		bySubtest := strings.Contains(text, "--- FAIL: "+m[2]+"/")
		if m[1] == "FAIL" && !bySubtest && !explained[filepath.Base(m[2])] {
			found[fmt.Sprintf("%s: %s fails", pkg, m[2])] = more
		}
	}
	// After a crash or a timeout, the remaining tests have not run.
	finished := strings.HasSuffix(text, "\nFAIL\n") || err == nil
	if !finished || len(ends) == 0 {
		t.Fatalf("the tests of %s did not run to their end, or none was chosen (%v): %s", pkg, err, more)
	}
	t.Logf("%d tests and subtests of %s have run", len(ends), pkg)
	return found
}

// The checkout will be the old release one day, and can then no longer be changed.
func TestThePatchesFitTheCheckout(t *testing.T) {
	patches := []patch{otherPrograms}
	for _, suite := range scriptSuites {
		patches = append(patches, suite.patch)
	}
	for _, p := range patches {
		if !strings.Contains(testutil.ReadFile(t, "../../"+p.file), p.from) {
			t.Errorf("%s lacks %q, which `make judge` replaces", p.file, p.from)
		}
	}
}
