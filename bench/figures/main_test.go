package figures

import (
	"os"
	"slices"
	"testing"

	"github.com/shardd/shardd/e2e/harness"
)

const mib = 1 << 20

// TestMain builds the binaries once, unless all tests are going to skip.
func TestMain(m *testing.M) {
	if os.Getenv("SHARDD_E2E") == "" {
		os.Exit(m.Run())
	}
	os.Exit(harness.RunWithBinaries(m))
}

// figures returns the folder that the figures of this run go to: bench/results if SHARDD_E2E=figures, so that a run that
// was interrupted goes on where it stopped; a temporary one otherwise, for a run of a tenth. Without SHARDD_E2E the test is
// skipped: all tests of this package together must end within the ten minutes that go test gives them. CI runs the tenth,
// but for idle shards and the hot range, which mostly wait.
func figures(t *testing.T, name string) (dir string, full bool) {
	t.Helper()
	if os.Getenv("SHARDD_E2E") == "" {
		t.Skip("measures; runs with SHARDD_E2E=short (a tenth, as in CI) or figures")
	}
	if os.Getenv("SHARDD_E2E") != "figures" {
		return t.TempDir(), false
	}
	return harness.ResultsDir(t, name), true
}

// figuresCommand is how the test that runs is run at full length.
func figuresCommand(t *testing.T) string {
	return "SHARDD_E2E=figures go test -count 1 -timeout 1h -v -run " + t.Name() + " ./bench/figures"
}

// putText writes a file beside the results.
func putText(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	t.Logf("\n%s", text)
}

// median is 0 for no figures.
func median(all []float64) float64 {
	if len(all) == 0 {
		return 0
	}
	slices.Sort(all)
	return (all[len(all)/2] + all[(len(all)-1)/2]) / 2
}
