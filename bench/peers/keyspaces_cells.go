package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	manyClients   = 256
	objectBytes   = 1 << 10
	pageKeys      = 500
	namespaceKeys = 1000
	objectPrefix  = "/registry/pods/"
	// eventTimeout is how long a cell waits for a watch event before it fails.
	eventTimeout = 10 * time.Second
)

// objects are the keys of one tenant, and what they must hold. Goroutines may use different objects at the same time.
type objects struct {
	db    *etcdDB
	size  int
	noise string // each value is a part of it
	state []objectState
}

type objectState struct {
	modRevision int64 // 0 if the key does not exist yet
	offset      int   // of the value in noise
}

// newNoise returns random bytes. They are so many that values which are stored near each other hardly ever overlap.
func newNoise() string {
	noise := make([]byte, 32<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise) // never fails
	return string(noise)
}

// objectKey returns keys that sort like their numbers.
func objectKey(i int) string {
	return fmt.Sprintf("%snamespace-%05d/pod-%03d", objectPrefix, i/namespaceKeys, i%namespaceKeys)
}

func (o *objects) newValue() (value string, offset int) {
	offset = rand.IntN(len(o.noise) - o.size)
	return o.noise[offset:][:o.size], offset
}

// check fails unless kv has the revision and the value of a state.
func (o *objects) check(kv *mvccpb.KeyValue, key string, want objectState) error {
	if string(kv.GetKey()) != key || kv.ModRevision != want.modRevision || string(kv.Value) != o.noise[want.offset:][:o.size] {
		return fmt.Errorf("got key %q at revision %d, want %q as it was written at revision %d", kv.GetKey(), kv.GetModRevision(), key,
			want.modRevision)
	}
	return nil
}

// commitTxn sends a transaction again while the server refuses it as one of too many. The wait counts as latency, and the client logs
// each refusal.
func commitTxn(ctx context.Context, txn clientv3.Txn) (*clientv3.TxnResponse, error) {
	for began := time.Now(); ; {
		resp, err := txn.Commit()
		if !errors.Is(err, rpctypes.ErrTooManyRequests) || time.Since(began) > time.Minute || !ctxutil.Sleep(ctx, 100*time.Millisecond) {
			return resp, err
		}
	}
}

// load writes every step-th object, in transactions of 100 puts.
func (o *objects) load(ctx context.Context, step int) error {
	const puts = 100
	writers, ctx := errgroup.WithContext(ctx)
	writers.SetLimit(4)
	for first := 0; first < len(o.state) && ctx.Err() == nil; first += puts * step {
		writers.Go(func() error {
			var ops []clientv3.Op
			var written []*objectState
			for i := first; i < min(first+puts*step, len(o.state)); i += step {
				value, offset := o.newValue()
				o.state[i].offset = offset
				ops, written = append(ops, clientv3.OpPut(objectKey(i), value)), append(written, &o.state[i])
			}
			resp, err := commitTxn(ctx, o.db.client().Txn(ctx).Then(ops...))
			if err != nil {
				return fmt.Errorf("load: %w", err)
			}
			for _, s := range written {
				s.modRevision = resp.Header.Revision
			}
			return nil
		})
	}
	return writers.Wait()
}

// loadObjects gives the first tenant of each side so many objects.
func loadObjects(ctx context.Context, sides pair, count int) (all [2]*objects, err error) {
	noise := newNoise()
	for i, s := range sides {
		o := &objects{size: objectBytes, noise: noise, state: make([]objectState, count)}
		if o.db, err = s.connect(s.tenants[0], etcdConns); err != nil {
			return all, err
		}
		began := time.Now()
		if err := o.load(ctx, 1); err != nil {
			return all, fmt.Errorf("%s: %w", s.name, err)
		}
		note("%s has loaded %d keys of %d bytes in %s", s.name, count, objectBytes, time.Since(began).Round(100*time.Millisecond))
		if _, err := s.settle(ctx); err != nil {
			return all, err
		}
		all[i] = o
	}
	return all, nil
}

func (o *objects) get(ctx context.Context, c *clientv3.Client, i int) error {
	key := objectKey(i)
	resp, err := c.Get(ctx, key)
	if err != nil {
		return err
	} else if len(resp.Kvs) != 1 {
		return fmt.Errorf("a get of %q returned %d keys", key, len(resp.Kvs))
	}
	return o.check(resp.Kvs[0], key, o.state[i])
}

