package serve

import (
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

// readNow is the fast path of Get. It answers the Gets of a frame that need not wait for anything, and sends the responses. It returns
// how many operations are left. Once in each traceInterval, it times the first Get of a frame.
func (st *opStream) readNow(in *inbound, now time.Duration) (left int, err error) {
	var buf []byte
	var sample getSample
	sampleDue := now >= st.nextGetSample
	for i := range in.ops {
		p := &in.ops[i]
		if p.refused != "" || p.op.Code != wire.OpGet || p.guarded {
			left++
			continue
		}
		if buf == nil {
			buf = st.rowBuffer(2 * responseFrame) // the last response may reach over the cut
		}
		at, timed := len(buf), sampleDue
		if timed {
			sample.began, sampleDue = st.clock.Boot(), false
		}
		buf, p.done = st.store.ReadNow(&p.op, buf, now)
		if !p.done {
			left++
			continue
		}
		buf = st.shown(buf, at)
		st.noteRow(len(buf) - at)
		if timed {
			sample.arrived, sample.ended = now, st.clock.Boot()
			st.nextGetSample = now + traceInterval
		}
		if len(buf) >= responseFrame {
			if err := st.send(buf); err != nil {
				return left, err
			}
			buf = nil
		}
	}
	if len(buf) > 0 {
		if err := st.send(buf); err != nil {
			return left, err
		}
	} else if buf != nil {
		rpc.PutBuffer(buf)
	}
	if sample.ended != 0 {
		st.srv.gets.note(sample.ended - sample.began)
		st.recordGet(sample)
	}
	return left, nil
}

// readInto runs a Get that may run now, and appends its response.
func (st *opStream) readInto(op *wire.Op, buf []byte) []byte {
	at := len(buf)
	buf = st.shown(st.store.Read(op, buf), at)
	st.noteRow(len(buf) - at)
	return buf
}

// rowBuffer returns a buffer of at least n bytes that also has room for a row like the last. The size of a row is not known before it is
// read, and one that outgrows its pooled buffer gets new memory, which costs about as much as the rest of its Get.
func (st *opStream) rowBuffer(n int) []byte { return rpc.GetBuffer(max(n, int(st.lastRow.Load()))) }

// noteRow takes the size of the response to a Get. Small rows write nothing, so they share no cache line between processors.
func (st *opStream) noteRow(bytes int) {
	if n := int64(bytes); max(n, st.lastRow.Load()) > getBuffer {
		st.lastRow.Store(n)
	}
}

// shown has the authorizer look at a response that the store has encoded itself, from at on: if the shard has changed since the
// client looked it up, the response has the descriptors of others.
func (st *opStream) shown(buf []byte, at int) []byte {
	if st.authorizer == nil || len(buf)-at < wire.ResponseHeaderSize || wire.CodeOf(buf[at:]) != wire.EpochMismatch {
		return buf
	}
	var resp wire.Response
	if _, err := wire.DecodeResponse(buf[at:], &resp); err != nil {
		return buf[:at] // the store encodes no such response
	}
	st.authorizer.Redact(&resp)
	return resp.Append(buf[:at])
}

// Gets that wait for the disk. A stream runs its Gets itself, one after the other, which is the cheapest way while rows are
// cached. If they are not, the disk would see one read at a time, and the stream's writes would wait behind each. Pebble cannot
// say beforehand what a look-up will need. So the node watches how long they take, and while many are slow, streams give all
// their Gets to goroutines of their own.

const (
	// slowGet is more than a look-up in memory takes, and about the least that one takes with a read from an SSD.
	slowGet = 100 * time.Microsecond
	// streamGetters bounds the Gets of one stream that run at the same time.
	streamGetters = 16
	// unsentGets is how many bytes of their responses may wait for the response loop before no further Get starts.
	unsentGets = 4 * responseFrame
	// getBuffer is the first size of a buffer for the response to one Get, in bytes.
	getBuffer = 4 << 10
)

// coldness follows the share of look-ups that are slow. Concurrent updates may be lost: they are samples.
type coldness struct {
	share atomic.Int32 // of shareOne, over the last 64 or so
	cold  atomic.Bool
}

const shareOne = 1 << 16

// note takes the time of one look-up. The two thresholds are far apart so that the way of serving does not flap, and the lower
// one is above what a busy machine adds by taking the processor away.
func (c *coldness) note(took time.Duration) {
	share := c.share.Load()
	share -= share / 64
	if took > slowGet {
		share += shareOne / 64
	}
	c.share.Store(share)
	if cold := c.cold.Load(); cold && share < shareOne/64 || !cold && share > shareOne/8 {
		c.cold.Store(!cold)
	}
}

// getQueue holds the confirmed Gets of a stream that run beside it. It is under the stream's lock.
type getQueue struct {
	waiting []uint64 // slots
	running int      // goroutines
	unsent  int      // bytes of responses in done
	large   int      // responses that the response loop has yet to take, and that count as a page
}

// queueGetLocked takes a Get that may run now, unless the response loop is to run it.
func (st *opStream) queueGetLocked(f *finished) bool {
	if f.encoded != nil || f.response.Code != wire.OK || !st.srv.gets.cold.Load() || st.mu.dead || st.mu.slots[f.slot].op.Code != wire.OpGet {
		return false
	}
	st.mu.gets.waiting = append(st.mu.gets.waiting, f.slot)
	st.startGettersLocked(1)
	return true
}

// startGettersLocked starts up to n goroutines. Each may hold a large row, and so counts as a page; a stream always gets one.
func (st *opStream) startGettersLocked(n int) {
	q := &st.mu.gets
	for ; n > 0 && q.running < streamGetters && q.unsent < unsentGets && (q.running == 0 || st.srv.pages.Load() < st.srv.cfg.Pages); n-- {
		q.running++
		st.srv.pages.Add(1)
		st.srv.readers.Go(st.runGets)
	}
}

func (st *opStream) runGets() {
	ctxutil.GrowStack()
	q, srv := &st.mu.gets, st.srv
	st.mu.Lock()
	defer st.mu.Unlock()
	for len(q.waiting) > 0 && q.unsent < unsentGets && !st.mu.dead {
		id := q.waiting[0]
		q.waiting = q.waiting[1:]
		op, until := st.mu.slots[id].op, st.mu.slots[id].until
		st.mu.Unlock()
		buf, took := st.runGet(&op, until)
		st.mu.Lock()
		q.unsent += cap(buf)
		if len(buf) >= responseFrame && !st.mu.dead {
			q.large++
			srv.pages.Add(1)
		}
		st.mu.done = append(st.mu.done, finished{slot: id, encoded: buf, took: took})
		if len(st.mu.done) == 1 {
			ctxutil.Poke(st.wake)
		}
	}
	q.running--
	srv.pages.Add(-1)
}

// runGet returns the whole response. A Get that nobody waits for any more leaves the disk to the others.
func (st *opStream) runGet(op *wire.Op, until time.Duration) (response []byte, took time.Duration) {
	srv, buf := st.srv, st.rowBuffer(getBuffer)
	from := srv.cfg.Clock.Boot()
	if from >= until {
		resp := wire.Response{Code: wire.TimedOut, Req: op.Req, Payload: []byte("the get timed out waiting for the disk")}
		return resp.Append(buf), 0
	}
	buf = st.readInto(op, buf)
	took = srv.cfg.Clock.Boot() - from
	srv.gets.note(took)
	srv.metrics.parallelGets.Inc()
	return buf, took
}

// releaseGetsLocked gives back the pages of so many large responses.
func (st *opStream) releaseGetsLocked(n int) {
	st.mu.gets.large -= n
	st.srv.pages.Add(-int64(n))
}
