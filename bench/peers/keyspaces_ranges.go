package main

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const rangeClients = 64

// rangeLoad reads from a random object to the last one, with a limit of 1 to 100. One operation in 20 inserts a key instead.
type rangeLoad struct {
	*objects

	mu      sync.Mutex
	inserts []rangeEvent
	reads   []rangeEvent // that are not checked yet
}

// rangeEvent is an insert just behind an object, or a range that begins with it.
type rangeEvent struct {
	object          int
	revision, count int64
}

func (l *rangeLoad) step(ctx context.Context, c *clientv3.Client) error {
	i, limit := rand.IntN(len(l.state)), 1+rand.Int64N(100)
	if rand.IntN(20) == 0 {
		value, _ := l.newValue()
		resp, err := c.Put(ctx, fmt.Sprintf("%s/%x", objectKey(i), rand.Uint64()), value)
		if err == nil {
			l.note(&l.inserts, rangeEvent{object: i, revision: resp.Header.Revision})
		}
		return err
	}
	resp, err := c.Get(ctx, objectKey(i), clientv3.WithRange(clientv3.GetPrefixRangeEnd(objectPrefix)), clientv3.WithLimit(limit))
	if err != nil {
		return err
	}
	if len(resp.Kvs) == 0 || int64(len(resp.Kvs)) != min(limit, resp.Count) {
		return fmt.Errorf("a range with limit %d and count %d has %d keys", limit, resp.Count, len(resp.Kvs))
	}
	l.note(&l.reads, rangeEvent{i, resp.Header.Revision, resp.Count})
	return l.check(resp.Kvs[0], objectKey(i), l.state[i])
}

func (l *rangeLoad) note(list *[]rangeEvent, e rangeEvent) {
	l.mu.Lock()
	defer l.mu.Unlock()
	*list = append(*list, e)
}

// checkCounts runs after a turn, when the revisions of all inserts are known.
func (l *rangeLoad) checkCounts() error {
	for _, read := range l.reads {
		want := int64(len(l.state) - read.object)
		for _, insert := range l.inserts {
			if insert.object >= read.object && insert.revision <= read.revision {
				want++
			}
		}
		if read.count != want {
			return fmt.Errorf("the range from %q has count %d at revision %d, want %d", objectKey(read.object), read.count, read.revision, want)
		}
	}
	l.reads = nil
	return nil
}

func (l *rangeLoad) turn(ctx context.Context, clients int, d time.Duration, t *samples) (float64, error) {
	rate, err := t.turn(clients, d, func(c int) error { return l.step(ctx, l.clientOf(c)) })
	return rate, cmp.Or(err, l.checkCounts())
}

// measureFirstRanges lets many clients begin together, before any node has counted the keys. That cannot be repeated.
func (r *keyspacesRun) measureFirstRanges(ctx context.Context, sides pair, loads [2]*rangeLoad) error {
	var results [2]turnResults
	for i, s := range sides {
		if err := results[i].add(ctx, s, func(t *samples) (float64, error) { return loads[i].turn(ctx, manyClients, time.Second, t) }); err != nil {
			return fmt.Errorf("the first ranges of %s: %w", s.name, err)
		}
	}
	r.printRow(comparison{cell: "range-first", title: fmt.Sprintf("the first second of ranges, %d clients, once", manyClients), format: "%.0f/s"}, results)
	return nil
}

func (r *keyspacesRun) measureRanges(ctx context.Context, dir string) error {
	return r.withSides(ctx, dir, 1, nil, func(sides pair) error {
		keys := r.Keys / 2
		all, err := loadObjects(ctx, sides, [2]int{keys, keys}, objectBytes)
		if err != nil {
			return err
		}
		loads := [2]*rangeLoad{{objects: all[0]}, {objects: all[1]}}
		if err := r.measureFirstRanges(ctx, sides, loads); err != nil {
			return err
		}
		return r.compare(ctx, sides, comparison{
			cell: "range", title: fmt.Sprintf("ranges with a limit over %d keys, 5 %% inserts, %d clients", keys, rangeClients),
			format: "%.0f/s", duration: 3 * time.Second,
			turn: func(side int, d time.Duration, t *samples) (float64, error) {
				return loads[side].turn(ctx, rangeClients, d, t)
			},
		})
	})
}
