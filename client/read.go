package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// ReadOption chooses which replica serves a Get, MultiGet, Scan or Count, and how fresh the result must be. By default the
// shard's leader serves the read, and the read is linearizable: it sees every write that was acknowledged before it began.
type ReadOption interface {
	ScanOption
	read(*router.ReadMode)
}

type readOption func(*router.ReadMode)

func (f readOption) read(m *router.ReadMode)    { f(m) }
func (f readOption) scan(o *router.ScanOptions) { f(&o.ReadMode) }

// AtFollower reads from the nearest replica (see WithLabels), and prefers a follower to an equally near leader. The read is
// still linearizable: the follower gets the commit index from the leader, and waits until it has applied that index (Raft's
// ReadIndex). Concurrent reads share that small request. If a replica cannot serve the read, the client tries the next replica,
// and the leader last.
//
// AtFollower takes load off leaders and avoids sending values between zones. It does not help while a shard has no leader.
// To stay in one state, a scan of several pages sends the leader a small request for each, and a MultiGet reads keys there if they
// change during the call.
func AtFollower() ReadOption { return readOption(func(m *router.ReadMode) { m.Follower = true }) }

// Latest makes a Scan or MultiGet return each row as it is when the read reaches it. Every row includes the writes that were acknowledged
// before the call, but the rows need not be of one state, so they may show a part of a transaction. In return, the nodes keep nothing for
// the reader, and it cannot fail with ErrSnapshotLost. Use it for jobs that take hours.
func Latest() ReadOption { return readOption(func(m *router.ReadMode) { m.Latest = true }) }

// Stale reads from the nearest replica and accepts data that is up to d old. Each row includes every write that was acknowledged at
// least d before the call began, and may miss later writes. As with Latest, the rows of a Scan or MultiGet need not be of one state.
// Different replicas may serve successive stale reads, so a later read may return data that is up to d older than an earlier read.
//
// Each replica remembers when it last learned the commit index from the leader. If that was recent enough, the replica serves
// the read immediately, without contacting another node. With a d of a few hundred milliseconds or more, nearly all reads are
// served that way, and they keep working for up to d while the shard has no leader. Otherwise the replica contacts the leader,
// as with AtFollower. It never serves data older than d. The nodes' clocks need not be synchronized: d is reduced by 5 % to
// allow for clock drift.
//
// d is rounded down to whole milliseconds. A d below one millisecond is rejected with ErrInvalid.
func Stale(d time.Duration) ReadOption {
	return readOption(func(m *router.ReadMode) {
		m.MaxAge = d
		if d < time.Millisecond {
			m.MaxAge = -1
		}
	})
}

// readMode collects options.
func readMode(opts []ReadOption) (m router.ReadMode, err error) {
	for _, o := range opts {
		o.read(&m)
	}
	return m, checkMode(&m)
}

func checkMode(m *router.ReadMode) error {
	if m.MaxAge < 0 {
		return fmt.Errorf("the maximum staleness of a read must be at least 1ms: %w", ErrInvalid)
	}
	m.MaxAge = min(m.MaxAge, math.MaxUint32*time.Millisecond)
	return nil
}

// Get returns the value of a key, or ErrNotFound.
func (r *Range) Get(ctx context.Context, key []byte, opts ...ReadOption) (_ Value, err error) {
	const op = "get"
	ctx, ob := r.db.observer.start(ctx, op)
	defer ob.end(&err)
	if err := r.check(op, key, nil); err != nil {
		return Value{}, err
	}
	o := wire.Op{Code: wire.OpGet, Key: base.UserKey(key)}
	if len(opts) > 0 {
		m, err := readMode(opts)
		if err != nil {
			return Value{}, opError(op, key, err)
		}
		m.Set(&o)
	}
	resp, trace, err := r.db.do(ctx, o)
	switch {
	case err != nil:
		return Value{}, opError(op, key, err)
	case resp.Code == wire.NotFound:
		return Value{}, resultError(op, key, trace, ErrNotFound)
	}
	return valueOf(&resp, o.Flags&wire.FlagExpiry != 0), nil
}

func valueOf(resp *wire.Response, withExpiry bool) (v Value) {
	if withExpiry {
		v.Expires = expiresAt(resp.CutExpiry())
	}
	v.Bytes, v.Version = resp.Payload, resp.Arg
	return v
}

// MultiGet returns the values of keys, in the same order. For an absent key, Value.Exists reports false.
//
// The keys are read concurrently, and may be in any shards. Keys for the same node are sent in one frame. At most 1,024 keys, or
// about 16 MiB of expected values, are in flight at a time. The values are of one state, with the guarantee of Read, unless the call has the
// option Latest or Stale. If some keys cannot be read, MultiGet returns the error of the first such key, and still sets the other values.
func (r *Range) MultiGet(ctx context.Context, keys [][]byte, opts ...ReadOption) (_ []Value, err error) {
	const op = "multi-get"
	ctx, ob := r.db.observer.start(ctx, op)
	defer ob.end(&err)
	m, err := readMode(opts)
	if err != nil {
		return nil, opError(op, nil, err)
	}
	routed := make([][]byte, len(keys))
	for i, k := range keys {
		if err := r.check(op, k, nil); err != nil {
			return nil, err
		}
		routed[i] = base.UserKey(k)
	}
	if r.db.closed.Load() {
		return nil, opError(op, nil, ErrClosed)
	}
	got := r.db.router.GetOneState(ctx, routed, m, nil)
	values := make([]Value, len(keys))
	var first error
	for i, err := range got.Errs {
		switch {
		case err == nil && got.Responses[i].Code == wire.OK:
			values[i] = valueOf(&got.Responses[i], m.Expiry)
		case err == nil, first != nil:
		case errors.Is(err, router.ErrHistoryLost):
			first = opError(op, keys[i], fmt.Errorf("%w: %w", ErrSnapshotLost, err))
		default:
			first = opError(op, keys[i], err)
		}
	}
	return values, first
}
