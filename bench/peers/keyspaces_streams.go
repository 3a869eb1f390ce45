package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	streamLeases = 10_000
	// shortTTL is the longest TTL, in seconds, whose renewals a keyspace does not store. It outlasts the turns of the other side.
	shortTTL, longTTL = 300, 3600

	resumedWatches = 50
	// recentTime is the time after which a node of Shardd no longer keeps a change in memory for watches that keep up.
	recentTime = 7 * time.Second
)

// measureStreams measures the cells that begin with an empty keyspace, and whose load is on streams.
func (r *keyspacesRun) measureStreams(ctx context.Context, dir string) error {
	return r.withSides(ctx, dir, 1, nil, func(sides pair) error {
		if err := r.measureResume(ctx, sides); err != nil {
			return err
		}
		return r.measureRenewals(ctx, sides)
	})
}

// members returns a client of the leader, which for a keyspace is the sequencer, and one of another node.
func (s *side) members(ctx context.Context) (leader, other *clientv3.Client, err error) {
	for _, endpoint := range s.tenants[0].endpoints {
		db, err := s.connect(tenant{endpoints: []string{endpoint}}, 1)
		if err != nil {
			return nil, nil, err
		}
		status, err := db.clients[0].Status(ctx, endpoint)
		if err != nil {
			return nil, nil, err
		}
		if status.Leader == status.Header.MemberId {
			leader = db.clients[0]
		} else {
			other = db.clients[0]
		}
	}
	if leader == nil || other == nil {
		return nil, nil, fmt.Errorf("the nodes of %s do not agree on a leader", s.name)
	}
	return leader, other, nil
}

// leaseID returns the id of a lease of the cells. The leases of each TTL have ids of their own.
func leaseID(ttl int64, i int) int64 { return ttl*streamLeases + int64(i) }

func grantLeases(ctx context.Context, c *clientv3.Client, ttl int64) error {
	leases := etcdserverpb.NewLeaseClient(c.ActiveConnection())
	grants, ctx := errgroup.WithContext(ctx)
	grants.SetLimit(manyClients)
	for i := range streamLeases {
		grants.Go(func() error {
			_, err := leases.LeaseGrant(ctx, &etcdserverpb.LeaseGrantRequest{ID: leaseID(ttl, i), TTL: ttl})
			return err
		})
	}
	return grants.Wait()
}

// renewTurn renews all leases of a TTL on one stream, again and again. Like etcd's clients, it does not wait for a response before it
// sends the next request. The latency of a renewal counts from the start of its round.
func renewTurn(ctx context.Context, c *clientv3.Client, ttl int64, d time.Duration, t *samples) (float64, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := etcdserverpb.NewLeaseClient(c.ActiveConnection()).LeaseKeepAlive(ctx)
	if err != nil {
		return 0, err
	}
	rounds, err := new(samples).turn(1, d, func(int) error {
		began := time.Now()
		var sender errgroup.Group
		sender.Go(func() (err error) {
			for i := 0; i < streamLeases && err == nil; i++ {
				err = stream.Send(&etcdserverpb.LeaseKeepAliveRequest{ID: leaseID(ttl, i)})
			}
			return err
		})
		for range streamLeases {
			resp, err := stream.Recv()
			if err == nil && resp.TTL != ttl {
				err = fmt.Errorf("the renewal of lease %d has returned a TTL of %d s, want %d s", resp.ID, resp.TTL, ttl)
			}
			if err != nil {
				cancel()
				return errors.Join(err, sender.Wait())
			}
			t.latencies = append(t.latencies, time.Since(began))
		}
		return sender.Wait()
	})
	return rounds * streamLeases, err
}

