package admission

import (
	"testing"
	"time"
)

// shardModel commits up to capacity writes of 1 KiB in each millisecond, in order, and never sooner than latency after their arrival.
type shardModel struct {
	Delay
	capacity int
	latency  time.Duration

	now     time.Duration
	backlog []time.Duration // arrival times
}

// offer sends writes with a deadline of 2 s, and returns how many were committed and rejected, and the longest latency.
func (m *shardModel) offer(perMs int, d time.Duration) (committed, rejected int, longest time.Duration) {
	for end := m.now + d; m.now < end; m.now += time.Millisecond {
		n := 0
		for n < min(m.capacity, len(m.backlog)) && m.now-m.backlog[n] >= m.latency {
			n++
		}
		if n > 0 {
			took := m.now - m.backlog[0]
			m.Finish(Commit{Bytes: int64(n) << 10, Latency: took, Replication: took}, m.now)
			m.backlog, committed, longest = m.backlog[n:], committed+n, max(longest, took)
		}
		for range perMs {
			if len(m.backlog) == 0 {
				m.Begin(m.now)
			} else if _, over := m.Overloaded(int64(len(m.backlog))<<10, 2*time.Second, m.now); over {
				rejected++
				continue
			}
			m.backlog = append(m.backlog, m.now)
		}
	}
	return committed, rejected, longest
}

func TestAnOverloadedShardStaysBusyWithABoundedDelay(t *testing.T) {
	for _, overload := range []int{2, 3, 10} {
		m := &shardModel{capacity: 10, latency: 2 * time.Millisecond}
		m.offer(10*overload, 2*time.Second)
		committed, _, longest := m.offer(10*overload, 5*time.Second)
		if committed < 49_900 || longest > TargetDelay*5/4 {
			t.Errorf("at %d times the capacity, %d of 50000 writes were committed, within %s", overload, committed, longest)
		}
		m.offer(5, time.Second)
		if _, rejected, longest := m.offer(5, time.Second); rejected > 0 || longest > m.latency {
			t.Errorf("after the overload, %d writes were rejected, and others took %s", rejected, longest)
		}
	}
}

func TestLatencyWithoutAQueueIsNoOverload(t *testing.T) {
	m := &shardModel{capacity: 100, latency: 600 * time.Millisecond}
	for _, perMs := range []int{1, 90, 0, 90} {
		if _, rejected, _ := m.offer(perMs, 3*time.Second); rejected > 0 {
			t.Errorf("%d writes were rejected at %d a millisecond", rejected, perMs)
		}
	}
}

func TestRejectionsEndWithAStall(t *testing.T) {
	m := &shardModel{capacity: 10, latency: 2 * time.Millisecond}
	m.offer(5, time.Second)
	m.capacity = 0
	if _, rejected, _ := m.offer(5, time.Second); rejected < 3000 {
		t.Errorf("only %d of 5000 writes were rejected during a stall", rejected)
	}
	m.capacity = 10
	m.offer(5, TargetDelay)
	if _, rejected, _ := m.offer(5, time.Second); rejected > 0 {
		t.Errorf("%d writes were rejected after the stall", rejected)
	}
}

func TestADeadlineIsUnreachableOnlyWhileAllRecentCommitsWereSlower(t *testing.T) {
	const slow = 100 * time.Millisecond
	var d Delay
	commit := func(n int, took time.Duration) time.Duration {
		for range n {
			d.Finish(Commit{Bytes: 1, Latency: took, Replication: took}, time.Hour)
		}
		return d.Fastest(time.Hour)
	}
	if got := commit(recentCommits, slow); got != 0 {
		t.Errorf("after a few commits: %s", got)
	}
	if got := commit(1, slow); got != slow || d.Fastest(time.Hour+time.Second) != 0 {
		t.Errorf("after many slow commits: %s, and %s a second later", got, d.Fastest(time.Hour+time.Second))
	}
	if got := commit(1, time.Millisecond); got != time.Millisecond {
		t.Errorf("after one fast commit: %s", got)
	}
}
