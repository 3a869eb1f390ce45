package workload

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/e2e/history"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// The keys of a Keyspace are in three ranges, in this order: large keys and values, keys that only leases use, and a few keys that
// all clients contend for.
var (
	largeKeys, largeKeysEnd   = []byte("big/"), []byte("big0")
	leasedKeys, leasedKeysEnd = []byte("held/"), []byte("held0")
	sharedKeys, sharedKeysEnd = []byte("k/"), []byte("k0")
	// allKeys is both the first key, and the end of a range that has no end.
	allKeys = []byte{0}
)

// KeyspaceKeys returns the keys that the clients of a Keyspace contend for, in order. One is the prefix of another, with a zero byte.
func KeyspaceKeys() [][]byte {
	return bytes.Fields([]byte("k/0 k/1 k/2 k/3 k/3\x00a k/4 k/5 k/6 k/7 k/8"))
}

// LargeKeyspaceKey returns a prefix of one of the keys that FillLarge writes. i is below LargeChangeKeys.
func LargeKeyspaceKey(i int) []byte { return fmt.Appendf(nil, "%s%03d", largeKeys, i) }

// LargeChangeKeys is the number of long keys whose deletion does not fit in one batch.
const LargeChangeKeys = 170

func ops(ops ...*etcdpb.RequestOp) []*etcdpb.RequestOp { return ops }

func rangeOp(r *etcdpb.RangeRequest) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: r}}
}

func getOp(key []byte) *etcdpb.RequestOp { return rangeOp(&etcdpb.RangeRequest{Key: key}) }

func deleteOp(key, end []byte, prevKV bool) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestDeleteRange{
		RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: key, RangeEnd: end, PrevKv: prevKV},
	}}
}

func txnOp(t *etcdpb.TxnRequest) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: t}}
}

// putOp returns a put of a value that no other put has.
func (c *etcdClient) putOp(key []byte, lease int64) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{
		RequestPut: &etcdpb.PutRequest{Key: key, Value: fmt.Append(nil, "v", c.serials.Add(1)), Lease: lease, PrevKv: c.oneIn(2)},
	}}
}

func (c *etcdClient) put(key []byte, lease int64) *history.EtcdCall {
	return c.one("put", c.putOp(key, lease))
}

func (c *etcdClient) key() []byte { return oneOf(c.rnd, KeyspaceKeys()...) }

// span returns a range of the shared keys, which may be a single key.
func (c *etcdClient) span() (key, end []byte) {
	keys := append(KeyspaceKeys(), sharedKeysEnd)
	i := c.rnd.IntN(len(keys) - 1)
	return keys[i], oneOf(c.rnd, nil, keys[min(i+3, len(keys)-1)], allKeys)
}

// anyRange returns a read of the present or the past, and rarely of the future.
func (c *etcdClient) anyRange() *etcdpb.RequestOp {
	r := &etcdpb.RangeRequest{Limit: oneOf[int64](c.rnd, 0, 0, 2), CountOnly: c.oneIn(5), KeysOnly: c.oneIn(5)}
	if r.Key, r.RangeEnd = c.span(); c.oneIn(3) {
		r.Key, r.RangeEnd = leasedKeys, sharedKeysEnd
	}
	if c.oneIn(3) {
		r.Revision = max(1, c.Revision()+2-c.rnd.Int64N(oneOf[int64](c.rnd, 8, 64)))
	}
	return rangeOp(r)
}

func modifiedAt(key []byte, rev int64) []*etcdpb.Compare {
	return []*etcdpb.Compare{{Key: key, Target: etcdpb.Compare_MOD, TargetUnion: &etcdpb.Compare_ModRevision{ModRevision: rev}}}
}

// anyComparison returns a comparison that holds about half the time.
func (c *etcdClient) anyComparison() []*etcdpb.Compare {
	recent := c.Revision() - c.rnd.Int64N(20)
	compare := oneOf(c.rnd,
		&etcdpb.Compare{Target: etcdpb.Compare_MOD, TargetUnion: &etcdpb.Compare_ModRevision{ModRevision: recent}},
		&etcdpb.Compare{Target: etcdpb.Compare_CREATE, TargetUnion: &etcdpb.Compare_CreateRevision{CreateRevision: recent}},
		&etcdpb.Compare{Target: etcdpb.Compare_VERSION, TargetUnion: &etcdpb.Compare_Version{Version: c.rnd.Int64N(3)}},
		&etcdpb.Compare{Target: etcdpb.Compare_VALUE, TargetUnion: &etcdpb.Compare_Value{Value: fmt.Append(nil, "v", c.serials.Load()-20)}},
		&etcdpb.Compare{Target: etcdpb.Compare_LEASE, TargetUnion: &etcdpb.Compare_Lease{}},
	)
	compare.Key, compare.RangeEnd = c.span()
	compare.Result = etcdpb.Compare_CompareResult(c.rnd.IntN(len(etcdpb.Compare_CompareResult_name)))
	return []*etcdpb.Compare{compare}
}

