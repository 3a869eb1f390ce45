package history

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// etcdExample is a valid history whose responses are written out, so that it also tests the model.
type etcdExample struct {
	calls    map[string]*EtcdCall
	all, ofA *EtcdWatch
	limits   EtcdLimits
}

func header(rev int64) *etcdpb.ResponseHeader { return &etcdpb.ResponseHeader{Revision: rev} }

func keyValue(key, value string, create, mod, version, lease int64) *etcdpb.KeyValue {
	return &etcdpb.KeyValue{Key: []byte(key), Value: []byte(value), CreateRevision: create, ModRevision: mod, Version: version, Lease: lease}
}

func deletion(key string, rev int64) *etcdpb.Event {
	return &etcdpb.Event{Type: etcdpb.Event_DELETE, Kv: &etcdpb.KeyValue{Key: []byte(key), ModRevision: rev}}
}

func putOf(key, value string, lease int64) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease}}}
}

func deleteOf(key string) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: []byte(key)}}}
}

func rangeAt(rev int64) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{
		RequestRange: &etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), Limit: 1, Revision: rev},
	}}
}

func txnOf(ops ...*etcdpb.RequestOp) *etcdpb.TxnRequest { return &etcdpb.TxnRequest{Success: ops} }

func putsDone(rev int64, puts int) *etcdpb.TxnResponse {
	done := &etcdpb.ResponseOp{Response: &etcdpb.ResponseOp_ResponsePut{ResponsePut: &etcdpb.PutResponse{Header: header(rev)}}}
	return &etcdpb.TxnResponse{Header: header(rev), Succeeded: true, Responses: slices.Repeat([]*etcdpb.ResponseOp{done}, puts)}
}

func found(rev, count int64, first *etcdpb.KeyValue) *etcdpb.TxnResponse {
	return &etcdpb.TxnResponse{Header: header(rev), Succeeded: true, Responses: []*etcdpb.ResponseOp{{Response: &etcdpb.ResponseOp_ResponseRange{
		ResponseRange: &etcdpb.RangeResponse{Count: count, More: count > 1, Kvs: []*etcdpb.KeyValue{first}},
	}}}}
}

func second(n float64) time.Duration { return time.Duration(n * float64(time.Second)) }

func received(at float64, rev int64, events ...*etcdpb.Event) EtcdWatchResponse {
	return EtcdWatchResponse{second(at), &etcdpb.WatchResponse{Header: header(rev), Events: events}}
}

