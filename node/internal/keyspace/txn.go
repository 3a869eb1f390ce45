package keyspace

import (
	"bytes"
	"cmp"
	"context"
	"math"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
	"github.com/shardd/shardd/internal/etcd/api/mvccpb"
	"github.com/shardd/shardd/internal/etcd/api/v3rpc/rpctypes"
	"github.com/shardd/shardd/node/internal/keyspace/budget"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
)

// checkRevision returns the revision at which a range is read.
func (v *view) checkRevision(rev int64) (int64, error) {
	switch {
	case rev <= 0:
		return v.revision(), nil
	case rev > v.revision():
		return 0, rpctypes.ErrGRPCFutureRev
	case rev < v.compacted():
		return 0, rpctypes.ErrGRPCCompacted
	}
	return rev, nil
}

func inKeyOrder(r *etcdpb.RangeRequest) bool {
	return r.SortOrder == etcdpb.RangeRequest_NONE || r.SortOrder == etcdpb.RangeRequest_ASCEND && r.SortTarget == etcdpb.RangeRequest_KEY
}

func hasFilters(r *etcdpb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

// readRange serves a valid range request. The header of the response has only the revision.
func (v *view) readRange(ctx context.Context, r *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	rev, err := v.checkRevision(r.Revision)
	if err != nil {
		return nil, err
	}
	keys, resp := rows.KeyRange{Key: r.Key, End: r.RangeEnd}, &etcdpb.RangeResponse{Header: &etcdpb.ResponseHeader{Revision: v.revision()}}
	if e := v.known; e != nil && e.Loaded && !hasFilters(r) { // a get whose round has read the value
		resp.Count, resp.Kvs = 1, []*mvccpb.KeyValue{e.KeyValue()}
		return resp, v.memory.Take(v.k.memory, len(e.Key)+len(e.Value)+budget.ItemOverhead)
	}
	if r.CountOnly {
		resp.Count, err = v.count(ctx, keys, rev)
		return resp, err
	}
	// Like etcd, a request with a sort target but no order takes the first keys, and sorts only those.
	var limit int64
	if r.Limit > 0 && r.Limit < math.MaxInt64 && inKeyOrder(r) && !hasFilters(r) {
		limit = r.Limit + 1
	}
	entries, err := v.collect(ctx, keys, rev, limit, &resp.Count)
	if err != nil {
		return nil, err
	}
	if hasFilters(r) {
		entries = slices.DeleteFunc(entries, func(e *rows.Entry) bool {
			return outside(e.At.Rev, r.MinModRevision, r.MaxModRevision) || outside(e.Create, r.MinCreateRevision, r.MaxCreateRevision)
		})
	}
	byValue := r.SortTarget == etcdpb.RangeRequest_VALUE
	if byValue {
		if err := v.load(ctx, entries); err != nil {
			return nil, err
		}
	}
	sortEntries(entries, r.SortTarget, r.SortOrder == etcdpb.RangeRequest_DESCEND)
	if resp.More = r.Limit > 0 && int64(len(entries)) > r.Limit; resp.More {
		entries = entries[:r.Limit]
	}
	if !r.KeysOnly && !byValue {
		if err := v.load(ctx, entries); err != nil {
			return nil, err
		}
	}
	resp.Kvs = keyValues(entries)
	if r.KeysOnly {
		for _, kv := range resp.Kvs {
			if kv.Value = nil; !byValue {
				kv.Lease = 0 // etcd reports the lease only if it has read the value
			}
		}
	}
	return resp, nil
}

// outside reports whether a revision fails a filter. A bound of 0 is not set.
func outside(rev, least, most int64) bool {
	return least != 0 && rev < least || most != 0 && rev > most
}

// sortEntries sorts entries that are in key order.
func sortEntries(entries []*rows.Entry, target etcdpb.RangeRequest_SortTarget, descending bool) {
	var compare func(a, b *rows.Entry) int
	switch target {
	case etcdpb.RangeRequest_VERSION:
		compare = func(a, b *rows.Entry) int { return cmp.Compare(a.Version, b.Version) }
	case etcdpb.RangeRequest_CREATE:
		compare = func(a, b *rows.Entry) int { return cmp.Compare(a.Create, b.Create) }
	case etcdpb.RangeRequest_MOD:
		compare = func(a, b *rows.Entry) int { return cmp.Compare(a.At.Rev, b.At.Rev) }
	case etcdpb.RangeRequest_VALUE:
		compare = func(a, b *rows.Entry) int { return bytes.Compare(a.Value, b.Value) }
	default:
		if descending {
			slices.Reverse(entries)
		}
		return
	}
	if descending {
		slices.SortFunc(entries, func(a, b *rows.Entry) int { return compare(b, a) })
	} else {
		slices.SortFunc(entries, compare)
	}
}

func keyValues(entries []*rows.Entry) []*mvccpb.KeyValue {
	kvs := make([]*mvccpb.KeyValue, len(entries))
	for i, e := range entries {
		kvs[i] = e.KeyValue()
	}
	return kvs
}

// holds evaluates a comparison. It must hold for every key in its range. An empty range counts as one key whose numbers are 0,
// and whose value fails every comparison.
func (v *view) holds(ctx context.Context, c *etcdpb.Compare) (bool, error) {
	entries, err := v.collect(ctx, rows.KeyRange{Key: c.Key, End: c.RangeEnd}, v.revision(), 0, nil)
	if err == nil && c.Target == etcdpb.Compare_VALUE {
		err = v.load(ctx, entries)
	}
	if err != nil || len(entries) == 0 {
		return c.Target != etcdpb.Compare_VALUE && satisfies(&rows.Entry{}, c), err
	}
	return !slices.ContainsFunc(entries, func(e *rows.Entry) bool { return !satisfies(e, c) }), nil
}

func satisfies(e *rows.Entry, c *etcdpb.Compare) bool {
	order := 0
	switch c.Target {
	case etcdpb.Compare_VALUE:
		order = bytes.Compare(e.Value, c.GetValue())
	case etcdpb.Compare_VERSION:
		order = cmp.Compare(e.Version, c.GetVersion())
	case etcdpb.Compare_CREATE:
		order = cmp.Compare(e.Create, c.GetCreateRevision())
	case etcdpb.Compare_MOD:
		order = cmp.Compare(e.At.Rev, c.GetModRevision())
	case etcdpb.Compare_LEASE:
		order = cmp.Compare(e.Lease, c.GetLease())
	}
	switch c.Result {
	case etcdpb.Compare_EQUAL:
		return order == 0
	case etcdpb.Compare_NOT_EQUAL:
		return order != 0
	case etcdpb.Compare_GREATER:
		return order > 0
	case etcdpb.Compare_LESS:
		return order < 0
	}
	return true
}

// runTxn runs a valid transaction. As in etcd, all comparisons and checks see the state before the first write, including those
// of nested transactions. A view without a group can run only a transaction that has no writes.
func (v *view) runTxn(ctx context.Context, t *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	resp, err := v.decide(ctx, t)
	if err == nil {
		err = v.execute(ctx, t, resp)
	}
	if err != nil {
		return nil, err
	}
	resp.Header.Revision = v.revision()
	return resp, nil
}

func chosen(t *etcdpb.TxnRequest, resp *etcdpb.TxnResponse) []*etcdpb.RequestOp {
	if resp.Succeeded {
		return t.GetSuccess()
	}
	return t.GetFailure()
}

// decide chooses the branches of a transaction and checks their operations. Its response has only those of nested transactions.
func (v *view) decide(ctx context.Context, t *etcdpb.TxnRequest) (resp *etcdpb.TxnResponse, err error) {
	resp = &etcdpb.TxnResponse{Header: &etcdpb.ResponseHeader{}, Succeeded: true}
	for _, c := range t.GetCompare() {
		if resp.Succeeded, err = v.holds(ctx, c); err != nil {
			return nil, err
		} else if !resp.Succeeded {
			break
		}
	}
	ops := chosen(t, resp)
	resp.Responses = make([]*etcdpb.ResponseOp, len(ops))
	for i, op := range ops {
		resp.Responses[i] = &etcdpb.ResponseOp{}
		switch op := op.Request.(type) {
		case *etcdpb.RequestOp_RequestRange:
			if _, err = v.checkRevision(op.RequestRange.Revision); op.RequestRange.Revision < min(0, v.compacted()) {
				err = rpctypes.ErrGRPCCompacted
			}
		case *etcdpb.RequestOp_RequestPut:
			err = v.checkPut(ctx, op.RequestPut)
		case *etcdpb.RequestOp_RequestTxn:
			nested := &etcdpb.ResponseOp_ResponseTxn{}
			nested.ResponseTxn, err = v.decide(ctx, op.RequestTxn)
			resp.Responses[i].Response = nested
		}
		if err != nil {
			return nil, err
		}
	}
	return resp, nil
}

func (v *view) checkPut(ctx context.Context, p *etcdpb.PutRequest) error {
	if v.group.head.Full() {
		return rpctypes.ErrGRPCNoSpace
	}
	if _, exists := v.group.lease(p.Lease); p.Lease != 0 && !exists {
		return rpctypes.ErrGRPCLeaseNotFound
	}
	if !p.IgnoreValue && !p.IgnoreLease {
		return nil
	}
	e, err := v.one(ctx, p.Key, v.revision())
	if err == nil && !e.Live() {
		return rpctypes.ErrGRPCKeyNotFound
	}
	return err
}

// execute runs the operations that decide has chosen, and completes resp.
func (v *view) execute(ctx context.Context, t *etcdpb.TxnRequest, resp *etcdpb.TxnResponse) (err error) {
	for i, op := range chosen(t, resp) {
		switch op := op.Request.(type) {
		case *etcdpb.RequestOp_RequestRange:
			r := &etcdpb.ResponseOp_ResponseRange{}
			r.ResponseRange, err = v.readRange(ctx, op.RequestRange)
			resp.Responses[i].Response = r
		case *etcdpb.RequestOp_RequestPut:
			r := &etcdpb.ResponseOp_ResponsePut{}
			r.ResponsePut, err = v.put(ctx, op.RequestPut)
			resp.Responses[i].Response = r
		case *etcdpb.RequestOp_RequestDeleteRange:
			r := &etcdpb.ResponseOp_ResponseDeleteRange{}
			r.ResponseDeleteRange, err = v.deleteRange(ctx, op.RequestDeleteRange)
			resp.Responses[i].Response = r
		case *etcdpb.RequestOp_RequestTxn:
			err = v.execute(ctx, op.RequestTxn, resp.Responses[i].GetResponseTxn())
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (v *view) put(ctx context.Context, p *etcdpb.PutRequest) (*etcdpb.PutResponse, error) {
	prev, err := v.one(ctx, p.Key, v.revision())
	if err == nil && prev.Live() && (p.PrevKv || p.IgnoreValue) {
		err = v.load(ctx, []*rows.Entry{&prev})
	}
	if err != nil {
		return nil, err
	}
	if !prev.Live() && (p.IgnoreValue || p.IgnoreLease) { // the transaction has deleted the key
		return nil, rpctypes.ErrGRPCKeyNotFound
	}
	value, lease := p.Value, p.Lease
	if p.IgnoreValue {
		value = bytes.Clone(prev.Value)
	}
	if p.IgnoreLease {
		lease = prev.Lease
	}
	v.group.put(p.Key, value, lease, &prev.Meta)
	resp := &etcdpb.PutResponse{Header: &etcdpb.ResponseHeader{Revision: v.revision()}}
	if p.PrevKv && prev.Live() {
		resp.PrevKv = prev.KeyValue()
	}
	return resp, nil
}

// maxDeletions bounds the keys that one revision deletes. The sequencer and the watchers hold a revision in memory as a whole.
const maxDeletions = 1_000_000

var errTooManyDeletions = status.Errorf(codes.ResourceExhausted,
	"the request would delete more than %d keys: delete the range in smaller parts", maxDeletions)

func (v *view) deleteRange(ctx context.Context, d *etcdpb.DeleteRangeRequest) (*etcdpb.DeleteRangeResponse, error) {
	entries, err := v.collect(ctx, rows.KeyRange{Key: d.Key, End: d.RangeEnd}, v.revision(), maxDeletions+1, nil)
	if err == nil && len(entries)+int(v.group.steps) > maxDeletions {
		err = errTooManyDeletions
	}
	if err == nil && d.PrevKv {
		err = v.load(ctx, entries)
	}
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		v.group.delete(e.Key, &e.Meta)
	}
	resp := &etcdpb.DeleteRangeResponse{Header: &etcdpb.ResponseHeader{Revision: v.revision()}, Deleted: int64(len(entries))}
	if d.PrevKv {
		resp.PrevKvs = keyValues(entries)
	}
	return resp, nil
}
