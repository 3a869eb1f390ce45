package keyspace

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/rows"
)

// A serializable read takes the same steps as a linearizable one, but asks no other node. It takes the head and the log from the local
// replica, which passes through the states of its shard in order. Package tail admits the replicas of other shards only if they fit that
// head (K9). The result is thus the state at the revision of the local head.
//
// Whenever the replicas cannot serve a read, the read starts again as a linearizable one. That read also decides whether the keyspace
// is gone, inactive or damaged.

// quorumTimeout is how long a node waits for a quorum before it responds with what it knows itself.
const quorumTimeout = time.Second

// seen is the newest state of a keyspace that this node may have shown to a client. A member of etcd responds only once it has
// applied a write, so its clients find their writes in its serializable reads. Here the local replica may still lack them.
type seen struct{ revision, compacted, users atomic.Int64 }

func raise(n *atomic.Int64, to int64) {
	for old := n.Load(); old < to && !n.CompareAndSwap(old, to); {
		old = n.Load()
	}
}

// isAheadOf reports whether a client may have seen a later state than that of a head. Before the first compaction, the head has -1.
func (s *seen) isAheadOf(h *rows.Head) bool {
	return s.revision.Load() > h.Revision || s.compacted.Load() > max(h.Compacted, 0)
}

// noteHead remembers a head that has been read.
func (k *Keyspace) noteHead(h *rows.Head) {
	k.tail.NoteHead(h, nil)
	raise(&k.seen.revision, h.Revision)
	raise(&k.seen.compacted, h.Compacted)
	raise(&k.seen.users, int64(h.Users.Version))
	k.mu.Lock()
	defer k.mu.Unlock()
	k.mu.lastHead = *h
}

// watchHeader returns the header of a response to a watch.
func (k *Keyspace) watchHeader(revision int64, term uint64) *etcdpb.ResponseHeader {
	raise(&k.seen.revision, revision)
	return k.header(revision, term)
}

// isSerializable reports whether a transaction has operations, and all of them are serializable ranges.
func isSerializable(t *etcdpb.TxnRequest) bool {
	for op := range reads.Branches(t) {
		if !op.GetRequestRange().GetSerializable() {
			return false
		}
	}
	return len(t.Success)+len(t.Failure) > 0
}

// withReader is with for a read, which must use the context that it is given. It tries the local replica first if the read is
// serializable.
func withReader[T any](ctx context.Context, s *Service, name string, serializable bool,
	use func(context.Context, *Keyspace) (T, error)) (T, error) {
	if serializable {
		if local, k := s.localReader(ctx, name); k != nil {
			result, err := use(local, k)
			// The client may know a revision from another node that the replica has not reached yet.
			if !errors.Is(err, rows.ErrNotLocal) && !errors.Is(err, etcdpb.ErrFutureRev) && !rows.IsDamage(err) {
				err = toStatus(ctx, err)
				k.figures.countRefusal(err)
				return result, err
			}
		}
	}
	return with(ctx, s, name, func(k *Keyspace) (T, error) { return use(ctx, k) })
}

// localReader returns a keyspace, and a context that reads it from the local replica. The keyspace is nil if the read should be
// linearizable.
func (s *Service) localReader(ctx context.Context, name string) (context.Context, *Keyspace) {
	k := s.lookUp(name)
	if k == nil && s.lacksQuorum(ctx, name) {
		k = s.openFromReplicas(ctx, name)
	}
	if k == nil {
		return nil, nil
	}
	local, h := k.atLocalReplica(ctx)
	if h == nil {
		return nil, nil
	}
	// Without a quorum, the replica cannot catch up, and its state is the best that there is.
	if k.seen.isAheadOf(h) && (k.localLeader() != 0 || !s.lacksQuorum(ctx, name)) {
		return nil, nil
	}
	return local, k
}

// atLocalReplica returns a context that reads from the local replicas, and their head. The head is nil if none of them can serve it.
func (k *Keyspace) atLocalReplica(ctx context.Context) (context.Context, *rows.Head) {
	replica := k.service.cfg.Replica(k.rows.HeadKey())
	if replica == nil {
		return nil, nil
	}
	local := rows.WithReplica(ctx, replica)
	h, err := k.head(local)
	if err != nil {
		return nil, nil
	}
	replica.Head = h
	return local, h
}

// lacksQuorum reports whether a linearizable read of a keyspace's head gets no response in time.
func (s *Service) lacksQuorum(ctx context.Context, name string) bool {
	_, responded, _ := s.quickStatus(ctx, name) // the caller's own read meets any other error again
	return !responded
}

// quickStatus is Status with quorumTimeout. responded is false if it has failed for lack of a quorum.
func (s *Service) quickStatus(ctx context.Context, name string) (info catalog.Info, responded bool, err error) {
	short, cancel := context.WithTimeout(ctx, quorumTimeout)
	defer cancel()
	info, err = s.Status(short, name)
	code := status.Code(err)
	responded = code != codes.Unavailable && code != codes.DeadlineExceeded || ctx.Err() != nil || s.ctx.Err() != nil
	return info, responded, err
}

// activeHeadAtReplica reads a head from the replica of the context. It fails with rows.ErrNotLocal unless the keyspace is active.
func (s *Service) activeHeadAtReplica(ctx context.Context, r rows.Tables) (*rows.Head, error) {
	h, err := r.ReadHead(ctx)
	if err != nil || h.State != rows.Active || s.catalog.SuspectsRecovery(&h) {
		return nil, rows.ErrNotLocal
	}
	return &h, nil
}

// headAtReplica reads the head from the replica of the context. It never closes k, because the replica may be older than k.
func (k *Keyspace) headAtReplica(ctx context.Context) (*rows.Head, error) {
	h, err := k.service.activeHeadAtReplica(ctx, k.rows)
	if err != nil || h.Birth != k.birth || k.ctx.Err() != nil {
		return nil, rows.ErrNotLocal
	}
	k.tail.NoteLocalHead(h)
	return h, nil
}

// openFromReplicas opens a keyspace without a quorum, if the local replicas have its catalog row and its head. It returns nil
// otherwise. If those rows are outdated, the first linearizable read of the head closes the keyspace again.
func (s *Service) openFromReplicas(ctx context.Context, name string) *Keyspace {
	if k := s.lookUp(name); k != nil {
		return k
	}
	replica := s.cfg.Replica(catalog.Key(name))
	if replica == nil {
		return nil
	}
	c, listed, err := s.catalog.ReadRow(rows.WithReplica(ctx, replica), name)
	if err != nil || !listed {
		return nil
	}
	r := rows.New(s.cfg.Router, name, c.Id)
	replica = s.cfg.Replica(r.HeadKey())
	if replica == nil {
		return nil
	}
	h, err := s.activeHeadAtReplica(rows.WithReplica(ctx, replica), r)
	if err != nil {
		return nil
	}
	return s.add(name, r, *h)
}
