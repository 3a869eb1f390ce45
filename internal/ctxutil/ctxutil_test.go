package ctxutil

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestSleepEndsWithTheTimerTheSignalOrTheContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 90*time.Second)
		defer cancel()
		wake := make(chan struct{}, 1)
		Poke(wake)
		Poke(wake) // does not block, and counts as the same signal
		start := time.Now()
		for _, want := range []struct {
			live    bool
			elapsed time.Duration
		}{{true, 0}, {true, time.Minute}, {false, 90 * time.Second}} {
			if live := SleepOrWake(ctx, time.Minute, wake); live != want.live || time.Since(start) != want.elapsed {
				t.Fatalf("returned %t after %s, want %+v", live, time.Since(start), want)
			}
		}
		if Sleep(ctx, 0) {
			t.Fatal("Sleep reports a context as live that has ended")
		}
	})
}
