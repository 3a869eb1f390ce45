package serve

import (
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/transport"
)

// longScanWorkers bounds how many scans over deleted rows go on at the same time for clients that do not understand an
// empty page.
const longScanWorkers = 2

// scan runs on a scan worker. The work for one page is bounded, so that scans over deleted rows leave workers to others.
// A client that does not understand an empty page has to wait for rows, or for the end of the range; the workers for long
// scans go on with such a page.
func (st *opStream) scan(id uint64) {
	op, wanted := st.wanted(id)
	if !wanted {
		st.giveUp(id)
		return
	}
	first := true
	end := shard.PageEnd{Early: st.early, GoOn: func() bool { first = false; return false }}
	buf := st.shown(st.m.Store.ReadPage(&op, transport.GetBuffer(readBuffer), end), 0)
	switch {
	case !first:
		transport.PutBuffer(buf)
		st.srv.longScans.submit(func() { st.scanLong(id) })
	case st.needsFilter(&op, buf): // the fence may wait for other shards, which must not stop all scans
		st.srv.longScans.submit(func() { st.push(finished{slot: id, encoded: st.filterPage(op, buf, st.untilRows(id))}) })
	default:
		st.push(finished{slot: id, encoded: buf})
	}
}

// untilRows makes a page go on until it has rows, for as long as the client waits for it.
func (st *opStream) untilRows(id uint64) shard.PageEnd {
	return shard.PageEnd{GoOn: func() bool { _, wanted := st.wanted(id); return wanted }}
}

// scanLong runs on a worker for long scans, as long as the client waits for the page.
func (st *opStream) scanLong(id uint64) {
	op, wanted := st.wanted(id)
	if !wanted {
		st.giveUp(id)
		return
	}
	buf := st.shown(st.m.Store.ReadPage(&op, transport.GetBuffer(readBuffer), st.untilRows(id)), 0)
	st.push(finished{slot: id, encoded: st.filterPage(op, buf, st.untilRows(id))})
}

// wanted returns a scan, and whether its client still waits.
func (st *opStream) wanted(id uint64) (wire.Op, bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	s := &st.mu.slots[id]
	return s.op, !st.mu.dead && st.srv.cfg.Clock.Boot() < s.until
}

// giveUp answers a scan whose caller has gone or was promised an answer before now.
func (st *opStream) giveUp(id uint64) {
	st.mu.Lock()
	a := wire.Answer{Code: wire.TimedOut, Req: st.mu.slots[id].op.Req, Payload: []byte("the scan timed out waiting for a worker")}
	st.mu.Unlock()
	st.push(finished{slot: id, encoded: a.Append(transport.GetBuffer(a.Size()))})
}

// scanWorkers runs the scans of all streams on at most max goroutines, in the order of their arrival. Long scans
// therefore take neither the answer loops nor all processors. The goroutines exist only while there is work. submit never
// blocks, because the streams bound what they submit.
type scanWorkers struct {
	max     int
	waiting prometheus.Gauge

	mu struct {
		sync.Mutex
		queue   []func()
		running int
	}
	wg sync.WaitGroup
}

func newScanWorkers(max int, waiting prometheus.Gauge) *scanWorkers {
	return &scanWorkers{max: max, waiting: waiting}
}

func (w *scanWorkers) submit(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.queue = append(w.mu.queue, f)
	w.waiting.Inc()
	if w.mu.running < w.max {
		w.mu.running++
		w.wg.Go(w.run)
	}
}

func (w *scanWorkers) run() {
	for {
		w.mu.Lock()
		if len(w.mu.queue) == 0 {
			w.mu.running--
			w.mu.queue = nil
			w.mu.Unlock()
			return
		}
		f := w.mu.queue[0]
		w.mu.queue[0] = nil
		w.mu.queue = w.mu.queue[1:]
		w.mu.Unlock()
		w.waiting.Dec()
		f()
	}
}

// wait joins the workers; nothing is submitted any more.
func (w *scanWorkers) wait() { w.wg.Wait() }
