package transport

import (
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Pings measure the links, and carry what stores tell each other about their fitness to lead.
//
// A ping of the bulk lane waits behind the appends before it, and shares their lost packets. Its receiver subtracts the time in the ping
// from its own clock. The lowest such difference of late, on either lane, is the offset of the clocks plus the distance between the
// stores. The rest is the delay of the link. So stores that are merely far apart measure no delay.
//
// A clock steps if its machine is suspended. One direction then seems slower by the step, and the other one quicker. The lowest
// differences of both directions add up to a round trip, so a negative sum proves a step, which no queue can fake. The stores tell each
// other their lowest difference, and measure again from the latest pings in that case.

const (
	// paddingBytes make a ping larger than an Ethernet packet.
	paddingBytes = 2 << 10
	// silentPings is the number of ping intervals without a ping after which a store counts as silent.
	silentPings = 3
	// The lowest difference rises by 1/driftShare of the time that passes, since clocks drift and routes change.
	driftShare = 100
	// leastStep is more than two clocks drift apart while a ping is in flight.
	leastStep = 10 * time.Millisecond
	// The tail of a bulk ping may begin with the byte hasLowest and the sender's lowest difference, as i64 nanoseconds. Zeros follow.
	hasLowest  = 1
	lowestSize = 9
)

// Reception is how a store hears another one.
type Reception struct {
	// Vitals is what the other store last gave to SetVitals. It is nil if that store is silent, or runs a release without vitals.
	Vitals []byte
	// Delay is how much longer bulk data from that store takes than it would on an empty link without losses.
	Delay time.Duration
}

type gauges struct {
	born time.Time
	mu   struct {
		sync.Mutex
		tails [numLanes][]byte
		from  map[base.StoreID]*gauge
	}
}

// gauge holds the last pings of one process.
type gauge struct {
	process uint64
	at      [numLanes]time.Duration // when they arrived
	lowest  time.Duration
	delays  [numLanes][3]time.Duration // of the last pings; a lossy link delays only some
	vitals  []byte
}

func (g *gauges) now() time.Duration { return time.Since(g.born) }

// tail returns the end of a ping to a store. A measurement that is older than maxAge may be of an earlier process, and is left out.
func (g *gauges) tail(lane laneKind, to base.StoreID, maxAge time.Duration) []byte {
	g.mu.Lock()
	defer g.mu.Unlock()
	p := g.mu.from[to]
	if lane != bulkLane || p == nil || g.now()-p.at[controlLane] > maxAge {
		return g.mu.tails[lane]
	}
	return append(binary.BigEndian.AppendUint64([]byte{hasLowest}, uint64(p.lowest)), g.mu.tails[lane]...)
}

func (g *gauges) pinged(in *inbound, sent time.Duration, tail []byte) {
	g.mu.Lock()
	defer g.mu.Unlock()
	now, p := g.now(), g.mu.from[in.peer.store]
	if p == nil || p.process != in.peer.process {
		p = &gauge{process: in.peer.process, at: [numLanes]time.Duration{now, now}, lowest: now - sent}
		g.mu.from[in.peer.store] = p
	}
	p.lowest = min(now-sent, p.lowest+(now-max(p.at[bulkLane], p.at[controlLane]))/driftShare)
	p.at[in.lane] = now
	d := &p.delays[in.lane]
	d[0], d[1], d[2] = now-sent-p.lowest, d[0], d[1]
	if in.lane == controlLane && len(tail) > 0 {
		p.vitals = tail
	}
	if in.lane == bulkLane && len(tail) >= lowestSize && tail[0] == hasLowest {
		p.undoStep(time.Duration(binary.BigEndian.Uint64(tail[1:])))
	}
}

// undoStep takes a step of either clock out of the delays, if the lowest difference of the other direction shows one.
func (p *gauge) undoStep(reverse time.Duration) {
	if p.lowest+reverse > -leastStep {
		return
	}
	step := min(p.delays[controlLane][0], p.delays[bulkLane][0])
	p.lowest += step
	for lane := range p.delays {
		for i, delay := range p.delays[lane] {
			p.delays[lane][i] = max(delay-step, 0)
		}
	}
}

// SetVitals sets the bytes that the pings of the control lane carry. They should fit into one packet, and must not change afterwards.
// With padded, the pings of the bulk lane are larger than a packet, so that an idle link shows whether it would carry appends.
func (t *Transport) SetVitals(vitals []byte, padded bool) {
	t.gauges.mu.Lock()
	defer t.gauges.mu.Unlock()
	t.gauges.mu.tails = [numLanes][]byte{controlLane: vitals}
	if padded {
		t.gauges.mu.tails[bulkLane] = make([]byte, paddingBytes)
	}
}

// Reception returns how this store hears another one. It also opens both lanes to that store, so that it can measure this one.
func (t *Transport) Reception(from base.StoreID) Reception {
	for _, l := range t.peerOf(from) {
		l.open()
	}
	g := &t.gauges
	g.mu.Lock()
	defer g.mu.Unlock()
	now, p := g.now(), g.mu.from[from]
	if p == nil || now-p.at[controlLane] > silentPings*t.cfg.PingInterval {
		return Reception{}
	}
	overdue := now - p.at[bulkLane] - t.cfg.PingInterval
	return Reception{Vitals: p.vitals, Delay: max(slices.Max(p.delays[bulkLane][:]), slices.Max(p.delays[controlLane][:]), overdue)}
}

// PingAge returns how long ago the last ping of a store's control lane would have arrived on an empty link. It returns 0 if that is
// unknown.
func (t *Transport) PingAge(from base.StoreID) time.Duration {
	_, process := t.Pings(from)
	g := &t.gauges
	g.mu.Lock()
	defer g.mu.Unlock()
	p := g.mu.from[from]
	if p == nil || p.process != process {
		return 0
	}
	return g.now() - p.at[controlLane] + p.delays[controlLane][0]
}

// open makes a lane connect, or stay connected, although it has nothing to send.
func (l *lane) open() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.up != nil {
		l.mu.up.used.Store(true)
		return
	}
	l.mu.wanted = true
	ctxutil.Poke(l.wake)
}

// LostWithin reports whether the control lane to a store has broken within d, and has not reached the same process again.
func (t *Transport) LostWithin(s base.StoreID, d time.Duration) (lost bool) {
	t.eachLane(s, func(l *lane) {
		l.mu.Lock()
		defer l.mu.Unlock()
		lost = lost || l.kind == controlLane && time.Since(l.mu.endedAt) <= d
	})
	return lost
}
