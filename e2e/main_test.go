// Package e2e runs clusters of real processes: it kills, pauses and restarts them under load, damages their files and
// sends garbage to their ports, and judges what clients saw.
//
// The variable SHARDD_E2E chooses how much runs:
//
//	unset  only the smoke test
//	short  every test, with few rounds and a paced load; the tests that mostly wait run in parallel
//	long   every test, one at a time, with many rounds and as much load as the machine can make
package e2e

import (
	"flag"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/test/seeds"
)

const modeEnv = "SHARDD_E2E"

func TestMain(m *testing.M) {
	flag.Parse()
	if mode := os.Getenv(modeEnv); mode != "" && mode != "short" && mode != "long" {
		fmt.Fprintf(os.Stderr, "%s is %q: set it to short or long, or leave it unset for the smoke test\n", modeEnv, mode)
		os.Exit(2)
	}
	if testing.Short() {
		os.Exit(m.Run()) // every test skips itself
	}
	os.Exit(harness.RunWithBinaries(m))
}

func long() bool { return os.Getenv(modeEnv) == "long" }

// scale picks a size, such as a number of rounds, by the value of SHARDD_E2E.
func scale(ifShort, ifLong int) int {
	if long() {
		return ifLong
	}
	return ifShort
}

func skipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("starts real processes; not with -short")
	}
}

func skipUnlessEnabled(t *testing.T) {
	t.Helper()
	skipIfShort(t)
	if os.Getenv(modeEnv) == "" {
		t.Skipf("runs with %s=short or %[1]s=long", modeEnv)
	}
}

// binaries returns the commands of this checkout. It skips the test unless SHARDD_E2E is set.
func binaries(t *testing.T) harness.Binaries {
	t.Helper()
	skipUnlessEnabled(t)
	return harness.Built()
}

// parallel lets a test that mostly waits run beside others of its kind in the short run. A test that saturates the CPU, or that
// asserts a bound of a few seconds, does not call it, and so runs alone.
func parallel(t *testing.T) {
	t.Helper()
	skipUnlessEnabled(t)
	if !long() {
		t.Parallel()
	}
}

// pacedRate is how many operations a second the clients of one test make together in the short run, at most.
const pacedRate = 300

// pause returns the time that each of so many clients waits between two operations.
func pause(clients int) time.Duration {
	if long() {
		return 0
	}
	return time.Duration(clients) * time.Second / pacedRate
}

// newRegisters is workload.NewRegisters, paced in the short run.
func newRegisters(t *testing.T, db *client.DB, shards, roamers int) *workload.Registers {
	l := workload.NewRegisters(t, db, shards, roamers)
	l.Seed = uint64(seeds.One(t))
	l.Pause = pause(shards + roamers)
	return l
}
