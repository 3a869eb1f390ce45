package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// millionBytes is the size of a value in the million cells.
const millionBytes = 1000

// measureMillion measures a keyspace that has split by itself, with default settings.
func (r *keyspacesRun) measureMillion(ctx context.Context, dir string) error {
	return r.withSides(ctx, dir, 1, nil, func(sides pair) (err error) {
		var all [2]*objects
		var loads [2]turnResults
		noise := newNoise()
		for i, s := range sides {
			o := &objects{size: millionBytes, noise: noise, state: make([]objectState, 10*r.Keys)}
			if o.db, err = s.connect(s.tenants[0], etcdConns); err != nil {
				return err
			}
			if err := loads[i].add(ctx, s, func(t *samples) (float64, error) { return o.loadTurn(ctx, 0, t) }); err != nil {
				return fmt.Errorf("%s: %w", s.name, err)
			}
			all[i] = o
		}
		r.printRow(comparison{cell: "million-load", title: fmt.Sprintf("load of %d keys, once (an op is a key)", 10*r.Keys), format: "%.0f keys/s"}, loads)
		for _, c := range millionCells(ctx, all) {
			if err := r.compare(ctx, sides, c); err != nil {
				return err
			}
		}
		n, err := sides[1].shards(ctx)
		note("the keyspace of the million cells has %d shards", n)
		return err
	})
}

// loadTurn writes the objects from one on, and returns their rate.
func (o *objects) loadTurn(ctx context.Context, from int, t *samples) (float64, error) {
	began := time.Now()
	err := o.loadFrom(ctx, from, 1)
	t.latencies = make([]time.Duration, len(o.state)-from) // they only count the keys
	return float64(len(t.latencies)) / time.Since(began).Seconds(), err
}

func millionCellNames() []string {
	names := []string{"million-load"}
	for _, c := range millionCells(context.Background(), [2]*objects{}) {
		names = append(names, c.cell)
	}
	return names
}

// millionCells returns the cells that follow the load. Those that only read come first, because the faster side would otherwise have
// more history.
func millionCells(ctx context.Context, all [2]*objects) (cells []comparison) {
	type operation = func(*objects, context.Context, *clientv3.Client, int) error
	add := func(name, title string, do operation, clients ...int) {
		for _, n := range clients {
			cells = append(cells, comparison{
				cell: fmt.Sprintf("million-%s-%d", name, n), title: fmt.Sprintf("%s, clients: %d", title, n), format: "%.0f/s", duration: 3 * time.Second,
				turn: func(side int, d time.Duration, t *samples) (float64, error) {
					o := all[side]
					return t.turn(n, d, func(c int) error { return do(o, ctx, o.clientOf(c), rand.IntN(len(o.state)/n)*n+c) })
				},
			})
		}
	}
	add("get", "uniform gets", (*objects).get, manyClients, 16, 1)
	add("warm-get", "uniform gets once each node has read all values", (*objects).get, manyClients)
	cells[len(cells)-1].prepare = sync.OnceValue(func() error { return errors.Join(all[0].warm(ctx), all[1].warm(ctx)) })
	add("put", "uniform puts", (*objects).put, 1, 16, manyClients)
	add("update", "Kubernetes' update", (*objects).update, manyClients)
	return append(cells, comparison{
		cell: "million-compact", title: "the same, and then the compaction of those updates", format: "%.0f/s", duration: time.Minute,
		turn: func(side int, d time.Duration, t *samples) (float64, error) {
			o, began := all[side], time.Now()
			_, err := o.writeTurn(ctx, o.update, d, t)
			err = errors.Join(err, o.compactAll(ctx))
			return float64(len(t.latencies)) / time.Since(began).Seconds(), err
		},
	})
}

// warm makes each node read all values. It compares them, which costs less than a list.
func (o *objects) warm(ctx context.Context) error {
	var nodes errgroup.Group
	for _, endpoint := range o.db.clients[0].Endpoints() {
		nodes.Go(func() error {
			db, err := openEtcd([]string{endpoint}, 1)
			if err != nil {
				return err
			}
			for i := 0; i < len(o.state) && err == nil; i += namespaceKeys {
				notEmpty := clientv3.Compare(clientv3.Value(objectKey(i)), "!=", "").WithRange(objectKey(i + namespaceKeys))
				_, err = db.client().Txn(ctx).If(notEmpty).Commit()
			}
			return errors.Join(err, db.close())
		})
	}
	return nodes.Wait()
}

// compactAll deletes all history.
func (o *objects) compactAll(ctx context.Context) error {
	o.compactTo = 0
	return o.compact(ctx)
}