// list reads all objects as Kubernetes does: in pages, at the revision of the first page.
func (o *objects) list(ctx context.Context) error {
	from, end := objectPrefix, clientv3.GetPrefixRangeEnd(objectPrefix)
	var rev int64
	for i := 0; i < len(o.state); {
		resp, err := o.db.clients[0].Get(ctx, from, clientv3.WithRange(end), clientv3.WithLimit(pageKeys), clientv3.WithRev(rev))
		if err != nil {
			return err
		}
		if left := len(o.state) - i; resp.Count != int64(left) || len(resp.Kvs) != min(left, pageKeys) || resp.More != (left > pageKeys) {
			return fmt.Errorf("with %d keys left, a page has %d keys, count %d and more %t", left, len(resp.Kvs), resp.Count, resp.More)
		}
		for _, kv := range resp.Kvs {
			if err := o.check(kv, objectKey(i), o.state[i]); err != nil {
				return err
			}
			i++
		}
		if from = objectKey(i-1) + "\x00"; rev == 0 {
			rev = resp.Header.Revision
		}
	}
	return nil
}

// written notes a write, and fails unless it has got a new revision.
func (o *objects) written(i int, rev int64, offset int) error {
	if rev <= o.state[i].modRevision {
		return fmt.Errorf("a write of %q got revision %d after %d", objectKey(i), rev, o.state[i].modRevision)
	}
	o.state[i] = objectState{rev, offset}
	return nil
}

func (o *objects) put(ctx context.Context, c *clientv3.Client, i int) error {
	value, offset := o.newValue()
	resp, err := c.Put(ctx, objectKey(i), value)
	if err != nil {
		return err
	}
	return o.written(i, resp.Header.Revision, offset)
}

// update is Kubernetes' transaction. Nobody else writes the object, so the comparison must hold.
func (o *objects) update(ctx context.Context, c *clientv3.Client, i int) error {
	key := objectKey(i)
	value, offset := o.newValue()
	resp, err := commitTxn(ctx, c.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", o.state[i].modRevision)).
		Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)))
	if err != nil {
		return err
	} else if !resp.Succeeded {
		return fmt.Errorf("%q is not at revision %d, at which it was written", key, o.state[i].modRevision)
	}
	return o.written(i, resp.Header.Revision, offset)
}

// clientOf spreads the goroutines of a load over the connections.
func (o *objects) clientOf(goroutine int) *clientv3.Client {
	return o.db.clients[goroutine%len(o.db.clients)]
}

// putTurn writes random objects, and then reads some objects back. Each client has objects of its own.
func (o *objects) putTurn(ctx context.Context, d time.Duration, t *samples) (float64, error) {
	rate, err := t.turn(manyClients, d, func(c int) error {
		return o.put(ctx, o.clientOf(c), rand.IntN(len(o.state)/manyClients)*manyClients+c)
	})
	for n := 0; n < 100 && err == nil; n++ {
		err = o.get(ctx, o.clientOf(n), rand.IntN(len(o.state)))
	}
	return rate, err
}

// watchProbe measures the time from the start of a put to its event. The watch at node i is on object i.
type watchProbe struct {
	*objects
	nodes  []*clientv3.Client // each is connected to one node
	events chan arrival
	puts   int
}

type arrival struct {
	clientv3.WatchResponse
	at time.Time
}

