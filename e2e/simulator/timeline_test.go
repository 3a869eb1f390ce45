package simulator

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// failureMark begins each failure in a timeline.
const failureMark = "FAILURE: "

// timeline writes what happens to the output of the test, with the virtual time that the log of the nodes also shows. It is
// the testing.TB of the workloads, so their findings appear in it too.
type timeline struct {
	*testing.T
	prefix string // names a cluster other than the simulated one
}

func (tl *timeline) Logf(format string, args ...any) {
	const layout = "15:04:05.000  "
	text := strings.ReplaceAll(strings.TrimSpace(fmt.Sprintf(format, args...)), "\n", "\n"+strings.Repeat(" ", len(layout)))
	fmt.Fprintln(tl.Output(), time.Now().UTC().Format(layout)+tl.prefix+text)
}

// Errorf notes a failure. The simulation runs on until its next check.
func (tl *timeline) Errorf(format string, args ...any) {
	tl.Logf(failureMark+format, args...)
	tl.Fail()
}

func (tl *timeline) Error(args ...any) { tl.Errorf("%s", fmt.Sprintln(args...)) }

func (tl *timeline) Fatalf(format string, args ...any) {
	tl.Errorf(format, args...)
	tl.FailNow()
}
