package simulator

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/test/replay"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

const (
	// resultMark begins the line in which a simulation prints its result.
	resultMark = "covered: "
	// longestSimulation is about ten times the usual cluster time of a seed.
	longestSimulation = 2 * time.Hour
	// seedsForAllOperations is the number of seeds in which every kind of operation must have succeeded.
	seedsForAllOperations = 8
)

func TestMain(m *testing.M) {
	testutil.CollectLess()
	m.Run()
}

// TestSimulation runs seed 1, unless the environment says otherwise. SHARDD_SEED alone runs that seed. SHARDD_TORTURE
// runs seeds for that many minutes, counting up from SHARDD_SEED or else from a random one.
func TestSimulation(t *testing.T) { runSeeds(t, 1, 1) }

// TestFleets is TestSimulation for the seeds of fleets alone.
func TestFleets(t *testing.T) { runSeeds(t, smallFleetSeed, fleetSeedStep) }

// TestCopies is TestSimulation for the seeds of clones and old volumes alone.
func TestCopies(t *testing.T) { runSeeds(t, firstCopiesSeed, copiesSeedStep) }

// TestSkews is TestSimulation for the seeds of dense transactions alone.
func TestSkews(t *testing.T) { runSeeds(t, firstSkewsSeed, skewsSeedStep) }

// TestClocks is TestSimulation for the seeds with one wrong clock alone.
func TestClocks(t *testing.T) { runSeeds(t, firstClocksSeed, clocksSeedStep) }

// runSeeds runs the seed first, or those that the environment selects from the series first, first+step and so on.
func runSeeds(t *testing.T, first, step int64) {
	minutes := 0.0
	var err error
	if text := os.Getenv("SHARDD_TORTURE"); text != "" {
		if minutes, err = strconv.ParseFloat(text, 64); err != nil || !(minutes > 0) {
			t.Fatalf("SHARDD_TORTURE is %q, want a number of minutes", text)
		}
		first += step * randomSeed()
	}
	if text := os.Getenv("SHARDD_SEED"); text != "" {
		if first, err = strconv.ParseInt(text, 10, 64); err != nil {
			t.Fatalf("SHARDD_SEED is %q, want a whole number", text)
		}
		if minutes == 0 {
			runSeed(t, first)
			return
		}
	}
	if testing.Short() && minutes == 0 {
		t.Skip("simulates whole clusters; not with -short")
	}
	end := time.Now().Add(time.Duration(minutes * float64(time.Minute)))
	if deadline, ok := t.Deadline(); ok && minutes > 0 && deadline.Before(end.Add(time.Minute)) {
		t.Fatalf("go test would time out before %g minutes have passed: add -timeout 0", minutes)
	}
	sum, failures := search(t.Context(), os.Args[0], first, step, end)
	t.Log(sum)
	for _, f := range failures { // last, because a log that is cut keeps its end
		t.Errorf("%s\nSeed %d has failed (%v):\n%s\n%s", f.Output, f.seed, f.Err, f.cause(), caseOf(f.seed).Advice())
	}
	for name, n := range sum.Operations {
		if n == 0 && sum.seeds >= seedsForAllOperations {
			t.Errorf("%q has not succeeded once in %d seeds", name, sum.seeds)
		}
	}
}

// failure is a simulation that has failed.
type failure struct {
	seed int64
	replay.Result
}

func caseOf(seed int64) replay.Case { return replay.Here(replay.DefaultTest, seed) }

// cause returns the first lines of the first failure or panic.
func (f *failure) cause() string {
	lines := strings.Split(f.Output, "\n")
	first := max(0, slices.IndexFunc(lines, func(line string) bool {
		return strings.Contains(line, failureMark) || strings.HasPrefix(line, "panic: ") || strings.HasPrefix(line, "fatal error: ")
	}))
	return strings.Join(lines[first:min(first+4, len(lines))], "\n")
}

func randomSeed() int64 { return rand.Int64N(1<<40) + 1 }

// search runs the seeds first, first+step and so on with a binary of this test, one per core. It starts at least one, and no more
// after the end or a failure.
func search(ctx context.Context, binary string, first, step int64, end time.Time) (sum *totals, failures []failure) {
	sum = &totals{result: result{Faults: map[string]int{}, Operations: map[string]int{}, Commits: map[string]int{}}}
	var mu sync.Mutex
	started := int64(0)
	next := func() (seed int64, ok bool) {
		mu.Lock()
		defer mu.Unlock()
		started++
		return first + (started-1)*step, len(failures) == 0 && (started == 1 || time.Now().Before(end))
	}
	var workers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			for seed, ok := next(); ok; seed, ok = next() {
				r, cpu, failed := runInChild(ctx, binary, seed)
				mu.Lock()
				if failed != nil {
					failures = append(failures, *failed)
				} else {
					sum.add(&r, cpu)
				}
				mu.Unlock()
			}
		})
	}
	workers.Wait()
	return sum, failures
}

