package harness

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

// RunWithBinaries builds the commands, runs the tests and returns their exit code. Call it from TestMain.
func RunWithBinaries(m *testing.M) int {
	dir, err := os.MkdirTemp("", "shardd-e2e-bin-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	if _, err := Build(dir); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	if err := os.Setenv(binariesEnv, dir); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return m.Run()
}

// binariesEnv hands the folder of the binaries from TestMain to the tests.
const binariesEnv = "SHARDD_E2E_BIN"

// Built returns the commands that RunWithBinaries has built.
func Built() Binaries {
	dir := os.Getenv(binariesEnv)
	return Binaries{Shardd: filepath.Join(dir, "shardd"), Shardctl: filepath.Join(dir, "shardctl")}
}
