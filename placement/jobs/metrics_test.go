package jobs

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"
)

func TestANodeThatHasRunNoJobReportsThatNoneRuns(t *testing.T) {
	reg := prometheus.NewRegistry()
	newMetrics(reg)
	if families, err := reg.Gather(); err != nil || len(families) != 1 || families[0].GetName() != "shardd_node_jobs" {
		t.Errorf("the metrics are %v, %v", families, err)
	}
}
