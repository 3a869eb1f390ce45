package shard

import (
	"math"
	"time"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/isolation"
)

// Intents (docs/design/atomic.md#writing-one-shard). Intend: the leader locks the keys of a batch in memory. The coordinator, on the
// same node, then checks the transaction's reads in other shards. Commit: the batch enters the log like any other, unless the lock has
// not been respected. A crash before that leaves nothing behind, and after that an ordinary entry.

// Intent is a lock in a leader's memory, under which a transaction commits with one log entry; see isolation.Intent. A read snapshot
// does not know it. So a write pause spoils it, and a reservation waits for the intents that are proposed and admits no others (T16).
//
// The owner must call either Commit or Release.
type Intent struct {
	lock     *isolation.Intent
	store    *Store
	req      WriteRequest
	pauses   uint64 // that had ended when the keys were locked
	response chan wire.Response
}

// Intend locks the keys of a valid Batch, which must not change afterwards. The batch will get a version above op.At. Intend returns nil
// if that would have to wait, or if op.At lies in the future. It also does for a stamped put: a follower does not know the intent, and
// could return a later key before it.
func (s *Store) Intend(op *wire.Op) *Intent {
	r := s.replicas.serving(op.Shard)
	if r == nil || !r.serves(op, op.Version) || !s.Trusts(op.At) || wire.Placeholders(op.Value) != nil {
		return nil
	}
	in := &Intent{store: s, pauses: s.workerOf(r.shard).pauses.ended.Load(), response: make(chan wire.Response, 1)}
	in.lock = r.isolation.Intend(op.Footprint(), op.Value, op.At)
	if in.lock == nil {
		return nil
	}
	fixed := *op // its Arg also lets it pass admission control, like the owner of a claim
	fixed.Flags, fixed.Arg = op.Flags|wire.FlagFixedVersion, in.Version()
	in.req = WriteRequest{Shard: op.Shard, Version: op.Version, Raw: fixed.Append(make([]byte, 0, fixed.Size())), Waiter: in}
	return in
}

// Version returns the version that the batch will get.
func (in *Intent) Version() uint64 { return in.lock.Version() }

// Release unlocks the keys.
func (in *Intent) Release() { in.lock.Release() }

// Commit proposes the batch within a timeout, and unlocks its keys once it is decided. The batch is refused with Sealed unless its version
// is above floor. The channel receives one of the responses of Store.Write, which may take longer than the timeout.
func (in *Intent) Commit(floor uint64, timeout time.Duration) <-chan wire.Response {
	if in.Version() <= floor {
		in.Complete(0, wire.Response{Code: wire.Sealed})
		return in.response
	}
	in.req.Deadline = in.store.clock.Boot() + timeout
	in.store.Write([]WriteRequest{in.req})
	return in.response
}

// Complete implements Waiter.
func (in *Intent) Complete(_ uint64, resp wire.Response) {
	in.lock.Decided(resp)
	in.response <- resp
}

// admitsIntent reports whether a write may follow the operations ops in an entry of a term. It is true for a write without an intent.
func (w *worker) admitsIntent(r *replica, req *WriteRequest, ops []byte, term uint64) bool {
	in, ok := req.Waiter.(*Intent)
	if !ok {
		return true
	}
	req.Deadline = math.MaxInt64 // the keys stay locked as long as the entry may commit
	return in.pauses == w.pauses.ended.Load() && !w.pauses.isReserved(r) && in.lock.Admit(ops, term)
}

// intentsIndex returns an index up to which a leader's log has all intents that are proposed and not applied, or 0. It runs on the worker.
func (r *replica) intentsIndex() uint64 {
	if !r.isolation.HasIntents() {
		return 0
	}
	return r.lastIndex()
}

// postponeIndex repeats a follower's request for a read index once the intents have ended that are open now (T15).
func (r *replica) postponeIndex(req ReadRequest, now time.Duration) {
	req.Deadline = r.store.deadline(req.Deadline, now)
	waiting := req.waiting(r.desc.Load().Epoch.Version)
	waiting.Waiter = waiterFunc(func(resp wire.Response) {
		if resp.Code != wire.OK {
			req.Waiter.Complete(req.Req, resp)
			return
		}
		req.Key = nil // so that it does not wait for later ones
		r.store.ReadIndex([]ReadRequest{req})
	})
	r.isolation.AwaitIntents(waiting)
}
