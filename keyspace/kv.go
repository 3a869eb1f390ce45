package keyspace

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/internal/watch"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
	"github.com/shardd/shardd/router"
)

// The methods in this file serve the RPCs of the same names for the named keyspace. They may keep a request, and a response may
// share memory with the caches, so the caller must modify neither.

// withScanOwner returns the context for a client's range reads, which use their owner's share of the CPU. The sequencer, the leases
// and the purge read in other contexts, and so never wait for clients.
func withScanOwner(ctx context.Context, name string) context.Context {
	if scanqueue.AsksLowPriority(ctx) {
		ctx = router.WithLowPriority(ctx)
	}
	if owner := budget.OwnerOf(ctx); owner != "" {
		name += "/" + owner
	}
	return router.WithScanOwner(ctx, base.KeyspaceRoot+name)
}

// Range reads keys. A large response is in out.
func (s *Service) Range(ctx context.Context, name string, r *etcdpb.RangeRequest, out *Output) (*etcdpb.RangeResponse, error) {
	if err := reads.ValidateRange(r); err != nil {
		return nil, err
	}
	if len(r.RangeEnd) == 0 {
		s.cfg.Scans.NoteGet()
	} else {
		ctx = withScanOwner(ctx, name)
	}
	return withReader(ctx, s, name, r.Serializable, func(ctx context.Context, k *Keyspace) (*etcdpb.RangeResponse, error) {
		return k.reads.Range(ctx, r, out)
	})
}

// RangeStream reads keys at one revision, and sends them in parts. Only the last part has a header and a count.
func (s *Service) RangeStream(ctx context.Context, name string, r *etcdpb.RangeRequest, send func(*etcdpb.RangeResponse) error) error {
	if err := reads.ValidateStream(r); err != nil {
		return err
	}
	ctx = withScanOwner(ctx, name)
	var memory budget.Reservation
	defer memory.Release()
	var header *etcdpb.ResponseHeader
	var total, sent int64
	page := &etcdpb.RangeRequest{Key: r.Key, RangeEnd: r.RangeEnd, Revision: r.Revision, KeysOnly: r.KeysOnly, CountOnly: r.CountOnly}
	for pageKeys := int64(16); ; {
		if page.Limit = pageKeys; r.Limit > 0 {
			page.Limit = min(pageKeys, r.Limit-sent)
		}
		resp, err := withReader(ctx, s, name, r.Serializable, func(ctx context.Context, k *Keyspace) (*etcdpb.RangeResponse, error) {
			return k.reads.ReadPart(ctx, page, &memory)
		})
		if err != nil {
			return err
		}
		if header == nil {
			header, total = resp.Header, resp.Count
		}
		if sent += int64(len(resp.Kvs)); !resp.More || sent == r.Limit {
			return send(&etcdpb.RangeResponse{Header: header, Kvs: resp.Kvs, More: resp.More, Count: total})
		}
		if err := send(&etcdpb.RangeResponse{Kvs: resp.Kvs}); err != nil {
			return err
		}
		page.Key, page.Revision = slices.Concat(resp.Kvs[len(resp.Kvs)-1].Key, []byte{0}), reads.RevisionRead(page, resp)
		pageKeys = max(1, min(4*page.Limit, page.Limit*base.KeyspaceDefaultRequestBytes/int64(proto.Size(resp))))
	}
}

// Txn runs a transaction. Any node serves one that has no writes. A large response is in out.
func (s *Service) Txn(ctx context.Context, name string, t *etcdpb.TxnRequest, out *Output) (*etcdpb.TxnResponse, error) {
	if err := s.admitTxn(ctx, name, t); err != nil {
		return nil, err
	}
	if reads.Writes(t) {
		return s.writeAnySize(ctx, name, t, out, (*reads.Reader).FillTxn)
	}
	ctx = withScanOwner(ctx, name)
	return withReader(ctx, s, name, isSerializable(t), func(ctx context.Context, k *Keyspace) (*etcdpb.TxnResponse, error) {
		return k.reads.Txn(ctx, t, out)
	})
}

