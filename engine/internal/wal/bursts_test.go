package wal

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/engine/internal/lifecycle"
)

func TestABurstIsStretchedOnlyIfThereIsTime(t *testing.T) {
	const piece, work = 256 << 10, 2 * time.Millisecond
	for _, tc := range []struct {
		name       string
		pieces     int
		commitRate float64
		idle       time.Duration
		hurry      bool
		want       time.Duration
	}{
		{name: "moderate writes", pieces: 101, commitRate: 10 << 20, idle: time.Minute, want: 200 * work},
		{name: "no writes", pieces: 101, idle: time.Minute},
		{name: "faster writes", pieces: 101, commitRate: 200 << 20, idle: time.Minute},
		{name: "a waiter", pieces: 101, commitRate: 10 << 20, idle: time.Minute, hurry: true},
		{name: "little idle time", pieces: 101, commitRate: 10 << 20, idle: burstGap, want: burstGap + work},
		{name: "continuous work", pieces: 10_000, commitRate: 10 << 20, idle: time.Minute, want: longestStretch},
	} {
		var b bursts
		now, paused := tc.idle, time.Duration(0)
		if tc.hurry {
			b.hurry(now)
		}
		for range tc.pieces {
			now += work
			pause := b.pauseAfter(piece, int64(tc.commitRate*now.Seconds()), now)
			now, paused = now+pause, paused+pause
		}
		if paused != tc.want {
			t.Errorf("%s: the burst has paused for %s, want %s", tc.name, paused, tc.want)
		}
	}
}

func TestFlushesAreUrgentIfAnythingWaitsForThem(t *testing.T) {
	for name, cause := range map[string]func(*Flushes){
		"a second full memtable": (*Flushes).LogCreated,
		"a waiter":               func(f *Flushes) { f.wait() },
		"a backlog":              func(f *Flushes) { f.SetBehind(true) },
	} {
		f := NewFlushes(lifecycle.New(nil))
		f.LogCreated()
		f.FlushBegan()
		before := f.areUrgent()
		cause(f)
		if after := f.areUrgent(); before || !after {
			t.Errorf("%s: urgent is %t before and %t after it", name, before, after)
		}
	}
}

func TestBackgroundWritesPauseUnlessWritesAreHeavyOrWaiting(t *testing.T) {
	for _, tc := range []struct {
		segments int
		behind   bool
		want     time.Duration
	}{{segments: heavySegments - 1, want: 2 * time.Millisecond}, {segments: heavySegments}, {behind: true}} {
		synctest.Test(t, func(t *testing.T) {
			log := &Log{cfg: Config{State: lifecycle.New(nil)}}
			log.mu.completed = make([]time.Duration, tc.segments)
			c := &Checkpoints{cfg: &log.cfg, wal: log, flushes: NewFlushes(log.cfg.State)}
			c.flushes.SetBehind(tc.behind)
			time.Sleep(burstGap)
			c.Pace(spillBytes)
			time.Sleep(time.Millisecond)
			log.mu.open.pos++
			began := time.Now()
			c.Pace(spillBytes)
			if got := time.Since(began); got != tc.want {
				t.Errorf("%+v: the write has paused for %s", tc, got)
			}
		})
	}
}

func TestOnlyPausesWithinAFlushCountForIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := NewFlushes(lifecycle.New(nil))
		f.bursts.paused.Add(int64(time.Minute))
		f.FlushBegan()
		f.bursts.paused.Add(int64(time.Second))
		time.Sleep(3 * time.Second)
		f.FlushEnded()
		if got := f.Paused(); got != time.Second {
			t.Errorf("the flush has paused for %s, want 1s", got)
		}
	})
}
