package shardops

import (
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/shard"
)

func TestTheResultsOfLargeShardsAreBoundedByTheirSize(t *testing.T) {
	v := NewChecksums(ChecksumsConfig{})
	large := make([]*pb.SpanSum, maxKeptSpans/4)
	for i := range 20 {
		sum := &checksum{state: "done", at: time.Duration(i), fetched: i != 10}
		if i >= 10 {
			sum.spans = large
		}
		v.mu.sums[sumKey{2, uint64(i)}] = sum
	}
	v.expireLocked(time.Second)
	if len(v.mu.sums) != 4 || v.mu.sums[sumKey{2, 10}] == nil || v.mu.sums[sumKey{2, 17}] == nil {
		t.Errorf("%d results are kept, want the newest 3 and the one that was not fetched", len(v.mu.sums))
	}
}

func TestChecksumsUseAllWorkersUnlessTheyHaveARate(t *testing.T) {
	for bytesPerSecond, want := range map[uint64]int{0: 4, 1 << 20: 1} {
		v := NewChecksums(ChecksumsConfig{Workers: 4, Clock: clock.Process()})
		for i := range 10 {
			v.Add(shard.VerifyRun{ID: uint64(i), BytesPerSecond: bytesPerSecond})
		}
		for range 2 {
			var running []queuedRun
			for q, ok := v.next(); ok; q, ok = v.next() {
				running = append(running, q)
			}
			if len(running) != want {
				t.Errorf("with a rate of %d, %d computations run, want %d", bytesPerSecond, len(running), want)
			}
			for _, q := range running {
				v.release(q)
			}
		}
	}
}

func TestAChecksumPausesOnlyForForegroundRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := governor.New(clock.Process(), nil, false)
		pause := NewChecksums(ChecksumsConfig{Governor: g}).pacer(0)
		pauseAfterWork := func() time.Duration {
			time.Sleep(2 * time.Millisecond)
			began := time.Now()
			pause(t.Context(), checksumStep)
			return time.Since(began)
		}
		if got := pauseAfterWork(); got != 0 {
			t.Errorf("an idle node pauses for %s", got)
		}
		g.NoteSlowLeader()
		if got := pauseAfterWork(); got != 30*time.Millisecond {
			t.Errorf("2 ms of work at a sixteenth of the speed are followed by a pause of %s", got)
		}
	})
}