// SmallTxn runs a transaction that returns few keys. Its response is still in a file if it had to sort many keys to find them.
func (s *Service) SmallTxn(ctx context.Context, name string, t *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	var out Output
	defer out.Release()
	resp, err := s.Txn(ctx, name, t, &out)
	if err != nil || out.Spooled == nil {
		return resp, err
	}
	resp = &etcdpb.TxnResponse{}
	err = out.Spooled.Decode(resp)
	return resp, toStatus(ctx, err)
}

// Put writes a key.
func (s *Service) Put(ctx context.Context, name string, p *etcdpb.PutRequest) (*etcdpb.PutResponse, error) {
	if err := reads.ValidatePut(p); err != nil {
		return nil, err
	}
	t := &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestPut{RequestPut: p}}}}
	txn, err := sequence[*etcdpb.TxnResponse](ctx, s, name, pb.SequencerCall_KIND_TXN, t)
	if err != nil {
		return nil, err
	}
	resp := txn.Responses[0].GetResponsePut()
	resp.Header = txn.Header
	return resp, nil
}

// DeleteRange deletes keys in one revision. A large response is in out.
func (s *Service) DeleteRange(ctx context.Context, name string, d *etcdpb.DeleteRangeRequest, out *Output) (
	*etcdpb.DeleteRangeResponse, error) {
	t := &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: d}}}}
	if err := s.admitTxn(ctx, name, t); err != nil {
		return nil, err
	}
	txn, err := s.writeAnySize(ctx, name, t, out, (*reads.Reader).FillDeletion)
	if err != nil || txn == nil {
		return nil, err
	}
	return reads.OnlyDeletion(txn), nil
}

// purgePoll is how often a physical compaction looks whether the purge has ended.
const purgePoll = 20 * time.Millisecond

// Compact discards the history below a revision. A physical compaction returns once the rows are deleted.
func (s *Service) Compact(ctx context.Context, name string, c *etcdpb.CompactionRequest) (*etcdpb.CompactionResponse, error) {
	resp, err := sequence[*etcdpb.CompactionResponse](ctx, s, name, pb.SequencerCall_KIND_COMPACT, c)
	if err != nil || !c.Physical {
		return resp, err
	}
	resp, err = with(ctx, s, name, func(k *Keyspace) (*etcdpb.CompactionResponse, error) {
		for {
			h, err := k.head(ctx)
			if err != nil {
				return nil, err
			}
			if h.Pruned.Rev > c.Revision && h.Purged.Rev >= c.Revision {
				return resp, tail.AwaitIndexed(ctx, k.rows.From(nil), h, purgePoll)
			}
			ctxutil.Sleep(ctx, purgePoll)
		}
	})
	// The compaction has happened, so the error must not be one that says the opposite.
	if errors.Is(err, etcdpb.ErrNoLeader) || errors.Is(err, errTooManyRequests) {
		return nil, etcdpb.ErrTimeout
	}
	return resp, err
}

// LeaseGrant creates a lease.
func (s *Service) LeaseGrant(ctx context.Context, name string, r *etcdpb.LeaseGrantRequest) (*etcdpb.LeaseGrantResponse, error) {
	if r.TTL > rows.MaxLeaseTTL {
		return nil, etcdpb.ErrLeaseTTLTooLarge
	}
	return sequence[*etcdpb.LeaseGrantResponse](ctx, s, name, pb.SequencerCall_KIND_GRANT, r)
}

// LeaseRevoke deletes a lease and its keys.
func (s *Service) LeaseRevoke(ctx context.Context, name string, r *etcdpb.LeaseRevokeRequest) (*etcdpb.LeaseRevokeResponse, error) {
	return sequence[*etcdpb.LeaseRevokeResponse](ctx, s, name, pb.SequencerCall_KIND_REVOKE, r)
}

// LeaseRenew gives a lease its full TTL again. The TTL in the response is 0 if the lease has ended.
func (s *Service) LeaseRenew(ctx context.Context, name string, r *etcdpb.LeaseKeepAliveRequest) (*etcdpb.LeaseKeepAliveResponse, error) {
	return sequence[*etcdpb.LeaseKeepAliveResponse](ctx, s, name, pb.SequencerCall_KIND_RENEW, r)
}

