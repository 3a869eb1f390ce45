package snapshotter

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
)

const (
	// adaptEvery is the time between two changes of an adaptive rate.
	adaptEvery = 100 * time.Millisecond
	// adaptAgainAfter is the pause in the streams after which the rate starts over, because the load may have changed.
	adaptAgainAfter = 10 * time.Second
	// urgentFor is how long after the last bytes of a recovery its rate applies. It bridges the gap between two snapshots.
	urgentFor = 2 * time.Second

	// slowStream is the part of the rate for which another stream may begin. More streams at a low rate would only end later, and
	// each pins files and Raft log until it ends.
	slowStream = DefaultBytesPerSecond / DefaultSlots
	// fastStream is how far an adaptive rate may rise for each stream that the machine can run.
	fastStream = 128 << 20
)

// pacer is a token bucket of bytes that all streams of one direction share. Safe for concurrent use.
type pacer struct {
	clock   clock.Clock
	bucket  *rate.Limiter
	streams int           // the most that may run at once
	limit   atomic.Uint64 // bytes per second
	waited  func(time.Duration)
	sleep   func(context.Context, time.Duration) error // replaced by tests

	throttled  atomic.Bool // a stream has waited since the rate last adapted
	adaptation struct {
		sync.Mutex
		share                func(governor.Kind) float64 // nil if the rate is fixed
		changed, urgentUntil time.Duration
	}
}

// newPacer returns a full bucket of one part. waited hears of every wait.
func newPacer(c clock.Clock, bytesPerSecond uint64, waited func(time.Duration)) *pacer {
	p := &pacer{clock: c, streams: DefaultSlots, waited: waited, sleep: sleep}
	p.bucket = rate.NewLimiter(rate.Limit(bytesPerSecond), partBytes)
	p.limit.Store(bytesPerSecond)
	return p
}

// now maps boot time to what rate wants; only differences count.
func (p *pacer) now() time.Time { return time.Unix(0, int64(p.clock.Boot())) }

func (p *pacer) setLimit(bytesPerSecond uint64) {
	p.limit.Store(bytesPerSecond)
	p.bucket.SetLimitAt(p.now(), rate.Limit(bytesPerSecond))
}

// fixLimit sets a limit that no longer adapts.
func (p *pacer) fixLimit(bytesPerSecond uint64) {
	p.adaptation.Lock()
	defer p.adaptation.Unlock()
	p.adaptation.share = nil
	p.setLimit(bytesPerSecond)
}

// adapt tells the pacer that a stream of a priority is about to move bytes, and changes the rate if that is due. Sender and receiver
// adapt independently, and the flow control of the stream makes the slower one decide.
//
// The rate rises gradually, because the governor reacts only after a delay. If it begins at the governor's share, the p99 of gets beside
// moves is about 3 times that alone, instead of under 2 (on a disk of 125 MB/s and 3,000 IOPS; repeats vary widely).
func (p *pacer) adapt(priority Priority) {
	a := &p.adaptation
	a.Lock()
	defer a.Unlock()
	now := p.clock.Boot()
	if priority == Recovery {
		a.urgentUntil = now + urgentFor
	}
	if a.share == nil || now-a.changed < adaptEvery {
		return
	}
	kind, lowest, highest := governor.Move, uint64(DefaultBytesPerSecond/2), float64(p.highestMoveRate())
	if now < a.urgentUntil {
		kind, lowest, highest = governor.Repair, DefaultBytesPerSecond, max(highest, 1<<30)
	}
	rate := p.limitLocked(now)
	if p.throttled.Swap(false) {
		rate += rate / 4
	}
	share := a.share(kind) // squared, because few disks reach the highest rate
	p.setLimit(max(min(rate, uint64(share*share*highest)), lowest))
	a.changed = now
}

// currentLimit returns the rate at which the next bytes may move.
func (p *pacer) currentLimit() uint64 {
	p.adaptation.Lock()
	defer p.adaptation.Unlock()
	return p.limitLocked(p.clock.Boot())
}

func (p *pacer) highestMoveRate() uint64 { return uint64(p.streams) * fastStream }

// idleLimit returns the rate that moves reach on an idle node.
func (p *pacer) idleLimit() uint64 {
	p.adaptation.Lock()
	defer p.adaptation.Unlock()
	if p.adaptation.share == nil {
		return p.limit.Load()
	}
	return p.highestMoveRate()
}

// slots returns how many streams may run at the current rate.
func (p *pacer) slots() int {
	return int(min(max(p.currentLimit()/slowStream, DefaultSlots), uint64(p.streams)))
}

func (p *pacer) limitLocked(now time.Duration) uint64 {
	if a := &p.adaptation; a.share != nil && now-a.changed >= adaptAgainAfter {
		return DefaultBytesPerSecond
	}
	return p.limit.Load()
}

// take waits until some of the wanted bytes may move and returns how many: all of them, up to a part, while the bucket
// has them, else at most a slice, so that streams take turns and bursts stay short. It fails only with the context's
// cause.
func (p *pacer) take(ctx context.Context, want int) (int, error) {
	want = min(want, partBytes)
	now := p.now()
	if p.bucket.AllowN(now, want) {
		return want, nil
	}
	want = min(want, sliceBytes)
	r := p.bucket.ReserveN(now, want)
	d := r.DelayFrom(now)
	if d <= 0 {
		return want, nil
	}
	p.waited(d)
	p.throttled.Store(true)
	if err := p.sleep(ctx, d); err != nil {
		r.CancelAt(p.now())
		return 0, err
	}
	return want, nil
}

// takeAll waits until n bytes may move.
func (p *pacer) takeAll(ctx context.Context, n int) error {
	for n > 0 {
		got, err := p.take(ctx, n)
		if err != nil {
			return err
		}
		n -= got
	}
	return nil
}

// sleep waits, or returns the context's cause.
func sleep(ctx context.Context, d time.Duration) error {
	ctxutil.Sleep(ctx, d)
	return context.Cause(ctx)
}
