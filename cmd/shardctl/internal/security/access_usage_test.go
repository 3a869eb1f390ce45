package security

import (
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

func TestRequestRateIsTheDifferenceOfTwoReports(t *testing.T) {
	report := func(second, requests uint64) *sharddv1.AccessUsageResponse {
		return &sharddv1.AccessUsageResponse{TimeUs: second * 1e6, Callers: []*sharddv1.CallerUsage{
			{Principal: "shop", Limits: []*sharddv1.LimitUsage{{Limit: "requests", Used: requests}}},
		}}
	}
	// If the count has fallen, the node had dropped the idle caller and counts from zero again.
	for before, want := range map[uint64]uint64{100: 100, 300: 0, 500: 150} {
		if got := usageOf(report(12, 300), report(10, before)); len(got) != 1 || got[0].RequestsPerSecond.Used != want {
			t.Errorf("from %d to 300 requests in 2 s: got %+v, want %d per second", before, got, want)
		}
	}
}
