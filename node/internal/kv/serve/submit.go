package serve

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// Every operation reaches the store through this file, whether it came on a stream or from the node's own router, and whether or not
// it has passed a Row guard. Add: a submission sorts operations by kind. Submit: the store gets all writes in one call and all reads in
// another, and the coordinator gets the batches over several shards. Complete: the waiter of a write gets its result. The waiter of
// a read gets OK once the read may run, and then runs it, because a worker of the store must not wait for the disk.

// defaultOpTimeout is the timeout of an operation that names none.
const defaultOpTimeout = 10 * time.Second

func timeoutOf(op *wire.Op) time.Duration {
	return cmp.Or(time.Duration(op.Timeout)*time.Millisecond, defaultOpTimeout)
}

// backend runs operations on this node.
type backend struct {
	store   *shard.Store
	batches Coordinator
	clock   clock.Clock
}

// reply says who waits for an operation, and until when.
type reply struct {
	waiter   shard.Waiter
	id       uint64        // passed to the waiter
	deadline time.Duration // on Clock.Boot
	trace    *shard.Trace  // nil: not traced
}

// doneFunc is the callback of a router.Sender as a shard.Waiter.
type doneFunc func(wire.Response, error)

// Complete implements shard.Waiter.
func (f doneFunc) Complete(_ uint64, resp wire.Response) { f(resp, nil) }

// submission holds operations that go to the store together. It can be reused after submit.
type submission struct {
	writes  []shard.WriteRequest
	reads   []shard.ReadRequest
	batches []batchRequest
}

type batchRequest struct {
	op wire.Op
	reply
}

// add takes a valid operation. raw is the encoding of a write. Neither raw nor what op points to may change until it is complete.
func (s *submission) add(op *wire.Op, raw []byte, to reply) {
	switch {
	case op.Code == wire.OpTransact:
		s.batches = append(s.batches, batchRequest{*op, to})
	case op.Code.IsWrite():
		s.writes = append(s.writes, shard.WriteRequest{
			Shard: op.Shard, Version: op.Version, Raw: raw, Low: op.Low,
			Req: to.id, Deadline: to.deadline, Waiter: to.waiter, Trace: to.trace,
		})
	default:
		s.reads = append(s.reads, readRequest(op, to))
	}
}

// readRequest asks the store for the right to run a read, or for the index that a read elsewhere needs.
func readRequest(op *wire.Op, to reply) shard.ReadRequest {
	req := shard.ReadRequest{
		Shard: op.Shard, Version: op.Version, Key: op.Key,
		Req: to.id, Deadline: to.deadline, Waiter: to.waiter, Trace: to.trace,
		Follower: op.Flags&wire.FlagFollower != 0 || op.Past == wire.PastRead, MaxAge: time.Duration(op.MaxAge) * time.Millisecond,
		IndexOnly: op.Code == wire.OpReadIndex, Settled: op.Past == wire.Timestamp || op.AsksFormerReplica(),
	}
	if op.Code == wire.OpScan {
		req.End = op.Value
	}
	return req
}

// submit starts the operations of the caller that ctx belongs to, and empties s. It does not block.
func (b backend) submit(ctx context.Context, s *submission) {
	if len(s.writes) > 0 {
		b.store.Write(s.writes)
	}
	if len(s.reads) > 0 {
		b.store.ReadIndex(s.reads)
	}
	for _, r := range s.batches {
		waiter, id := r.waiter, r.id
		b.coordinate(r.op, clientOf(ctx), func(resp wire.Response) { waiter.Complete(id, resp) })
	}
	clear(s.writes)
	clear(s.reads)
	clear(s.batches)
	s.writes, s.reads, s.batches = s.writes[:0], s.reads[:0], s.batches[:0]
}

var submissions = sync.Pool{New: func() any { return new(submission) }}

// submitOne submits an operation that has no encoding yet. It copies a write, but keeps the keys of a read.
func (b backend) submitOne(ctx context.Context, op wire.Op, to reply) {
	var raw []byte
	if op.Code.IsWrite() {
		raw = op.Append(make([]byte, 0, op.Size()))
	}
	if low := op.Low; op.Code == wire.OpTransact {
		_, _, _ = wire.DecodeOp(raw, &op) // op now points into the copy
		op.Low = low
	}
	s := submissions.Get().(*submission)
	s.add(&op, raw, to)
	b.submit(ctx, s)
	submissions.Put(s)
}
