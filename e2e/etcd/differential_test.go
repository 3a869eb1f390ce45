package etcd

import (
	"bytes"
	"cmp"
	"fmt"
	"math"
	"os"
	"slices"
	"strconv"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestAKeyspaceRespondsLikeEtcd sends the same requests to a new keyspace and to a new etcd, one at a time. The responses, errors
// and watch events must be equal. README.md lists what is not compared.
func TestAKeyspaceRespondsLikeEtcd(t *testing.T) {
	c := startSteadyCluster(t)
	first, seeds, authSeeds, steps := must(strconv.Atoi(cmp.Or(os.Getenv("SHARDD_SEED"), "1")))(t), 24, 8, 1500
	if testing.Short() {
		seeds, authSeeds, steps = 4, 1, 400
	}
	for seed := first; seed < first+seeds; seed++ {
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			p := newPair(t, c, uint64(seed))
			p.gen.largeValues = seed%4 == 3
			for step := range steps {
				if seed%2 == 0 && step%(steps/4) == steps/8 {
					p.split(2)
				}
				p.randomStep()
			}
			p.finish()
		})
	}
	for seed := first; seed < first+authSeeds; seed++ {
		t.Run(fmt.Sprintf("users with seed=%d", seed), func(t *testing.T) { compareRandomUsers(newPair(t, c, uint64(seed)), steps, seed%2 == 1) })
	}
	t.Run("users", func(t *testing.T) { compareUsers(newPair(t, c, 1)) })
	t.Run("limits", func(t *testing.T) { compareLimits(newPair(t, c, 1)) })
	t.Run("gateway", func(t *testing.T) { compareGateway(newPair(t, c, 1)) })
	t.Run("locks", func(t *testing.T) { compareLocks(newPair(t, c, 1)) })
	t.Run("queues", func(t *testing.T) { compareQueues(newPair(t, c, 1)) })
	t.Run("large values", func(t *testing.T) { compareLargeValues(newPair(t, c, 1)) })
	t.Run("large deletions", func(t *testing.T) { compareLargeDeletions(newPair(t, c, 1)) })
}

func (p *pair) randomStep() {
	g := p.gen
	g.revision, g.compacted = p.etcd.Server.KV().Rev(), p.etcd.Server.KV().FirstRev()
	switch n := g.IntN(100); {
	case n < 18:
		put := g.put()
		if g.largeValues && g.oneIn(12) && !put.IgnoreValue {
			put.Value = g.bytes(1<<20 - 1000 + g.IntN(300_000))
		}
		p.send(put)
	case n < 38:
		p.send(g.rangeRequest())
	case n < 43:
		p.rangeStream(g.rangeStreamRequest())
	case n < 47:
		p.send(g.deleteRange())
	case n < 77:
		p.send(g.txn())
	case n < 79:
		p.compact(g.compaction())
	case n < 83:
		p.send(&pb.LeaseGrantRequest{ID: g.lease(), TTL: oneOf(g, int64(7200), 100_000, 9_000_000_000, 9_000_000_001)})
	case n < 85:
		p.send(&pb.LeaseRevokeRequest{ID: g.lease()})
	case n < 88:
		p.send(&pb.LeaseTimeToLiveRequest{ID: g.lease(), Keys: !g.oneIn(4)})
	case n < 89:
		p.send(&pb.LeaseLeasesRequest{})
	case n < 90:
		p.keepAlive(g.lease())
	case n < 92:
		p.list(g.key(), int64(1+g.IntN(5)))
	case n < 98:
		p.watch(g.watch())
	default:
		p.cancelWatch()
	}
}

// list reads all keys from a key on in pages, as Kubernetes does.
func (p *pair) list(from []byte, limit int64) {
	r := &pb.RangeRequest{Key: from, RangeEnd: toEnd, Limit: limit}
	for {
		resp, ok := p.call(r).(*pb.RangeResponse)
		if !ok || !resp.More {
			return
		}
		if r.Revision == 0 {
			r.Revision = resp.Header.Revision
		}
		r.Key = slices.Concat(resp.Kvs[len(resp.Kvs)-1].Key, []byte{0})
	}
}

// compact compacts once the watches have caught up. Otherwise it would depend on timing which events they lose.
func (p *pair) compact(r *pb.CompactionRequest) {
	p.syncWatches()
	// If etcd compacts at a revision that has changed a key twice, it loses one of the changes, and can crash at the next read.
	for p.repeats[r.Revision] {
		r.Revision++
	}
	p.send(r)
}

// finish compares the remaining events and keys, before and after the whole history is swept.
func (p *pair) finish() {
	defer p.actAs(p.root)()
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: toEnd}
	p.syncWatches()
	p.call(all)
	p.mustCall(&pb.CompactionRequest{Revision: p.revision(), Physical: true})
	p.call(all)
	p.t.Logf("compared %d responses (%d as JSON), %d errors and %d events", p.responses, p.asJSON, p.errors, p.events)
}

