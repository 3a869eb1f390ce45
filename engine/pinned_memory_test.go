package engine

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestPinsKeepFewMemTables(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := testOptions(t, NewMemFS())
		o.CacheBytes, o.MemTableBytes, o.noUpkeep = 1<<20, 8<<20, true
		e := mustOpen(t, o)
		defer mustClose(t, e)
		var pins []*Pin
		value := make([]byte, 1<<20)
		for i := range 80 {
			commit(t, e, true, func(b *Batch) { b.Put(userKey(i), ValueHeader{Version: 1}, value) })
			synctest.Wait() // the goroutine of the checkpoints releases the pins
			pins = append(pins, e.Pin())
		}
		if first, last := pins[0].Released(), pins[len(pins)-1].Released(); !first || last {
			t.Errorf("after ten memtables, the first pin is released: %t, and the last: %t", first, last)
		}
	})
}

func TestAHeldPinIsReleasedLast(t *testing.T) {
	e := mustOpen(t, testOptions(t, NewMemFS()))
	defer mustClose(t, e)
	long, short, ended, plain := e.Pin(), e.Pin(), e.Pin(), e.Pin()
	long.Hold(time.Now().Add(2 * time.Hour))
	short.Hold(time.Now().Add(time.Hour))
	ended.Hold(time.Now().Add(-time.Hour))
	for i, p := range []*Pin{ended, plain, short, long} {
		if p.Released() || !e.pins.ReleaseOldest() || !p.Released() {
			t.Fatalf("pin %d was not released in its turn", i)
		}
	}
}
