package jobs

import (
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/cli"
)

func TestWhatAnOlderReleaseCouldNotCompareIsNoDifference(t *testing.T) {
	job := &sharddv1.Job{JobId: 1, State: admin.JobDone, Findings: []string{
		"s198: replica 2 on n2 cannot be compared: n2 has no replica of s198",
		"s4 could not be compared: no leader",
	}}
	if err := Result(job); cli.ExitCode(err) != cli.ExitFailed {
		t.Errorf("without a difference: exit code %d, %v", cli.ExitCode(err), err)
	}
	job.Findings = append(job.Findings, "s5 at index 9: replica 1 on n1 differs from replica 2 on n2 and replica 3 on n3")
	if err := Result(job); cli.ExitCode(err) != cli.ExitUnhealthy || err.Error() != "job j1 found differences: 1" {
		t.Errorf("with a difference: exit code %d, %v", cli.ExitCode(err), err)
	}
}
