// Package traffic keeps the number and the latency of client requests over the last hour, for the charts of the web console.
// Each node has a Meter, which counts the requests that it receives from clients. Merge adds up the histories of the nodes.
//
// A history is only in memory, where it takes less than 1 MiB. The package sends nothing and writes nothing.
package traffic

import (
	"context"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Kind is the kind of a request.
type Kind uint8

// Kinds.
const (
	Read Kind = iota
	Write
)

// These constants are part of the RPC RequestHistory.
const (
	// Interval is the resolution of a history.
	Interval = 10 * time.Second
	// Intervals is the length of a history.
	Intervals = int(time.Hour / Interval)

	// kept is what a Meter keeps. A node may be an interval ahead of another, and must still cover the hour that both have closed.
	kept = Intervals + 2

	bucketsPerDoubling = 4
	buckets            = 27*bucketsPerDoubling + 1 // up to 134 s; the last bucket also takes longer times
)

func bucketOf(d time.Duration) int {
	if d <= time.Microsecond {
		return 0
	}
	return min(int(math.Ceil(bucketsPerDoubling*math.Log2(float64(d)/float64(time.Microsecond)))), buckets-1)
}

// counts has the requests of one kind in the open interval. Requests are either all timed, or counted and then sampled.
type counts struct {
	counted        atomic.Uint64
	samples, timed [buckets]atomic.Uint64
}

// take resets the counts and returns them, or nil if there was no request. The samples share the weight of the counted requests.
func (c *counts) take() *pb.RequestCounts {
	var samples, all [buckets]uint64
	var sampled uint64
	counted := c.counted.Swap(0)
	requests := counted
	for i := range buckets {
		samples[i], all[i] = c.samples[i].Swap(0), c.timed[i].Swap(0)
		sampled, requests = sampled+samples[i], requests+all[i]
	}
	if requests+sampled == 0 {
		return nil
	}
	// A slow request is counted in one interval and sampled in a later one, where it must still have a weight.
	weight := max(float64(counted)/float64(max(sampled, 1)), 1)
	first, end := 0, 0
	for i := range buckets {
		if all[i] += uint64(math.Round(float64(samples[i]) * weight)); all[i] == 0 {
			continue
		}
		if end == 0 {
			first = i
		}
		end = i + 1
	}
	return &pb.RequestCounts{Requests: requests, FirstBucket: uint32(first), Buckets: slices.Clone(all[first:end])}
}

// Meter counts the requests of one node. It is safe for concurrent use. A nil Meter counts nothing.
type Meter struct {
	clock clock.Clock
	open  [2]counts // by Kind

	mu struct {
		sync.Mutex
		opened time.Duration         // the start of the open interval, on the boot clock
		closed []*pb.RequestInterval // oldest first
	}
}

// NewMeter returns a Meter with an empty history. Its intervals begin at multiples of Interval on the wall clock, so that they
// coincide on all nodes. From then on it follows the boot clock, so a jump of the wall clock changes nothing.
func NewMeter(c clock.Clock) *Meter {
	m, now := &Meter{clock: c}, c.Wall()
	m.mu.opened = c.Boot() - now.Sub(now.Truncate(Interval))
	return m
}

// Count counts n requests, of which the caller passes some to Sample.
func (m *Meter) Count(k Kind, n int) {
	if m != nil && n > 0 {
		m.open[k].counted.Add(uint64(n))
	}
}

// Sample records the latency of a request that Count has counted.
func (m *Meter) Sample(k Kind, took time.Duration) {
	if m != nil {
		m.open[k].samples[bucketOf(took)].Add(1)
	}
}

// Observe counts one request and records its latency.
func (m *Meter) Observe(k Kind, took time.Duration) {
	if m != nil {
		m.open[k].timed[bucketOf(took)].Add(1)
	}
}

// Time is Observe for a request that ends now.
func (m *Meter) Time(k Kind, began time.Time) { m.Observe(k, time.Since(began)) }

// Run closes each interval when it ends, until ctx ends.
func (m *Meter) Run(ctx context.Context) {
	for {
		m.mu.Lock()
		age := m.advanceLocked()
		m.mu.Unlock()
		if !ctxutil.Sleep(ctx, Interval-age) {
			return
		}
	}
}

// advanceLocked closes the intervals that have ended, and returns the age of the open interval.
func (m *Meter) advanceLocked() (age time.Duration) {
	age = m.clock.Boot() - m.mu.opened
	ended := int(age / Interval)
	if ended <= 0 {
		return age
	}
	last := &pb.RequestInterval{Reads: m.open[Read].take(), Writes: m.open[Write].take()}
	if ended > 1 && (last.Reads != nil || last.Writes != nil) {
		last = &pb.RequestInterval{Unknown: true} // the requests may belong to any of these intervals
	}
	for range min(ended, kept) {
		m.mu.closed = append(m.mu.closed, last)
	}
	m.mu.closed = slices.Delete(m.mu.closed, 0, max(len(m.mu.closed)-kept, 0))
	m.mu.opened += time.Duration(ended) * Interval
	return age % Interval
}

// History returns the intervals that have ended. The caller fills in the fields that identify the node.
func (m *Meter) History() *pb.RequestHistoryResponse {
	m.mu.Lock()
	defer m.mu.Unlock()
	age := m.advanceLocked()
	return proto.CloneOf(&pb.RequestHistoryResponse{Intervals: m.mu.closed, AgeMs: uint64(age.Milliseconds())})
}
