package etcd

import (
	"bytes"
	"math"
	"math/rand/v2"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// toEnd is the end of a range that reaches to the last key.
var toEnd = []byte{0}

// generator makes random requests, a few of which are invalid. It uses few keys, values and leases, so that requests meet.
type generator struct {
	*rand.Rand
	keys        [][]byte
	largeValues bool
	ascending   bool // no range is inverted

	revision, compacted int64 // of etcd, before the next request
}

func newGenerator(seed uint64) *generator {
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 0))}
	// Many keys are prefixes of others, and contain the bytes that an escaping of keys treats specially.
	for range 8 + g.IntN(40) {
		var key []byte
		if len(g.keys) > 0 && g.oneIn(2) {
			key = slices.Clone(oneOf(g, g.keys...))
		}
		for range 1 + g.IntN(2) {
			key = append(key, oneOf[byte](g, 0, 0, 1, '/', 'a', 'b', 0xfe, 0xff, 0xff))
		}
		g.keys = append(g.keys, key)
	}
	return g
}

func oneOf[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g *generator) oneIn(n int) bool { return g.IntN(n) == 0 }

func (g *generator) bytes(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(g.Uint32())
	}
	return b
}

func (g *generator) key() []byte {
	if g.oneIn(150) {
		return nil
	}
	return oneOf(g, g.keys...)
}

func (g *generator) value() []byte {
	if g.oneIn(4) {
		return g.bytes(g.IntN(300))
	}
	return []byte(oneOf(g, "", "\x00", "a", "ab", "b", "\xff"))
}

func (g *generator) lease() int64 { return oneOf[int64](g, 1, 2, 256, -1, math.MaxInt64) }

// keyRange returns one key in singles cases out of ten, and otherwise a range, which may be empty or inverted.
func (g *generator) keyRange(singles int) (key, end []byte) {
	key = g.key()
	if g.IntN(10) < singles {
		return key, nil
	}
	switch g.IntN(8) {
	case 0:
		return []byte{0}, toEnd
	case 1:
		return key, toEnd
	case 2:
		if !g.ascending {
			return key, g.key()
		}
	case 3:
		return key, slices.Concat(key, oneOf(g, []byte{0}, []byte{0, 0}, []byte{0xff}, []byte{0xff, 0xff}))
	}
	if end = g.key(); bytes.Compare(key, end) > 0 {
		return end, key
	}
	return key, end
}

// someRevision returns a revision that is usually in the history, and often at one of its ends.
func (g *generator) someRevision() int64 {
	oldest := max(g.compacted, 1)
	switch g.IntN(12) {
	case 0, 1:
		return oldest + g.Int64N(3) - 1
	case 2, 3:
		return g.revision + g.Int64N(3) - 1
	case 4:
		return oneOf[int64](g, -2, -1, 0, 1, math.MinInt64, math.MaxInt64)
	}
	return oldest + g.Int64N(g.revision-oldest+1)
}

func (g *generator) rangeStreamRequest() *pb.RangeRequest {
	if !g.oneIn(4) {
		return g.unsortedRange()
	}
	r := g.rangeRequest()
	// Given a sort target without an order, etcd sorts each part and then repeats or skips keys. A keyspace rejects the request.
	if r.SortOrder == pb.RangeRequest_NONE {
		r.SortTarget = pb.RangeRequest_KEY
	}
	return r
}

func (g *generator) unsortedRange() *pb.RangeRequest {
	r := &pb.RangeRequest{Serializable: g.oneIn(4), KeysOnly: g.oneIn(4), CountOnly: g.oneIn(8)}
	r.Key, r.RangeEnd = g.keyRange(3)
	if g.oneIn(2) {
		r.Limit = oneOf[int64](g, 1, 1, 2, 3, 5, 10, 16, 17, -1, math.MaxInt64)
	}
	if g.oneIn(3) {
		r.Revision = g.someRevision()
	}
	return r
}

func (g *generator) rangeRequest() *pb.RangeRequest {
	r := g.unsortedRange()
	if g.oneIn(2) {
		r.SortOrder, r.SortTarget = pb.RangeRequest_SortOrder(g.enum(3)), pb.RangeRequest_SortTarget(g.enum(5))
	}
	for _, filter := range []*int64{&r.MinModRevision, &r.MaxModRevision, &r.MinCreateRevision, &r.MaxCreateRevision} {
		if g.oneIn(10) {
			*filter = g.someRevision()
		}
	}
	return r
}

