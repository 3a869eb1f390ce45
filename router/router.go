package router

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/trace"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// Route is a descriptor and who leads the shard, as far as the teller knows (0: unknown).
type Route struct {
	Desc   *base.Descriptor
	Leader base.StoreID
}

// Directory finds shards when the cache cannot. Lookup returns consecutive shards from the one that holds key upwards,
// or, in reverse, from the one that holds the largest key below key downwards. To answer for user keys it may itself
// read system keys through the Router that asks.
type Directory interface {
	Lookup(ctx context.Context, key []byte, reverse bool) ([]Route, error)
}

// MemberDirectory is a Directory that also knows the nodes of the cluster. The caller of Members owns the result.
type MemberDirectory interface {
	Members() []base.StoreID
}

// Sender carries one operation to one node. Send may set op.Req, keeps neither op nor what it points to after it has
// returned, and calls done exactly once, from any goroutine; done does not block. An error that wraps ErrNotSent says
// that no byte has left; after any other error a write may have happened.
type Sender interface {
	Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error))
}

// ManySender is a Sender that takes several operations for one node at once, so that they share a frame. Each is as
// with Send; dones[i] belongs to ops[i].
type ManySender interface {
	SendMany(ctx context.Context, to base.StoreID, ops []*wire.Op, dones []func(wire.Response, error))
}

// Canceler is a Sender that can take an operation back. Cancel reports whether the operation with that request id
// had not left and now never will; done is then not called.
type Canceler interface {
	Cancel(to base.StoreID, req uint64) bool
}

// Config says what a Router works with. Directory and Sender are required; the zero value of the rest is useful.
type Config struct {
	Directory Directory
	Sender    Sender
	// OpTimeout bounds an operation whose context has no deadline. Default 10 s.
	OpTimeout time.Duration
	// ReadTimeout bounds one attempt of a read, so that a node that hangs does not use up the whole budget: the next
	// replica is asked after it. Default 2 s. It also bounds the first attempt of a write with a session; later ones
	// get longer. A write without one waits for its response until the deadline, since it may not be sent twice.
	ReadTimeout time.Duration
	// Sessions gives writes of user keys a session, and sends them again when their outcome is not known.
	Sessions bool
	// Cluster returns the id of the cluster. If it is set, writes that end with ErrAmbiguous keep their sessions for Resolve.
	Cluster func() base.ClusterID
	// CrossShard has a node coordinate a Batch of user keys in several shards, which otherwise fails with ErrCrossShard.
	CrossShard bool
	// LookupTimeout bounds one query to the Directory. Default 3 s.
	LookupTimeout time.Duration
	// BackoffMin and BackoffMax bound the pause between attempts, which grows by half and is jittered. Defaults 5 and 250 ms:
	// an election takes a second or two, and the pause adds at most its own length to the outage.
	BackoffMin, BackoffMax time.Duration
	// Near ranks nodes for reads that any replica may serve: the higher, the nearer. It must be quick. nil: all are alike.
	Near func(base.StoreID) int
	// PageBytes bounds one scan page, in bytes of keys plus values. Default 256 KiB.
	PageBytes  uint32
	Logger     *slog.Logger          // nil: silent
	Registerer prometheus.Registerer // nil: no metrics
	// Tracer makes spans of the attempts and look-ups of operations whose context has a recording span. nil: none.
	Tracer trace.Tracer
}

// orDefault sets *v to def unless *v is positive.
func orDefault[T ~int | ~int64 | ~uint32](v *T, def T) {
	if *v <= 0 {
		*v = def
	}
}

func (c Config) withDefaults() Config {
	orDefault(&c.OpTimeout, 10*time.Second)
	orDefault(&c.ReadTimeout, 2*time.Second)
	orDefault(&c.LookupTimeout, 3*time.Second)
	orDefault(&c.BackoffMin, 5*time.Millisecond)
	orDefault(&c.BackoffMax, 250*time.Millisecond)
	orDefault(&c.PageBytes, 256<<10)
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	return c
}

// Router sends operations to the shards that hold their keys. It is safe for concurrent use, starts no goroutine that
// outlives a call, and needs no Close.
type Router struct {
	cfg     Config
	log     *slog.Logger
	metrics *metrics
	cancel  Canceler   // the Sender, if it can
	many    ManySender // the Sender, if it can
	cache   *cache
	asking  [2]chan struct{} // a token while a request for user or for system keys is with the Directory
	calls   sync.Pool
	// rowBytes is about how large the responses of recent DoManys were, in bytes; 0: none yet.
	rowBytes atomic.Int64
	shunned  shunned
	hung     atomic.Uint64 // the base.StoreID that last let an attempt run out
	sessions sessions
	seen     seen
	spin     atomic.Uint32
	named    sync.Map // of *renewer, as keys: those that the nodes may know
}

