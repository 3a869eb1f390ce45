package node

import (
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// Nodes of the first release read the records of jobs, and know no asker.
func TestJobsNameNobodyBeforeAllNodesCanReadIt(t *testing.T) {
	inVirtualTime(t, testJobsNameNobodyBeforeAllNodesCanReadIt)
}

func testJobsNameNobodyBeforeAllNodesCanReadIt(t *testing.T) {
	ps := olderProcs(t, 1, time.Hour)
	r, err := ps[0].admin().StartJob(testContext(t), &pb.StartJobRequest{Spec: &pb.JobSpec{Kind: "verify"}})
	if err != nil || r.Job.Spec.AskedBy != "user" {
		t.Errorf("%v %v", r, err)
	}
}
