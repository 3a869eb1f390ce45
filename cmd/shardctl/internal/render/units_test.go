package render

import (
	"fmt"
	"testing"
)

func TestRatesAndSpansStayShort(t *testing.T) {
	for n, want := range map[float64]string{0: "0", 0.25: "0.2", 9.94: "9.9", 9.96: "10", 9999: "9999", 9999.6: "10.0k",
		999949: "999.9k", 1.2e6: "1.2M"} {
		if got := Rate(n); got != want {
			t.Errorf("rate(%g) = %s, want %s", n, got, want)
		}
	}
	for ms, want := range map[uint64]string{0: "0s", 850: "850ms", 12345: "12s", 200000: "3m20s", 7200000: "2h",
		86400000: "1d", 356400000: "4d3h"} {
		if got := Duration(Millis(ms)); got != want {
			t.Errorf("span(%d ms) = %s, want %s", ms, got, want)
		}
	}
	if fmt.Sprint(Rate(1e9)) != "1000.0M" {
		t.Error(Rate(1e9))
	}
}
