package harness

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// built is set by RunWithBinaries before the tests begin.
var built struct {
	Binaries
	sources []string
}

// RunWithBinaries builds the commands, runs the tests and returns their exit code. Call it from TestMain.
func RunWithBinaries(m *testing.M) int {
	dir, err := os.MkdirTemp("", "shardd-e2e-bin-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	if built.Binaries, err = Build(dir); err == nil {
		built.sources, err = listSources()
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return m.Run()
}

// Built returns the commands that RunWithBinaries has built. Call it from a test.
func Built() Binaries {
	// go test reuses a result until a file changes that the test binary imports or has looked at during a test. It does not
	// see what the child process has compiled, so look at those files here.
	for _, path := range built.sources {
		_, _ = os.Stat(path) // a missing file counts as well
	}
	return built.Binaries
}

// listSources returns the files of this module that the commands are built from. It includes their folders, which change when
// a file is added.
func listSources() ([]string, error) {
	root, err := ModuleRoot()
	if err != nil {
		return nil, err
	}
	const format = `{{if and .Module .Module.Main}}{{println .Dir}}` +
		`{{range .GoFiles}}{{$.Dir}}/{{println .}}{{end}}{{range .EmbedFiles}}{{$.Dir}}/{{println .}}{{end}}{{end}}`
	cmd := exec.Command("go", "list", "-deps", "-f", format, "./cmd/shardd", "./cmd/shardctl")
	cmd.Dir, cmd.Env, cmd.Stderr = root, append(os.Environ(), "CGO_ENABLED=0"), os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("list the sources of the commands: %w", err)
	}
	return append(strings.Split(strings.TrimSpace(string(out)), "\n"), filepath.Join(root, "go.mod")), nil
}
