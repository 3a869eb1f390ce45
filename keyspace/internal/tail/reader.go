package tail

import (
	"context"
	"errors"
	"iter"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// Config holds the dependencies of a Reader. All fields are required.
type Config struct {
	Rows rows.Tables // without a source
	// Replica returns the local replica that has a routing key, or nil. The result belongs to the caller.
	Replica func(key []byte) *rows.Replica
	// Head reads the head linearizably, and passes it to NoteHead.
	Head func(context.Context) (*rows.Head, error)
	// Open ends when the keyspace is closed. It has no scan owner, because all readers wait for the loading of the tail.
	Open context.Context
	// Budget is shared by the readers of all keyspaces. A read whose tail does not fit waits until enough of that is indexed.
	Budget *Budget
}

// Budget bounds the tails that the readers of one node keep. It is safe for concurrent use.
type Budget struct {
	Limit int64
	used  atomic.Int64
}

// share returns the largest size of a tail. One that cannot be indexed takes at most half of what the others leave.
func (b *Budget) share(own int64) int64 { return max(b.Limit-b.used.Load()+own, 2) / 2 }

// Reader is the rows.Source of one keyspace on one node. Its rows are at least as new as every head that it has been told of. It loads
// the tail only when somebody reads, so a node that merely forwards writes pays nothing. It is safe for concurrent use.
type Reader struct {
	cfg Config
	// Serializable reads have a tail of their own, which must never be ahead of the local replica of the head.
	linearizable, serializable shared
}

// keepFor is the age at which a tail is usually indexed. The next reader then trims it. After as long again without one, it is dropped.
const keepFor = 2 * roundDelay

// A read whose tail does not fit looks at the checkpoint every roomPoll, and gives up after roomTimeout.
const roomPoll, roomTimeout = roundDelay / 20, 5 * roundDelay

// shared is the newest state that one kind of readers knows.
type shared struct {
	loading *semaphore.Weighted
	budget  *Budget

	mu       sync.Mutex
	state    state
	drop     *time.Timer
	reserved int64 // for the tail that is being loaded
	charged  int64 // to the budget
}

// reserve sets the memory for the tail that is being loaded, if the budget allows that.
func (s *shared) reserve(bytes int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if bytes > s.budget.share(s.charged) {
		return false
	}
	s.reserved = bytes
	s.chargeLocked()
	return true
}

func (s *shared) chargeLocked() {
	bytes := max(s.state.tail.Bytes(), s.reserved)
	s.budget.used.Add(bytes - s.charged)
	s.charged = bytes
}

// state describes a head. Its tail may be nil, or end before logEnd.
type state struct {
	version          uint64
	revision, logEnd int64
	tail             *Tail
	aged             bool // the tail has not been loaded for keepFor
}

func (s state) loaded() bool {
	return s.logEnd == 0 || (s.tail != nil && s.tail.end >= s.logEnd && !s.aged)
}

// NewReader returns a reader, which needs a head before it can read.
func NewReader(cfg Config) *Reader {
	return &Reader{
		cfg:          cfg,
		linearizable: shared{loading: semaphore.NewWeighted(1), budget: cfg.Budget},
		serializable: shared{loading: semaphore.NewWeighted(1), budget: cfg.Budget},
	}
}

// NoteHead tells the reader of a committed head. The tail is that of the head, or nil if the caller does not have it.
func (r *Reader) NoteHead(h *rows.Head, t *Tail) { r.linearizable.note(h, t) }

// NoteLocalHead tells the serializable readers of a head that the local replica has served.
func (r *Reader) NoteLocalHead(h *rows.Head) { r.serializable.note(h, nil) }

// note takes a head and a tail, unless later ones are known. Either may be nil.
func (s *shared) note(h *rows.Head, t *Tail) {
	s.mu.Lock()
	defer s.mu.Unlock()
	old := s.state.tail
	if h != nil && h.RowVersion > s.state.version {
		s.state = state{h.RowVersion, h.Revision, h.LogEnd, old, s.state.aged}
	}
	switch {
	case s.state.logEnd == 0:
		s.state.tail = nil
	case t == nil, t == old && !s.state.aged, old != nil && t.end < old.end:
	case s.drop == nil:
		s.state.tail = t
		s.drop = time.AfterFunc(keepFor, s.age)
	default:
		s.state.tail = t
		s.state.aged = false
		s.drop.Reset(keepFor)
	}
	s.chargeLocked()
}

func (s *shared) age() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.state.aged {
		s.state.tail = nil
		s.chargeLocked()
		return
	}
	s.state.aged = true
	s.drop.Reset(keepFor)
}

func (s *shared) get() state {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state
}

