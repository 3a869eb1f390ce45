package admission

import (
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
)

const (
	// MinLowRate is the rate of low-priority writes that a Pacer always allows, in bytes a second.
	MinLowRate = 512 << 10
	// quantum is the amount of low-priority writes that is followed by one pause, in bytes.
	quantum = 128 << 10
	// pauseFactor is the length of that pause, as a multiple of the time that low-priority writes spend in queues.
	pauseFactor  = 32
	longestPause = time.Second * quantum / MinLowRate
	// paceBurst is how much unused time a Pacer keeps, so that a coarse timer does not slow down small writes.
	paceBurst = 5 * time.Millisecond

	// window is the amount of a store's uncommitted writes from which no pause is shortened, in bytes.
	window = 2 * quantum
)

// Pacer spaces out low-priority writes by the delay that they meet, as LEDBAT (RFC 6817) does for background transfers. A write
// that takes longer than its shard's base latency has waited for a CPU, a disk or a link on some replica, and foreground writes
// wait in the same queues. The Pacer therefore need not know which resource is short, or on which node.
//
// The greater its share, the more it shortens its pauses while the store's window has room. Each commit then releases the next
// write, so the queues stay short.
type Pacer struct {
	queued time.Duration // mean
	last   time.Duration // when the latest write had its turn
	owed   time.Duration // the full pause after it

	skipped float64 // the part of each pause that the share does not need
	room    int64   // bytes left in the window
}

// SetShare tells the Pacer at what part of their full speed the writes may run, and how many bytes the store's leaders have accepted
// and not yet committed. Until the first call, the Pacer makes all pauses in full.
func (p *Pacer) SetShare(share float64, uncommitted int64) {
	p.skipped = max(1-(1/share-1)/(pauseFactor-1), 0)
	p.room = window - uncommitted
}

func (p *Pacer) shorten(pause time.Duration) time.Duration {
	return time.Duration(float64(pause) * (1 - p.skipped))
}

// next returns when the next write may start. A full window does not stop the writes, because a shard without a quorum may fill it.
func (p *Pacer) next() time.Duration {
	if p.room <= 0 {
		return p.last + p.owed
	}
	return p.last + p.shorten(p.owed)
}

// Observe records that low-priority writes of a size took so much longer than the base latency.
func (p *Pacer) Observe(queued time.Duration, size int64) {
	if size > quantum { // a large write also waits for itself
		queued = time.Duration(float64(queued) * quantum / float64(size))
	}
	p.queued += (min(queued, longestPause/pauseFactor) - p.queued) / 4
}

// Rate returns the current pace in bytes a second, or 0 if only the window limits the writes.
func (p *Pacer) Rate() float64 {
	pause := p.shorten(p.pause())
	if pause == 0 {
		return 0
	}
	return quantum / pause.Seconds()
}

func (p *Pacer) pause() time.Duration { return max(pauseFactor*p.queued, time.Millisecond) }

func (p *Pacer) cost(size int64) time.Duration {
	return time.Duration(float64(p.pause()) * float64(size) / quantum)
}

// Background holds low-priority writes until the token buckets of a Queue have room for them and, while they have to yield, until
// its Pacer allows them. Unlike in the Queue, a write gets no release time on arrival, because later foreground writes go first.
// Its Turn is the time at which it stops waiting. Shards take turns, and the writes of one shard keep their order.
//
// The zero value is empty. It is not safe for concurrent use.
type Background[T any] struct {
	Pacer Pacer

	lanes  map[base.ShardID]*lane[T]
	order  []*lane[T]    // the next to be served comes first
	bytes  int64         // of the writes that are not Done
	expiry time.Duration // no write stops waiting before that
}

// lane holds the waiting writes of one shard. It is never empty.
type lane[T any] struct {
	desc   *base.Descriptor
	writes []Waiting[T]
}

// Bytes returns the size of the writes that are not Done.
func (b *Background[T]) Bytes() int64 { return b.bytes }

