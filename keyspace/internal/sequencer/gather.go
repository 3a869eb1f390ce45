package sequencer

import (
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Many clients send their next write as soon as they have a response. They would always just miss the next group, so two halves of
// them would take turns. After a large group, the sequencer therefore waits briefly for them. Fewer groups cost fewer messages and syncs.

const (
	// busyGroup is the number of requests in a group from which the sequencer waits afterwards.
	busyGroup = 32
	// maxGather bounds that wait, which is otherwise half as long as the commit took.
	maxGather = 10 * time.Millisecond
)

// gather waits until the queue has grown by as many requests as a group has served. waiting is the length of the queue before
// their responses were sent, and took is the duration of their commit.
func (s *sequencer) gather(waiting, served int, took time.Duration) {
	if served < busyGroup {
		return
	}
	if s.setWakeAt(waiting + served) {
		ctxutil.SleepOrWake(s.host.Open, min(took/2, maxGather), s.wake)
	}
	s.setWakeAt(0)
}

// setWakeAt makes new requests wake the sequencer only once the queue has this length. It reports whether the queue is shorter.
func (s *sequencer) setWakeAt(length int) (shorter bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.wakeAt = length
	select {
	case <-s.wake: // the next poll looks at whatever has caused this signal
	default:
	}
	return s.queueLengthLocked() < length
}

func (s *sequencer) queueLength() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.queueLengthLocked()
}

func (s *sequencer) queueLengthLocked() int { return len(s.mu.first) + s.mu.queue.Len() }