// New returns a Router with an empty cache.
func New(cfg Config) *Router {
	cfg = cfg.withDefaults()
	r := &Router{
		cfg: cfg, log: cfg.Logger, metrics: newMetrics(cfg.Registerer), cache: newCache(),
		calls: sync.Pool{New: newCall},
	}
	for i := range r.asking {
		r.asking[i] = make(chan struct{}, 1)
	}
	r.cancel, _ = cfg.Sender.(Canceler)
	r.many, _ = cfg.Sender.(ManySender)
	return r
}

// Do runs one operation within one shard; op.Shard, Version, Req and Timeout are set by the Router. The error is nil
// exactly if the response's code is OK, NotFound or ConditionFailed; otherwise it is an *Error. A Scan or DeleteRange
// whose range, or a Batch whose keys, lie in several shards fails with ErrCrossShard: see Scan, DeleteRange and
// Config.CrossShard. For a Prepare or Settle, Expired and Sealed are results too, and with FlagNoWait a lock.
func (r *Router) Do(ctx context.Context, op wire.Op) (wire.Response, error) {
	resp, _, err := r.DoTraced(ctx, op)
	return resp, err
}

// Trace says how a response came about that is a result and yet a failure to the caller: NotFound or ConditionFailed.
type Trace struct {
	Shard    base.ShardID
	Store    base.StoreID // the node that answered
	Attempts int
	Elapsed  time.Duration
}

// DoTraced is Do with a Trace, which is set if the response's code is NotFound or ConditionFailed.
func (r *Router) DoTraced(ctx context.Context, op wire.Op) (wire.Response, Trace, error) {
	var req request
	r.prepare(ctx, &req, op)
	r.run(ctx, &req)
	r.release(&req)
	var t Trace
	if req.err == nil && req.response.Code != wire.OK {
		t = Trace{Shard: req.entry.desc.Shard, Store: req.store, Attempts: req.attempts, Elapsed: time.Since(req.start)}
	}
	return req.response, t, req.err
}

// run repeats attempts until req is over.
func (r *Router) run(ctx context.Context, req *request) {
	req.windowed = true // not in runMany, which sends all its operations before it awaits any
	for !req.over {
		r.pause(ctx, req.delay)
		r.send(ctx, req)
		r.finishAttempt(ctx, req)
		req.leaveWindow()
	}
}

// pause sleeps between attempts. It needs no timer if d is 0.
func (r *Router) pause(ctx context.Context, d time.Duration) {
	if d <= 0 {
		return
	}
	g, _ := ctx.Value(giveUpKey{}).(giveUp)
	ctxutil.SleepOrWake(ctx, d, g.wanted)
	if ctxutil.IsClosed(g.wanted) {
		g.cancel()
	}
}

type giveUpKey struct{}

type giveUp struct {
	wanted <-chan struct{}
	cancel context.CancelFunc
}

// WithGiveUp is context.WithCancel for one call of a Router. Once wanted is closed, the call cancels the context in its next pause
// between two attempts. It then fails definitely, whereas a cancellation during an attempt leaves the outcome of a write unknown.
func WithGiveUp(ctx context.Context, wanted <-chan struct{}) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	return context.WithValue(ctx, giveUpKey{}, giveUp{wanted, cancel}), cancel
}

// Learn puts routes into the cache, for example those that came with another response.
func (r *Router) Learn(routes []Route) {
	for _, rt := range routes {
		r.cache.insert(rt.Desc, rt.Leader, 0)
	}
}

// cached returns the entry that req is routed by, or nil.
func (r *Router) cached(req *request) *entry {
	switch {
	case !req.clip:
		return r.cache.at(req.call.op.Key)
	case req.reverse:
		return r.cache.below(req.hi)
	}
	return r.cache.at(req.lo)
}