// Wait returns how long the Pacer would delay a new write if its window had room.
func (b *Background[T]) Wait(now time.Duration) time.Duration {
	p := &b.Pacer
	return max(p.last+p.shorten(p.owed)-now, 0) + p.shorten(p.cost(b.bytes))
}

// Pass reports whether a write may go on without waiting, and charges it if so.
func (b *Background[T]) Pass(q *Queue[T], d *base.Descriptor, w *Waiting[T], yield bool, now time.Duration) bool {
	if b.bytes > 0 || b.turn(q, d, yield) > now {
		return false
	}
	b.charge(q, d, w, yield, now)
	return true
}

func (b *Background[T]) turn(q *Queue[T], d *base.Descriptor, yield bool) time.Duration {
	turn, _ := q.LowTurn(d)
	if yield {
		return max(turn, b.Pacer.next())
	}
	return turn
}

func (b *Background[T]) charge(q *Queue[T], d *base.Descriptor, w *Waiting[T], yield bool, now time.Duration) {
	if !w.ChargedLater {
		q.ChargeLow(d, w.Size, now)
	}
	if p := &b.Pacer; yield {
		p.last, p.owed = max(p.next(), now-paceBurst), p.cost(w.Size)
		p.room -= w.Size
	}
}

// Add lets a write wait.
func (b *Background[T]) Add(d *base.Descriptor, w Waiting[T]) {
	if len(b.order) == 0 {
		b.lanes, b.expiry = make(map[base.ShardID]*lane[T]), w.Turn
	}
	l := b.lanes[d.Shard]
	if l == nil {
		l = &lane[T]{}
		b.lanes[d.Shard], b.order = l, append(b.order, l)
	}
	l.desc, l.writes = d, append(l.writes, w)
	b.bytes += w.Size
	b.expiry = min(b.expiry, w.Turn)
}

// Next returns when Take has something to return; ok is false if nothing waits.
func (b *Background[T]) Next(q *Queue[T], yield bool) (at time.Duration, ok bool) {
	at = b.expiry
	for _, l := range b.order {
		at = min(at, b.turn(q, l.desc, yield))
	}
	return at, len(b.order) > 0
}

// Take removes and charges the writes that may go on, and removes those that have waited too long. New writes do not Pass until
// Done is called for both.
func (b *Background[T]) Take(q *Queue[T], yield bool, now time.Duration) (due, late []Waiting[T]) {
	var blocked []*lane[T] // they keep their places
	for len(b.order) > 0 && (!yield || b.Pacer.next() <= now) {
		l := b.order[0]
		if b.order = b.order[1:]; b.turn(q, l.desc, yield) > now {
			blocked = append(blocked, l)
			continue
		}
		b.charge(q, l.desc, &l.writes[0], yield, now)
		due, l.writes[0] = append(due, l.writes[0]), Waiting[T]{}
		if l.writes = l.writes[1:]; len(l.writes) > 0 {
			b.order = append(b.order, l)
		} else {
			delete(b.lanes, l.desc.Shard)
		}
	}
	b.order = slices.Insert(b.order, 0, blocked...)
	return due, b.Expire(now)
}

// Expire removes and returns the writes that stop waiting by now.
func (b *Background[T]) Expire(now time.Duration) (late []Waiting[T]) {
	if now < b.expiry {
		return nil
	}
	b.expiry = math.MaxInt64
	b.order = slices.DeleteFunc(b.order, func(l *lane[T]) bool {
		l.writes = slices.DeleteFunc(l.writes, func(w Waiting[T]) bool {
			if w.Turn <= now {
				late = append(late, w)
			} else {
				b.expiry = min(b.expiry, w.Turn)
			}
			return w.Turn <= now
		})
		if len(l.writes) == 0 {
			delete(b.lanes, l.desc.Shard)
		}
		return len(l.writes) == 0
	})
	return late
}

// Done says that writes from Take or Expire have been handed on or rejected.
func (b *Background[T]) Done(taken []Waiting[T]) {
	for i := range taken {
		b.bytes -= taken[i].Size
	}
}
