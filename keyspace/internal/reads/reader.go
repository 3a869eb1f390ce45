package reads

import (
	"context"
	"errors"
	"slices"
	"sync"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/counts"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/spool"
	"github.com/shardd/shardd/keyspace/users"
	"github.com/shardd/shardd/router"
)

// Config holds the dependencies of a Reader. All fields are required.
type Config struct {
	Keys
	// Counts is shared by all keyspaces of the node. No other reader that uses it may ever have the same Serial.
	Counts *budget.Cache[uint64, *counts.Index]
	Serial uint64
	// CountBytes bounds the keyspace's index of counts.
	CountBytes int
	Spool      spool.Space

	// ReadHead reads the head linearizably. HeadAtReplica reads it from the replica of the context.
	ReadHead      func() (rows.Head, error)
	HeadAtReplica func(context.Context) (*rows.Head, error)
	// Header returns the header of a response.
	Header func(revision int64, term uint64) *etcdpb.ResponseHeader
	// Permit checks a request under the users of a head. After ErrHeadOutdated, the read begins again with the result of HeadAndUsers.
	Permit       func(context.Context, rows.Users, users.Request) error
	HeadAndUsers func(context.Context) (*rows.Head, *users.Table, error)
	// Hold keeps the history from a revision on, until release is called.
	Hold func(ctx context.Context, revision int64) (release func(), err error)

	// Open ends when the keyspace is closed. WhyClosed then returns the error for its requests.
	Open      context.Context
	WhyClosed func() error
	// Go starts a goroutine that the owner of the reader joins. It returns false and does nothing if the node is stopping.
	Go func(func()) bool
}

// ErrHeadOutdated makes a read begin again.
var ErrHeadOutdated = errors.New("the users have changed since the head was read")

// Reader serves the reads of one keyspace on one node. It is safe for concurrent use.
type Reader struct {
	cfg        Config
	pages      counts.Pages
	readWanted chan struct{} // signals a new mu.nextRead

	mu struct {
		sync.Mutex
		nextRead *headRead // the read that new callers wait for; it has not been sent yet
		reading  bool
	}
}

// New returns a reader.
func New(cfg Config) *Reader { return &Reader{cfg: cfg, readWanted: make(chan struct{}, 1)} }

// read runs f on a view of the present, and again if the purge has overtaken it. A request for a revision that is purged in the
// meantime then fails as compacted. The memory of the result stays in the reservation. If f reads just the present value
// of one key, the caller should name that key, and otherwise nil.
//
// Near the quota, the purge could overtake every attempt. So each further attempt holds the history.
func read[T any](ctx context.Context, k *Reader, key []byte, memory *budget.Reservation, f func(*RevisionView) (T, error)) (result T, err error) {
	memory.Owner = budget.OwnerOf(ctx)
	release := func() {}
	defer func() { release() }()
	defer memory.SetScanning(false)
	h, known, err := k.headAndKey(ctx, key)
	for ; err == nil; known = nil {
		v := &RevisionView{from: &k.cfg.Keys, k: k, head: h, known: known, memory: memory}
		result, err = f(v)
		if err == ErrHeadOutdated {
			h, _, err = k.cfg.HeadAndUsers(ctx)
			continue
		}
		missing := errors.Is(err, rows.ErrVersionMissing)
		if !missing && (err != nil || v.oldest == 0) {
			break
		}
		if h, err = k.Head(ctx); err != nil {
			break
		}
		if missing && h.Compacted == v.head.Compacted {
			return result, rows.ErrVersionMissing
		} else if !missing && h.Oldest() <= v.oldest {
			break
		}
		memory.Release()
		if rows.ReplicaOf(ctx) != nil { // only the sequencer can hold the history
			return result, rows.ErrNotLocal
		}
		release()
		release, _ = k.cfg.Hold(ctx, h.Revision) // the attempt may succeed without it
		h, err = k.Head(ctx)
	}
	return result, err
}

// takesTurns reports whether the scans of a context may have to wait for their turns.
func takesTurns(ctx context.Context) bool {
	owner, _ := router.ScanOwner(ctx)
	return owner != 0
}

