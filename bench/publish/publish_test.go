package main

import (
	"encoding/xml"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/sysinfo"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestThePagesShowThePublishedResults(t *testing.T) {
	const root = "../.."
	dir := filepath.Join(root, publishedDir)
	texts, err := pages(root, dir)
	testutil.Must(t, err)
	for path, want := range texts {
		if testutil.ReadFile(t, filepath.Join(root, path)) != want {
			t.Errorf("%s differs from the results: edit the template instead, and run go run ./bench/publish -pages", path)
		}
	}
}

const oldPage = "before\n" + beginMarker + "old figures\n" + endMarker + "after\n"

// checkout is a folder with three pages. Its parts copy their results from testdata, whose files show the formats and are no measurements.
type checkout struct {
	t        *testing.T
	root     string
	failing  string // this part fails after it has written its results
	executed []string
}

func newCheckout(t *testing.T) *checkout {
	c := &checkout{t: t, root: t.TempDir()}
	write(t, filepath.Join(c.root, "README.md"), oldPage)
	write(t, filepath.Join(c.root, "docs/performance.md"), oldPage)
	write(t, filepath.Join(c.root, "docs/howto/sizing.md"), oldPage)
	return c
}

func write(t *testing.T, path, text string) {
	t.Helper()
	testutil.Must(t, os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(text), 0o644))
}

func (c *checkout) read(path string) string {
	return testutil.ReadFile(c.t, filepath.Join(c.root, path))
}

func (c *checkout) measure(b build, smoke bool, names ...string) error {
	c.executed = nil
	wanted, err := selectParts(names)
	if err != nil {
		return err
	}
	r, err := openRun(c.root, b, smoke)
	if err != nil {
		return err
	}
	return r.advance(wanted, func(p part) error {
		c.executed = append(c.executed, p.name)
		write(c.t, filepath.Join(r.dir, p.name, "results.json"), testutil.ReadFile(c.t, "testdata/"+p.name+".json"))
		write(c.t, filepath.Join(r.dir, p.name, "turn.json"), "{}")
		if p.name == c.failing {
			return errors.New("interrupted")
		}
		return nil
	})
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got the error %v, want one with %q", err, text)
	}
}

func TestARunResumesAndIsPublishedOnlyWhenComplete(t *testing.T) {
	c, b := newCheckout(t), build{Commit: "first", Checksum: "a"}
	testutil.Must(t, c.measure(b, true), c.measure(b, false, "aged"))
	c.failing = "backups"
	wantError(t, c.measure(b, false), "part backups")
	if c.read("README.md") != oldPage || c.read("docs/performance.md") != oldPage {
		t.Fatal("a smoke run or an incomplete run has changed the pages")
	}

	c.failing, b.Commit = "", "second"
	testutil.Must(t, c.measure(b, false))
	if !slices.Equal(c.executed, []string{"backups"}) {
		t.Errorf("the resumed run executed %v", c.executed)
	}
	for _, path := range []string{"README.md", "docs/performance.md", "docs/howto/sizing.md"} {
		page := c.read(path)
		kept := strings.HasPrefix(page, "before\n") && strings.HasSuffix(page, "after\n")
		if !kept || !strings.Contains(page, "build first") || strings.Contains(page, "old figures") {
			t.Errorf("%s:\n%s", path, page)
		}
	}
	if repeats, _ := filepath.Glob(filepath.Join(c.root, publishedDir, "*", "turn.json")); len(repeats) > 0 {
		t.Errorf("these files are published too: %v", repeats)
	}
	for _, row := range []string{
		"| gets a second, 256 clients | 1,000 | 1,500 | 1.5 |\n",
		"--:|\n| `watch-get` | 1,000 | 500 | 0.50 |\n",
		"**2.0 times etcd's rate**,\nand its servers use 0.50 times",
		"Of 3 such operations,\nthe geometric mean is **2.0 times etcd's rate**, and 1 are slower than etcd.",
		"--:|\n| `http/put/one` | etcd's gateway | 1,000 | 250 | 0.25 (0.20 to 0.30) |\n| `etcd/get/one` |",
	} {
		if page := c.read("docs/performance.md"); !strings.Contains(page, row) {
			t.Errorf("the page lacks %q:\n%s", row, page)
		}
	}
	testutil.Must(t, xml.Unmarshal([]byte(c.read(chartPath)), &struct{}{}))

	page := c.read("README.md")
	if !strings.Contains(page, "of 3 timed operations:** `http/put/one` has 0.25 times") || strings.Count(page, "\n- ") != 6 {
		t.Errorf("the README must have six figures, one of them the worst operation:\n%s", page)
	}
	testutil.Must(t, os.RemoveAll(filepath.Join(c.root, publishedDir, "idle")), c.measure(b, false))
	if !slices.Equal(c.executed, []string{"idle"}) || c.read("README.md") != page {
		t.Errorf("after one part was deleted, the run executed %v, and wrote:\n%s", c.executed, c.read("README.md"))
	}
}

