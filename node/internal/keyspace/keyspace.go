package keyspace

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/keyspace/budget"
	"github.com/shardd/shardd/node/internal/keyspace/counts"
	"github.com/shardd/shardd/node/internal/keyspace/export"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
	"github.com/shardd/shardd/node/internal/keyspace/versions"
	"github.com/shardd/shardd/node/internal/keyspace/watch"
)

const (
	// headTimeout bounds one read of the head. It outlasts an election.
	headTimeout = 5 * time.Second
	// readerIdle is how long the goroutine that reads the head waits for further callers. A new one would have to grow its stack.
	readerIdle = 100 * time.Millisecond
)

// Keyspace is an active keyspace that this node has opened. It is closed for good when the keyspace is deleted, restored or
// activated again, so everything that it remembers belongs to one history of revisions.
type Keyspace struct {
	service *Service
	name    string
	birth   uint64
	serial  uint64 // identifies it in the node's caches
	rows    rows.Tables

	ctx   context.Context // ends when the keyspace is closed
	close context.CancelFunc

	memory   *budget.Account
	versions *versions.Reader
	pages    counts.Pages
	feed     *watch.Feed
	exporter *export.Exporter
	users    *knownUsers

	readWanted  chan struct{} // signals a new mu.nextRead
	seen        seen
	figures     figures
	damageNoted atomic.Bool

	mu struct {
		sync.Mutex
		sequencer *sequencer // nil unless this node runs one
		nextRead  *headRead  // the read that new callers wait for; it has not been sent yet
		reading   bool
		lastHead  rows.Head    // the result of the last read that has succeeded
		handovers [2]*handover // of the last two terms that this node has tried to begin, the later one first
	}
}

// headRead is one read of the head, which serves all callers that were waiting before it was sent.
type headRead struct {
	done chan struct{}
	head rows.Head
	err  error
	gets *getRound // the round that further gets may join; guarded by Keyspace.mu
}

// head returns the result of a linearizable read of the head, unless the context names a replica. The caller must not modify it.
func (k *Keyspace) head(ctx context.Context) (*rows.Head, error) {
	if rows.ReplicaOf(ctx) != nil {
		return k.headAtReplica(ctx)
	}
	k.mu.Lock()
	read := k.nextReadLocked()
	k.mu.Unlock()
	return k.awaitHead(ctx, read)
}

// nextReadLocked returns a read of the head that will be sent, but not before k.mu is released.
func (k *Keyspace) nextReadLocked() *headRead {
	if k.mu.nextRead == nil {
		k.mu.nextRead = &headRead{done: make(chan struct{})}
		ctxutil.Poke(k.readWanted)
	}
	if !k.mu.reading {
		k.mu.reading = k.service.tasks.start(k.readHeads)
	}
	return k.mu.nextRead
}

func (k *Keyspace) awaitHead(ctx context.Context, read *headRead) (*rows.Head, error) {
	select {
	case <-read.done:
		return &read.head, read.err
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-k.ctx.Done():
		return nil, k.whyClosed()
	}
}

func (k *Keyspace) readHeads() {
	for {
		ctxutil.SleepOrWake(k.ctx, readerIdle, k.readWanted)
		runtime.Gosched() // the requests that have arrived together should share the read
		k.mu.Lock()
		select {
		case <-k.readWanted: // it has arrived just after the sleep, and is for this read
		default:
		}
		read := k.mu.nextRead
		k.mu.nextRead, k.mu.reading = nil, read != nil
		k.mu.Unlock()
		if read == nil {
			return
		}
		read.head, read.err = k.readHead()
		close(read.done)
		k.pace(read)
	}
}

// readHead reads the head, and closes k if the head is no longer that of the keyspace that was opened.
func (k *Keyspace) readHead() (rows.Head, error) {
	ctx, cancel := context.WithTimeout(k.ctx, headTimeout)
	defer cancel()
	h, err := k.readLeasedHead(ctx)
	if errors.Is(err, rows.ErrNotLocal) {
		h, err = k.service.catalog.ReadHead(ctx, k.rows)
	}
	if errors.Is(err, rows.ErrNoHead) || err == nil && (h.State != rows.Active || h.Birth != k.birth) {
		k.service.forget(k)
	}
	if k.ctx.Err() != nil {
		return h, k.whyClosed()
	}
	if err == nil {
		k.noteHead(&h)
	}
	return h, err
}

// readLeasedHead reads the head under the leader lease of the local replica, or fails with rows.ErrNotLocal. The router would start
// a goroutine for each row.
func (k *Keyspace) readLeasedHead(ctx context.Context) (rows.Head, error) {
	s := k.service
	l := s.leadershipOf(k.rows)
	if l.Leader != s.cfg.Node {
		return rows.Head{}, rows.ErrNotLocal
	}
	leader := &rows.Replica{Shard: l.Shard, Epoch: l.Epoch, Read: func(op *wire.Op, buf []byte) []byte {
		buf, _ = s.cfg.ReadLeased(op, buf, s.cfg.Clock.Boot()) // the lack of a response becomes ErrNotLocal
		return buf
	}}
	return s.catalog.ReadHead(rows.WithReplica(ctx, leader), k.rows)
}

// whyClosed returns the error for a request that meets a closed keyspace.
func (k *Keyspace) whyClosed() error {
	if k.service.ctx.Err() != nil {
		return errStopped
	}
	return errReplaced
}

// leader returns the node that should run the sequencer, as far as this node knows, or 0. It returns this node only if the local
// store says that it leads. A hint is not enough for that, because two nodes with outdated hints would depose each other for ever.
func (k *Keyspace) leader(ctx context.Context) base.StoreID {
	if leader := k.localLeader(); leader != 0 {
		return leader
	}
	if route, err := k.rows.Router.Locate(ctx, k.rows.HeadKey()); err == nil && route.Leader != k.service.cfg.Node {
		return route.Leader
	}
	return 0
}

// localLeader returns the leader of the head's shard as the local replica knows it, or 0.
func (k *Keyspace) localLeader() base.StoreID { return k.service.leadershipOf(k.rows).Leader }

// leads reports whether this node should run the sequencer.
func (k *Keyspace) leads() bool { return k.localLeader() == k.service.cfg.Node }

// header returns the header of a response.
func (k *Keyspace) header(revision int64, term uint64) *etcdpb.ResponseHeader {
	return &etcdpb.ResponseHeader{ClusterId: k.birth, MemberId: uint64(k.service.cfg.Node), Revision: revision, RaftTerm: term}
}

// failed counts the error of a request. The first damage that a request meets is recorded in the catalog.
func (k *Keyspace) failed(err error) {
	s := k.service
	if k.figures.countRefusal(err); !rows.IsDamage(err) || k.damageNoted.Swap(true) {
		return
	}
	s.cfg.Logger.Error("a keyspace is damaged", "keyspace", k.name, "err", err)
	s.tasks.start(func() {
		if found, err := s.catalog.Locate(k.ctx, k.name); err == nil && found.Head.State == rows.Active && found.Head.Birth == k.birth {
			s.catalog.NoteDamage(k.ctx, found.Catalog, true)
		}
	})
}
