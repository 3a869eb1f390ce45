package engine

import (
	"testing"
	"testing/synctest"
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
