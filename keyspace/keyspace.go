package keyspace

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/export"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/internal/sequencer"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/internal/versions"
	"github.com/shardd/shardd/keyspace/internal/watch"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/spool"
)

// headTimeout bounds one read of the head. It outlasts an election.
const headTimeout = 5 * time.Second

// Keyspace is an active keyspace that this node has opened. It is closed for good when the keyspace is deleted, restored or
// activated again, so everything that it remembers belongs to one history of revisions.
type Keyspace struct {
	service *Service
	name    string
	birth   uint64
	rows    rows.Tables // their source is tail

	ctx   context.Context // ends when the keyspace is closed
	close context.CancelFunc

	memory   *budget.Account
	tail     *tail.Reader
	reads    *reads.Reader
	writes   *sequencer.Host
	feed     *watch.Feed
	exporter *export.Exporter
	users    *knownUsers

	seen        seen
	figures     figures
	damageNoted atomic.Bool

	mu struct {
		sync.Mutex
		lastHead rows.Head // the result of the last read that has succeeded
	}
}

// newKeyspace joins the parts of a keyspace that was active when its head was read.
func (s *Service) newKeyspace(name string, stored rows.Tables, h *rows.Head) *Keyspace {
	k := &Keyspace{service: s, name: name, birth: h.Birth, memory: s.memory.NewAccount(), users: s.newKnownUsers()}
	k.ctx, k.close = context.WithCancel(s.ctx)
	k.tail = tail.NewReader(tail.Config{Rows: stored, Replica: s.cfg.Replica, Head: k.head, Open: k.ctx, Budget: &s.tails})
	k.rows = stored.From(k.tail)
	k.noteHead(h)

	serial := s.serials.Add(1) // identifies the keyspace in the node's caches
	keys := reads.Keys{Rows: k.rows, Versions: versions.NewReader(k.rows, s.versions, serial, s.cfg.Scans), Memory: k.memory}
	files := spool.Space{Create: s.cfg.NewScratchFile, Account: k.memory, MaxMessageBytes: s.cfg.MaxResponseBytes}
	k.reads = reads.New(reads.Config{
		Keys: keys, Counts: s.indexes, Serial: serial, CountBytes: s.cfg.CacheBytes / 8, Spool: files,
		ReadHead: k.readHead, HeadAtReplica: k.headAtReplica, Header: k.header, Permit: k.permitRead, HeadAndUsers: k.headAndUsers,
		Hold: k.holdHistory, Open: k.ctx, WhyClosed: k.whyClosed, Go: s.tasks.start,
	})
	watched := stored.From(k.tail.Reaching(func() int64 {
		revision, _ := k.feed.Position()
		return revision
	}))
	k.feed = watch.NewFeed(h, watch.Config{
		Node: s.cfg.Node, Rows: watched, Versions: versions.NewReader(watched, s.versions, serial, s.cfg.Scans),
		Head: k.head, Header: k.watchHeader, Sequencer: remoteSequencer{k},
		Open: k.ctx, WhyClosed: k.whyClosed, Go: s.tasks.start, Clock: s.cfg.Clock, Spool: files, Denial: k.watchDenial,
		Memory: k.memory, Watchers: s.watchers, RecentBytes: func() int { return s.cfg.CacheBytes / int(max(s.opened.Load(), 1)) },
		Pages: s.pages, Serial: serial, Scans: withScanOwner(k.ctx, name),
	})
	k.writes = &sequencer.Host{
		Node: s.writers, Name: name, Open: k.ctx, Keys: keys, Tail: k.tail, Feed: k.feed, Head: k.head, Header: k.header,
		Leaders: s.cfg.Leaders, Forward: k.forward, Scope: k.scope(), UsersSince: k.usersSince, KeepUsers: k.users.keep, Identify: k.identify,
	}
	k.exporter = export.New(export.Config{
		Rows: k.rows, Versions: keys.Versions, Head: k.head, Header: k.header, Memory: k.memory, Limit: &s.exports, NewScratchFile: s.cfg.NewExportFile,
	})
	return k
}

func (k *Keyspace) head(ctx context.Context) (*rows.Head, error) { return k.reads.Head(ctx) }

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
	leader := s.cfg.Replica(k.rows.HeadKey())
	if leader == nil {
		return rows.Head{}, rows.ErrNotLocal
	}
	leader.Read = func(op *wire.Op, buf []byte) []byte {
		buf, _ = s.cfg.ReadLeased(op, buf, s.cfg.Clock.Boot()) // the lack of a response becomes ErrNotLocal
		return buf
	}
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
