package admission

import (
	"testing"
	"time"
)

// flusher is a store whose compactions cost nothing. As in Pebble, one flush at a time takes all full memtables, and writes stall
// when a fourth memtable is full.
type flusher struct {
	c       Controller
	s       Sample
	speed   float64 // of flushes, in bytes a second
	mutable float64
	job     struct {
		memTables int
		began     time.Duration
	}
}

// run offers writes at a rate. It returns the time in which they were stalled, and the lowest and highest rate of any second.
func (f *flusher) run(demand float64, d time.Duration) (stalled time.Duration, least, most float64) {
	const tick, memTable = 10 * time.Millisecond, 32 * mib
	s, written := &f.s, f.s.Written
	s.MemTable, s.Senders, least = memTable, 1, demand
	for end := s.At + d; s.At < end; {
		s.At += tick
		if f.mutable >= memTable && s.MemTables < 3 {
			f.mutable, s.MemTables = f.mutable-memTable, s.MemTables+1
		}
		rate := demand
		if f.c.Rate > 0 {
			rate = min(rate, f.c.Rate)
		}
		if f.mutable >= memTable {
			stalled, rate = stalled+tick, 0
		}
		f.mutable, s.Written = f.mutable+rate*tick.Seconds(), s.Written+uint64(rate*tick.Seconds())
		if j := &f.job; (s.At-j.began).Seconds()*f.speed >= float64(j.memTables)*memTable {
			if j.memTables > 0 {
				s.MemTables, s.Flushed, s.FlushBusy = s.MemTables-j.memTables, s.Flushed+uint64(j.memTables)*memTable, s.FlushBusy+s.At-j.began
			}
			j.memTables, j.began = s.MemTables, s.At
		}
		if s.At%step == 0 && (f.c.Flushing || s.MemTables > 0) {
			f.c = f.c.Next(*s)
		}
		if s.At%time.Second == 0 {
			least, most, written = min(least, float64(s.Written-written)), max(most, float64(s.Written-written)), s.Written
		}
	}
	return stalled, least, most
}

func TestWritesThatOutrunFlushesAreSlowedAndNeverStall(t *testing.T) {
	for _, speed := range []float64{10 * mib, 40 * mib, 100 * mib} {
		f := &flusher{speed: speed}
		if _, least, _ := f.run(0.8*speed, time.Minute); least < 0.79*speed {
			t.Errorf("flushes of %.0f MiB/s keep up, but writes fell to %.0f MiB/s", speed/mib, least/mib)
		}
		onset, _, _ := f.run(3*speed, 20*time.Second)
		before := f.s.Written
		stalled, least, most := f.run(3*speed, 100*time.Second)
		mean := float64(f.s.Written-before) / 100
		if onset+stalled > 0 || mean < 0.9*speed || least < 0.6*speed || most > 1.4*speed || f.c.FlushCapacity == 0 {
			t.Errorf("flushes of %.0f MiB/s: writes stalled for %s and then %s, and ran at %.1f MiB/s (%.1f to %.1f)",
				speed/mib, onset, stalled, mean/mib, least/mib, most/mib)
		}
		if f.run(0, 20*time.Second); f.c.Rate != 0 || f.c.Flushing {
			t.Errorf("an idle store is still limited or sampled: %+v", f.c)
		}
	}
}
