package main

import (
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestBalanceWaitReturnsOnlyOnceTheDriverHasNothingLeftToDo(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		first := s.startNodes(1, drivenIn("a"))[0]
		run := func(code int, pattern, command string) {
			t.Helper()
			got, stdout, stderr := s.execute(first, strings.Fields(command)...)
			if got != code || !regexp.MustCompile(pattern).MatchString(stdout+stderr) {
				t.Errorf("%s: exit code %d, want %d and %q:\n%s", command, got, code, pattern, stdout+stderr)
			}
		}
		run(0, "", "init")
		s.startNodes(2, drivenIn("a"), joining(first))
		run(0, "nothing left to do\n$", "balance wait")
		run(0, `n1,n\d,n\d|n1 n\d n\d`, "shards list")

		run(0, "", "balance pause")
		run(cli.ExitUnhealthy, "paused: run shardctl balance resume", "balance wait")
		run(0, "", "balance resume")
		run(0, "", "balance pause hot")
		run(0, "except in the paused parts: hot", "balance wait")
		run(0, "", "balance resume")

		// The driver is quiet until the node counts as lost.
		run(0, "", "balance limits --set down-after=40s")
		testutil.Must(t, s.Machines()[1].Kill())
		s.startNodes(1, drivenIn("a"), joining(first))
		run(cli.ExitTimeout, `changes? and .*B remain, about \d`, "balance wait --timeout 20s")
		run(0, "nothing left to do", "balance wait")
		run(0, "replaces a lost replica", "balance status")

		testutil.Must(t, s.Machines()[2].Kill())
		time.Sleep(20 * time.Second) // the driver misses its reports
		run(cli.ExitUnhealthy, "problems remain", "balance wait")
	})
}