// measureRenewals has a cell for the leader and one for another node, because a follower of etcd forwards each renewal in an HTTP
// request of its own.
func (r *keyspacesRun) measureRenewals(ctx context.Context, sides pair) error {
	granted := map[int64]bool{}
	for _, cell := range []struct {
		name, where string
		ttl         int64
	}{{"renew", "the leader", shortTTL}, {"renew-forwarded", "a follower", shortTTL}, {"renew-long", "the leader", longTTL}} {
		if !r.wants(cell.name) {
			continue
		}
		var clients [2]*clientv3.Client
		for i, s := range sides {
			leader, other, err := s.members(ctx)
			if err == nil && !granted[cell.ttl] {
				err = grantLeases(ctx, leader, cell.ttl)
			}
			if err != nil {
				return fmt.Errorf("cell %s, %s: %w", cell.name, s.name, err)
			}
			if _, err := s.settle(ctx); err != nil {
				return err
			}
			clients[i] = leader
			if cell.name == "renew-forwarded" {
				clients[i] = other
			}
		}
		granted[cell.ttl] = true
		err := r.compare(ctx, sides, comparison{
			cell: cell.name, format: "%.0f/s", duration: time.Second,
			title: fmt.Sprintf("renewals of %d leases of %d s, on one stream to %s", streamLeases, cell.ttl, cell.where),
			turn: func(side int, d time.Duration, t *samples) (float64, error) {
				return renewTurn(ctx, clients[side], cell.ttl, d, t)
			},
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// backlog is the history behind which the watches of one side resume.
type backlog struct {
	db          *etcdDB
	first, last int64 // revisions; only the last one has changes of the watched keys
}

func quietKey(i int) string { return fmt.Sprintf("/registry/quiet-%03d/key", i) }

// write adds so many changes that no watch wants. They have no values, which suits etcd, because it reads the value of every change.
func (b *backlog) write(ctx context.Context, changes int) error {
	o := &objects{db: b.db, noise: " ", state: make([]objectState, changes)}
	err := o.load(ctx, 1)
	b.first = o.state[0].modRevision
	return err
}

// end changes the watched keys.
func (b *backlog) end(ctx context.Context) error {
	var puts []clientv3.Op
	for i := range resumedWatches {
		puts = append(puts, clientv3.OpPut(quietKey(i), "changed"))
	}
	resp, err := commitTxn(ctx, b.db.client().Txn(ctx).Then(puts...))
	if err == nil {
		b.last = resp.Header.Revision
	}
	return err
}

// resume opens the watches, and returns the milliseconds until all have their event. Each has a stream, a key or a prefix, and a
// revision in the older half of the backlog of its own.
func (b *backlog) resume(ctx context.Context, t *samples) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	t.latencies = make([]time.Duration, resumedWatches)
	began := time.Now()
	var watches errgroup.Group
	for i := range resumedWatches {
		watches.Go(func() error {
			options := []clientv3.OpOption{clientv3.WithRev(b.first + (b.last-b.first)*int64(i)/(2*resumedWatches))}
			if i%2 == 1 {
				options = append(options, clientv3.WithPrefix())
			}
			watcher := clientv3.NewWatcher(b.db.clients[0])
			defer watcher.Close()
			resp := <-watcher.Watch(ctx, quietKey(i), options...)
			t.latencies[i] = time.Since(began)
			if len(resp.Events) != 1 || resp.Events[0].Kv.ModRevision != b.last {
				return errors.Join(fmt.Errorf("the watch of %q has got %v, want one event of revision %d", quietKey(i), resp.Events, b.last),
					resp.Err(), ctx.Err())
			}
			return nil
		})
	}
	err := watches.Wait()
	return milliseconds(time.Since(began)), err
}

// measureResume gives each repeat a new backlog, so that no cache of an earlier repeat serves it.
func (r *keyspacesRun) measureResume(ctx context.Context, sides pair) (err error) {
	var backlogs [2]backlog
	for i, s := range sides {
		if backlogs[i].db, err = s.connect(s.tenants[0], 1); err != nil {
			return err
		}
	}
	prepare := func() error {
		if err := errors.Join(backlogs[1].write(ctx, r.Keys), backlogs[0].write(ctx, r.Keys)); err != nil {
			return err
		}
		ctxutil.Sleep(ctx, recentTime)
		for i, s := range sides {
			if err := backlogs[i].end(ctx); err != nil {
				return err
			}
			if _, err := s.settle(ctx); err != nil {
				return err
			}
		}
		return nil
	}
	return r.compare(ctx, sides, comparison{
		cell: "resume", format: "%.0f ms", duration: time.Second, prepare: prepare,
		title: fmt.Sprintf("%d watches that resume up to %d changes behind (an op is a watch)", resumedWatches, r.Keys),
		turn:  func(side int, _ time.Duration, t *samples) (float64, error) { return backlogs[side].resume(ctx, t) },
	})
}
