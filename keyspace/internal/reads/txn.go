package reads

import (
	"bytes"
	"cmp"
	"context"
	"math"
	"slices"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
)

// checkRevision returns the revision at which a range is read.
func (v *RevisionView) checkRevision(rev int64) (int64, error) {
	switch {
	case rev <= 0:
		return v.revision(), nil
	case rev > v.revision():
		return 0, etcdpb.ErrFutureRev
	case rev < v.compacted():
		return 0, etcdpb.ErrCompacted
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
func (v *RevisionView) readRange(ctx context.Context, r *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	rev, err := v.checkRevision(r.Revision)
	if err != nil {
		return nil, err
	}
	keys, resp := rows.KeyRange{Key: r.Key, End: r.RangeEnd}, &etcdpb.RangeResponse{Header: &etcdpb.ResponseHeader{Revision: v.revision()}}
	if e := v.known; e != nil && e.Loaded && !hasFilters(r) { // a get whose round has read the value
		resp.Count, resp.Kvs = 1, []*etcdpb.KeyValue{e.KeyValue()}
		return resp, v.memory.Take(v.from.Memory, len(e.Key)+len(e.Value)+budget.ItemOverhead)
	}
	if r.CountOnly {
		resp.Count, err = v.count(ctx, keys, rev)
		return resp, err
	}
	entries, err := v.collect(ctx, keys, rev, keysToCollect(r), &resp.Count)
	if err != nil {
		return nil, err
	}
	entries = filter(r, entries)
	byValue := r.SortTarget == etcdpb.RangeRequest_VALUE
	if byValue {
		if err := v.load(ctx, entries); err != nil {
			return nil, err
		}
	}
	sortEntries(r, entries)
	if resp.More = r.Limit > 0 && int64(len(entries)) > r.Limit; resp.More {
		entries = entries[:r.Limit]
	}
	if !r.KeysOnly && !byValue {
		if err := v.load(ctx, entries); err != nil {
			return nil, err
		}
	}
	resp.Kvs = responseKeys(r, entries)
	return resp, nil
}

// keysWithNext returns the limit of a range plus one key, which tells whether there are more. It returns 0 if there is no limit.
func keysWithNext(r *etcdpb.RangeRequest) int64 {
	if r.Limit <= 0 || r.Limit == math.MaxInt64 {
		return 0
	}
	return r.Limit + 1
}

// keysToCollect returns how many of the first keys of a range decide its response, or 0 if all do. Like etcd, a request with a sort
// target but no order takes the first keys, and sorts only those.
func keysToCollect(r *etcdpb.RangeRequest) int64 {
	if !inKeyOrder(r) || hasFilters(r) {
		return 0
	}
	return keysWithNext(r)
}

// filter removes the entries that fail the revision filters of a range.
func filter(r *etcdpb.RangeRequest, entries []*rows.Entry) []*rows.Entry {
	if !hasFilters(r) {
		return entries
	}
	return slices.DeleteFunc(entries, func(e *rows.Entry) bool {
		return outside(e.At.Rev, r.MinModRevision, r.MaxModRevision) || outside(e.Create, r.MinCreateRevision, r.MaxCreateRevision)
	})
}

// responseKeys returns entries as the response to a range has them.
func responseKeys(r *etcdpb.RangeRequest, entries []*rows.Entry) []*etcdpb.KeyValue {
	kvs := keyValues(entries)
	if !r.KeysOnly {
		return kvs
	}
	for _, kv := range kvs {
		kv.Value = nil
		if r.SortTarget != etcdpb.RangeRequest_VALUE {
			kv.Lease = 0 // etcd reports the lease only if it has read the value
		}
	}
	return kvs
}

// outside reports whether a revision fails a filter. A bound of 0 is not set.
func outside(rev, least, most int64) bool {
	return least != 0 && rev < least || most != 0 && rev > most
}

// sortEntries sorts entries that are in key order.
func sortEntries(r *etcdpb.RangeRequest, entries []*rows.Entry) {
	switch {
	case r.SortTarget != etcdpb.RangeRequest_KEY:
		slices.SortFunc(entries, orderOf(r))
	case r.SortOrder == etcdpb.RangeRequest_DESCEND:
		slices.Reverse(entries)
	}
}

// orderOf returns the order of the keys in the response to a range.
func orderOf(r *etcdpb.RangeRequest) (compare func(a, b *rows.Entry) int) {
	switch r.SortTarget {
	case etcdpb.RangeRequest_VERSION:
		compare = func(a, b *rows.Entry) int { return cmp.Compare(a.Version, b.Version) }
	case etcdpb.RangeRequest_CREATE:
		compare = func(a, b *rows.Entry) int { return cmp.Compare(a.Create, b.Create) }
	case etcdpb.RangeRequest_MOD:
		compare = func(a, b *rows.Entry) int { return cmp.Compare(a.At.Rev, b.At.Rev) }
	case etcdpb.RangeRequest_VALUE:
		compare = func(a, b *rows.Entry) int { return bytes.Compare(a.Value, b.Value) }
	default:
		compare = func(a, b *rows.Entry) int { return bytes.Compare(a.Key, b.Key) }
	}
	if r.SortOrder != etcdpb.RangeRequest_DESCEND {
		return compare
	}
	ascending := compare
	return func(a, b *rows.Entry) int { return ascending(b, a) }
}

func keyValues(entries []*rows.Entry) []*etcdpb.KeyValue {
	kvs := make([]*etcdpb.KeyValue, len(entries))
	for i, e := range entries {
		kvs[i] = e.KeyValue()
	}
	return kvs
}

// holds evaluates a comparison. It must hold for every key in its range. An empty range counts as one key whose numbers are 0,
// and whose value fails every comparison.
func (v *RevisionView) holds(ctx context.Context, c *etcdpb.Compare) (bool, error) {
	keys, byValue := rows.KeyRange{Key: c.Key, End: c.RangeEnd}, c.Target == etcdpb.Compare_VALUE
	ifEmpty := !byValue && satisfies(&rows.Entry{}, c)
	if keys.Single() {
		e, err := v.One(ctx, c.Key, v.revision())
		if err != nil || !e.Live() {
			return ifEmpty, err
		}
		if byValue {
			defer v.memory.Resize(v.memory.Size()) // the response does not keep the value
			err = v.load(ctx, []*rows.Entry{&e})
		}
		return satisfies(&e, c), err
	}
	s, all := scanner{v: v}, true
	defer s.close()
	check := func(part []*rows.Entry) error {
		all = all && !slices.ContainsFunc(part, func(e *rows.Entry) bool { return !satisfies(e, c) })
		return nil
	}
	count, err := s.scan(ctx, keys, v.revision(), nil, false, func(part []*rows.Entry) (_ bool, err error) {
		if byValue {
			err = s.withValues(ctx, part, check)
		} else {
			err = check(part)
		}
		return all, err
	})
	if count == 0 {
		return ifEmpty, err
	}
	return all, err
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

// RunTxn runs a valid transaction. As in etcd, all comparisons and checks see the state before the first write, including those
// of nested transactions. A view without a group can run only a transaction that has no writes.
func (v *RevisionView) RunTxn(ctx context.Context, t *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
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
func (v *RevisionView) decide(ctx context.Context, t *etcdpb.TxnRequest) (resp *etcdpb.TxnResponse, err error) {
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
				err = etcdpb.ErrCompacted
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

func (v *RevisionView) checkPut(ctx context.Context, p *etcdpb.PutRequest) error {
	if err := v.group.AdmitPut(ctx, p.Lease); err != nil {
		return err
	}
	if !p.IgnoreValue && !p.IgnoreLease {
		return nil
	}
	e, err := v.One(ctx, p.Key, v.revision())
	if err == nil && !e.Live() {
		return etcdpb.ErrKeyNotFound
	}
	return err
}

// execute runs the operations that decide has chosen, and completes resp.
func (v *RevisionView) execute(ctx context.Context, t *etcdpb.TxnRequest, resp *etcdpb.TxnResponse) (err error) {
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

func (v *RevisionView) put(ctx context.Context, p *etcdpb.PutRequest) (*etcdpb.PutResponse, error) {
	prev, err := v.One(ctx, p.Key, v.revision())
	if err == nil && prev.Live() && (p.PrevKv || p.IgnoreValue) {
		err = v.load(ctx, []*rows.Entry{&prev})
	}
	if err != nil {
		return nil, err
	}
	if !prev.Live() && (p.IgnoreValue || p.IgnoreLease) { // the transaction has deleted the key
		return nil, etcdpb.ErrKeyNotFound
	}
	value, lease := p.Value, p.Lease
	if p.IgnoreValue {
		value = bytes.Clone(prev.Value)
	}
	if p.IgnoreLease {
		lease = prev.Lease
	}
	v.group.Put(p.Key, value, lease, prev.Meta)
	resp := &etcdpb.PutResponse{Header: &etcdpb.ResponseHeader{Revision: v.revision()}}
	if p.PrevKv && prev.Live() {
		resp.PrevKv = prev.KeyValue()
	}
	return resp, nil
}

// MaxDeletions bounds the keys that one revision deletes. The sequencer and the watchers hold a revision in memory as a whole.
const MaxDeletions = 1_000_000

var errTooManyDeletions = budget.TooLarge(
	"the request would delete more than %d keys: delete the range in smaller parts", MaxDeletions)

func (v *RevisionView) deleteRange(ctx context.Context, d *etcdpb.DeleteRangeRequest) (*etcdpb.DeleteRangeResponse, error) {
	entries, err := v.collect(ctx, rows.KeyRange{Key: d.Key, End: d.RangeEnd}, v.revision(), MaxDeletions+1, nil)
	if err == nil && len(entries)+v.group.Steps() > MaxDeletions {
		err = errTooManyDeletions
	}
	if err == nil && d.PrevKv {
		err = v.load(ctx, entries)
	}
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		v.group.Delete(e.Key, e.Meta)
	}
	resp := &etcdpb.DeleteRangeResponse{Header: &etcdpb.ResponseHeader{Revision: v.revision()}, Deleted: int64(len(entries))}
	if d.PrevKv {
		resp.PrevKvs = keyValues(entries)
	}
	return resp, nil
}