func newEtcdExample() *etcdExample {
	call := func(at float64, req proto.Message, resp EtcdResponse, err error) *EtcdCall {
		return &EtcdCall{Call: second(at), Return: second(at + 0.5), Request: req, Response: resp, Err: err}
	}
	a1, a2, a3 := keyValue("a", "1", 2, 2, 1, 0), keyValue("a", "2", 2, 3, 2, 0), keyValue("a", "6", 7, 7, 1, 0)
	b, c := keyValue("b", "3", 4, 4, 1, 7), keyValue("c", "4", 4, 4, 1, 7)
	ifAbsent := txnOf(putOf("a", "unused", 0))
	ifAbsent.Compare = []*etcdpb.Compare{{Key: []byte("a"), Target: etcdpb.Compare_MOD, TargetUnion: &etcdpb.Compare_ModRevision{}}}
	created := EtcdWatchResponse{0, &etcdpb.WatchResponse{Header: header(1), Created: true}}
	deletedA := deletion("a", 5)
	deletedA.PrevKv = a2
	return &etcdExample{
		calls: map[string]*EtcdCall{
			"put":              call(1, txnOf(putOf("a", "1", 0)), putsDone(2, 1), nil),
			"ambiguous put":    call(2, txnOf(putOf("a", "2", 0)), nil, etcdpb.ErrTimeout),
			"grant":            call(3, &etcdpb.LeaseGrantRequest{ID: 7, TTL: 10}, &etcdpb.LeaseGrantResponse{Header: header(3), ID: 7, TTL: 10}, nil),
			"attach":           call(4, txnOf(putOf("b", "3", 7), putOf("c", "4", 7)), putsDone(4, 2), nil),
			"refused put":      call(5, txnOf(putOf("a", "5", 0)), nil, etcdpb.ErrNoLeader),
			"failed condition": call(5, ifAbsent, &etcdpb.TxnResponse{Header: header(4)}, nil),
			"read":             call(6, txnOf(rangeAt(0)), found(4, 3, a2), nil),
			"past read":        call(6, txnOf(rangeAt(2)), found(4, 1, a1), nil),
			"future read":      call(6, txnOf(rangeAt(5)), nil, etcdpb.ErrFutureRev),
			"compact":          call(7, &etcdpb.CompactionRequest{Revision: 3}, &etcdpb.CompactionResponse{Header: header(4)}, nil),
			"compacted read":   call(8, txnOf(rangeAt(2)), nil, etcdpb.ErrCompacted),
			"renew":            call(9, &etcdpb.LeaseKeepAliveRequest{ID: 7}, &etcdpb.LeaseKeepAliveResponse{Header: header(4), ID: 7, TTL: 10}, nil),
			"ambiguous delete": call(10, txnOf(deleteOf("a")), nil, etcdpb.ErrTimeout),
			"late renewal":     call(20, &etcdpb.LeaseKeepAliveRequest{ID: 7}, &etcdpb.LeaseKeepAliveResponse{Header: header(6), ID: 7}, nil),
			"last put":         call(21, txnOf(putOf("a", "6", 0)), putsDone(7, 1), nil),
		},
		all: &EtcdWatch{&etcdpb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}}, []EtcdWatchResponse{
			created, received(2.5, 3, &etcdpb.Event{Kv: a1}, &etcdpb.Event{Kv: a2}), received(4.5, 4, &etcdpb.Event{Kv: b}, &etcdpb.Event{Kv: c}),
			received(11, 5, deletion("a", 5)), received(19.1, 6, deletion("b", 6), deletion("c", 6)), received(22, 7, &etcdpb.Event{Kv: a3}),
		}},
		ofA: &EtcdWatch{&etcdpb.WatchCreateRequest{Key: []byte("a"), StartRevision: 3, PrevKv: true}, []EtcdWatchResponse{
			created, received(3, 3, &etcdpb.Event{Kv: a2, PrevKv: a1}), received(5, 4), received(11, 5, deletedA), received(20, 6),
		}},
	}
}

func (e *etcdExample) check() error {
	var calls []*EtcdCall
	for _, call := range e.calls {
		calls = append(calls, call)
	}
	slices.SortFunc(calls, func(a, b *EtcdCall) int { return int(a.Call - b.Call) })
	return CheckEtcd(calls, []*EtcdWatch{e.all, e.ofA}, e.limits)
}

func (e *etcdExample) appendEvent(event *etcdpb.Event) {
	e.all.Responses = append(e.all.Responses, received(30, event.Kv.ModRevision, event))
}

func (e *etcdExample) move(name string, to float64) {
	e.calls[name].Call, e.calls[name].Return = second(to), second(to+0.05)
}

func compactedAt(at float64, rev int64) EtcdWatchResponse {
	return EtcdWatchResponse{second(at), &etcdpb.WatchResponse{Header: header(4), Canceled: true, CompactRevision: rev}}
}

