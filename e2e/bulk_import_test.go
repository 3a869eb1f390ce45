package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestAnExportEqualsABulkImportAcrossKills(t *testing.T) {
	const rows = 16_000
	c := harness.New(t, binaries(t), 3)
	for _, n := range c.Nodes {
		n.Args = []string{"--split-size", "8MiB"} // so that the import takes 16 ingestions
	}
	c.StartAll()
	c.Init(nil)
	c.WaitHealthy()
	lines := make([]string, rows)
	for i := range lines {
		value := make([]byte, 2<<10)
		_, _ = rand.Read(value) // it never fails
		lines[i] = fmt.Sprintf(`{"key":"row/%05d","value":"%x"}`+"\n", i, value)
	}
	want, temp, random := strings.Join(lines, ""), t.TempDir(), seeds.Rand(t)

	// start pipes the rows in a new order, and returns the coordinator once that has staged a part of them.
	start := func(log string) (p *harness.Proc, coordinator int) {
		const staged = "shardd_restore_staged_bytes_total"
		var before []float64
		for _, n := range c.Nodes {
			before = append(before, harness.Scrape(t, n.HTTP)[staged])
		}
		random.Shuffle(rows, func(i, j int) { lines[i], lines[j] = lines[j], lines[i] })
		cmd := exec.Command(binaries(t).Shardctl, "import", "-", "--bulk", "--endpoints", c.Endpoints())
		cmd.Stdin, cmd.Env = strings.NewReader(strings.Join(lines, "")), append(harness.CleanEnv(), "TMPDIR="+temp)
		p = testutil.Result(harness.StartCmd("import", log, cmd))(t)
		t.Cleanup(p.Kill)
		testutil.Poll{Limit: harness.WaitTimeout, Every: time.Millisecond}.Until(t, "three parts are staged", func() bool {
			for i, n := range c.Nodes {
				if m := harness.Scrape(t, n.HTTP); m["shardd_restore_running"] > 0 && m[staged]-before[i] >= 12<<20 {
					coordinator = i
					return true
				}
			}
			return false
		})
		return p, coordinator
	}

	first, _ := start(filepath.Join(c.Dir, "first.log"))
	first.Kill()
	c.Until("the import is shown as stopped", func(context.Context) error {
		if out, _, _ := c.Ctl("backup", "status"); !strings.Contains(out, ": stopped") {
			return errors.New(out)
		}
		return nil
	})
	if _, errOut, _ := c.Ctl("get", "row/00000"); !strings.Contains(errOut, "not finished") {
		t.Errorf("a get of the first row: %s", errOut)
	}
	if left := testutil.Result(os.ReadDir(temp))(t); len(left) > 0 {
		t.Errorf("the killed command has left %v", left)
	}

	log := filepath.Join(c.Dir, "second.log")
	second, coordinator := start(log)
	c.Kill(coordinator)
	code, err := second.Wait(harness.WaitTimeout)
	if out, _ := os.ReadFile(log); code != 0 || err != nil || !bytes.Contains(out, []byte("stored before an interruption")) {
		t.Fatalf("exit code %d, %v: %s", code, err, out)
	}
	c.Start(coordinator)
	c.WaitHealthy()
	exported, errOut, _ := c.Ctl("export")
	if got := regexp.MustCompile(`,"version":"?\d+"?`).ReplaceAllString(exported, ""); got != want {
		t.Errorf("the export has %d bytes instead of %d, and ends with %q: %s", len(got), len(want), got[max(len(got)-50, 0):], errOut)
	}
	c.Verify()
}