// newWatchProbe opens the watches, which end with ctx.
func newWatchProbe(ctx context.Context, s *side, o *objects) (*watchProbe, error) {
	p := &watchProbe{objects: o, events: make(chan arrival, 1)}
	for i, endpoint := range s.tenants[0].endpoints {
		db, err := s.connect(tenant{endpoints: []string{endpoint}}, 1)
		if err != nil {
			return nil, err
		}
		p.nodes = append(p.nodes, db.clients[0])
		watch := db.clients[0].Watch(ctx, objectKey(i), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
		if created := <-watch; !created.Created {
			return nil, fmt.Errorf("%s has not created a watch: %w", s.name, created.Err())
		}
		go func() {
			for resp := range watch {
				select {
				case p.events <- arrival{resp, time.Now()}:
				case <-ctx.Done():
				}
			}
		}()
	}
	return p, nil
}

// next measures the next pair of a node that takes the put and a node that sends the event.
func (p *watchProbe) next(ctx context.Context) (time.Duration, error) {
	writer, i := p.puts%len(p.nodes), p.puts/len(p.nodes)%len(p.nodes)
	p.puts++
	before, began := p.state[i], time.Now()
	if err := p.put(ctx, p.nodes[writer], i); err != nil {
		return 0, err
	}
	select {
	case got := <-p.events:
		if len(got.Events) != 1 {
			return 0, errors.Join(fmt.Errorf("a put has caused %d events", len(got.Events)), got.Err())
		}
		e := got.Events[0]
		return got.at.Sub(began), errors.Join(p.check(e.Kv, objectKey(i), p.state[i]), p.check(e.PrevKv, objectKey(i), before))
	case <-time.After(eventTimeout):
		return 0, fmt.Errorf("no event within %s", eventTimeout)
	}
}

// measureSmall measures the cells that share a keyspace of one shard. Those that only read come first,
// because the faster side would otherwise have more history.
func (r *keyspacesRun) measureSmall(ctx context.Context, dir string) error {
	// The keys and their history must stay in one shard.
	return r.withSides(ctx, dir, 1, []string{"--split-size=4GiB", "--merge-size=-1"}, func(sides pair) error {
		all, err := loadObjects(ctx, sides, r.Keys)
		if err != nil {
			return err
		}
		for i, o := range all {
			for range 3 { // every tenth key gets four versions
				err = errors.Join(err, o.load(ctx, 10))
			}
			_, settleErr := sides[i].settle(ctx)
			err = errors.Join(err, settleErr)
		}
		if err != nil {
			return err
		}
		for _, c := range r.oneShardCells(ctx, sides, all) {
			if err := r.compare(ctx, sides, c); err != nil {
				return err
			}
			if n, err := sides[1].shards(ctx); err != nil {
				return err
			} else if n != 1 {
				return fmt.Errorf("the keyspace has %d shards after the cell %s, so the figures are not those of one shard", n, c.cell)
			}
		}
		return nil
	})
}

func (r *keyspacesRun) oneShardCells(ctx context.Context, sides pair, all [2]*objects) []comparison {
	const long, short = 3 * time.Second, 1500 * time.Millisecond
	list := func(side int, d time.Duration, t *samples) (float64, error) {
		lists, err := t.turn(1, d, func(int) error { return all[side].list(ctx) })
		return lists * float64(r.Keys), err
	}
	get := func(side int, d time.Duration, t *samples) (float64, error) {
		return t.turn(manyClients, d, func(c int) error { return all[side].get(ctx, all[side].clientOf(c), rand.IntN(r.Keys)) })
	}
	put := func(side int, d time.Duration, t *samples) (float64, error) {
		_, err := t.turn(1, d, func(int) error { return all[side].put(ctx, all[side].clientOf(0), rand.IntN(r.Keys)) })
		return milliseconds(t.percentile(50)), err
	}
	watch := func(side int, d time.Duration, t *samples) (float64, error) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		probe, err := newWatchProbe(ctx, sides[side], all[side])
		if err != nil {
			return 0, err
		}
		_, err = new(samples).turn(1, d, func(int) error {
			took, err := probe.next(ctx)
			t.latencies = append(t.latencies, took)
			return err
		})
		return milliseconds(t.percentile(50)), err
	}
	puts := func(side int, d time.Duration, t *samples) (float64, error) { return all[side].putTurn(ctx, d, t) }
	return []comparison{
		{"list", fmt.Sprintf("list of %d keys in pages of %d (an op is a list)", r.Keys, pageKeys), "%.0f keys/s", long, list},
		{"get", fmt.Sprintf("linearizable gets, %d clients", manyClients), "%.0f/s", long, get},
		{"put", "put of one client, p50", "%.2f ms", short, put},
		{"watch", "from a put to its watch event, p50", "%.2f ms", short, watch},
		{"puts", fmt.Sprintf("puts in one shard, %d clients", manyClients), "%.0f/s", long, puts},
	}
}
