package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/internal/ctxutil"
)

// The cell many gives each tenant the load of a small Kubernetes cluster. Its watches stay open for the whole cell, and its writes
// run during the turns of its side.

const (
	tenantWatches = 60
	tenantWrites  = 20 // per second
)

// apiServer is the load of one tenant. Each watch has a stream and a range of its own, in which one object is written.
type apiServer struct {
	*objects
	seen     [tenantWatches]atomic.Int64 // the revision of the last event of each watch
	writes   int64
	events   atomic.Int64
	progress atomic.Int64 // notifications
}

// startAPIServer opens the watches, which end with ctx.
func startAPIServer(ctx context.Context, s *side, t tenant, noise string) (a *apiServer, err error) {
	a = &apiServer{objects: &objects{size: objectBytes, noise: noise, state: make([]objectState, tenantWatches)}}
	if a.db, err = s.connect(t, 1); err != nil {
		return nil, err
	}
	if err := a.load(ctx, 1); err != nil {
		return nil, err
	}
	for i := range tenantWatches {
		a.seen[i].Store(a.state[i].modRevision)
		watch := clientv3.NewWatcher(a.clientOf(0)).Watch(clientv3.WithRequireLeader(ctx), objectKey(i), clientv3.WithPrefix(),
			clientv3.WithPrevKV(), clientv3.WithProgressNotify(), clientv3.WithCreatedNotify())
		if created := <-watch; !created.Created {
			return nil, fmt.Errorf("a watch of %s was not created: %w", t.name, created.Err())
		}
		go a.follow(i, watch)
	}
	return a, nil
}

// follow counts the events that continue the history of an object.
func (a *apiServer) follow(i int, watch clientv3.WatchChan) {
	for resp := range watch {
		if resp.IsProgressNotify() {
			a.progress.Add(1)
		}
		for _, e := range resp.Events {
			if len(e.PrevKv.GetValue()) == a.size && a.seen[i].CompareAndSwap(e.PrevKv.ModRevision, e.Kv.ModRevision) {
				a.events.Add(1)
			}
		}
	}
}

// write updates objects at the tenant's rate, and then waits for their events. A write that is late is not left out, so both sides
// do the same work.
func (a *apiServer) write(ctx context.Context, d time.Duration) (latencies []time.Duration, err error) {
	const gap = time.Second / tenantWrites
	next := time.Now().Add(rand.N(gap))
	for range max(1, d/gap) {
		ctxutil.Sleep(ctx, time.Until(next))
		began := time.Now()
		if err := a.update(ctx, a.clientOf(0), rand.IntN(tenantWatches)); err != nil {
			return nil, err
		}
		latencies, next = append(latencies, time.Since(began)), next.Add(gap)
		a.writes++
	}
	for began := time.Now(); a.events.Load() != a.writes; time.Sleep(time.Millisecond) {
		if time.Since(began) > eventTimeout {
			return nil, fmt.Errorf("%d writes have caused %d correct events", a.writes, a.events.Load())
		}
	}
	return latencies, nil
}

// writeAll runs one turn of all tenants of a side, and returns how many cores the servers need for it. If the machine is too
// small and the turn takes longer, that is more than they have used at any moment.
func writeAll(ctx context.Context, s *side, servers []*apiServer, d time.Duration, t *samples) (float64, error) {
	before, _, err := s.use()
	if err != nil {
		return 0, err
	}
	began := time.Now()
	latencies := make([][]time.Duration, len(servers))
	var writers errgroup.Group
	for i, a := range servers {
		writers.Go(func() (err error) { latencies[i], err = a.write(ctx, d); return err })
	}
	if err := writers.Wait(); err != nil {
		return 0, err
	}
	took := time.Since(began)
	if took > d+d/10 {
		note("%s needed %s for the writes of %s", s.name, took.Round(time.Millisecond), d)
	}
	for _, l := range latencies {
		t.latencies = append(t.latencies, l...)
	}
	after, _, err := s.use()
	return (after - before).Seconds() / d.Seconds(), err
}

// measureMany compares keyspaces in one cluster with as many etcd clusters. Clusters share nothing but their program, so if the
// machine cannot run them all, some of them stand for the rest.
func (r *keyspacesRun) measureMany(ctx context.Context, dir string) error {
	return r.withSides(ctx, dir, r.Keyspaces, nil, func(sides pair) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		var servers [2][]*apiServer
		noise := newNoise()
		for i, s := range sides {
			s.background = true
			for _, t := range s.tenants {
				a, err := startAPIServer(ctx, s, t, noise)
				if err != nil {
					return fmt.Errorf("%s: %w", s.name, err)
				}
				servers[i] = append(servers[i], a)
			}
		}
		var memory [2][]float64 // in MiB, after each turn
		turn := func(i int, d time.Duration, t *samples) (float64, error) {
			cores, err := writeAll(ctx, sides[i], servers[i], d, t)
			scale := float64(r.Keyspaces) / float64(len(servers[i]))
			pss, pssErr := sides[i].proportional(scale)
			memory[i] = append(memory[i], float64(pss)/(1<<20))
			return scale * cores, errors.Join(err, pssErr)
		}
		title := fmt.Sprintf("%d keyspaces with %d writes/s and %d watches each", r.Keyspaces, tenantWrites, tenantWatches)
		if n := len(servers[0]); n < r.Keyspaces {
			title += fmt.Sprintf(" (etcd scaled up from %d clusters)", n)
		}
		cell := comparison{cell: "many", title: title + ": CPU", format: "%.2f cores", duration: 2 * progressInterval, turn: turn}
		if err := r.compare(ctx, sides, cell); err != nil {
			return err
		}
		afterWarmUp := func(i int) []float64 { return memory[i][1:][:r.Repeats] }
		r.record("many-memory", afterWarmUp(0), afterWarmUp(1))
		fmt.Println(figureColumns("the same: memory (PSS)", "%.0f MiB", afterWarmUp(0), afterWarmUp(1)), "| | | |")
		for i, s := range sides {
			var notifications int64
			for _, a := range servers[i] {
				notifications += a.progress.Load()
			}
			note("%s has sent %d progress notifications to %d watches", s.name, notifications, len(servers[i])*tenantWatches)
		}
		return nil
	})
}