// extend returns a state whose tail reaches at least as far as the log of a wanted one. Callers take turns, so that each record is
// loaded once.
func (s *shared) extend(ctx context.Context, wanted state, load func(state) (*Tail, error)) (_ state, err error) {
	if err := s.loading.Acquire(ctx, 1); err != nil {
		return wanted, err
	}
	defer s.loading.Release(1)
	newest := s.get()
	if newest.logEnd == 0 {
		return newest, nil
	}
	if newest.tail != wanted.tail && newest.tail != nil && newest.tail.end >= wanted.logEnd {
		return newest, nil
	}
	defer s.reserve(0)
	newest.tail, err = load(newest)
	if err == nil {
		s.note(nil, newest.tail)
	}
	return newest, err
}

// Get implements rows.Source.
func (r *Reader) Get(ctx context.Context, mode router.ReadMode, keys [][]byte) ([]wire.Row, error) {
	return sourceFunc(r.source).Get(ctx, mode, keys)
}

// Scan implements rows.Source.
func (r *Reader) Scan(ctx context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	return sourceFunc(r.source).Scan(ctx, span, o)
}

// source returns the rows for one read.
func (r *Reader) source(ctx context.Context, mode router.ReadMode) (rows.Source, error) {
	var s state
	var err error
	replica := rows.ReplicaOf(ctx)
	if replica != nil {
		s = r.serializable.get()
		if s.logEnd != 0 { // even if the log has not grown, because a later checkpoint admits more replicas
			s, err = r.serializable.extend(ctx, s, func(s state) (*Tail, error) { return r.loadAt(replica, s, &r.serializable) })
		}
		if errors.Is(err, errNoRoom) {
			err = rows.ErrNotLocal
		}
	} else {
		s = r.linearizable.get()
		if !s.loaded() && mode != rows.AnyAge {
			giveUp := time.Now().Add(roomTimeout)
			s, err = r.linearizable.extend(ctx, s, func(s state) (*Tail, error) { return r.loadOnceItFits(ctx, s, giveUp) })
		}
	}
	if err != nil {
		return nil, err
	}
	return (&shards{Config: &r.cfg, tail: s.tail, headVersion: s.version, serializable: replica}).source(), nil
}

func (r *Reader) loadAt(replica *rows.Replica, s state, into *shared) (*Tail, error) {
	return load(rows.WithReplica(r.cfg.Open, replica), r.cfg.Rows, s.tail, s.logEnd, into.reserve)
}

func (r *Reader) loadOnceItFits(ctx context.Context, s state, giveUp time.Time) (*Tail, error) {
	for {
		t, err := r.load(ctx, s)
		if !errors.Is(err, errNoRoom) || time.Now().After(giveUp) {
			return t, err
		}
		if !ctxutil.Sleep(ctx, roomPoll) {
			return nil, ctx.Err()
		}
	}
}

// load loads the tail of a state, from the local replica if that has its head.
func (r *Reader) load(ctx context.Context, s state) (*Tail, error) {
	if replica := r.cfg.Replica(r.cfg.Rows.HeadKey()); replica != nil && replica.Timestamp >= s.version {
		if t, err := r.loadAt(replica, s, &r.linearizable); err == nil {
			return t, nil
		}
	}
	unowned, cancel := context.WithCancel(r.cfg.Open)
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	t, err := load(unowned, r.cfg.Rows, s.tail, s.logEnd, r.linearizable.reserve)
	if rows.IsDamage(err) || errors.Is(err, context.Canceled) {
		if _, err := r.cfg.Head(ctx); err != nil { // the keyspace may have been deleted
			return nil, err
		}
	}
	return t, err
}

// Reaching returns a source for callers that learn of revisions without reading the head. Its rows are at least as new as the result
// of revision.
func (r *Reader) Reaching(revision func() int64) rows.Source {
	return sourceFunc(func(ctx context.Context, mode router.ReadMode) (rows.Source, error) {
		if mode != rows.AnyAge && revision() > r.linearizable.get().revision {
			if _, err := r.cfg.Head(ctx); err != nil {
				return nil, err
			}
		}
		return r.source(ctx, mode)
	})
}

// Ahead returns the source of a sequencer. For each read, proposed returns the version of the last committed head, and the tail with
// the groups in flight. It also returns the stalls to avoid, or nil if the read should wait for its shard.
func (r *Reader) Ahead(proposed func() (headVersion uint64, t *Tail, stalls *Stalls)) rows.Source {
	return sourceFunc(func(context.Context, router.ReadMode) (rows.Source, error) {
		s := &shards{Config: &r.cfg}
		s.headVersion, s.tail, s.stalls = proposed()
		return s.source(), nil
	})
}

// sourceFunc chooses a source for each read.
type sourceFunc func(context.Context, router.ReadMode) (rows.Source, error)

// Get implements rows.Source.
func (f sourceFunc) Get(ctx context.Context, mode router.ReadMode, keys [][]byte) ([]wire.Row, error) {
	s, err := f(ctx, mode)
	if err != nil {
		return nil, err
	}
	return s.Get(ctx, mode, keys)
}

// Scan implements rows.Source.
func (f sourceFunc) Scan(ctx context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	s, err := f(ctx, o.ReadMode)
	if err != nil {
		return failedScan(err)
	}
	return s.Scan(ctx, span, o)
}
