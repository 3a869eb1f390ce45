package simulator

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
)

// stall stops the links and the syncs of some nodes at regular intervals until ctx ends, as a busy host does. The stalls do not depend on
// what the nodes do. Their timers stay punctual, because one process cannot be paused.
func (c *cluster) stall(ctx context.Context, members []*member, length, every time.Duration) {
	for own := hostsOf(members); ctxutil.Sleep(ctx, every-length); {
		resume := c.network.injectBetween(own, c.network.hostsExcept(nil), memnet.Link{Cut: true})
		for _, m := range members {
			m.Disk().DelayLogSyncs(c.scenario.syncTime + length)
		}
		time.Sleep(length)
		for _, m := range members {
			m.Disk().DelayLogSyncs(c.scenario.syncTime)
		}
		resume()
	}
}

func (in *incident) unrelatedStalls() bool {
	m := in.victim()
	if m == nil {
		return false
	}
	length, every := in.dice.between(10*time.Millisecond, 80*time.Millisecond), in.dice.between(200*time.Millisecond, time.Second)
	in.strike("%s stalls for %s every %s, for %s", m, length, every, in.lasts)
	ctx, cancel := context.WithCancel(context.Background())
	var stalls sync.WaitGroup
	stalls.Go(func() { in.stall(ctx, in.victims, length, every) })
	in.endure(false)
	cancel()
	stalls.Wait()
	in.timeline.Logf("%s no longer stalls", m)
	return true
}

// The stalls delay syncs and commits, and leaders pass that on to their followers. All three causes must stop slowing work down.
func TestWorkDoesNotKeepYieldingToUnrelatedStalls(t *testing.T) {
	const lasts = 20 * time.Second
	runReplayably(t, func(t *testing.T) {
		c := startPlainCluster(t, 3)
		db := c.openClient("client").All()
		ctx, cancel := context.WithTimeout(t.Context(), lasts)
		defer cancel()
		var load sync.WaitGroup
		load.Go(func() { c.stall(ctx, c.all(), 30*time.Millisecond, time.Second/3) })
		putEvery := func(pause time.Duration, priority context.Context, key string) {
			for ctxutil.Sleep(ctx, pause) {
				if _, err := db.Put(priority, []byte(key), nil); err != nil {
					t.Errorf("put %s: %v", key, err)
				}
			}
		}
		for _, key := range []string{"a", "b", "c", "d", "e", "f"} {
			load.Go(func() { putEvery(10*time.Millisecond, t.Context(), key) })
			load.Go(func() { putEvery(100*time.Millisecond, client.LowPriority(t.Context()), key) })
		}
		load.Wait()
		for _, m := range c.all() {
			var yielded float64
			for labels, seconds := range testutil.Series(t, m.node.Metrics(), "shardd_admission_background_yield_seconds_total") {
				if strings.Contains(labels, "low-priority-write") {
					yielded += seconds
				}
			}
			t.Logf("low-priority writes at %s have yielded for %.1f s of %s", m, yielded, lasts)
			if yielded == 0 || yielded > lasts.Seconds()/2 {
				t.Error("they should yield at first, but keep half of their speed")
			}
		}
	})
}