// measureGrowth doubles a keyspace on one node three times, and prints the costs of Kubernetes' requests at each size. It has no
// baseline, because etcd does not reach these sizes.
func (r *keyspacesRun) measureGrowth(ctx context.Context, dir string) (err error) {
	s := &side{system: &system{}}
	defer func() { _ = s.close() }() // only clients are closed, and the data is thrown away
	if err := s.startKeyspaces(ctx, r.binaries[1], dir, 1, 1, r.Flags); err != nil {
		return err
	}
	if _, err := s.admin.SetKeyspaceLimits(ctx, &pb.SetKeyspaceLimitsRequest{Name: s.tenants[0].name, QuotaBytes: new(int64(0))}); err != nil {
		return err
	}
	o := &objects{size: largeBytes, noise: newNoise()}
	if o.db, err = s.connect(s.tenants[0], etcdConns); err != nil {
		return err
	}
	fmt.Println("\n| GiB | shards | CPU us: loaded key | get | listed key | update in the mix | updates/s | their p99 ms | MiB of memory |")
	fmt.Println("|--:|--:|--:|--:|--:|--:|--:|--:|--:|")
	d := cmp.Or(r.Duration, 5*time.Second)
	for gib := r.GiB / 8; gib <= r.GiB; gib *= 2 {
		loaded := len(o.state)
		o.state = append(o.state, make([]objectState, int(gib*(1<<30)/largeBytes)-loaded)...)
		var costs turnResults
		for _, turn := range []func(*samples) (float64, error){
			func(t *samples) (float64, error) { return o.loadTurn(ctx, loaded, t) },
			func(t *samples) (float64, error) {
				return t.turn(manyClients, d, func(c int) error { return o.get(ctx, o.clientOf(c), rand.IntN(len(o.state))) })
			},
			func(t *samples) (float64, error) {
				return t.turn(1, d, func(int) error { return o.listNamespace(ctx) })
			},
			func(t *samples) (float64, error) { return o.mixTurn(ctx, d, t) },
		} {
			if err := costs.add(ctx, s, turn); err != nil {
				return fmt.Errorf("cell growth at %g GiB: %w", gib, err)
			}
		}
		shards, err := s.shards(ctx)
		memory, memoryErr := s.anonymous()
		if err := errors.Join(err, memoryErr); err != nil {
			return err
		}
		cpu := costs.serverCPU
		fmt.Printf("| %g | %d | %.0f | %.0f | %.1f | %.0f | %.0f | %.0f | %d |\n", gib, shards, cpu[0], cpu[1], cpu[2]/namespaceKeys, cpu[3],
			costs.figure[3], costs.p99[3], memory>>20)
	}
	return nil
}

// listNamespace lists a random namespace in pages, and checks the number of its keys.
func (o *objects) listNamespace(ctx context.Context) error {
	first := rand.IntN(max(len(o.state)/namespaceKeys, 1)) * namespaceKeys
	end := min(first+namespaceKeys, len(o.state))
	var rev int64
	for i := first; i < end; i += pageKeys {
		resp, err := o.db.clients[0].Get(ctx, objectKey(i), clientv3.WithRange(objectKey(end)), clientv3.WithLimit(pageKeys), clientv3.WithRev(rev))
		if err != nil {
			return err
		}
		if resp.Count != int64(end-i) || len(resp.Kvs) != min(end-i, pageKeys) {
			return fmt.Errorf("with %d keys left, a page has %d keys and count %d", end-i, len(resp.Kvs), resp.Count)
		}
		if rev == 0 {
			rev = resp.Header.Revision
		}
	}
	return nil
}

// mixTurn updates objects beside a watch of all of them, and lists a namespace for every namespaceKeys updates. It ends once the watch
// has every event and the history is compacted.
func (o *objects) mixTurn(ctx context.Context, d time.Duration, t *samples) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, d+time.Minute)
	defer cancel()
	watch := o.db.clients[1].Watch(ctx, objectPrefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	<-watch // the client queues the events until they are counted below
	var updates atomic.Int64
	rate, err := o.writeTurn(ctx, func(ctx context.Context, c *clientv3.Client, i int) error {
		if updates.Add(1)%namespaceKeys == 0 {
			if err := o.listNamespace(ctx); err != nil {
				return err
			}
		}
		return o.update(ctx, c, i)
	}, d, t)
	for left := int(updates.Load()); left > 0 && err == nil; {
		resp := <-watch
		left -= len(resp.Events)
		err = errors.Join(resp.Err(), ctx.Err())
	}
	return rate, errors.Join(err, o.compactAll(ctx))
}
