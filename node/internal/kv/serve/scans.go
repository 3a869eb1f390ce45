package serve

import (
	"bytes"
	"cmp"
	"context"
	"net"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
)

// Scans. Queue: a confirmed scan waits in the node's scanqueue.Queue, and holds no memory meanwhile. Read: in its turn, it reads one
// page, whose work is bounded. Finish: the page passes the row guard after the turn, because the row guard may wait for other shards.

// maxPageBuffer bounds the first size of a buffer for a page.
const maxPageBuffer = 256 << 10

// ownerOf returns to whom a unary call belongs: its principal, or else its host.
func ownerOf(ctx context.Context) string {
	principal, _ := ctx.Value(principalKey{}).(string)
	host, _, _ := net.SplitHostPort(clientOf(ctx))
	return cmp.Or(principal, host)
}

// withScanOwner returns the context for the scans of a unary call.
func withScanOwner(ctx context.Context) context.Context {
	return router.WithScanOwner(ctx, ownerOf(ctx))
}

// isClientGet reports whether long scans yield to an operation. Nodes also send gets, but only for the rows of the cluster and of
// keyspaces. Those do not count, or a list of a keyspace would yield to its own gets.
func isClientGet(op *wire.Op) bool {
	return op.Code == wire.OpGet && op.Past != wire.Timestamp && len(op.Key) > 1 && op.Key[0] == base.SpaceUser && !op.MeetsKeyspaceRoot()
}

// pageOf describes the next page of a scan to the queue.
func pageOf(store *shard.Store, op *wire.Op, timeout time.Duration) scanqueue.Page {
	rows, _ := wire.SplitScanArg(op.Arg)
	p := scanqueue.Page{Caller: scanqueue.Caller{Owner: op.Owner, Low: op.Low}, From: op.Key, Limit: int(rows), Timeout: timeout}
	if op.Flags&wire.FlagReverse != 0 {
		p.From = op.Value
	}
	if d, ok := store.Descriptor(op.Shard); ok && d != nil {
		p.Wide = bytes.Equal(op.Key, d.Start) && bytes.Equal(op.Value, d.End)
	}
	if op.Summary == wire.OpEstimate { // its limit counts samples, and no page begins where another has ended
		p.Limit, p.Wide = 0, true
	}
	return p
}

// takeTurn is readPage in the turn of a page. If nobody waits for the page any more, it only encodes the refusal.
func takeTurn(store *shard.Store, op wire.Op, wanted bool, maxBytes int) ([]byte, scanqueue.Result) {
	if wanted {
		return readPage(store, op, maxBytes)
	}
	resp := wire.Response{Code: wire.TimedOut, Req: op.Req, Payload: []byte("the scan timed out waiting for its turn")}
	return resp.Append(rpc.GetBuffer(resp.Size())), scanqueue.Result{}
}

// readPage returns the encoded response to a scan, in a buffer of the transport. maxBytes limits the page, unless it is 0. It does
// not limit the pages of a transaction, which may read only so many of them.
func readPage(store *shard.Store, op wire.Op, maxBytes int) ([]byte, scanqueue.Result) {
	rows, size := wire.SplitScanArg(op.Arg)
	ofTransaction := op.Flags&wire.FlagTimestamps != 0 && !op.AnyReplica()
	if maxBytes > 0 && !ofTransaction && (size == 0 || int64(size) > int64(maxBytes)) {
		size = uint32(maxBytes)
		op.Arg = wire.ScanArg(rows, size)
	}
	// The size of the response is not known. Growing a new buffer would copy the page several times.
	room := getBuffer
	switch {
	case op.Flags&wire.FlagKeysOnly != 0, op.Summary != 0: // most scans of keys look for only a few
	case size == 0 || rows > 0 && rows <= scanqueue.FewRows:
		room = responseFrame
	default:
		room += int(min(size, maxPageBuffer))
	}
	buf := store.Read(&op, rpc.GetBuffer(room))

	var resp wire.Response
	_, _ = wire.DecodeResponse(buf, &resp) // encoded here
	if resp.Code != wire.OK {
		return buf, scanqueue.Result{Failed: true}
	}
	resp.CutTrailer(&op)
	page, next := resp.Page()
	result := scanqueue.Result{Bytes: len(page)}
	var row wire.Row
	for ; len(page) > 0; result.Rows++ {
		page, _ = wire.DecodeRow(page, &row) // encoded here
	}
	if next == nil {
		next = row.Key
	}
	if resp.Flags&wire.FlagMore != 0 {
		result.Next = bytes.Clone(next)
	}
	return buf, result
}

// queueScan queues the next page of the scan in a slot.
func (st *opStream) queueScan(id uint64) {
	st.mu.Lock()
	s := &st.mu.slots[id]
	op, until, again := s.op, s.until, s.again
	s.again = false
	st.mu.Unlock()
	p := pageOf(st.store, &op, until-st.clock.Boot())
	p.Recoded, p.Budget, p.Again = st.class == rpc.ClassNode, &st.pages, again
	p.Read = func(maxBytes int) scanqueue.Result { return st.scan(id, maxBytes) }
	st.srv.readers.Add(1)
	st.srv.scans.Submit(p)
}

// scan runs in the turn of a page. The page counts among the server's readers until it has been passed on.
func (st *opStream) scan(id uint64, maxBytes int) scanqueue.Result {
	op, wanted := st.wanted(id)
	buf, result := takeTurn(st.store, op, wanted, maxBytes)
	buf = st.shown(buf, 0)
	result.Respond = func() {
		defer st.srv.readers.Done()
		var resp wire.Response
		_, _ = wire.DecodeResponse(buf, &resp) // encoded here
		if st.rowGuard == nil || !op.MeetsKeyspaceRoot() || !mayShowKeyspaces(&resp) {
			st.push(finished{slot: id, encoded: buf})
			return
		}
		page := resp // only this copy escapes to the heap
		page.Payload = bytes.Clone(resp.Payload)
		st.srv.readers.Go(func() {
			page := filter(st.s.Context(), st.rowGuard, &op, page)
			page.Req = op.Req
			st.push(finished{slot: id, encoded: page.Append(buf[:0])})
		})
	}
	return result
}

// wanted returns the operation in a slot, and whether its client still waits.
func (st *opStream) wanted(id uint64) (wire.Op, bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	s := &st.mu.slots[id]
	return s.op, !st.mu.dead && st.clock.Boot() < s.until
}

// pageBudget counts the pages of a stream that are being read or wait to be sent. A stream always gets one page, and more while all
// streams together hold few enough. So the scans of a client that reads nothing get no further turns.
type pageBudget struct {
	srv *Server

	mu      sync.Mutex
	held    int64
	awaited bool // a scan has found it full since the last release
	closed  bool // the stream has ended, so its scans need no room
}

// Full implements scanqueue.Budget.
func (r *pageBudget) Full() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	full := r.held >= streamScans || r.held > 0 && r.srv.pages.Load() >= r.srv.cfg.Pages
	r.awaited = r.awaited || full
	return full
}

// Take implements scanqueue.Budget.
func (r *pageBudget) Take() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.closed {
		r.held++
		r.srv.pages.Add(1)
	}
}

// release frees the room of one page, or that of all pages if the stream has ended.
func (r *pageBudget) release(ended bool) {
	r.mu.Lock()
	n, wake := min(r.held, 1), r.awaited
	if ended {
		n, r.closed = r.held, true
	}
	r.held, r.awaited = r.held-n, false
	r.srv.pages.Add(-n)
	r.mu.Unlock()
	if wake {
		r.srv.scans.Wake()
	}
}