// Range serves a valid range request. A large response is in out.
func (k *Reader) Range(ctx context.Context, r *etcdpb.RangeRequest, out *Output) (*etcdpb.RangeResponse, error) {
	inMemory := func(v *RevisionView) (*etcdpb.RangeResponse, error) { return v.serveRange(ctx, r) }
	resp, err := readAnySize(ctx, k, keyOfGet(r), out, inMemory, func(s *spooler) (*spool.Message, error) {
		if err := s.v.permit(ctx, r); err != nil {
			return nil, err
		}
		return s.fillRange(ctx, r, s.v.header(), true)
	})
	if err == nil {
		k.rememberCount(r, resp)
	}
	return resp, err
}

func (v *RevisionView) permit(ctx context.Context, req users.Request) error {
	return v.k.cfg.Permit(ctx, v.head.Users, req)
}

func (v *RevisionView) header() *etcdpb.ResponseHeader {
	return v.k.cfg.Header(v.head.Revision, v.head.Term)
}

// serveRange is readRange for a permitted caller, with a complete header.
func (v *RevisionView) serveRange(ctx context.Context, r *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	if err := v.permit(ctx, r); err != nil {
		return nil, err
	}
	resp, err := v.readRange(ctx, r)
	if err == nil {
		resp.Header = v.header()
	}
	return resp, err
}

// rememberCount saves the next page of a list from counting the keys again. resp may be nil.
func (k *Reader) rememberCount(r *etcdpb.RangeRequest, resp *etcdpb.RangeResponse) {
	if resp.GetMore() && inKeyOrder(r) && r.SortTarget == etcdpb.RangeRequest_KEY && !hasFilters(r) {
		last := len(resp.Kvs) - 1
		rest := rows.KeyRange{Key: slices.Clone(resp.Kvs[last].Key), End: r.RangeEnd}
		count := counts.At{Keys: rest, Rev: RevisionRead(r, resp), Count: resp.Count - int64(last)}
		k.pages.Remember(rows.KeyRange{Key: r.Key, End: r.RangeEnd}, count)
	}
}

func RevisionRead(r *etcdpb.RangeRequest, resp *etcdpb.RangeResponse) int64 {
	if r.Revision > 0 {
		return r.Revision
	}
	return resp.Header.Revision
}

// ReadPart reads one part of a RangeStream. It lowers the limit of the request until the part fits in memory.
func (k *Reader) ReadPart(ctx context.Context, r *etcdpb.RangeRequest, memory *budget.Reservation) (*etcdpb.RangeResponse, error) {
	for {
		memory.Release()
		memory.Spillable = r.Limit > 1
		resp, err := read(ctx, k, keyOfGet(r), memory, func(v *RevisionView) (*etcdpb.RangeResponse, error) { return v.serveRange(ctx, r) })
		if err == nil {
			k.rememberCount(r, resp)
		}
		if err != budget.ErrSpool {
			return resp, err
		}
		r.Limit = max(1, r.Limit/4)
	}
}

// Txn serves a valid transaction that has no writes. A large response is in out.
func (k *Reader) Txn(ctx context.Context, t *etcdpb.TxnRequest, out *Output) (*etcdpb.TxnResponse, error) {
	inMemory := func(v *RevisionView) (*etcdpb.TxnResponse, error) { return v.serveTxn(ctx, t) }
	return readAnySize(ctx, k, nil, out, inMemory, func(s *spooler) (*spool.Message, error) {
		if err := s.v.permit(ctx, t); err != nil { // the outline reads fewer keys
			return nil, err
		}
		outline, err := s.v.serveTxn(ctx, OutlineOf(t))
		if err != nil {
			return nil, err
		}
		return s.fillTxn(ctx, t, outline)
	})
}

// serveTxn is RunTxn for a reader, with a complete header.
func (v *RevisionView) serveTxn(ctx context.Context, t *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	if err := RecheckTxn(t, 0, v.head.Requests); err != nil {
		return nil, err
	}
	if err := v.permit(ctx, t); err != nil {
		return nil, err
	}
	resp, err := v.RunTxn(ctx, t)
	if err == nil {
		resp.Header = v.header()
	}
	return resp, err
}
