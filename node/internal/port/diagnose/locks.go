package diagnose

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/kv/txn"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/apply"
)

// lockedStore is the part of shard.Store that Locks uses.
type lockedStore interface {
	Contended() (out []shard.ShardParticipants)
	Leader(id base.ShardID) (leader base.StoreID, term uint64, ok bool)
}

// Locks lists the locks of transactions for `shardctl locks`. Locks remain when a quorum is lost, so listing them needs no meta
// shard and wakes no replica. The list never has values, nor the session of a batch or the owner of a claim, because a reader
// could use these to act for the client.
type Locks struct {
	Store   lockedStore
	Batches *txn.Coordinator
	Peers   *cluster.Peers
	Clock   clock.Clock
}

const (
	defaultListedLocks = 100
	maxListedLocks     = 1000
	maxLockListBytes   = 1 << 20
	keysPerLock        = 4
	// lockListTimeout is how long a node that hangs delays the list.
	lockListTimeout = 2 * time.Second
)

// OfCluster asks all nodes in parallel, and merges their lists.
func (ls *Locks) OfCluster(ctx context.Context, req *pb.ListLocksRequest) *pb.ListLocksResponse {
	limit := lockListTimeout
	if end, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(end)/2)
	}
	ctx, cancel := context.WithTimeout(caller.Forward(ctx), limit)
	defer cancel()
	peers := ls.Peers.Others()
	ids := slices.Sorted(maps.Keys(peers))
	responses, errs := make([]*pb.ListLocksResponse, len(ids)), make([]error, len(ids))
	var wg sync.WaitGroup
	for i, id := range ids {
		wg.Go(func() {
			responses[i], errs[i] = pb.NewAdminServiceClient(ls.Peers.To(cluster.NodeAddr{ID: id, Addr: peers[id]})).ListLocks(ctx,
				&pb.ListLocksRequest{ShardId: req.ShardId, Key: req.Key, Limit: req.Limit, Local: true})
		})
	}
	resp := ls.OfNode(req)
	wg.Wait()
	for i, a := range responses {
		if errs[i] != nil {
			resp.UnreachableNodes = append(resp.UnreachableNodes, uint64(ids[i]))
		}
		resp.Locks, resp.Truncated = append(resp.Locks, a.GetLocks()...), resp.Truncated || a.GetTruncated()
	}
	source := make(map[uint64]uint64) // the one node whose locks are listed for each shard
	for _, l := range resp.Locks {
		if l.Leader || source[l.ShardId] == 0 {
			source[l.ShardId] = l.NodeId
		}
	}
	resp.Locks = slices.DeleteFunc(resp.Locks, func(l *pb.Lock) bool { return l.NodeId != source[l.ShardId] })
	keepOldestLocks(resp, req.Limit)
	return resp
}

// OfNode lists the locks in the shards that this node leads, and in the shards for which it knows no leader.
func (ls *Locks) OfNode(req *pb.ListLocksRequest) *pb.ListLocksResponse {
	resp, now := &pb.ListLocksResponse{}, ls.Clock.Wall()
	for _, s := range ls.Store.Contended() {
		_, _, led := ls.Store.Leader(s.Shard)
		if req.ShardId != 0 && req.ShardId != uint64(s.Shard) || !s.Leads && led {
			continue
		}
		add := func(l *pb.Lock, f *wire.Footprint) {
			l.ShardId, l.NodeId, l.Leader = uint64(s.Shard), uint64(ls.Peers.Self.Store), s.Leads
			if l.Keys, l.MoreKeys = lockedKeys(f, req.Key); len(l.Keys) > 0 {
				resp.Locks = append(resp.Locks, l)
			}
		}
		for _, p := range s.Participants.Locked() {
			// The timestamp of an attempt is in the future if a clock was ahead.
			age := max(clock.ApparentAge(wire.TimeOf(p.ID.Born()), now), ls.Batches.SeenFor(p.ID))
			add(&pb.Lock{
				State: "held", Operation: wire.OpBatch.String(), AgeMs: uint64(age.Milliseconds()),
				BatchId: batchID(p), Coordinator: uint64(p.Coordinator), Client: strings.ToValidUTF8(p.Client, "?"),
			}, &p.Locks)
		}
		for _, w := range s.Waiters {
			add(queuedLock(&w, s.Participants), &w.Keys)
		}
		if len(resp.Locks) > 2*maxListedLocks {
			keepOldestLocks(resp, req.Limit)
		}
	}
	keepOldestLocks(resp, req.Limit)
	return resp
}

// batchID is the half of the id that TxnID.String prints.
func batchID(p *apply.Participant) uint64 { return binary.BigEndian.Uint64(p.ID[8:]) }

func queuedLock(w *shard.LockWaiter, parts *apply.Participants) *pb.Lock {
	l := &pb.Lock{State: "waiting", Operation: w.Op.String(), AgeMs: uint64(max(w.For.Milliseconds(), 0))}
	if w.Op == wire.OpPrepare {
		l.Operation = wire.OpBatch.String()
	}
	if w.Txn != 0 {
		l.Operation, l.TransactionId, l.Client = "lock", w.Txn, strings.ToValidUTF8(w.Client, "?")
	}
	switch {
	case w.Granted && w.Txn != 0:
		l.State, l.BatchId = "locked", w.Txn
	case w.Granted && w.Op == wire.OpClaim:
		l.State = "claimed"
	case w.Granted:
		l.State = "preparing"
	case w.WaitsFor != 0:
		l.BatchId = w.WaitsFor
	default:
		if p := parts.Holder(&w.Keys); p != nil {
			l.BatchId = batchID(p)
		}
	}
	return l
}

// lockedKeys returns the first spans of a footprint, and the number of further spans. If only is given, it considers only the
// spans that contain that user key.
func lockedKeys(f *wire.Footprint, only []byte) (keys []*pb.LockedKeys, more uint32) {
	key := base.UserKey(only)
	for i, spans := range []wire.Spans{f.Writes, f.Reads} {
		exclusive := i == 0
		for _, s := range spans {
			switch {
			case len(only) > 0 && !s.Contains(key), !exclusive && f.Writes.Covers(s):
			case len(keys) == keysPerLock:
				more++
			case bytes.Equal(s.End, wire.SpanOf(s.Start).End):
				keys = append(keys, &pb.LockedKeys{Start: s.Start, Exclusive: exclusive})
			default:
				keys = append(keys, &pb.LockedKeys{Start: s.Start, End: s.End, Exclusive: exclusive})
			}
		}
	}
	return keys, more
}

// keepOldestLocks sorts a list and cuts it to its bounds.
func keepOldestLocks(resp *pb.ListLocksResponse, limit uint32) {
	slices.SortStableFunc(resp.Locks, func(a, b *pb.Lock) int {
		return cmp.Or(cmp.Compare(b.AgeMs, a.AgeMs), cmp.Compare(a.ShardId, b.ShardId))
	})
	most, size := int(min(cmp.Or(limit, defaultListedLocks), maxListedLocks)), 0
	for i, l := range resp.Locks {
		if size += proto.Size(l); i == most || size > maxLockListBytes {
			resp.Locks, resp.Truncated = resp.Locks[:i], true
			return
		}
	}
}