// useKeys makes a few calls of the KV service.
func (c *etcdClient) useKeys() {
	for range 1 + c.rnd.IntN(2) {
		switch n := c.rnd.IntN(20); {
		case n < 4:
			c.put(c.key(), 0)
		case n < 6:
			key, end := c.span()
			c.one("delete", deleteOp(key, end, c.oneIn(2)))
		case n < 10:
			c.one("range", c.anyRange())
		case n < 11:
			c.txn("read-only transaction", &etcdpb.TxnRequest{Compare: c.anyComparison(), Success: ops(c.anyRange(), c.anyRange())})
		case n < 12:
			c.list()
		case n < 15:
			c.update()
		case n < 18:
			c.nest()
		case n < 19:
			// etcd lets one revision change a key twice if the deletion has no end.
			key := c.key()
			twice := ops(c.putOp(key, 0), deleteOp(key, allKeys, c.oneIn(2)), c.anyRange())
			c.rnd.Shuffle(len(twice), func(i, j int) { twice[i], twice[j] = twice[j], twice[i] })
			c.txn("two changes of a key", &etcdpb.TxnRequest{Success: twice})
		default:
			c.compact(max(1, c.recorder.reached()-oneOf[int64](c.rnd, 0, 0, 5, 30)), c.oneIn(3))
		}
	}
}

// list reads a range in pages at one revision, as Kubernetes does. Each page may come from another node.
func (c *etcdClient) list() {
	for key, rev := leasedKeys, int64(0); ; {
		page := rangeOf(c.one("page of a list", rangeOp(&etcdpb.RangeRequest{Key: key, RangeEnd: sharedKeysEnd, Limit: 3, Revision: rev})))
		if !page.GetMore() || len(page.Kvs) == 0 || c.oneIn(4) && !c.wait() {
			return
		}
		if key = slices.Concat(page.Kvs[len(page.Kvs)-1].Key, []byte{0}); rev == 0 {
			rev = page.Header.Revision
		}
		if c.oneIn(4) {
			c.reconnect()
		}
	}
}

// update creates, changes or deletes a key if nobody else has changed it, as Kubernetes does.
func (c *etcdClient) update() {
	key, rev := c.key(), int64(0)
	for _, kv := range rangeOf(c.one("range", getOp(key))).GetKvs() {
		rev = kv.ModRevision
	}
	write := oneOf(c.rnd, c.putOp(key, 0), c.putOp(key, 0), deleteOp(key, nil, true))
	c.txn("conditional update", &etcdpb.TxnRequest{Compare: modifiedAt(key, rev), Success: ops(write), Failure: ops(getOp(key))})
}

// nest runs a transaction within a transaction. Its reads see its writes, but its comparisons do not.
func (c *etcdClient) nest() {
	keys := KeyspaceKeys()
	c.rnd.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	inner := &etcdpb.TxnRequest{
		Compare: c.anyComparison(), Success: ops(c.putOp(keys[0], 0), c.anyRange()), Failure: ops(deleteOp(keys[1], nil, true)),
	}
	c.txn("nested transaction", &etcdpb.TxnRequest{
		Compare: c.anyComparison(), Success: ops(c.putOp(keys[2], 0), txnOp(inner), c.anyRange()), Failure: ops(txnOp(inner)),
	})
}

// readAtSequencer sends a transaction that goes to the sequencer but changes nothing.
func (c *etcdClient) readAtSequencer(key []byte) {
	c.txn("conditional update", &etcdpb.TxnRequest{Compare: modifiedAt(key, 1), Success: ops(c.putOp(key, 0)), Failure: ops(getOp(key))})
}

