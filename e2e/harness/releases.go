package harness

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/internal/test/testutil"
)

// Releases returns the commits in api/released.txt, the latest first.
func Releases(t testing.TB) []string {
	t.Helper()
	root, err := ModuleRoot()
	testutil.Must(t, err)
	list, err := os.ReadFile(filepath.Join(root, "api", "released.txt"))
	testutil.Must(t, err)
	commits := releaseLine.FindAllString(string(list), -1)
	if len(commits) == 0 {
		t.Fatal("api/released.txt names no release")
	}
	return commits
}

var releaseLine = regexp.MustCompile(`(?m)^[0-9a-f]{7,40}$`)

var building sync.Mutex

// Release returns the commands of a released commit. It builds them from the history of the checkout, once for a run. Without that
// history the test is skipped, unless SHARDD_E2E has asked for it.
func Release(t testing.TB, commit string) Binaries {
	t.Helper()
	building.Lock()
	defer building.Unlock()
	dir := filepath.Join(filepath.Dir(Built().Shardd), commit)
	bin := Binaries{Shardd: filepath.Join(dir, "shardd"), Shardctl: filepath.Join(dir, "shardctl")}
	if _, err := os.Stat(dir); err == nil {
		return bin
	}
	err := buildCommit(dir, commit)
	if errors.Is(err, errNoHistory) && os.Getenv("SHARDD_E2E") == "" {
		t.Skip(err)
	}
	testutil.Must(t, err)
	return bin
}

var errNoHistory = errors.New("the git history is incomplete: run `git fetch --unshallow`")

// buildCommit builds the commands of a commit into dir.
func buildCommit(dir, commit string) error {
	root, err := ModuleRoot()
	if err != nil {
		return err
	}
	if out, err := exec.Command("git", "-C", root, "cat-file", "-e", commit+"^{commit}").CombinedOutput(); err != nil {
		return fmt.Errorf("%w: find commit %s: %w: %s", errNoHistory, commit, err, strings.TrimSpace(string(out)))
	}
	// Always the same folder, one run at a time: paths are part of what the build cache knows its packages by.
	src := filepath.Join(os.TempDir(), "shardd-"+commit)
	lock, err := os.OpenFile(src+".lock", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	defer lock.Close()
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX); err != nil {
		return fmt.Errorf("lock %s: %w", lock.Name(), err)
	}
	defer os.RemoveAll(src)
	if err := errors.Join(os.RemoveAll(src), os.MkdirAll(src, 0o700)); err != nil {
		return err
	}
	if err := unpack(root, commit, src); err != nil {
		return err
	}
	return GoBuild(context.Background(), src, noDebugInfo, "-buildvcs=false", "-o", dir+string(filepath.Separator), "./cmd/shardd", "./cmd/shardctl")
}

// unpack writes the files of a commit of the repository at root into dir, which must exist.
func unpack(root, commit, dir string) error {
	archive := filepath.Join(dir, "src.tar")
	defer os.Remove(archive)
	if out, err := exec.Command("git", "-C", root, "archive", "-o", archive, commit).CombinedOutput(); err != nil {
		return fmt.Errorf("take %s out of the history: %w\n%s", commit, err, out)
	}
	if out, err := exec.Command("tar", "-C", dir, "-xf", archive).CombinedOutput(); err != nil {
		return fmt.Errorf("unpack %s: %w\n%s", commit, err, out)
	}
	return nil
}

// Use has node i run other commands from its next start on.
func (c *Cluster) Use(i int, bin Binaries) { c.Nodes[i].Bin = &bin }

// UseCtl has Ctl and MustCtl run the shardctl of other commands.
func (c *Cluster) UseCtl(bin Binaries) { c.bin.Shardctl = bin.Shardctl }

// Replace stops node i as an operator would, and starts it with other commands.
func (c *Cluster) Replace(i int, bin Binaries) {
	c.t.Helper()
	c.Stop(i)
	c.Use(i, bin)
	c.Start(i)
}

// Stop ends node i with SIGTERM. The test fails unless it exits with 0.
func (c *Cluster) Stop(i int) {
	c.t.Helper()
	if code, err := c.Nodes[i].Proc.Stop(WaitTimeout); err != nil || code != 0 {
		c.t.Fatalf("node %d ended with %d, %v", i, code, err)
	}
}
