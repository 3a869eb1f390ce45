package replay

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
	"time"
)

// Patched says whether this binary has the patched runtime. The patches take effect only if SHARDD_SEED is set.
const Patched = false

const module = "github.com/shardd/shardd"

const (
	// DefaultPackage and DefaultTest are what make replay runs unless it is told otherwise.
	DefaultPackage = "./e2e/simulator"
	DefaultTest    = "TestSimulation"
)

// Case is one test with one seed.
type Case struct {
	Package string // relative to the root of the module, such as ./shard/shardtest
	Test    string // the full name of a test or subtest
	Seed    int64
}

// testVariable tells a process which test Run has asked for.
const testVariable = "SHARDD_REPLAYED_TEST"

// Here returns the case of a test in the running test binary. If Run has started the process for a test with several subtests, the
// case is that whole test, because each subtest affects the later ones.
func Here(test string, seed int64) Case {
	c := Case{Package: ".", Test: cmp.Or(os.Getenv(testVariable), test), Seed: seed}
	if info, ok := debug.ReadBuildInfo(); ok {
		c.Package += strings.TrimSuffix(strings.TrimPrefix(info.Path, module), ".test")
	}
	return c
}

// Command returns the command that replays the case.
func (c Case) Command() string {
	command := fmt.Sprint("make replay SEED=", c.Seed)
	if c.Package != DefaultPackage {
		command += " PACKAGE=" + c.Package
	}
	if c.Test != DefaultTest {
		command += " TEST='" + c.Test + "'"
	}
	return command
}

// Advice tells the reader of a failure how to repeat it, if this binary ran with SHARDD_SEED.
func (c Case) Advice() string {
	if Patched {
		return "Repeat it with: " + c.Command()
	}
	return c.AdviceForUsualScheduler()
}

// AdviceForUsualScheduler is Advice for a run whose order of goroutines no seed has decided.
func (c Case) AdviceForUsualScheduler() string {
	return fmt.Sprintf("Replay the seed with: %s\n"+
		"This run had Go's usual scheduler, so the replay has another order of goroutines. If it passes, try more orders with:\n"+
		"SHARDD_SEED=%d go test -count 10 -failfast -run '%s' %s", c.Command(), c.Seed, c.Pattern(), c.Package)
}

// Pattern returns the value of go test's flag -run that selects only the test of the case.
func (c Case) Pattern() string {
	return "^" + strings.ReplaceAll(regexp.QuoteMeta(c.Test), "/", "$/^") + "$"
}

// Result is the outcome of a run.
type Result struct {
	Err    error // nil if the test has passed
	Output string
	CPU    time.Duration
	// Digest covers the output of the test. In a patched binary, that includes a hash of the goroutine and the time of every step.
	Digest string

	events string // the part of Output that repeats
}

// Run runs the case in a new process of a test binary, and copies its output to live. The temporary files of a failed run are kept.
func (c Case) Run(ctx context.Context, binary string, live io.Writer) Result {
	// Runs of one seed choose the same names for their temporary files.
	tmp, err := os.MkdirTemp("", "shardd-run-")
	if err != nil {
		return Result{Err: err}
	}
	var out strings.Builder
	cmd := exec.CommandContext(ctx, binary, "-test.run="+c.Pattern(), "-test.v")
	cmd.Env = append(os.Environ(), fmt.Sprint("SHARDD_SEED=", c.Seed), "SHARDD_TORTURE=", testVariable+"="+c.Test, "TMPDIR="+tmp, "GOTMPDIR=")
	cmd.Stdout = io.MultiWriter(&out, live)
	cmd.Stderr = cmd.Stdout
	err = cmd.Run()
	r := Result{Err: err, Output: out.String()}
	r.events = unrepeatable.ReplaceAllString(strings.ReplaceAll(r.Output, tmp, ""), "\n")
	r.Digest = fmt.Sprintf("%.8x", sha256.Sum256([]byte(r.events)))
	if cmd.ProcessState != nil {
		r.CPU = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	}
	if err != nil {
		_ = os.Remove(tmp) // fails unless it is empty
		return r
	}
	r.Err = os.RemoveAll(tmp)
	if !strings.Contains(r.Output, "--- PASS: "+strings.ReplaceAll(c.Test, " ", "_")+" ") {
		r.Err = errors.New(c.Package + " has skipped " + c.Test + ", or has no such test")
	}
	return r
}

// unrepeatable matches the real time that a test has taken, and the stacks after a panic, which have addresses.
var unrepeatable = regexp.MustCompile(`\(\d+\.\d+s\)\n|(?s)\ngoroutine \d+ .*`)

// Difference returns the first line in which two runs differ, as each of them has it. It is empty if they have the same digest.
func (r Result) Difference(other Result) string {
	ours, theirs := strings.Split(r.events+"\n(end)", "\n"), strings.Split(other.events+"\n(end)", "\n")
	for i := range min(len(ours), len(theirs)) {
		if ours[i] != theirs[i] {
			return fmt.Sprintf("line %d is either\n%s\nor\n%s", i+1, ours[i], theirs[i])
		}
	}
	return ""
}

// Repeat runs the case n times, one run on each core. It returns the results, and how many of them have the most frequent digest.
func (c Case) Repeat(ctx context.Context, binary string, n int) (results []Result, equal int) {
	results = make([]Result, n)
	cores := make(chan struct{}, runtime.GOMAXPROCS(0))
	var runs sync.WaitGroup
	for i := range results {
		cores <- struct{}{}
		runs.Go(func() {
			results[i] = c.Run(ctx, binary, io.Discard)
			<-cores
		})
	}
	runs.Wait()
	counts := map[string]int{}
	for _, r := range results {
		counts[r.Digest]++
		equal = max(equal, counts[r.Digest])
	}
	return results, equal
}
