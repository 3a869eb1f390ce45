package ctxutil

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestGatherCallsAtTheSameTimeAndKeepsTheOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		delays := []time.Duration{3 * time.Second, time.Second, 2 * time.Second}
		got := Gather(delays, func(d time.Duration) time.Duration {
			time.Sleep(d)
			return time.Since(began)
		})
		if !slices.Equal(got, delays) {
			t.Errorf("the calls ended after %v, want %v", got, delays)
		}
	})
}
