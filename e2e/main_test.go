// Package e2e runs clusters of real processes: it kills, pauses and restarts them under load, damages their files and
// sends garbage to their ports, and judges what clients saw.
package e2e

import (
	"flag"
	"os"
	"testing"

	"github.com/shardd/shardd/e2e/harness"
)

// TestMain builds the binaries once. SHARDD_E2E picks how long the tests run: empty (as part of go test ./...), short
// (about two minutes) or long (see bench/results).
func TestMain(m *testing.M) {
	flag.Parse()
	if testing.Short() {
		os.Exit(m.Run()) // every test skips itself
	}
	os.Exit(harness.RunWithBinaries(m))
}

func binaries(t *testing.T) harness.Binaries {
	t.Helper()
	if testing.Short() {
		t.Skip("starts real processes; not with -short")
	}
	return harness.Built()
}

// scale is how many rounds the tests that repeat themselves run.
func scale(quick, short, long int) int {
	switch os.Getenv("SHARDD_E2E") {
	case "short":
		return short
	case "long":
		return long
	}
	return quick
}
