package sequencer

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/internal/watch"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
)

// Node holds what the sequencers of all keyspaces of a node share.
type Node struct {
	ID base.StoreID
	// MaxLeases bounds the leases of a keyspace, which take about 100 bytes each in memory.
	MaxLeases int
	// UserShares keeps a part of each keyspace's quota and leases for its smaller users. See tenants.go.
	UserShares bool
	Current    *Cache
	Tails      *tail.Memory
	// NoRecoverySince reports, without blocking, whether a head is known to be newer than the last recovery of lost quorums.
	NoRecoverySince func(*rows.Head) bool
	// Go starts a goroutine that the node joins. It returns false and does nothing if the node is stopping.
	Go     func(func()) bool
	Clock  clock.Clock
	Logger *slog.Logger

	serials atomic.Uint64
}

// Cache holds current rows.
type Cache = budget.Cache[currentID, rows.Meta]

// NewCache returns a cache of so many bytes.
func NewCache(bytes int) *Cache { return budget.NewCache[currentID, rows.Meta](bytes) }

// Leadership is what a local replica knows about the leader of its shard.
type Leadership struct {
	Shard  base.ShardID
	Epoch  base.Epoch
	Leader base.StoreID // 0: none is known
	Term   uint64
}

// Host runs the sequencers of one keyspace on one node, a term at a time. All its exported fields are required, and never change. It is
// safe for concurrent use.
type Host struct {
	*Node
	Name string
	// Open ends when the keyspace is closed.
	Open context.Context
	// Keys reads the committed rows. Tail is their source.
	reads.Keys
	Tail *tail.Reader
	Feed *watch.Feed
	// Head returns the result of a linearizable read of the head, and Header the header of a response.
	Head   func(context.Context) (*rows.Head, error)
	Header func(revision int64, term uint64) *etcdpb.ResponseHeader

	// Leaders describes the local replicas that overlap a span of routing keys, in key order. It must be quick.
	Leaders func(wire.Span) []Leadership
	// Forward sends a request to the host on another node.
	Forward func(context.Context, base.StoreID, pb.SequencerCall_Kind, proto.Message) (proto.Message, error)

	Scope users.Scope
	// UsersSince returns the users with at least a version, and KeepUsers caches a committed version.
	UsersSince func(ctx context.Context, version uint64) (*users.Table, error)
	KeepUsers  func(*users.Table)
	// Identify returns the user that a caller is under a head, or nil if the users do not apply.
	Identify func(context.Context, rows.Users, *pb.KeyspaceCaller) (*users.User, error)

	mu struct {
		sync.Mutex
		sequencer *sequencer   // nil unless this node runs one
		handovers [2]*handover // of the last two terms that this node has tried to begin, the later one first
		figures   Figures
	}
}

// Figures are the metrics of a Host.
type Figures struct {
	Groups, Terms int64
	// Backlog is the size of the tail, and BacklogWait for how long none of it has been indexed.
	Backlog     int64
	BacklogWait time.Duration
	// The other fields are valid only if Running is set, which means that a sequencer has taken over.
	Running                        bool
	Revision, Bytes, Quota, Leases int64
}

// Figures returns the present metrics.
func (k *Host) Figures() Figures {
	k.mu.Lock()
	f, s := k.mu.figures, k.mu.sequencer
	k.mu.Unlock()
	if s != nil {
		f.Running = s.leases.isLoaded()
		f.Leases = int64(s.leases.count())
		if x := s.log.shown.Load(); x != nil {
			f.Backlog, f.BacklogWait = x.Backlog()
		}
	}
	return f
}

// show puts a stored head into the metrics, and counts it as so many groups and terms.
func (k *Host) show(h *rows.Head, groups, terms int64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	old := k.mu.figures
	k.mu.figures = Figures{Groups: old.Groups + groups, Terms: old.Terms + terms, Revision: h.Revision, Bytes: h.Bytes, Quota: h.Quota}
}

// leadership returns what the local replica of the head knows. It is zero if there is no such replica.
func (k *Host) leadership() Leadership {
	if local := k.Leaders(wire.SpanOf(k.Rows.HeadKey())); len(local) > 0 {
		return local[0]
	}
	return Leadership{}
}

// Leads reports whether this node should run the sequencer. Only its own store decides that, because two nodes that went by hints
// could depose each other for ever.
func (k *Host) Leads() bool { return k.leadership().Leader == k.ID }

// Start starts a sequencer if this node leads and runs none.
func (k *Host) Start() { k.localSequencer() }

// localSequencer returns the sequencer that this node runs, and starts one if the node leads. It returns nil otherwise.
func (k *Host) localSequencer() *sequencer {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.mu.sequencer == nil && k.Open.Err() == nil && k.Leads() {
		s := &sequencer{host: k, serial: k.serials.Add(1), wake: make(chan struct{}, 1), done: make(chan struct{})}
		s.leases.clock = runningClock{source: k.Clock, due: rows.Never}
		if k.Go(s.run) {
			k.mu.sequencer = s
		}
	}
	return k.mu.sequencer
}

func (k *Host) running() *sequencer {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.mu.sequencer
}

// ShardsMayHaveChanged makes the sequencer check who leads, and whether the keyspace is split.
func (k *Host) ShardsMayHaveChanged() {
	if s := k.running(); s != nil {
		s.log.shardsKnown.Store(false)
		ctxutil.Poke(s.wake)
	}
}

// AwaitDeposed waits until a sequencer whose leadership has moved away has finished its batches, or until ctx ends.
func (k *Host) AwaitDeposed(ctx context.Context) {
	if s := k.running(); s != nil && !k.Leads() {
		ctxutil.Await(ctx, s.done)
	}
}

// Submit hands a request to the local sequencer, or finishes it with an error. It does not block.
func (k *Host) Submit(r *Request) {
	if m, ok := r.Message.(*pb.LeaseSilencesRequest); ok { // it is for a sequencer that has been deposed
		if !k.Go(func() { r.Finish(k.awaitSilences(m.Term), nil) }) {
			r.Finish(nil, ErrNotSequencer)
		}
		return
	}
	s := k.localSequencer()
	if s == nil {
		r.Finish(nil, ErrNotSequencer)
		return
	}
	if r.Timeout > 0 {
		r.deadline = s.now() + r.Timeout
	}
	switch m := r.Message.(type) {
	case *pb.FollowRequest:
		if !k.Go(func() { r.Finish(k.Feed.Await(m.After), nil) }) {
			r.Finish(nil, ErrNotSequencer)
		}
	case *etcdpb.LeaseKeepAliveRequest:
		s.submitRenewal(r)
	case *pb.HistoryHold:
		r.Finish(m, s.setHold(m, r.Owner, r.Timeout))
	default:
		s.enqueue(r)
	}
}
