package traffic

import (
	"slices"
	"testing"
	"time"
)

// testClock is moved by the test.
type testClock struct{ boot, offset time.Duration }

func (c *testClock) Boot() time.Duration { return c.boot }
func (c *testClock) Wall() time.Time     { return time.Unix(1_700_000_000, 0).Add(c.boot + c.offset) }

// historyOf returns the history of a node as a node with the clock at receives it.
func historyOf(m *Meter, node, incarnation uint64, at *testClock) History {
	h := m.History()
	h.NodeId, h.Incarnation = node, incarnation
	return History{h, at.Wall()}
}

func wantQuantile(t *testing.T, s *Sum, q float64, want time.Duration) {
	t.Helper()
	if got, ok := s.Quantile(q); !ok || float64(got) < float64(want)/1.2 || float64(got) > float64(want)*1.2 {
		t.Errorf("quantile %v is %s (%t), want about %s", q, got, ok, want)
	}
}

func TestPercentilesAreThoseOfAllRequestsOfAllNodes(t *testing.T) {
	c := &testClock{}
	busy, slow := NewMeter(c), NewMeter(c)
	// The busy node has far more requests than the slow one, but fewer samples.
	busy.Count(Write, 9800)
	for range 10 {
		busy.Sample(Write, time.Millisecond)
	}
	for range 200 {
		slow.Observe(Write, time.Second)
	}
	c.boot += Interval
	columns, _ := Merge([]History{historyOf(busy, 1, 1, c), historyOf(slow, 2, 1, c)})
	last := &columns[Intervals-1]
	if last.Writes.Requests != 10_000 || last.Reads.Requests != 0 {
		t.Errorf("%d writes and %d reads, want 10000 and 0", last.Writes.Requests, last.Reads.Requests)
	}
	wantQuantile(t, &last.Writes, 0.5, time.Millisecond)
	wantQuantile(t, &last.Writes, 0.97, time.Millisecond)
	wantQuantile(t, &last.Writes, 0.99, time.Second)
	if d, ok := last.Reads.Quantile(0.5); ok {
		t.Errorf("no reads have the median %s", d)
	}
}

func TestEveryLatencyHasABucket(t *testing.T) {
	for took, want := range map[time.Duration]time.Duration{
		-time.Second: time.Microsecond, 0: time.Microsecond, 37 * time.Microsecond: 37 * time.Microsecond, time.Minute: time.Minute,
		time.Hour: 134 * time.Second,
	} {
		var c counts
		var s Sum
		c.timed[bucketOf(took)].Add(1)
		s.add(c.take())
		wantQuantile(t, &s, 0.5, want)
	}
}

func TestIntervalsThatANodeLacksAreMarked(t *testing.T) {
	c := &testClock{}
	first := NewMeter(c)
	meters := []*Meter{first}
	step := func(intervals int) {
		c.boot += time.Duration(intervals) * Interval
		for _, m := range meters {
			m.History()
		}
	}
	step(1)
	joined, restarted := NewMeter(c), NewMeter(c)
	meters = append(meters, joined, restarted)
	step(1)
	first.Count(Read, 1)
	step(2) // the first node was suspended, with a request in either interval
	step(1)
	columns, _ := Merge([]History{historyOf(first, 1, 1, c), historyOf(joined, 2, 1, c), historyOf(restarted, 3, 2, c)})
	for i, want := range [][]uint64{{3}, {3}, nil, {1}, {1}, nil} {
		if got := &columns[Intervals-6+i]; got.Known != (i > 0) || !slices.Equal(got.Lacking, want) {
			t.Errorf("column %d: known %t, lacks %v, want %v", i, got.Known, got.Lacking, want)
		}
	}
}

func TestAnHourIsKeptAndAlignedWhateverTheWallClocksSay(t *testing.T) {
	right, wrong := &testClock{}, &testClock{offset: -26*time.Hour + 3*time.Second}
	a, b := NewMeter(right), NewMeter(wrong)
	for second := 1; second <= 2*3600+8; second++ { // in the end, b has closed an interval that a has not
		if second%10 == 1 {
			a.Count(Read, second/10)
			b.Count(Read, second/10)
		}
		right.boot, wrong.boot = right.boot+time.Second, wrong.boot+time.Second
		wrong.offset += time.Minute
		for _, m := range []*Meter{a, b} {
			m.advanceLocked()
		}
	}
	columns, end := Merge([]History{historyOf(a, 1, 2, right), historyOf(b, 2, 2, right)})
	if len(a.mu.closed) != kept || !end.Equal(right.Wall().Add(-8*time.Second)) {
		t.Errorf("%d intervals are kept, and end at %s", len(a.mu.closed), end)
	}
	for i := range columns {
		if c := &columns[i]; c.Reads.Requests != uint64(2*(Intervals+i)) || len(c.Lacking) > 0 {
			t.Fatalf("column %d has %d reads and lacks %v, want %d", i, c.Reads.Requests, c.Lacking, 2*(Intervals+i))
		}
	}
}