// WriteAt makes a node write, and may first make it read. It returns the node that was the last to become the sequencer,
// or 0 if a call has failed.
func (k *Keyspace) WriteAt(conn grpc.ClientConnInterface) (sequencer uint64) {
	c := k.clientAt(conn)
	if key := c.key(); c.oneIn(2) {
		c.readAtSequencer(key)
	}
	if c.put(c.key(), 0).Err != nil {
		return 0
	}
	ctx, cancel := context.WithTimeout(c.ctx, time.Second)
	defer cancel()
	status, _ := etcdpb.NewMaintenanceClient(conn).Status(ctx, &etcdpb.StatusRequest{})
	return status.GetLeader()
}

// PutAt writes a key at a node.
func (k *Keyspace) PutAt(conn grpc.ClientConnInterface, key []byte) { k.clientAt(conn).put(key, 0) }

// GetAt reads a key at a node.
func (k *Keyspace) GetAt(conn grpc.ClientConnInterface, key []byte) {
	k.clientAt(conn).one("range", getOp(key))
}

// servedClient returns a client of a node that has just served a write, or nil if none does so soon. Large requests are too costly
// to be wasted on a node that is down.
func (k *Keyspace) servedClient() *etcdClient {
	c := k.newClient(context.Background())
	for range 10 {
		if c.put(c.key(), 0).Err == nil {
			return c
		}
		time.Sleep(2 * time.Second)
		c.reconnect()
	}
	return nil
}

// UseLargeValue writes a value that takes two rows, reads it at another node, and deletes it. It reports whether the put succeeded.
func (k *Keyspace) UseLargeValue() bool {
	c, key := k.servedClient(), slices.Concat(largeKeys, []byte("value"))
	if c == nil {
		return false
	}
	op := c.putOp(key, 0)
	put := op.GetRequestPut()
	put.Value = slices.Concat(put.Value, make([]byte, 1<<20), put.Value)
	written := c.one("put of a large value", op).Err == nil
	k.newClient(c.ctx).one("range", getOp(key))
	c.one("delete", deleteOp(key, nil, false))
	return written
}

// FillLarge writes LargeChangeKeys long keys, and returns a function that deletes them in one revision: by a deletion of their
// range, or by the revocation of their lease. It returns nil if the keys could not be written.
func (k *Keyspace) FillLarge() (deleteAll func()) {
	c, lease := k.servedClient(), int64(0)
	if c == nil {
		return nil
	} else if c.oneIn(2) {
		lease = c.grant(20)
	}
	for first := 0; first < LargeChangeKeys; first += LargeChangeKeys / 2 {
		fill := &etcdpb.TxnRequest{}
		for i := range LargeChangeKeys / 2 {
			op := c.putOp(append(LargeKeyspaceKey(first+i), bytes.Repeat([]byte("."), 3900)...), lease)
			op.GetRequestPut().PrevKv = false
			fill.Success = append(fill.Success, op)
		}
		if c.txn("put of long keys", fill).Err != nil {
			return nil
		}
	}
	return func() {
		if lease != 0 {
			c.revoke(lease)
		} else {
			c.txn("delete", &etcdpb.TxnRequest{Success: ops(deleteOp(largeKeys, largeKeysEnd, false), c.putOp(c.key(), 0))})
		}
	}
}

// OvertakeRead lets a compaction overtake a read of a key that has been deleted since. slowDown delays the links from the node of
// slow to all other nodes, and returns that delay.
func (k *Keyspace) OvertakeRead(slow, fast grpc.ClientConnInterface, slowDown func() time.Duration) bool {
	reader, c := k.clientAt(slow), k.clientAt(fast)
	key := c.key()
	put := c.put(key, 0)
	if put.Err != nil || c.one("delete", deleteOp(key, nil, false)).Err != nil || c.put(c.key(), 0).Err != nil {
		return false
	}
	time.Sleep(100 * time.Millisecond) // for the recorder
	rev, compactTo := put.Response.GetHeader().Revision, k.recorder.reached()
	if compactTo < rev+2 {
		return false
	}
	delay := slowDown()
	var reading sync.WaitGroup
	defer reading.Wait()
	reading.Go(func() {
		reader.one("range", rangeOp(&etcdpb.RangeRequest{Key: sharedKeys, RangeEnd: sharedKeysEnd, Revision: rev, KeysOnly: reader.oneIn(2)}))
	})
	time.Sleep(delay * 5 / 4) // the reader has read the head, and does not know the result yet
	return c.compact(compactTo, false).Err == nil
}
