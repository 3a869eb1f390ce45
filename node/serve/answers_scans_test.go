package serve

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestAGetDoesNotWaitForTheMemoryOfLongScans(t *testing.T) {
	for _, principal := range []string{"", "one"} {
		synctest.Test(t, func(t *testing.T) {
			a := &answerBudget{limit: 64}
			ctx, cancel := context.WithCancel(t.Context())
			var scans sync.WaitGroup
			for range 20 {
				scans.Go(func() { _ = a.admit(ctx, &heldAnswer{all: a, bytes: 8, scan: 8, come: true, principal: principal}) })
			}
			synctest.Wait()
			began := time.Now()
			if err := a.admit(ctx, &heldAnswer{all: a, bytes: 2, principal: principal}); err != nil || time.Since(began) > 0 {
				t.Errorf("principal %q: the get has waited for %s: %v", principal, time.Since(began), err)
			}
			cancel()
			scans.Wait()
		})
	}
}
