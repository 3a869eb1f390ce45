package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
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
			if err := loads[i].add(ctx, s, func(t *samples) (float64, error) { return o.loadTurn(ctx, t) }); err != nil {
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

// loadTurn writes all objects, and returns their rate.
func (o *objects) loadTurn(ctx context.Context, t *samples) (float64, error) {
	began := time.Now()
	err := o.load(ctx, 1)
	t.latencies = make([]time.Duration, len(o.state)) // they only count the keys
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
	add("put", "uniform puts", (*objects).put, 1, 16, manyClients)
	add("update", "Kubernetes' update", (*objects).update, manyClients)
	return cells
}