// compareLimits sends the requests near limits that random requests do not reach.
func compareLimits(p *pair) {
	for _, n := range []int{127, 128, 129} {
		var puts []*pb.RequestOp
		var compares []*pb.Compare
		for i := range n {
			puts = append(puts, putOp(&pb.PutRequest{Key: fmt.Appendf(nil, "key%d", i)}))
			compares = append(compares, &pb.Compare{Key: fmt.Appendf(nil, "key%d", i)})
		}
		p.call(&pb.TxnRequest{Success: puts})
		p.call(&pb.TxnRequest{Failure: puts})
		p.call(&pb.TxnRequest{Compare: compares})
		p.call(&pb.TxnRequest{Success: []*pb.RequestOp{txnOp(&pb.TxnRequest{Success: puts})}})
	}
	for _, size := range []int{1535 << 10, 1537 << 10, 2049 << 10} {
		big := bytes.Repeat([]byte{'x'}, size)
		p.call(&pb.PutRequest{Key: []byte("big"), Value: big})
		p.call(&pb.TxnRequest{Failure: []*pb.RequestOp{putOp(&pb.PutRequest{Key: []byte("big"), Value: big})}})
		p.call(&pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("big"), Target: pb.Compare_VALUE,
			TargetUnion: &pb.Compare_Value{Value: big}}}})
		p.call(&pb.RangeRequest{Key: big})
		p.call(&pb.RangeRequest{Key: []byte("key"), RangeEnd: big, CountOnly: true})
		p.call(&pb.DeleteRangeRequest{Key: big})
	}
	// These are the longest keys that a keyspace stores, and bounds that are longer.
	for _, key := range [][]byte{bytes.Repeat([]byte{0xff}, 3968), make([]byte, 3968/2)} {
		longer := slices.Concat(key, key)
		p.watch(&pb.WatchCreateRequest{Key: key, RangeEnd: longer})
		p.watch(&pb.WatchCreateRequest{Key: longer, RangeEnd: toEnd})
		p.mustCall(&pb.PutRequest{Key: key, Value: []byte("v")})
		p.call(&pb.RangeRequest{Key: key, RangeEnd: longer})
		p.call(&pb.RangeRequest{Key: longer, RangeEnd: toEnd, CountOnly: true})
		p.call(&pb.DeleteRangeRequest{Key: longer})
	}
	p.finish()
	// These leases expire soon, so nothing is compared after them.
	for i, ttl := range []int64{math.MinInt64, -1, 0, 1, 2, 3} {
		p.mustCall(&pb.LeaseGrantRequest{ID: int64(100 + i), TTL: ttl})
	}
}

// compareLargeValues uses values that take several rows, and responses that take several fragments.
func compareLargeValues(p *pair) {
	keys := func(r *pb.WatchCreateRequest) *pb.WatchCreateRequest {
		r.Key, r.RangeEnd = []byte("big"), []byte("bih")
		return r
	}
	p.watch(keys(&pb.WatchCreateRequest{PrevKv: true, Fragment: true}))
	for i, size := range []int{1<<20 - 128, 1<<20 - 127, 1 << 20, 1_048_789, 1500 << 10} {
		p.mustCall(&pb.PutRequest{Key: fmt.Appendf(nil, "big%d", i%3), Value: p.gen.bytes(size), PrevKv: true})
	}
	p.split(3)
	p.mustCall(&pb.PutRequest{Key: []byte("big1"), IgnoreValue: true})
	p.rangeStream(&pb.RangeRequest{Key: []byte("big"), RangeEnd: toEnd})
	p.call(&pb.RangeRequest{Key: []byte("big"), RangeEnd: toEnd, Revision: 4, SortTarget: pb.RangeRequest_VALUE})
	p.mustCall(&pb.DeleteRangeRequest{Key: []byte("big"), RangeEnd: toEnd, PrevKv: true})
	p.watch(keys(&pb.WatchCreateRequest{StartRevision: 5, PrevKv: true}))
	p.finish()
	if p.fragments() == 0 {
		p.t.Error("the keyspace has sent no fragments")
	}
}

// compareLargeDeletions deletes more keys in one revision than fit in one of Shardd's batches.
func compareLargeDeletions(p *pair) {
	const keys, lease = 8000, 7
	start, end := []byte("many/"), []byte("many0")
	fill := func() {
		for i := 0; i < keys; i += 125 {
			txn := &pb.TxnRequest{}
			for j := range 125 {
				txn.Success = append(txn.Success, putOp(&pb.PutRequest{Key: fmt.Appendf(nil, "many/%040d", i+j), Lease: lease}))
			}
			p.mustCall(txn)
		}
	}
	p.mustCall(&pb.LeaseGrantRequest{ID: lease, TTL: 7200})
	fill()
	full := p.revision()
	p.list(start, 3000)
	p.watch(&pb.WatchCreateRequest{Key: start, RangeEnd: toEnd, PrevKv: true})
	p.mustCall(&pb.TxnRequest{Success: []*pb.RequestOp{
		putOp(&pb.PutRequest{Key: []byte("before"), Lease: lease}),
		deleteOp(&pb.DeleteRangeRequest{Key: start, RangeEnd: toEnd, PrevKv: true}),
		putOp(&pb.PutRequest{Key: fmt.Appendf(nil, "many/%040d", 5), Lease: lease}),
		rangeOp(&pb.RangeRequest{Key: start, RangeEnd: end}),
	}})
	p.call(&pb.LeaseTimeToLiveRequest{ID: lease, Keys: true})
	p.rangeStream(&pb.RangeRequest{Key: start, RangeEnd: end, Revision: full})
	if !testing.Short() {
		fill()
		p.split(4)
		p.mustCall(&pb.LeaseRevokeRequest{ID: lease})
		revoked := p.revision()
		p.compact(&pb.CompactionRequest{Revision: revoked, Physical: true})
		p.watch(&pb.WatchCreateRequest{Key: start, RangeEnd: end, StartRevision: revoked, PrevKv: true, Fragment: true})
	}
	p.finish()
}