func TestAPageMixesNeitherBuildsNorMachines(t *testing.T) {
	c := newCheckout(t)
	testutil.Must(t, c.measure(build{Commit: "first", Checksum: "a"}, false), c.measure(build{Commit: "second", Checksum: "b"}, false, "idle"))
	if !strings.Contains(c.read(publishedDir+"/"+buildFile), "first") {
		t.Error("an incomplete run has replaced the published results")
	}
	wantError(t, c.measure(build{Checksum: "b", Machine: sysinfo.Machine{Cores: 64}}, false), "this machine has 64 cores")
	wantError(t, c.measure(build{Checksum: "c", uncommitted: "M shard/store.go"}, false), "commit these changes")
	wantError(t, c.measure(build{Checksum: "c"}, false, "hour"), `no part "hour"`)
	testutil.Must(t, c.measure(build{Commit: "third", Checksum: "c"}, false))
	if len(c.executed) != len(parts()) || !strings.Contains(c.read("README.md"), "build third") {
		t.Errorf("a new build executed %v, and wrote:\n%s", c.executed, c.read("README.md"))
	}
}

func TestAMissingFigureIsNotPublishedAsZero(t *testing.T) {
	for _, c := range []struct{ part, name string }{
		{"aged", "ops"}, {"aged", "c right after"}, {"keyspaces", "list"}, {"keyspaces", "median"}, {"idle", "asleep"},
		{"keyspaces", "tool-put-cpu"}, {"features", "beside_etcd"}, {"shards", "repeats"},
	} {
		dir, text := t.TempDir(), testutil.ReadFile(t, "testdata/"+c.part+".json")
		write(t, filepath.Join(dir, c.part, "results.json"), strings.ReplaceAll(text, `"`+c.name+`"`, `"renamed"`))
		write(t, filepath.Join(dir, c.part, doneFile), "")
		_, err := render(dir)
		wantError(t, err, c.name)
	}
}

func TestAnHourIsDrawnToScale(t *testing.T) {
	hour := samples{{Seconds: 600, Ops: 600 * 20_000}, {Seconds: 2400, Ops: 2400 * 5000}, {Seconds: 600, Ops: 600 * 10_000}}
	c := newChart(hour)
	if c.Points != "53.3,0 320,165 586.7,110 " || c.Minutes[6] != (tick{60, plotWidth}) || c.Rates[1] != (tick{5000, 165}) {
		t.Errorf("%+v", c)
	}
}

func TestTheRulesForSizingFollowFromTheResults(t *testing.T) {
	dir := t.TempDir()
	for _, c := range []struct{ part, old, changed string }{
		{"shards", `"shards":4,`, `"shards":1024,`}, // an update takes 57.3 µs
		{"aged", `"largest_directory_bytes":`, `"largest_directory_bytes":5e9,"ignored":`},
	} {
		write(t, filepath.Join(dir, c.part, "results.json"), strings.ReplaceAll(testutil.ReadFile(t, "testdata/"+c.part+".json"), c.old, c.changed))
		write(t, filepath.Join(dir, c.part, doneFile), "")
	}
	texts, err := render(dir)
	testutil.Must(t, err)
	for _, want := range []string{"one core for every 8,700 updates", "SSD of 3.0 S"} {
		if page := texts["docs/howto/sizing.md"]; !strings.Contains(page, want) {
			t.Errorf("the page lacks %q:\n%s", want, page)
		}
	}
}