// enum returns one of the n values of an enumeration, or rarely a value that it does not have.
func (g *generator) enum(n int32) int32 {
	if g.oneIn(80) {
		return oneOf(g, -1, n)
	}
	return g.Int32N(n)
}

func (g *generator) put() *pb.PutRequest {
	p := &pb.PutRequest{Key: g.key(), PrevKv: g.oneIn(2), IgnoreValue: g.oneIn(15), IgnoreLease: g.oneIn(15)}
	if !p.IgnoreValue || g.oneIn(10) {
		p.Value = g.value()
	}
	if g.oneIn(5) && (!p.IgnoreLease || g.oneIn(3)) {
		p.Lease = g.lease()
	}
	return p
}

func (g *generator) deleteRange() *pb.DeleteRangeRequest {
	d := &pb.DeleteRangeRequest{PrevKv: g.oneIn(2)}
	d.Key, d.RangeEnd = g.keyRange(7)
	return d
}

func (g *generator) comparison() *pb.Compare {
	c := &pb.Compare{Result: pb.Compare_CompareResult(g.enum(4)), Target: pb.Compare_CompareTarget(g.enum(5))}
	c.Key, c.RangeEnd = g.keyRange(7)
	operand := c.Target
	if g.oneIn(20) { // an operand of the wrong type, or none
		operand = pb.Compare_CompareTarget(g.IntN(6))
	}
	switch operand {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: g.Int64N(4)}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: oneOf(g, 0, g.someRevision())}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: oneOf(g, 0, g.someRevision())}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: g.value()}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: oneOf(g, 0, g.lease())}
	}
	return c
}

func (g *generator) txn() *pb.TxnRequest {
	t := g.nestedTxn(2)
	// etcd accepts a put of a key that a deletion to the last key has just removed. It then panics if the put keeps the value or
	// the lease.
	deletesToEnd := false
	eachOp(t, func(op *pb.RequestOp) {
		deletesToEnd = deletesToEnd || bytes.Equal(op.GetRequestDeleteRange().GetRangeEnd(), toEnd)
	})
	eachOp(t, func(op *pb.RequestOp) {
		if p := op.GetRequestPut(); p != nil && deletesToEnd {
			p.IgnoreValue, p.IgnoreLease = false, false
		}
	})
	return t
}

func (g *generator) nestedTxn(depth int) *pb.TxnRequest {
	t := &pb.TxnRequest{Success: g.ops(g.IntN(5), depth), Failure: g.ops(g.IntN(3), depth)}
	for range g.IntN(3) {
		t.Compare = append(t.Compare, g.comparison())
	}
	return t
}

func (g *generator) ops(n, depth int) (ops []*pb.RequestOp) {
	for range n {
		switch kind := g.IntN(200); {
		case kind == 0:
			ops = append(ops, &pb.RequestOp{})
		case kind < 80:
			ops = append(ops, putOp(g.put()))
		case kind < 105:
			ops = append(ops, deleteOp(g.deleteRange()))
		case kind < 135 && depth > 0:
			ops = append(ops, txnOp(g.nestedTxn(depth-1)))
		default:
			ops = append(ops, rangeOp(g.rangeRequest()))
		}
	}
	return ops
}

func (g *generator) compaction() *pb.CompactionRequest {
	return &pb.CompactionRequest{Revision: g.someRevision(), Physical: g.oneIn(2)}
}

func (g *generator) watch() *pb.WatchCreateRequest {
	w := &pb.WatchCreateRequest{PrevKv: g.oneIn(2), Fragment: g.oneIn(2), ProgressNotify: g.oneIn(4)}
	w.Key, w.RangeEnd = g.keyRange(3)
	if g.oneIn(3) {
		w.WatchId = g.Int64N(12)
	}
	if !g.oneIn(3) {
		w.StartRevision = min(oneOf(g, g.someRevision(), g.someRevision(), math.MaxInt64), g.revision+1+g.Int64N(5))
	}
	for g.oneIn(4) {
		w.Filters = append(w.Filters, pb.WatchCreateRequest_FilterType(g.enum(2)))
	}
	return w
}

func eachOp(t *pb.TxnRequest, visit func(*pb.RequestOp)) {
	for _, op := range slices.Concat(t.GetSuccess(), t.GetFailure()) {
		visit(op)
		eachOp(op.GetRequestTxn(), visit)
	}
}

func putOp(r *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
}

func deleteOp(r *pb.DeleteRangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
}

func rangeOp(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

func txnOp(r *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: r}}
}