func TestValidHistoriesOfEtcdPass(t *testing.T) {
	for name, change := range map[string]func(*etcdExample){
		"as it is": func(*etcdExample) {},
		"a previous value is compacted": func(e *etcdExample) {
			e.move("compact", 2.9)
			e.calls["compact"].Response = &etcdpb.CompactionResponse{Header: header(3)}
			e.ofA.Responses[1].Events[0].PrevKv = nil
			delete(e.calls, "past read")
		},
		"a watch is compacted": func(e *etcdExample) {
			e.ofA.Request.StartRevision, e.ofA.Responses = 2, append(e.ofA.Responses[:1], compactedAt(8, 3))
		},
		"an ambiguous revocation ends a lease early": func(e *etcdExample) {
			e.all.Responses[4].At = second(12)
			e.calls["revoke"] = &EtcdCall{Call: second(11), Request: &etcdpb.LeaseRevokeRequest{ID: 7}, Err: etcdpb.ErrTimeout}
		},
		"two ambiguous deletions happen, and only one of them fits the later revision": func(e *etcdExample) {
			e.appendEvent(deletion("a", 8))
			onlyFirst := txnOf(deleteOf("a"))
			onlyFirst.Compare = []*etcdpb.Compare{{Key: []byte("b"), Target: etcdpb.Compare_LEASE, TargetUnion: &etcdpb.Compare_Lease{Lease: 7}}}
			e.calls["second delete"] = &EtcdCall{Call: second(10.5), Request: onlyFirst, Err: etcdpb.ErrTimeout}
		},
	} {
		e := newEtcdExample()
		change(e)
		if err := e.check(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestTamperedHistoriesOfEtcdAreRejected(t *testing.T) {
	for _, c := range []struct {
		name, want string
		tamper     func(*etcdExample)
	}{
		{"an acknowledged write is lost", "does not have the effects", func(e *etcdExample) { e.calls["put"].Request = txnOf(putOf("a", "x", 0)) }},
		{"a write has a further effect", "does not have the effects", func(e *etcdExample) {
			e.calls["attach"].Request, e.calls["attach"].Response = txnOf(putOf("b", "3", 7)), putsDone(4, 1)
		}},
		{"a write has a wrong version", "does not have the effects", func(e *etcdExample) { e.all.Responses[5].Events[0].Kv.Version = 2 }},
		{"two writes share a revision", "two writes have revision 2", func(e *etcdExample) { e.calls["again"] = new(*e.calls["put"]) }},
		{"a revision is beyond the history", "end with revision 6", func(e *etcdExample) { e.all.Responses = e.all.Responses[:5] }},
		{"a refused put happens", "revision 8 has no cause", func(e *etcdExample) { e.appendEvent(&etcdpb.Event{Kv: keyValue("a", "5", 7, 8, 2, 0)}) }},
		{"a refused deletion happens", "revision 5 has no cause", func(e *etcdExample) { e.calls["ambiguous delete"].Err = etcdpb.ErrNoSpace }},
		{"an acknowledged put happens twice", "revision 8 has no cause", func(e *etcdExample) { e.appendEvent(&etcdpb.Event{Kv: keyValue("a", "6", 7, 8, 2, 0)}) }},
		{"an ambiguous put happens twice", "revision 8 has no cause", func(e *etcdExample) { e.appendEvent(&etcdpb.Event{Kv: keyValue("a", "2", 7, 8, 2, 0)}) }},
		{"an ambiguous deletion happens twice", "revision 8 has no cause", func(e *etcdExample) { e.appendEvent(deletion("a", 8)) }},
		{"a write happens before its call", "revision 5 has no cause", func(e *etcdExample) { e.move("ambiguous delete", 12) }},
		{"a read has an old value", "differs from the model", func(e *etcdExample) { e.calls["read"].Response = found(4, 3, keyValue("a", "1", 2, 2, 1, 0)) }},
		{"a read has a wrong count", "differs from the model", func(e *etcdExample) { e.calls["read"].Response = found(4, 2, keyValue("a", "2", 2, 3, 2, 0)) }},
		{"a past read has a later value", "differs from the model", func(e *etcdExample) { e.calls["past read"].Response = e.calls["read"].Response }},
		{"a condition fails wrongly", "differs from the model", func(e *etcdExample) { e.calls["failed condition"].Response.GetHeader().Revision = 5 }},
		{"a read is stale", "stale revision 4", func(e *etcdExample) { e.move("read", 12) }},
		{"a failed condition is stale", "stale revision 4", func(e *etcdExample) { e.move("failed condition", 12) }},
		{"a write precedes an earlier one", "stale revision 1", func(e *etcdExample) { e.move("put", 5) }},
		{"a compacted revision is read", "read of the compacted revision 2", func(e *etcdExample) { e.move("past read", 9) }},
		{"a read is compacted too early", "said to be compacted", func(e *etcdExample) { e.move("compacted read", 6) }},
		{"the compacted revision itself is refused", "said to be compacted", func(e *etcdExample) { e.calls["compacted read"].Request = txnOf(rangeAt(3)) }},
		{"a refused compaction happens", "said to be compacted", func(e *etcdExample) { e.calls["compact"].Err = etcdpb.ErrNoLeader }},
		{"a known revision is in the future", "said to be in the future", func(e *etcdExample) { e.move("future read", 12) }},
		{"a call finds damage", "no fault explains", func(e *etcdExample) { e.calls["refused put"].Err = etcdpb.ErrCorrupt }},
		{"all watches miss a revision", "missed revision 5", func(e *etcdExample) { e.all.Responses = slices.Delete(e.all.Responses, 3, 4) }},
		{"a watch misses an event", "a watch misses", func(e *etcdExample) { e.ofA.Responses = slices.Delete(e.ofA.Responses, 1, 3) }},
		{"a watch repeats an event", "a watch misses", func(e *etcdExample) { e.ofA.Responses[2] = e.ofA.Responses[1] }},
		{"a watch reorders events", "a watch misses", func(e *etcdExample) { slices.Reverse(e.all.Responses[1].Events) }},
		{"a watch splits a revision", "a watch misses", func(e *etcdExample) {
			both := e.all.Responses[2].Events
			e.ofA = &EtcdWatch{&etcdpb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("d")}, []EtcdWatchResponse{
				e.all.Responses[0], received(5, 4, both[0]), received(5, 4, both[1]),
			}}
		}},
		{"progress overtakes an event", "progress has overtaken", func(e *etcdExample) { e.ofA.Responses[2] = received(11, 5) }},
		{"progress goes back", "progress goes back", func(e *etcdExample) { e.ofA.Responses[4] = received(20, 4) }},
		{"a previous value is wrong", "previous value", func(e *etcdExample) { e.ofA.Responses[3].Events[0].PrevKv = keyValue("a", "1", 2, 2, 1, 0) }},
		{"a previous value is missing", "previous value", func(e *etcdExample) { e.ofA.Responses[3].Events[0].PrevKv = nil }},
		{"a watch at the compacted revision ends", "said to be compacted", func(e *etcdExample) { e.ofA.Responses[1] = compactedAt(8, 3) }},
		{"a lease ignores a renewal", "has ended early", func(e *etcdExample) { e.all.Responses[4].At = second(18.9) }},
		{"a renewal finds a lease gone too early", "has ended early", func(e *etcdExample) {
			e.calls["early"] = &EtcdCall{Call: second(12), Return: second(13), Request: txnOf(putOf("d", "7", 7)), Err: etcdpb.ErrLeaseNotFound}
		}},
		{"a lease is renewed after its end", "has ended early", func(e *etcdExample) { e.calls["late renewal"].Response.(*etcdpb.LeaseKeepAliveResponse).TTL = 10 }},
		{"a lease comes back", "has come back", func(e *etcdExample) {
			e.calls["late renewal"].Request = &etcdpb.LeaseTimeToLiveRequest{ID: 7}
			e.calls["late renewal"].Response = &etcdpb.LeaseTimeToLiveResponse{Header: header(6), ID: 7, TTL: 1}
		}},
		{"a lease ends before its keys", "it has keys at revision 5", func(e *etcdExample) { e.calls["late renewal"].Response.GetHeader().Revision = 5 }},
		{"a lease lists a wrong key", "has the keys", func(e *etcdExample) {
			e.calls["renew"].Request = &etcdpb.LeaseTimeToLiveRequest{ID: 7, Keys: true}
			e.calls["renew"].Response = &etcdpb.LeaseTimeToLiveResponse{Header: header(4), ID: 7, TTL: 4, Keys: [][]byte{[]byte("b")}}
		}},
		{"the keys of a lease go in two revisions", "not exactly the keys of lease 7", func(e *etcdExample) {
			e.all.Responses[4].Events = e.all.Responses[4].Events[:1]
			e.appendEvent(deletion("c", 8))
		}},
	} {
		e := newEtcdExample()
		c.tamper(e)
		if err := e.check(); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", c.name, err, c.want)
		}
	}
}
