package history

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"sort"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// This file is a model of etcd's key-value store. It shares no code with the product. It has no sorting, no filters by revision,
// and no puts that keep the value or the lease.

// etcdStore holds the events of each key, in order. It never compacts.
type etcdStore map[string][]*etcdpb.Event

// etcdState is the keys that exist at one revision.
type etcdState map[string]*etcdpb.KeyValue

// get returns a key as it was at a revision, or nil.
func (s etcdStore) get(key string, rev int64) *etcdpb.KeyValue {
	events := s[key]
	n := sort.Search(len(events), func(i int) bool { return events[i].Kv.ModRevision > rev })
	if n == 0 || events[n-1].Type == etcdpb.Event_DELETE {
		return nil
	}
	return events[n-1].Kv
}

func (s etcdStore) at(rev int64) etcdState {
	state := etcdState{}
	for key := range s {
		if kv := s.get(key, rev); kv != nil {
			state[key] = kv
		}
	}
	return state
}

// inRange reports whether a key is in a range as etcd's requests name it.
func inRange(key, start, end []byte) bool {
	if len(end) == 0 {
		return bytes.Equal(key, start)
	}
	return bytes.Compare(key, start) >= 0 && (string(end) == "\x00" || bytes.Compare(key, end) < 0)
}

// where returns the matching keys in order.
func (s etcdState) where(match func(*etcdpb.KeyValue) bool) []*etcdpb.KeyValue {
	kvs := slices.DeleteFunc(slices.Collect(maps.Values(s)), func(kv *etcdpb.KeyValue) bool { return !match(kv) })
	slices.SortFunc(kvs, func(a, b *etcdpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
	return kvs
}

func (s etcdState) between(start, end []byte) []*etcdpb.KeyValue {
	return s.where(func(kv *etcdpb.KeyValue) bool { return inRange(kv.Key, start, end) })
}

func (s etcdState) leased(id int64) []*etcdpb.KeyValue {
	return s.where(func(kv *etcdpb.KeyValue) bool { return kv.Lease == id })
}

// holds evaluates a comparison.
func (s etcdState) holds(c *etcdpb.Compare) bool {
	kvs := s.between(c.Key, c.RangeEnd)
	if len(kvs) == 0 {
		if c.Target == etcdpb.Compare_VALUE {
			return false
		}
		kvs = []*etcdpb.KeyValue{{}}
	}
	return !slices.ContainsFunc(kvs, func(kv *etcdpb.KeyValue) bool {
		order := map[etcdpb.Compare_CompareTarget]int{
			etcdpb.Compare_VERSION: cmp.Compare(kv.Version, c.GetVersion()),
			etcdpb.Compare_CREATE:  cmp.Compare(kv.CreateRevision, c.GetCreateRevision()),
			etcdpb.Compare_MOD:     cmp.Compare(kv.ModRevision, c.GetModRevision()),
			etcdpb.Compare_VALUE:   bytes.Compare(kv.Value, c.GetValue()),
			etcdpb.Compare_LEASE:   cmp.Compare(kv.Lease, c.GetLease()),
		}[c.Target]
		return !map[etcdpb.Compare_CompareResult]bool{
			etcdpb.Compare_EQUAL: order == 0, etcdpb.Compare_NOT_EQUAL: order != 0,
			etcdpb.Compare_GREATER: order > 0, etcdpb.Compare_LESS: order < 0,
		}[c.Result]
	})
}

// etcdStep runs one request on the state at a revision. Its responses have no headers.
type etcdStep struct {
	store         etcdStore
	rev           int64 // before the request
	before, after etcdState
	events        []*etcdpb.Event // without previous values
	pastReads     []int64         // the revisions that ranges have named
}

func (s etcdStore) step(rev int64) *etcdStep {
	state := s.at(rev)
	return &etcdStep{store: s, rev: rev, before: state, after: maps.Clone(state)}
}

// txn runs a transaction. The comparisons of nested transactions see the state before the first write.
func (s *etcdStep) txn(t *etcdpb.TxnRequest) *etcdpb.TxnResponse {
	resp := &etcdpb.TxnResponse{Succeeded: !slices.ContainsFunc(t.Compare, func(c *etcdpb.Compare) bool { return !s.before.holds(c) })}
	ops := t.Failure
	if resp.Succeeded {
		ops = t.Success
	}
	for _, op := range ops {
		out := &etcdpb.ResponseOp{}
		switch op := op.Request.(type) {
		case *etcdpb.RequestOp_RequestRange:
			out.Response = &etcdpb.ResponseOp_ResponseRange{ResponseRange: s.read(op.RequestRange)}
		case *etcdpb.RequestOp_RequestPut:
			out.Response = &etcdpb.ResponseOp_ResponsePut{ResponsePut: s.put(op.RequestPut)}
		case *etcdpb.RequestOp_RequestDeleteRange:
			out.Response = &etcdpb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: s.deleteRange(op.RequestDeleteRange)}
		case *etcdpb.RequestOp_RequestTxn:
			out.Response = &etcdpb.ResponseOp_ResponseTxn{ResponseTxn: s.txn(op.RequestTxn)}
		}
		resp.Responses = append(resp.Responses, out)
	}
	return resp
}

func (s *etcdStep) read(r *etcdpb.RangeRequest) *etcdpb.RangeResponse {
	state := s.after
	if r.Revision > 0 {
		state, s.pastReads = s.store.at(r.Revision), append(s.pastReads, r.Revision)
	}
	kvs := state.between(r.Key, r.RangeEnd)
	resp := &etcdpb.RangeResponse{Count: int64(len(kvs))}
	if r.CountOnly {
		return resp
	}
	if resp.More = r.Limit > 0 && resp.Count > r.Limit; resp.More {
		kvs = kvs[:r.Limit]
	}
	for _, kv := range kvs {
		if r.KeysOnly {
			kv = &etcdpb.KeyValue{Key: kv.Key, CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision, Version: kv.Version}
		}
		resp.Kvs = append(resp.Kvs, kv)
	}
	return resp
}

func (s *etcdStep) put(p *etcdpb.PutRequest) *etcdpb.PutResponse {
	prev := s.after[string(p.Key)]
	kv := &etcdpb.KeyValue{
		Key: p.Key, Value: p.Value, Lease: p.Lease,
		CreateRevision: cmp.Or(prev.GetCreateRevision(), s.rev+1), ModRevision: s.rev + 1, Version: prev.GetVersion() + 1,
	}
	s.after[string(p.Key)], s.events = kv, append(s.events, &etcdpb.Event{Kv: kv})
	if p.PrevKv {
		return &etcdpb.PutResponse{PrevKv: prev}
	}
	return &etcdpb.PutResponse{}
}

func (s *etcdStep) deleteRange(d *etcdpb.DeleteRangeRequest) *etcdpb.DeleteRangeResponse {
	kvs := s.after.between(d.Key, d.RangeEnd)
	s.delete(kvs)
	resp := &etcdpb.DeleteRangeResponse{Deleted: int64(len(kvs))}
	if d.PrevKv {
		resp.PrevKvs = kvs
	}
	return resp
}

// endLease deletes the keys of a lease.
func (s *etcdStep) endLease(id int64) { s.delete(s.after.leased(id)) }

func (s *etcdStep) delete(kvs []*etcdpb.KeyValue) {
	for _, kv := range kvs {
		delete(s.after, string(kv.Key))
		s.events = append(s.events, &etcdpb.Event{Type: etcdpb.Event_DELETE, Kv: &etcdpb.KeyValue{Key: kv.Key, ModRevision: s.rev + 1}})
	}
}
