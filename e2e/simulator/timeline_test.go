package simulator

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// timeline writes what happens to the output of the test, with the virtual time. The workloads and the log of the nodes show
// the same time.
type timeline struct{ t *testing.T }

func (tl *timeline) note(format string, args ...any) {
	const layout = "15:04:05.000  "
	text := strings.ReplaceAll(fmt.Sprintf(format, args...), "\n", "\n"+strings.Repeat(" ", len(layout)))
	fmt.Fprintln(tl.t.Output(), time.Now().UTC().Format(layout)+text)
}

// fail notes a failure, and lets the simulation run until its next check.
func (tl *timeline) fail(format string, args ...any) {
	tl.note("FAILURE: "+format, args...)
	tl.t.Fail()
}
