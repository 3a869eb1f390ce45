package judge

import (
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/testutil"
)

var (
	oldCommit = flag.String("old", "", "the commit that judges (default: the first line of api/released.txt)")
	newCommit = flag.String("new", "", "the commit that is judged (default: the checkout)")
	endToEnd  = flag.String("e2e", "", "run only the old end-to-end tests that match this pattern")
)

const correctionsFile = "api/corrected.txt"

// A release is the source of a commit or of the checkout, and the folder for what is built from it.
type release struct{ src, out string }

func (r release) programs() harness.Binaries {
	return harness.Binaries{Shardd: filepath.Join(r.out, "shardd"), Shardctl: filepath.Join(r.out, "shardctl")}
}

// A trial is the pair of releases that a test compares.
type trial struct {
	root       string // the checkout
	work       string // keeps sources and programs from run to run, and the outputs that differ
	old, today release
	commit     string // of old
	allowed    corrections
}

// newTrial takes the releases out of the history. It skips the test unless SHARDD_E2E is judge.
func newTrial(t *testing.T) *trial {
	if os.Getenv("SHARDD_E2E") != "judge" {
		t.Skip("runs with `make judge`")
	}
	root := testutil.Result(harness.ModuleRoot())(t)
	tr := &trial{root: root, work: filepath.Join(root, "build", "_judge")} // the Go tool skips folders that begin with _
	tr.old = tr.checkOut(t, cmp.Or(*oldCommit, harness.Releases(t)[0]))
	tr.commit = filepath.Base(tr.old.out)
	tr.today = release{src: root, out: filepath.Join(tr.work, "checkout")}
	if *newCommit != "" {
		tr.today = tr.checkOut(t, *newCommit)
	}
	testutil.Must(t, os.MkdirAll(tr.today.out, 0o755))
	tr.allowed = testutil.Result(parseCorrections(testutil.ReadFile(t, filepath.Join(root, correctionsFile)), tr.commit))(t)
	return tr
}

func (tr *trial) checkOut(t *testing.T, commit string) release {
	hash, err := exec.Command("git", "-C", tr.root, "rev-parse", "--verify", commit+"^{commit}").Output()
	if err != nil {
		t.Fatalf("find commit %s: %v; in a shallow clone, run `git fetch --unshallow`", commit, err)
	}
	r := release{out: filepath.Join(tr.work, strings.TrimSpace(string(hash)))}
	r.src = filepath.Join(r.out, "src")
	if _, err := os.Stat(r.src); err != nil {
		partial := r.src + ".partial" // an interrupted run must not leave half a release
		testutil.Must(t, os.MkdirAll(partial, 0o755), harness.Unpack(tr.root, commit, partial), os.Rename(partial, r.src))
	}
	return r
}

// compile runs a go command in the release's module, with the GOFLAGS of the environment.
func (r release) compile(t *testing.T, verb string, args ...string) {
	t.Helper()
	cmd := exec.Command("go", append([]string{verb, "-buildvcs=false", "-ldflags=-w"}, args...)...)
	cmd.Dir, cmd.Env = r.src, append(os.Environ(), "CGO_ENABLED=0", "GOWORK=off")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s in %s: %v\n%s", cmd, r.src, err, out)
	}
}

// build brings the release's programs up to date.
func (r release) build(t *testing.T) {
	r.compile(t, "build", "-o", r.out+"/", "./cmd/shardd", "./cmd/shardctl")
}

// A patch replaces a text in one file while tests are compiled. The file itself stays as it is.
type patch struct{ file, from, to string }

// buildTests compiles the tests of a package with a patch, and returns their program.
func (r release) buildTests(t *testing.T, pkg string, p patch) string {
	file, program := filepath.Join(r.src, p.file), filepath.Join(r.out, filepath.Base(pkg)+".test")
	text := testutil.ReadFile(t, file)
	if !strings.Contains(text, p.from) {
		t.Fatalf("%s lacks %q: adapt the patch in e2e/judge", file, p.from)
	}
	patched := testutil.WriteFile(t, program+".patched", strings.Replace(text, p.from, p.to, 1))
	overlay := testutil.Result(json.Marshal(map[string]map[string]string{"Replace": {file: patched}}))(t)
	r.compile(t, "test", "-c", "-vet=off", "-overlay", testutil.WriteFile(t, program+".overlay", string(overlay)), "-o", program, "./"+pkg)
	return program
}

// differences has a line for each difference, in the form that api/corrected.txt takes, and says where to see more of it.
type differences map[string]string

// keep saves a text for the developer, and returns the name of its file.
func (tr *trial) keep(t *testing.T, name, text string) string {
	file := filepath.Join(tr.work, "outputs", strings.NewReplacer(": ", "_", " ", "-", "/", "-", "$", "").Replace(name))
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		t.Error(err)
	}
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		t.Error(err)
	}
	return file
}

// judge fails the test for the differences that find reports and that are no corrections. Real processes on a busy machine meet
// elections and timeouts by chance, so a difference must show in two runs. The second run is told what the first has found.
func (tr *trial) judge(t *testing.T, find func(suspects differences) differences) {
	first := find(nil)
	for _, line := range slices.Sorted(maps.Keys(first)) {
		if tr.allowed.allow(line) {
			t.Logf("corrected: %s", line)
			delete(first, line)
		}
	}
	if len(first) == 0 {
		return
	}
	second := find(first)
	var report strings.Builder
	shown := ""
	for _, line := range slices.Sorted(maps.Keys(first)) {
		more, again := second[line]
		if !again {
			t.Logf("in only one of two runs: %s", line)
			continue
		}
		if more != shown {
			fmt.Fprintf(&report, "(%s)\n", more)
			shown = more
		}
		fmt.Fprintf(&report, "    %s\n", line)
	}
	if report.Len() > 0 {
		t.Errorf("What was made for %.8s can notice these differences:\n\n%s\n"+
			"Bring the old result back. Only if it was wrong, add the line to %s below %.8[1]s,\n"+
			"followed by two blanks, # and the wrong result. A * stands for any text.", tr.commit, &report, correctionsFile)
	}
}