// LeaseTimeToLive describes a lease. The TTL in the response is -1 if the lease has ended.
func (s *Service) LeaseTimeToLive(ctx context.Context, name string, r *etcdpb.LeaseTimeToLiveRequest) (
	*etcdpb.LeaseTimeToLiveResponse, error) {
	return sequence[*etcdpb.LeaseTimeToLiveResponse](ctx, s, name, pb.SequencerCall_KIND_TIME_TO_LIVE, r)
}

// LeaseLeases lists the leases.
func (s *Service) LeaseLeases(ctx context.Context, name string, r *etcdpb.LeaseLeasesRequest) (*etcdpb.LeaseLeasesResponse, error) {
	if users.CallerOf(ctx) != nil {
		_, err := with(ctx, s, name, func(k *Keyspace) (struct{}, error) { return struct{}{}, k.permitAllLeases(ctx) })
		if err != nil {
			return nil, err
		}
	}
	return sequence[*etcdpb.LeaseLeasesResponse](ctx, s, name, pb.SequencerCall_KIND_LEASES, r)
}

// Configure changes the limits of an active keyspace, and returns all its limits.
func (s *Service) Configure(ctx context.Context, name string, limits *pb.KeyspaceLimits) (*pb.KeyspaceLimits, error) {
	return sequence[*pb.KeyspaceLimits](ctx, s, name, pb.SequencerCall_KIND_CONFIGURE, limits)
}

// Status describes an active keyspace. Its errors are those of etcd.
func (s *Service) Status(ctx context.Context, name string) (catalog.Info, error) {
	return with(ctx, s, name, func(k *Keyspace) (catalog.Info, error) {
		h, err := k.head(ctx)
		if err != nil {
			return catalog.Info{}, err
		}
		return catalog.NewInfo(name, k.rows, h), nil
	})
}

// Snapshot writes the keyspace as a snapshot file of etcd, and first tells begin the size of that file. admin says that the
// caller may manage the users without being one of them.
func (s *Service) Snapshot(ctx context.Context, name string, admin bool, begin func(size int64) io.Writer) error {
	var h *rows.Head
	var t *users.Table
	k, err := with(ctx, s, name, func(k *Keyspace) (_ *Keyspace, err error) {
		h, t, err = k.usersForSnapshot(ctx, admin)
		return k, err
	})
	if err != nil {
		return err
	}
	return toStatus(ctx, k.exporter.Snapshot(withScanOwner(ctx, name), h, t.Stored(), begin))
}

// HashKV returns the hash that etcd returns for the same history and the same compacted revision.
func (s *Service) HashKV(ctx context.Context, name string, r *etcdpb.HashKVRequest) (*etcdpb.HashKVResponse, error) {
	ctx = withScanOwner(ctx, name)
	return with(ctx, s, name, func(k *Keyspace) (*etcdpb.HashKVResponse, error) {
		if _, _, err := k.permittedUsers(ctx, r); err != nil {
			return nil, err
		}
		return k.exporter.HashKV(ctx, r)
	})
}

// Watch serves a stream of etcd's Watch RPC until it fails or ctx ends. The watches go on after requests is closed.
func (s *Service) Watch(ctx context.Context, name string, requests <-chan *etcdpb.WatchRequest, client watch.Client) error {
	k, h, err := s.openAtHead(ctx, name)
	if err == nil {
		err = k.feed.Serve(withScanOwner(ctx, name), h, requests, client)
	}
	return WatchError(ctx, err)
}

// WatchError returns the error with which a stream of watches ends. etcd's client gives up its watches after "no leader" or "too many
// requests", but resumes them after a timeout.
func WatchError(ctx context.Context, err error) error {
	err = toStatus(ctx, err)
	if errors.Is(err, etcdpb.ErrNoLeader) && !etcdpb.RequiresLeader(ctx) || errors.Is(err, errTooManyRequests) {
		return etcdpb.ErrTimeout
	}
	return err
}

// Writes reports whether any branch of a transaction has a put or a deletion.
func Writes(t *etcdpb.TxnRequest) bool { return reads.Writes(t) }
