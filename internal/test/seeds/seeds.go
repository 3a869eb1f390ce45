// Package seeds gives randomized tests their seeds. Only tests import it.
//
// By default, a test gets the same seeds in every run. SHARDD_SEED names another seed, and SHARDD_TORTURE asks for new ones.
//
// A randomized test usually requires that enough happened during a run to prove something. Some seeds miss that requirement by
// chance, which is not a bug. Such a run is checked like any other, but does not count, and another seed is drawn. A seed that
// fails ends the test.
package seeds

import (
	"flag"
	"fmt"
	"hash/fnv"
	"io"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/test/replay"
)

// spare is how many seeds may be drawn beyond those asked for. If they do not suffice either, the test has lost its grip.
const spare = 10

// uneventful has the reason for each running subtest whose seed does not count, by its name: a bubble of synctest has a
// testing.T of its own.
var uneventful sync.Map

// One returns the seed of a test, and prints it if the test fails. It is SHARDD_SEED if that is set, a new seed under SHARDD_TORTURE,
// and otherwise a positive number that depends only on the name of the test.
func One(t testing.TB) int64 {
	t.Helper()
	seed := first(t, t.Name())
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("repeat with SHARDD_SEED=%d", seed)
		}
	})
	return seed
}

// Rand returns a generator with the seed of One.
func Rand(t testing.TB) *rand.Rand {
	t.Helper()
	return rand.New(rand.NewPCG(uint64(One(t)), 1))
}

var seedRapid sync.Once

// Rapid makes package rapid choose its seed as One does, and returns t. Write rapid.Check(seeds.Rapid(t), ...). That package has one
// seed for the whole process, and prints the seed of a failing case itself.
func Rapid(t *testing.T) *testing.T {
	t.Helper()
	seedRapid.Do(func() {
		if f := flag.Lookup("rapid.seed"); f.Value.String() == "0" {
			_ = f.Value.Set(strconv.FormatUint(uint64(first(t, "rapid")), 10)) // it takes any uint64
		}
	})
	return t
}

// first returns the first seed for a name.
func first(t testing.TB, name string) int64 {
	t.Helper()
	if s := os.Getenv("SHARDD_SEED"); s != "" {
		seed, err := strconv.ParseInt(s, 10, 64)
		if err != nil {
			t.Fatalf("SHARDD_SEED: %v", err)
		}
		return seed
	}
	if os.Getenv("SHARDD_TORTURE") != "" {
		return rand.Int64N(1<<40) + 1
	}
	h := fnv.New32a()
	_, _ = h.Write([]byte(name)) // a hash never fails
	return int64(h.Sum32()) + 1
}

// Uneventful notes that too little has happened under the seed of t, which Each has given out.
func Uneventful(t *testing.T, format string, args ...any) {
	t.Helper()
	why := fmt.Sprintf(format, args...)
	t.Log("this seed does not count: " + why)
	uneventful.Store(t.Name(), why)
}

// Each calls f in subtests with seeds: SHARDD_SEED alone, or n fixed ones that count, or as many new ones as fit into
// SHARDD_TORTURE minutes. With -short one seed is enough.
func Each(t *testing.T, n int, f func(t *testing.T, seed int64)) {
	t.Helper()
	if testing.Short() {
		n = 1
	}
	Until(t, n, func() string { return "" }, f)
}

// Until is like Each, but does not lower n with -short. It goes on while lacks names something that none of the seeds has brought about.
func Until(t *testing.T, n int, lacks func() string, f func(t *testing.T, seed int64)) {
	t.Helper()
	seed := first(t, t.Name())
	if os.Getenv("SHARDD_SEED") != "" {
		run(t, seed, f)
		return
	}
	var end time.Time
	if s := os.Getenv("SHARDD_TORTURE"); s != "" {
		minutes, err := strconv.ParseFloat(s, 64)
		if err != nil {
			t.Fatalf("SHARDD_TORTURE: %v", err)
		}
		end = time.Now().Add(time.Duration(minutes * float64(time.Minute)))
	}
	if replay.Patched && !end.IsZero() {
		searchInChildren(t, seed, end)
		return
	}
	if why := draw(seed, n, end, lacks, func(seed int64) (string, bool) { return run(t, seed, f) }); why != "" {
		t.Errorf("too little happens to prove anything, even with %d more seeds: %s", spare, why)
	}
}

// searchInChildren runs the test with the seeds from seed upwards until the end or a failure. Each seed gets a process of its own,
// because only such a run can be replayed.
func searchInChildren(t *testing.T, seed int64, end time.Time) {
	t.Helper()
	passed := 0
	for c := replay.Here(t.Name(), seed); passed == 0 || time.Now().Before(end); c.Seed++ {
		if r := c.Run(t.Context(), os.Args[0], io.Discard); r.Err != nil {
			t.Fatalf("%s\nSeed %d has failed (%v) after %d clean seeds.\n%s", r.Output, c.Seed, r.Err, passed, c.Advice())
		}
		passed++
	}
	t.Logf("%d seeds have passed", passed)
}

// run returns why the seed does not count, if so, and whether it has passed.
func run(t *testing.T, seed int64, f func(t *testing.T, seed int64)) (why string, passed bool) {
	t.Helper()
	var name string
	passed = t.Run("seed "+strconv.FormatInt(seed, 10), func(t *testing.T) {
		name = t.Name()
		f(t, seed)
	})
	switch c := replay.Here(t.Name(), seed); {
	case passed:
	case os.Getenv("SHARDD_SEED") != "":
		t.Log(c.Advice())
	default:
		t.Log(c.AdviceForUsualScheduler())
	}
	if v, ok := uneventful.LoadAndDelete(name); ok {
		why = v.(string)
	}
	return why, passed
}

// draw tries the seeds from seed upwards. It returns what is still missing when the spare seeds are used up.
func draw(seed int64, n int, end time.Time, lacks func() string, try func(seed int64) (why string, passed bool)) string {
	for drawn, counted := 1, 0; ; drawn++ {
		why, passed := try(seed + int64(drawn-1))
		if !passed {
			return ""
		}
		if why == "" {
			counted++
		}
		if counted >= n {
			why = lacks()
		} else if why == "" {
			why = fmt.Sprintf("%d of %d seeds count", counted, drawn)
		}
		if !time.Now().Before(end) && (why == "" || drawn >= n+spare) {
			return why
		}
	}
}
