// Package languages runs the Python and Node.js programs of docs/howto/other-languages.md, and curl, against a cluster of real
// processes while its nodes are killed. Everything listens on loopback.
//
// Run the tests with `make test-languages`, which installs the libraries into build/languages and sets SHARDD_E2E=languages.
// Without that, only the test that compares the page with the programs runs.
package languages

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

const (
	// root is the top directory of the checkout.
	root     = "../.."
	examples = root + "/docs/examples"
	// libraries is where the Makefile installs them.
	libraries = root + "/build/languages"
)

func enabled() bool { return os.Getenv("SHARDD_E2E") == "languages" }

func TestMain(m *testing.M) {
	if !enabled() {
		os.Exit(m.Run())
	}
	os.Exit(harness.RunWithBinaries(m))
}

// need skips the test unless it is enabled. It also removes the variables that could send a client to a proxy.
func need(t *testing.T) {
	t.Helper()
	if !enabled() {
		t.Skip("runs with `make test-languages`")
	}
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasSuffix(strings.ToLower(name), "_proxy") {
			t.Setenv(name, "") // restores the value after the test
			testutil.Must(t, os.Unsetenv(name))
		}
	}
}

func absolute(t *testing.T, path string) string {
	t.Helper()
	path, err := filepath.Abs(path)
	testutil.Must(t, err)
	return path
}

// project is a directory that is set up as the page tells a user to. It also has the programs of testdata.
type project struct{ dir, interpreter, extension string }

func newProject(t *testing.T, language, interpreter, extension string) project {
	t.Helper()
	p := project{t.TempDir(), interpreter, extension}
	testutil.Must(t, os.CopyFS(p.dir, os.DirFS(filepath.Join(examples, language))))
	testutil.Must(t, os.CopyFS(p.dir, os.DirFS("testdata")))
	testutil.Must(t, os.Symlink(absolute(t, root+"/api"), filepath.Join(p.dir, "api")))
	return p
}

func pythonProject(t *testing.T) project {
	t.Helper()
	p := newProject(t, "python", absolute(t, libraries+"/venv/bin/python"), ".py")
	protoc := exec.Command(p.interpreter, strings.Fields(generateStubs)...)
	protoc.Dir = p.dir
	if out, err := protoc.CombinedOutput(); err != nil {
		t.Fatalf("generate the stubs: %v\n%s", err, out)
	}
	return p
}

func nodeProject(t *testing.T) project {
	t.Helper()
	p := newProject(t, "node", "node", ".js")
	testutil.Must(t, os.Symlink(absolute(t, libraries+"/node_modules"), filepath.Join(p.dir, "node_modules")))
	return p
}

// inEachLanguage runs a subtest for Python and one for Node.js.
func inEachLanguage(t *testing.T, test func(*testing.T, project)) {
	need(t)
	t.Run("Python", func(t *testing.T) { test(t, pythonProject(t)) })
	t.Run("Node.js", func(t *testing.T) { test(t, nodeProject(t)) })
}

// start starts one of the project's programs with the addresses of all nodes.
func (p project) start(t *testing.T, c *harness.Cluster, name string, args ...string) *program {
	t.Helper()
	cmd := exec.Command(p.interpreter, append([]string{name + p.extension, "ipv4:" + c.Endpoints()}, args...)...)
	cmd.Dir = p.dir
	return start(t, cmd)
}

// program is a client process. Its output goes to files, so that it never waits for the test.
type program struct {
	t              *testing.T
	cmd            *exec.Cmd
	stdout, stderr string
	done           chan struct{} // closed once the process has ended
}

func start(t *testing.T, cmd *exec.Cmd) *program {
	t.Helper()
	dir := t.TempDir()
	p := &program{t, cmd, filepath.Join(dir, "stdout"), filepath.Join(dir, "stderr"), make(chan struct{})}
	stdout, err := os.Create(p.stdout)
	testutil.Must(t, err)
	defer stdout.Close()
	stderr, err := os.Create(p.stderr)
	testutil.Must(t, err)
	defer stderr.Close()
	cmd.Stdout, cmd.Stderr = stdout, stderr
	testutil.Must(t, cmd.Start())
	go func() {
		_ = cmd.Wait() // finish looks at the exit code
		close(p.done)
	}()
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // it has usually ended
		<-p.done
	})
	return p
}

// lines returns the complete lines in a file.
func lines(t *testing.T, path string) []string {
	t.Helper()
	text, err := os.ReadFile(path)
	testutil.Must(t, err)
	all := strings.Split(string(text), "\n")
	return all[:len(all)-1]
}

func (p *program) running() bool {
	select {
	case <-p.done:
		return false
	default:
		return true
	}
}

func (p *program) fail(what string) {
	p.t.Helper()
	p.t.Fatalf("%s %s\nend of its output:\n%s\nend of its errors:\n%s", p.cmd, what, harness.Tail(p.stdout, 3), harness.Tail(p.stderr, 20))
}

// await waits until the program has printed n lines, and returns all lines. It polls often, because a kill may have to follow
// before the program ends.
func (p *program) await(n int) []string {
	p.t.Helper()
	for giveUp := time.Now().Add(harness.Patience); ; time.Sleep(5 * time.Millisecond) {
		running := p.running()
		printed := lines(p.t, p.stdout)
		if len(printed) >= n {
			return printed
		}
		if !running || time.Now().After(giveUp) {
			p.fail(fmt.Sprintf("has printed %d lines, want %d", len(printed), n))
		}
	}
}

// finish waits until the program has ended without an error, and returns what it has printed.
func (p *program) finish() []string {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), 2*harness.Patience)
	defer cancel()
	select {
	case <-p.done:
	case <-ctx.Done():
		p.fail("does not end")
	}
	if !p.cmd.ProcessState.Success() {
		p.fail("has ended with " + p.cmd.ProcessState.String())
	}
	return lines(p.t, p.stdout)
}

// newCluster prepares three small nodes, which do not run yet.
func newCluster(t *testing.T) *harness.Cluster {
	c := harness.New(t, harness.Built(), 3)
	for _, n := range c.Nodes {
		n.Args = []string{"--memtable", "16MiB", "--cache", "32MiB", "--entry-cache", "32MiB"}
	}
	return c
}

// leaderOf returns the index of the node that leads the shard of a key. All nodes must run.
func leaderOf(c *harness.Cluster, key string) (index int) {
	shard := c.ShardOf([]byte(key)).GetShardId()
	c.Until("find the leader of "+key, func(ctx context.Context) error {
		d, err := c.Admin.DescribeShard(ctx, shard)
		if err != nil {
			return err
		}
		for _, r := range d.GetReplicas() {
			if r.GetRaftState() == "leader" {
				index = indexOf(c, r.GetNodeId())
				return nil
			}
		}
		return fmt.Errorf("s%d has no leader", shard)
	})
	return index
}

func indexOf(c *harness.Cluster, id uint64) int {
	return slices.IndexFunc(c.Nodes, func(n *harness.Node) bool { return c.ID(n.Index) == id })
}

// writeFile returns the name of a temporary file with the text.
func writeFile(t *testing.T, text string) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "file")
	testutil.Must(t, os.WriteFile(name, []byte(text), 0o644))
	return name
}
