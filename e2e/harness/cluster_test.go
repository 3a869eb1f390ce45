package harness

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

// failedTest is a passing test that claims to have failed.
type failedTest struct{ *testing.T }

func (failedTest) Failed() bool { return true }

func TestAFailedTestKeepsOnlyItsLogs(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	t.Setenv("SHARDD_E2E_KEEP", "")
	var c *Cluster
	t.Run("cluster", func(t *testing.T) {
		c = New(failedTest{t}, Binaries{}, 1)
		testutil.Must(t, os.Mkdir(c.Nodes[0].Dir, 0o700))
		testutil.WriteFile(t, filepath.Join(c.Nodes[0].Dir, "000002.log"), "rows")
		testutil.WriteFile(t, c.Nodes[0].LogPath, "started")
	})
	if left, err := os.ReadDir(c.Dir); len(left) != 1 || left[0].Name() != "node0.log" {
		t.Errorf("%v are left: %v", left, err)
	}
}