// route finds the shard of req and, where req asks for it, cuts the range to it. ErrCrossShard is returned only after the
// Directory has been asked: a cached descriptor may be older than a merge.
func (r *Router) route(ctx context.Context, req *request) error {
	e := r.cached(req)
	if e == nil || req.lookup {
		found, err := r.find(ctx, req, e)
		switch {
		case err == nil:
			e = found
		case e == nil:
			return err
		default:
			// What we know may still be right, and the data path must not depend on the control plane (L3).
			r.log.Debug("shard lookup failed; using the cached route", "shard", e.desc.Shard.String(), "err", err)
		}
	}
	req.lookup, req.entry = false, e
	op := &req.call.op
	if req.clip && req.unsure != nil {
		// All copies of a DeleteRange must cover the same keys, whatever has become of their shard.
		step := wire.Sub{Code: wire.OpDeleteRange, Key: op.Key, Value: op.Value}
		req.clip, req.hi, op.Code, op.Value = false, op.Value, wire.OpBatch, step.Append(nil)
	}
	switch {
	case r.cfg.CrossShard && (op.Code == wire.OpBatch || op.Code == wire.OpTransact) && op.Key[0] == base.SpaceUser:
		spread(req) // if the shard has grown, its leader says so
		if op.SharesVersion && chooseCoordinator(op) {
			return r.route(ctx, req)
		}
		return nil
	case (op.Code == wire.OpPrepare || op.Code == wire.OpClaim || op.Code == wire.OpFenced) && outside(op, e.desc) != nil:
		return errStaleDivision
	case req.clip && req.exact && (!bytes.Equal(req.lo, e.desc.Start) || !bytes.Equal(req.hi, e.desc.End)):
		return errStaleDivision
	}
	if req.clip {
		op.Key, op.Value = req.lo, req.hi
		if bytes.Compare(op.Key, e.desc.Start) < 0 {
			op.Key = e.desc.Start
		}
		if bytes.Compare(op.Value, e.desc.End) > 0 {
			op.Value = e.desc.End
		}
		return nil
	}
	for out := outside(op, e.desc); out != nil; out = outside(op, e.desc) {
		found, err := r.find(ctx, req, e)
		if err != nil {
			return err
		}
		if found == e {
			// Not where the shard ends: the caller of a node may have no right to know.
			return fmt.Errorf("%.64q is not in %s: %w", shownKey(out), e.desc.Shard, ErrCrossShard)
		}
		e, req.entry = found, found
	}
	return nil
}

// find asks the Directory, one query at a time: of many operations that miss, the first brings the response for most.
// bad is the entry that is missing something, or nil.
func (r *Router) find(ctx context.Context, req *request, bad *entry) (*entry, error) {
	key := req.call.op.Key
	if req.clip {
		key = req.lo
		if req.reverse {
			key = req.hi
		}
	}
	ctx, cancel := context.WithDeadline(ctx, req.deadline)
	defer cancel()
	// On a node the Directory answers queries for user keys by reading system keys, through this same Router: the two
	// must not wait for each other.
	asking := r.asking[0]
	if isSystem(key, req.clip && req.reverse) {
		asking = r.asking[1]
	}
	select {
	case asking <- struct{}{}:
		defer func() { <-asking }()
	case <-ctx.Done():
		return nil, fmt.Errorf("look up a shard: %w: %w", ctx.Err(), ErrNotSent)
	}
	if e := r.cached(req); e != nil && e != bad {
		return e, nil // somebody else has repaired it
	}
	if err := r.ask(ctx, key, req.clip && req.reverse, req.attempts+req.failures >= distrustAfter); err != nil {
		return nil, fmt.Errorf("look up a shard: %w: %w", err, ErrNotSent)
	}
	if e := r.cached(req); e != nil {
		return e, nil
	}
	return nil, fmt.Errorf("look up a shard: the directory has no shard for this key: %w", ErrNotSent)
}

// distrustAfter is the number of failed attempts after which the Directory overrules cached routes with newer epochs. A cluster
// that is built again with its certificates keeps its id, but its epochs start over. If the Directory is only behind, the
// shard's response brings the newer route back.
const distrustAfter = 6

// ask puts one query to the Directory and takes its response into the cache. With overrule set, the response also replaces
// routes that are not older.
func (r *Router) ask(ctx context.Context, key []byte, reverse, overrule bool) error {
	ctx, cancel := context.WithTimeout(ctx, r.cfg.LookupTimeout)
	defer cancel()
	r.metrics.lookups.Inc()
	routes, err := r.lookup(ctx, key, reverse)
	for _, rt := range routes {
		if overrule {
			r.cache.dropConflicting(rt.Desc)
		}
		r.cache.insert(rt.Desc, rt.Leader, 0)
	}
	return err
}

// isSystem reports whether key, or the largest key below it, lies in the system space.
func isSystem(key []byte, below bool) bool {
	if below {
		return string(key) > string(base.SystemStart())
	}
	return string(key) >= string(base.SystemStart())
}

// label names an outcome for the retry metric.
func label(resp *wire.Response, err error) string {
	if err != nil {
		return "transport"
	}
	return resp.Code.String()
}
