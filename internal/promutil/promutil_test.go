package promutil

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"
)

func TestOnlySharedAcceptsAMetricTwice(t *testing.T) {
	reg := prometheus.NewRegistry()
	first := With(reg).Counter("calls_total", "Calls.")
	if Shared(reg).Counter("calls_total", "Calls.") != first {
		t.Error("Shared did not return the registered counter")
	}
	With(nil).Counter("calls_total", "Calls.").Inc()
	Shared(nil).Counter("calls_total", "Calls.").Inc()
	defer func() {
		if recover() == nil {
			t.Error("With accepted a duplicate")
		}
	}()
	With(reg).Counter("calls_total", "Calls.")
}
