package admin_test

import (
	"testing"
	"testing/synctest"
	"time"
)

// The client has asked for the members while the node was away, as it does when `shardctl init` waits for a slow start.
func TestTheFirstCallReachesANodeThatHasJustStarted(t *testing.T) {
	for _, away := range []time.Duration{500 * time.Millisecond, 1010 * time.Millisecond, 3 * time.Second, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			nw := newNetwork()
			addr := nw.NewAddr()
			c := nw.open(t, addr)
			for _, event := range []string{"start", "restart"} {
				time.Sleep(away)
				server := nw.startAt(t, addr, &fake{})
				if _, err := c.NodeStatus(t.Context()); err != nil {
					t.Errorf("%s after %s: %v", event, away, err)
				}
				synctest.Wait()
				server.Stop()
			}
		})
	}
}
