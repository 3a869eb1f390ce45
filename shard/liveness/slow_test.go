package liveness

import (
	"testing"
	"time"
)

// Stores that are short of CPU time take their bodies late. Support should rarely run out between two responses for that reason.
func TestSupportHoldsWhileBodiesAreSlow(t *testing.T) {
	run := func(net netFaults) (gaps, bodies int) {
		w := newWorld(t, 1, 2, func(c *Config) { c.Interval = 0 })
		w.net = net
		w.run(5 * time.Second)
		one := w.store(1)
		one.takeEvents()
		one.sent = 0
		w.run(time.Minute)
		return len(one.takeEvents()), one.sent
	}
	if gaps, bodies := run(netFaults{minDelay: ms, maxDelay: 10 * ms}); gaps > 0 || bodies > 241 {
		t.Errorf("with quick bodies: %d gaps in the support and %d bodies in a minute, want none and one for each heartbeat", gaps, bodies)
	}
	if gaps, bodies := run(netFaults{minDelay: 200 * ms, maxDelay: 260 * ms}); gaps > 10 || bodies > 2*241 {
		t.Errorf("with slow bodies: %d gaps in the support and %d bodies in a minute, want few and two for each heartbeat at most", gaps, bodies)
	}
}
