package transport

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
)

func TestAStepOfAClockIsNoDelay(t *testing.T) {
	for name, c := range map[string]struct{ distance, step, queue time.Duration }{
		"a clock that has stood still": {step: -5 * time.Second},
		"a clock that jumps ahead":     {step: time.Hour},
		"a step far away":              {distance: 150 * time.Millisecond, step: -time.Second},
		"a standing queue":             {queue: time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			var ends [2]gauges // each knows the other as store 0
			for i := range ends {
				ends[i].born = time.Now().Add(-time.Duration(i+1) * time.Minute)
				ends[i].mu.from = make(map[base.StoreID]*gauge)
			}
			exchange := func(takes ...time.Duration) (delay time.Duration) {
				for range 3 {
					time.Sleep(time.Second)
					for i := range ends {
						for _, lane := range []laneKind{bulkLane, controlLane} {
							ends[1-i].pinged(&inbound{lane: lane}, ends[i].now()-takes[i], ends[i].tail(lane, 0, 3*time.Second))
						}
					}
				}
				for i := range ends {
					for _, delays := range ends[i].mu.from[0].delays {
						delay = max(delay, slices.Max(delays[:]))
					}
				}
				return delay
			}
			exchange(c.distance, c.distance)
			ends[0].born = ends[0].born.Add(-c.step)
			if got := exchange(c.distance+c.queue, c.distance); (got - c.queue).Abs() > 3*time.Second/driftShare {
				t.Errorf("%s: the delay is %s", name, got)
			}
		})
	}
}
