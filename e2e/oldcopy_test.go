package e2e

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"syscall"
	"testing"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/engine"
)

// Directories are copied with cp -a, as backups and volume snapshots do it: one of a node that runs, one of a node that is
// stopped and goes on later. Each start of a copy is refused, also while its original runs, which does not notice.
func TestCopiesOfADataDirectoryAreRefused(t *testing.T) {
	parallel(t)
	c := harness.New(t, binaries(t), 3)
	c.StartAll()
	c.Init(nil)
	db, n := c.DB(), 0
	put := func() {
		t.Helper()
		if _, err := db.All().Put(t.Context(), fmt.Appendf(nil, "key%d", n), []byte("value")); err != nil {
			t.Fatal(err)
		}
		n++
	}
	original := c.Nodes[2]
	name := fmt.Sprintf("n%d", c.ID(2))
	// remembered waits until node 0 has been told more of what the original has promised.
	tally := 0
	remembered := func() {
		t.Helper()
		before := tally
		c.Until("node 0 is told", func(context.Context) (err error) {
			put()
			if tally, err = tallyAt(c.Nodes[0], name); err == nil && tally <= before {
				err = fmt.Errorf("tally %d of %s", tally, name)
			}
			return err
		})
	}
	copied := func(what string) *harness.Node {
		t.Helper()
		to := filepath.Join(c.Dir, what)
		// cp is not atomic. If it read the log before a write and WITNESS after it, the copy would be refused as damaged
		// before any peer sees it. So the copy gets the WITNESS from before, as a volume snapshot would.
		witness, err := os.ReadFile(filepath.Join(original.Dir, "WITNESS"))
		if err != nil {
			t.Fatal(err)
		}
		if out, err := exec.Command("cp", "-a", original.Dir, to).CombinedOutput(); err != nil {
			t.Fatalf("cp: %v\n%s", err, out)
		}
		if err := os.WriteFile(filepath.Join(to, "WITNESS"), witness, 0o600); err != nil {
			t.Fatal(err)
		}
		other := harness.New(t, binaries(t), 1).Nodes[0] // its ports
		other.Dir = to
		return other
	}
	refused := func(cp *harness.Node) {
		t.Helper()
		p, err := harness.StartProc(filepath.Base(cp.Dir), cp.LogPath, binaries(t).Shardd,
			"start", "--data-dir", cp.Dir, "--listen", cp.Addr, "--http", cp.HTTP)
		if err != nil {
			t.Fatal(err)
		}
		defer p.Kill()
		if code, err := p.Wait(harness.WaitTimeout); err != nil || code != engine.ExitOtherStore {
			t.Fatalf("%s ended with %d: %v\n%s", cp.Dir, code, err, harness.Tail(cp.LogPath, 5))
		}
	}
	stop := func() {
		t.Helper()
		if err := original.Proc.Signal(syscall.SIGTERM); err != nil {
			t.Fatal(err)
		}
		if code, err := original.Proc.Wait(harness.WaitTimeout); err != nil || code != 0 {
			t.Fatalf("stopped with %d: %v", code, err)
		}
	}

	remembered()
	running := copied("running")
	refused(running)
	if !original.Proc.Running() {
		t.Fatalf("the copy ended its original:\n%s", harness.Tail(original.LogPath, 5))
	}
	remembered()
	stop()
	stopped := copied("stopped")
	c.Start(2)
	// The last count of the stopped process may be news to node 0, but the copy has it too. Only a later one tells them apart.
	c.WaitHealthy()
	remembered()
	remembered()
	stop()
	for range 2 {
		refused(running)
		refused(stopped)
	}
	c.Start(2)
	c.WaitHealthy()
}

var tallyLine = regexp.MustCompile(`(?m)^shardd_node_tally\{node="(n\d+)"\} (\d+)`)

// tallyAt reads how much a node has promised, as another one knows.
func tallyAt(at *harness.Node, of string) (int, error) {
	resp, err := http.Get("http://" + at.HTTP + "/metrics")
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err
	}
	for _, m := range tallyLine.FindAllStringSubmatch(string(b), -1) {
		if m[1] == of {
			return strconv.Atoi(m[2])
		}
	}
	return 0, fmt.Errorf("no tally of %s", of)
}