// runInChild runs a seed in a process of its own. So a panic or a hang cannot hide the seed and the timeline, and the CPU time
// and the goroutines of one simulation can be counted.
func runInChild(ctx context.Context, binary string, seed int64) (r result, cpu time.Duration, _ *failure) {
	run := caseOf(seed).Run(ctx, binary, io.Discard)
	if run.Err == nil {
		_, text, _ := strings.Cut(run.Output, resultMark)
		run.Err = json.NewDecoder(strings.NewReader(text)).Decode(&r)
	}
	if run.Err != nil {
		return r, 0, &failure{seed, run}
	}
	return r, run.CPU, nil
}

// runReplayably is testcluster.Run, once in a test. With the patched runtime, as in CI, the test runs with a seed and in a process
// of its own, so that its failure can be replayed.
func runReplayably(t *testing.T, f func(*testing.T)) {
	t.Helper()
	if !replay.Patched || os.Getenv("SHARDD_SEED") != "" {
		testcluster.Run(t, f)
		return
	}
	c := replay.Here(t.Name(), 1)
	if r := c.Run(t.Context(), os.Args[0], io.Discard); r.Err != nil {
		t.Errorf("%s\n%v\n%s", r.Output, r.Err, c.Advice())
	}
}

// runSeed runs one simulation in this process. If it fails, the log of the nodes stays in a file.
func runSeed(t *testing.T, seed int64) {
	// One thread is much cheaper, because idle threads spin. Two threads find races that one cannot.
	// The runtime of make replay ignores the number.
	threads := 1
	if seed%4 == 0 {
		threads = 2
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(threads))

	file, err := os.CreateTemp("", fmt.Sprintf("shardd-simulation-%d-*.log", seed))
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		file.Close()
		if t.Failed() {
			t.Log(caseOf(seed).Advice())
		} else {
			os.Remove(file.Name())
		}
	}()
	t.Logf("unless the simulation passes, the log of the nodes stays in %s", file.Name())

	var progress atomic.Int64
	defer watchForHang(&progress)()
	testcluster.Run(t, func(t *testing.T) {
		began := time.Now()
		t.Cleanup(every(newDice(0), time.Second, func() {
			if progress.Add(1); time.Since(began) > longestSimulation {
				abort("the simulation does not end: a call that has no timeout never returns")
			}
		}))
		text, err := json.Marshal(simulate(t, seed, slog.New(slog.NewTextHandler(file, nil))))
		if err != nil {
			t.Fatal(err)
		}
		t.Logf("%s%s", resultMark, text)
	})
}

// abort ends the process with the stacks of all goroutines.
func abort(why string) {
	debug.SetTraceback("all")
	panic(why)
}

const hangMark = "virtual time stands still"

// watchForHang aborts if progress stands still for a minute of real time.
func watchForHang(progress *atomic.Int64) (stop func()) {
	done := make(chan struct{})
	go func() {
		for last := int64(-1); last != progress.Load(); {
			last = progress.Load()
			select {
			case <-done:
				return
			case <-time.After(time.Minute):
			}
		}
		abort(hangMark + ": a goroutine spins, or waits for a mutex whose holder waits for time to pass")
	}()
	return func() { close(done) }
}

// totals adds up the results of simulations.
type totals struct {
	result
	seeds int
	cpu   time.Duration
}

func (s *totals) add(r *result, cpu time.Duration) {
	s.seeds++
	s.cpu += cpu
	s.ClusterTime += r.ClusterTime
	s.StormTime += r.StormTime
	for name, n := range r.Faults {
		s.Faults[name] += n
	}
	for name, n := range r.Operations {
		s.Operations[name] += n
	}
	for path, n := range r.Commits {
		s.Commits[path] += n
	}
}

func (s *totals) String() string {
	if s.seeds == 0 {
		return "no seed has passed"
	}
	list := func(counts map[string]int) string {
		total := 0
		for _, n := range counts {
			total += n
		}
		return fmt.Sprint(total, table(counts))
	}
	return fmt.Sprintf("%d seeds have passed: %s of cluster time, %.0f %% of it in storms of faults\n"+
		"%s of CPU time: %.0f minutes of cluster time per CPU minute\nfaults: %s\noperations that succeeded: %s\npaths of commits:%s",
		s.seeds, s.ClusterTime.Round(time.Second), 100*s.StormTime.Seconds()/s.ClusterTime.Seconds(),
		s.cpu.Round(time.Second), s.ClusterTime.Seconds()/s.cpu.Seconds(), list(s.Faults), list(s.Operations), table(s.Commits))
}

// table returns a line for each count. Each begins with a line break.
func table(counts map[string]int) string {
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		fmt.Fprintf(&b, "\n%7d %s", counts[name], name)
	}
	return b.String()
}
