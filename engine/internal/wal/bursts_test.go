package wal

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/engine/internal/lifecycle"
)

func TestBackgroundWritesPauseUnlessTheyWouldFallBehind(t *testing.T) {
	for name, tc := range map[string]struct {
		committed Pos
		behind    bool
		want      time.Duration
	}{
		"few commits": {committed: spillBytes / keepUp / 2, want: 20 * time.Millisecond}, "many commits": {committed: spillBytes / 2},
		"a backlog": {behind: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			log := &Log{cfg: Config{
				State: lifecycle.New(nil),
				Pause: func(worked time.Duration, _ bool) time.Duration { return 2 * worked },
			}}
			c := &Checkpoints{cfg: &log.cfg, wal: log, flushes: NewFlushes(log.cfg.State)}
			c.flushes.SetBehind(tc.behind)
			time.Sleep(time.Minute)
			began := time.Now()
			for range 11 {
				c.Pace(spillBytes)
				time.Sleep(time.Millisecond)
				log.logged.Add(int64(tc.committed))
			}
			if got := time.Since(began) - 11*time.Millisecond; got != tc.want {
				t.Errorf("%s: the writes have paused for %s", name, got)
			}
		})
	}
}

func TestDeletionsPauseUnlessTheyWouldFallBehind(t *testing.T) {
	for committed, want := range map[Pos]time.Duration{0: 16 * time.Millisecond, 1 << 20: 3 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			log := &Log{cfg: Config{State: lifecycle.New(nil)}}
			log.cfg.State.MarkOpened()
			log.cfg.Pause = func(time.Duration, bool) time.Duration {
				log.logged.Add(int64(committed))
				return time.Millisecond
			}
			c, began := &Checkpoints{cfg: &log.cfg, wal: log}, time.Now()
			c.PaceDeletion(16 << 20)
			if got := time.Since(began); got != want {
				t.Errorf("beside commits of %d bytes, a deletion has paused for %s", committed, got)
			}
		})
	}
}

func TestAWaitOfBackgroundWorkDoesNotHurryAFlush(t *testing.T) {
	f := NewFlushes(lifecycle.New(nil))
	_ = f.Unhurried(func() error {
		f.wait()
		alone := f.areUrgent()
		f.wait()
		if alone || !f.areUrgent() {
			t.Errorf("urgent is %t alone, and %t beside another waiter", alone, f.areUrgent())
		}
		return nil
	})()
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

func TestAnIngestionHurriesAFlushOnlyAfterItsGrace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := NewFlushes(lifecycle.New(nil))
		f.hurryAfter(ingestionGrace)()
		end := f.hurryAfter(ingestionGrace)
		waiter := f.wait()
		early := f.areUrgent()
		time.Sleep(ingestionGrace + time.Millisecond)
		late := f.areUrgent()
		f.unwait(waiter)
		end()
		if early || !late || f.areUrgent() {
			t.Errorf("urgent is %t at first, %t after the grace, and %t in the end", early, late, f.areUrgent())
		}
	})
}
